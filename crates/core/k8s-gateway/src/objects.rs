//! The objects of the cluster that gateways depend on.
//!
//! Every accessor records what it reads, and every change records what it affects. A translation
//! therefore cannot depend on an object without being repeated when that changes.

use crate::{
    Id, Type,
    endpoints::Slice,
    object::{Content, Object},
};
use ikada_k8s_resources::Metadata;
use parking_lot::Mutex;
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
};

/// Something that a translation can depend on.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Read {
    /// An object, its absence, or the error of its last write.
    Object(Id),
    All(Type),
    /// The ReferenceGrants of a namespace.
    Grants(String),
    /// The EndpointSlices of a Service.
    Endpoints(Id),
    /// What a Gateway or a ListenerSet offers to routes.
    Parent(Id),
    /// Kuma's MeshHTTPRoutes with this owner label.
    KumaRoutes(String),
}

/// What is known of a cluster.
#[derive(Default)]
pub struct Objects {
    all: BTreeMap<Id, Object>,
    listed: BTreeSet<Type>,
    /// The EndpointSlices of each Service.
    slices: BTreeMap<Id, BTreeSet<Id>>,
    /// Kuma's MeshHTTPRoutes, by their owner label.
    kuma_routes: BTreeMap<String, BTreeSet<Id>>,
    write_errors: BTreeMap<Id, String>,
    /// Why the store has not taken objects that the API server has.
    refusals: BTreeMap<Id, String>,
    /// What has changed since the last plan.
    changes: Mutex<BTreeSet<Read>>,
    reads: Mutex<Option<BTreeSet<Read>>>,
}

impl Objects {
    /// Adds or replaces an object.
    pub fn apply(&mut self, of: Type, object: Value) {
        let id = Id::of(of, &object);
        let object = Object::read(of, &object);
        if self.all.get(&id) == Some(&object) {
            return;
        }
        self.remove(&id);
        if let Content::Slice(slice) = &object.content {
            let service = slice.service.clone();
            self.changes
                .get_mut()
                .insert(Read::Endpoints(service.clone()));
            self.slices.entry(service).or_default().insert(id.clone());
        }
        if let Some(owner) = object.owner_in_kuma() {
            self.changes
                .get_mut()
                .insert(Read::KumaRoutes(owner.to_owned()));
            self.kuma_routes
                .entry(owner.to_owned())
                .or_default()
                .insert(id.clone());
        }
        self.all.insert(id, object);
    }

    /// Removes an object.
    pub fn remove(&mut self, id: &Id) {
        self.touch(id);
        if let Some(owner) = self.all.get(id).and_then(Object::owner_in_kuma)
            && let Some(others) = self.kuma_routes.get_mut(owner)
        {
            others.remove(id);
            if others.is_empty() {
                self.kuma_routes.remove(owner);
            }
        }
        if let Some(Content::Slice(slice)) = self.all.remove(id).map(|object| object.content) {
            let others = self.slices.entry(slice.service.clone()).or_default();
            others.remove(id);
            if others.is_empty() {
                self.slices.remove(&slice.service);
            }
            self.changes
                .get_mut()
                .insert(Read::Endpoints(slice.service));
        }
    }

    /// Replaces a collection by a complete list.
    pub fn replace(&mut self, of: Type, objects: impl IntoIterator<Item = Value>) {
        let mut gone: BTreeSet<Id> = self.of(of).map(|(id, _)| id.clone()).collect();
        self.listed.insert(of);
        for object in objects {
            gone.remove(&Id::of(of, &object));
            self.apply(of, object);
        }
        gone.iter().for_each(|id| self.remove(id));
    }

    /// Makes the next plan treat an object as changed.
    pub fn touch(&mut self, id: &Id) {
        let changes = self.changes.get_mut();
        changes.insert(Read::Object(id.clone()));
        changes.insert(Read::All(id.of));
        if id.of == Type::ReferenceGrant {
            changes.insert(Read::Grants(id.namespace.clone()));
        }
    }

    /// Records why a generated object could not be written, for the status of its source. Returns
    /// whether it has begun or ceased to fail.
    pub fn set_write_error(&mut self, id: &Id, error: Option<String>) -> bool {
        let before = match &error {
            Some(error) => self.write_errors.insert(id.clone(), error.clone()),
            None => self.write_errors.remove(id),
        };
        if before != error {
            self.touch(id);
        }
        before.is_some() != error.is_some()
    }

    /// Records which generated objects the store rejects, for the statuses of their sources.
    pub fn set_refusals(&mut self, refusals: BTreeMap<Id, String>) {
        let before = mem::take(&mut self.refusals);
        for id in before.keys().chain(refusals.keys()) {
            if before.get(id) != refusals.get(id) {
                self.touch(id);
            }
        }
        self.refusals = refusals;
    }

    /// Returns why a generated object is not in force as it was planned.
    pub(crate) fn write_error(&self, id: &Id) -> Option<&str> {
        self.record(|| Read::Object(id.clone()));
        let error = self.write_errors.get(id).or(self.refusals.get(id));
        error.map(String::as_str)
    }

    pub(crate) fn take_changes(&self) -> BTreeSet<Read> {
        mem::take(&mut self.changes.lock())
    }

    /// Returns whether any change is left.
    pub(crate) fn retain_changes(&self, matters: impl Fn(&Read) -> bool) -> bool {
        let mut changes = self.changes.lock();
        changes.retain(|change| match change {
            Read::Object(id) => matters(&Read::All(id.of)) || matters(change),
            _ => matters(change),
        });
        !changes.is_empty()
    }

    /// Returns the result of `translate`, and what it has read outside of nested recordings.
    pub(crate) fn recording<T>(&self, translate: impl FnOnce() -> T) -> (T, BTreeSet<Read>) {
        let outer = self.reads.lock().replace(BTreeSet::new());
        let result = translate();
        let own = mem::replace(&mut *self.reads.lock(), outer);
        (result, own.unwrap_or_default())
    }

    pub(crate) fn record(&self, read: impl FnOnce() -> Read) {
        if let Some(reads) = self.reads.lock().as_mut() {
            reads.insert(read());
        }
    }

    pub(crate) fn is_listed(&self, of: Type) -> bool {
        self.listed.contains(&of)
    }

    /// One object.
    pub fn get(&self, id: &Id) -> Option<&Object> {
        self.record(|| Read::Object(id.clone()));
        self.all.get(id)
    }

    pub(crate) fn content(&self, id: &Id) -> Option<&Content> {
        Some(&self.get(id)?.content)
    }

    pub(crate) fn namespace(&self, name: &str) -> Option<&Metadata> {
        Some(&self.get(&Id::new(Type::Namespace, "", name))?.metadata)
    }

    pub(crate) fn of(&self, of: Type) -> impl Iterator<Item = (&Id, &Object)> {
        self.record(|| Read::All(of));
        self.all
            .range(Id::new(of, "", "")..)
            .take_while(move |(id, _)| id.of == of)
    }

    /// Returns a collection in the order that decides conflicts: by age, and then by name.
    pub(crate) fn oldest_first(&self, of: Type) -> Vec<(&Id, &Object)> {
        let mut all: Vec<_> = self.of(of).collect();
        all.sort_by_key(|&(_, object)| &object.metadata.creation_timestamp);
        all
    }

    pub(crate) fn slices(&self, service: &Id) -> Vec<&Slice> {
        self.record(|| Read::Endpoints(service.clone()));
        let ids = self.slices.get(service).into_iter().flatten();
        ids.filter_map(|id| match &self.all.get(id)?.content {
            Content::Slice(slice) => Some(slice),
            _ => None,
        })
        .collect()
    }

    /// Returns the MeshHTTPRoutes that Kuma has generated from a route.
    pub(crate) fn kuma_routes(&self, route: &Id) -> BTreeSet<Id> {
        if route.of != Type::HttpRoute {
            return BTreeSet::new();
        }
        let owner = route.as_label();
        let all = self.kuma_routes.get(&owner).cloned().unwrap_or_default();
        self.record(|| Read::KumaRoutes(owner));
        for id in &all {
            self.record(|| Read::Object(id.clone()));
        }
        all
    }

    pub(crate) fn has_kuma_routes(&self) -> bool {
        self.record(|| Read::All(Type::MeshRoute));
        !self.kuma_routes.is_empty()
    }

    /// Whether an object may refer to one of the core group. Across namespaces that takes a
    /// ReferenceGrant beside the target.
    pub(crate) fn may_refer(&self, from: &Id, to: &Id) -> bool {
        if from.namespace == to.namespace {
            return true;
        }
        self.record(|| Read::Grants(to.namespace.clone()));
        self.all
            .range(Id::new(Type::ReferenceGrant, &to.namespace, "")..)
            .take_while(|(id, _)| id.of == Type::ReferenceGrant && id.namespace == to.namespace)
            .any(|(_, grant)| match &grant.content {
                // A grant has no status, and an unknown field might narrow it.
                Content::Grant(spec) => grant.unsupported.is_empty() && spec.allows(from, to),
                _ => false,
            })
    }
}
