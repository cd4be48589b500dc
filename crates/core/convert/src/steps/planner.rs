//! The copy of a mesh that the stages edit, and the steps that follow from their edits.

use super::{Change, Condition, Options, Place, Step, Steps, Writer};
use crate::{Kept, plan::validate};
use ikada_api_types::batch::ResourceId;
use ikada_model::{
    Dataplane, Json, Key, Kind, Labels, Mesh, Resource, Timestamp,
    decode::decode,
    labels::{self, Setter},
    rest,
};
use ikada_world::{Command, EntryMeta, Expect, Op, Put, World};
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, HashMap},
    fmt::Display,
    sync::Arc,
};

pub(super) struct Planner<'a> {
    pub(super) options: &'a Options,
    pub(super) mesh_name: &'a str,
    /// The Mesh before the first step.
    pub(super) mesh: Mesh,
    /// The resources before the first step.
    pub(super) original: World,
    /// The resources after the last step so far.
    pub(super) committed: World,
    /// The same with the edits for the next step.
    pub(super) world: World,
    /// What every later step on the Mesh's control plane requires.
    pub(super) invariants: Vec<Condition>,
    pub(super) result: Steps,
    /// The body of each resource in the last step that has it.
    bodies: HashMap<Key, Json>,
}

/// Each Dataplane with its spec.
pub(super) fn proxies(world: &World) -> impl Iterator<Item = (&Arc<Resource>, &Dataplane)> {
    let all = world.list(Kind::Dataplane);
    all.filter_map(|proxy| Some((proxy, proxy.view::<Dataplane>()?)))
}

pub(super) fn policy_kinds() -> impl Iterator<Item = Kind> {
    Kind::all().filter(|kind| kind.is_target_ref_policy())
}

/// Joins words to an RFC 1035 label that has room for a number.
pub(super) fn dns_label<'w>(words: impl Iterator<Item = &'w String>) -> String {
    const LONGEST: usize = 56;
    let text = Vec::from_iter(words.map(|word| word.to_ascii_lowercase())).join("-");
    let mut label = text.replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    if !label.starts_with(|c: char| c.is_ascii_lowercase()) {
        label.insert(0, 'x');
    }
    label.truncate(LONGEST);
    label.trim_end_matches('-').to_owned()
}

/// The name itself, or the first one with a number that is free.
pub(super) fn free_name(name: &str, is_taken: impl Fn(&str) -> bool) -> String {
    let numbered = (2..u32::MAX).map(|number| format!("{name}-{number}"));
    let mut all = std::iter::once(name.to_owned()).chain(numbered);
    all.find(|name| !is_taken(name)).unwrap_or_default()
}

impl<'a> Planner<'a> {
    pub(super) fn new(mesh: &'a Resource, all: &[Resource], options: &'a Options) -> Self {
        let mut planner = Planner {
            options,
            mesh_name: mesh.name(),
            mesh: mesh.view::<Mesh>().cloned().unwrap_or_default(),
            original: World::empty(),
            committed: World::empty(),
            world: World::empty(),
            invariants: Vec::new(),
            result: Steps::default(),
            bodies: HashMap::new(),
        };
        planner.store(mesh);
        for resource in all {
            if !planner.has_zones() || resource.label(labels::KDS_SYNC) != Some("disabled") {
                planner.store(resource);
            }
        }
        planner.original = planner.world.clone();
        planner.committed = planner.world.clone();
        planner
    }

    pub(super) fn has_zones(&self) -> bool {
        self.options.home == Place::Global
    }

    pub(super) fn mesh_key(&self) -> Key {
        Key::new(Kind::Mesh, "", self.mesh_name)
    }

    pub(super) fn list(&self, kind: Kind) -> Vec<Arc<Resource>> {
        self.world.list(kind).cloned().collect()
    }

    pub(super) fn place_of(&self, resource: &Resource) -> Place {
        if self.has_zones() && resource.label(labels::ORIGIN) == Some("zone") {
            Place::Zone(resource.zone().to_owned())
        } else {
            self.options.home.clone()
        }
    }

    pub(super) fn zone_of(&self, proxy: &Resource) -> String {
        match &self.options.home {
            Place::Zone(name) => name.clone(),
            Place::Global => proxy.zone().to_owned(),
        }
    }

    fn apply(&mut self, key: &Key, op: Op) {
        let entry = EntryMeta {
            index: self.world.index() + 1,
            time: Timestamp::ZERO,
        };
        let command = Command {
            id: u128::from(entry.index).to_be_bytes(),
            ops: vec![op],
        };
        if let Err(error) = self.world.advance(entry, &command).1 {
            self.obstacle(key, format!("it cannot be stored: {error}"));
        }
    }

    pub(super) fn store(&mut self, resource: &Resource) {
        let labels = Labels::clone(&resource.labels);
        let put = Put {
            times: Some((resource.creation_time, resource.modification_time)),
            ..Put::new(resource.key.clone(), labels, resource.spec.clone())
        };
        self.apply(&resource.key, Op::Put(put));
    }

    /// Stores a resource with another spec, in the form that a control plane would give it.
    pub(super) fn update(&mut self, resource: &Resource, spec: &Value) {
        let mut changed = resource.clone();
        changed.spec = Json::from_value(spec);
        let stored = self.world.get(&resource.key);
        if stored.is_some_and(|it| it.spec == changed.spec && *it.labels == *resource.labels) {
            return;
        }

        // `commit` reports a spec that cannot be decoded.
        if let Ok(decoded) = decode(changed.kind(), &self.body(&changed)) {
            changed.spec = decoded.spec;
        }
        self.store(&changed);
    }

    pub(super) fn set_specs(&mut self, specs: &[(Key, Value)]) {
        for (key, spec) in specs {
            if let Some(resource) = self.world.get(key).cloned() {
                self.update(&resource, spec);
            }
        }
    }

    pub(super) fn edit_mesh(&mut self, edit: impl FnOnce(&mut Value)) {
        if let Some(mesh) = self.world.mesh(self.mesh_name).cloned() {
            let mut spec = mesh.spec.parsed();
            edit(&mut spec);
            self.update(&mesh, &spec);
        }
    }

    pub(super) fn is_taken(&self, kind: Kind, name: &str) -> bool {
        let mut named = self.world.with_display_name(kind, self.mesh_of(kind), name);
        named.next().is_some()
    }

    /// The mesh in the keys of a kind.
    fn mesh_of(&self, kind: Kind) -> &str {
        if kind.is_mesh_scoped() {
            self.mesh_name
        } else {
            ""
        }
    }

    /// Creates a resource on the Mesh's control plane, under a name that is free.
    pub(super) fn create(&mut self, kind: Kind, name: &str, spec: &Value) -> Key {
        let name = free_name(name, |name| self.is_taken(kind, name));
        let home = self.options.home.clone();
        self.create_at(&home, kind, &name, Labels::new(), spec)
    }

    pub(super) fn create_at(
        &mut self,
        place: &Place,
        kind: Kind,
        name: &str,
        mut own: Labels,
        spec: &Value,
    ) -> Key {
        let mut stored_name = name.to_owned();
        own.insert(labels::DISPLAY_NAME.to_owned(), name.to_owned());
        if let Place::Zone(zone) = place {
            own.insert(labels::ORIGIN.to_owned(), "zone".to_owned());
            own.insert(labels::ZONE.to_owned(), zone.clone());
            if self.has_zones() {
                stored_name = format!("{name}.{zone}");
            }
        }
        let key = Key::new(kind, self.mesh_of(kind), &stored_name);
        self.update(
            &Resource::new(key.clone(), Json::default()).with_labels(own),
            spec,
        );
        key
    }

    pub(super) fn delete(&mut self, key: &Key) {
        let op = Op::Delete {
            key: key.clone(),
            expect: Expect::Any,
        };
        self.apply(key, op);
    }

    /// The key of a resource on the control plane that writes it.
    fn own_key(&self, resource: &Resource) -> Key {
        let name = match resource.namespace() {
            _ if self.place_of(resource) == self.options.home => resource.name().to_owned(),
            "" => resource.display_name().to_owned(),
            namespace => format!("{}.{namespace}", resource.display_name()),
        };
        Key::new(resource.kind(), resource.mesh(), &name)
    }

    /// The resource as its writer would write it.
    fn body(&self, resource: &Resource) -> Value {
        let key = self.own_key(resource);
        let mut own = Labels::clone(&resource.labels);
        own.retain(|name, value| match name.as_str() {
            labels::ORIGIN => self.has_zones() && value == "zone",
            labels::DISPLAY_NAME => key.kind.descriptor().is_destination() || **value != *key.name,
            _ => Setter::of(name, value) != Setter::ControlPlane,
        });
        let written = Resource::new(key, resource.spec.clone()).with_labels(own);
        let mut body = rest::to_value(&written, &json!({}));
        for field in ["creationTime", "modificationTime", "kri", "snis", "status"] {
            remove(&mut body, field);
        }
        // A stopped application or a failed probe must not become part of a proxy's file.
        for inbound in items_mut(&mut body, "/networking/inbound") {
            remove(inbound, "health");
            if inbound["state"] == "NotReady" {
                remove(inbound, "state");
            }
        }
        body
    }

    /// The body of a resource of the `committed` world.
    fn committed_body(&self, resource: &Resource) -> Json {
        let known = self.bodies.get(&resource.key).cloned();
        known.unwrap_or_else(|| Json::from_value(&self.body(resource)))
    }

    /// Turns the edits since the last call into one step for each place and writer.
    pub(super) fn commit(&mut self, title: &str) -> &mut [Step] {
        let mut parts: BTreeMap<(Place, Writer), Vec<Change>> = BTreeMap::new();
        for change in self.world.changes_since(&self.committed).policy {
            let Some(resource) = change.after.as_ref().or(change.before.as_ref()) else {
                continue;
            };
            let writer = match resource.kind() {
                _ if resource.kubernetes_uid().is_some() => Writer::Kubernetes,
                Kind::Dataplane => Writer::Proxy,
                _ => Writer::Api,
            };
            let key = self.own_key(resource);
            let before = change.before.as_ref().map(|old| self.committed_body(old));
            let tree = change.after.as_ref().map(|new| self.body(new));
            let after = tree.as_ref().map(Json::from_value);
            if before == after {
                continue;
            }

            if let Some(body) = &after {
                self.bodies.insert(resource.key.clone(), body.clone());
            }
            if let Some(Err(error)) = tree.as_ref().map(|body| validate(&key, body)) {
                self.obstacle(&resource.key, error);
            }
            let id = ResourceId::from(&key);
            let part = parts.entry((self.place_of(resource), writer)).or_default();
            part.push(Change { id, before, after });
        }
        self.add_steps(title, parts)
    }

    /// Adds a step for each zone, in which its proxies get tokens. Those of Pods fit already.
    pub(super) fn replace_tokens(&mut self, title: &str) {
        let mut parts: BTreeMap<(Place, Writer), Vec<Change>> = BTreeMap::new();
        for (proxy, _) in proxies(&self.committed).filter(|it| it.0.kubernetes_uid().is_none()) {
            let body = Some(self.committed_body(proxy));
            let part = parts
                .entry((self.place_of(proxy), Writer::Token))
                .or_default();
            part.push(Change {
                id: ResourceId::from(&self.own_key(proxy)),
                before: body.clone(),
                after: body,
            });
        }
        self.add_steps(title, parts);
    }

    fn add_steps(
        &mut self,
        title: &str,
        parts: BTreeMap<(Place, Writer), Vec<Change>>,
    ) -> &mut [Step] {
        let first = self.result.steps.len();
        for ((place, writer), changes) in parts {
            let mut requires = Vec::new();
            if place == self.options.home {
                requires.clone_from(&self.invariants);
            }
            self.result.steps.push(Step {
                title: title.to_owned(),
                place,
                writer,
                requires,
                changes,
                awaits: Vec::new(),
                undo_awaits: Vec::new(),
            });
        }
        self.committed = self.world.clone();
        &mut self.result.steps[first..]
    }

    pub(super) fn obstacle(&mut self, key: &Key, reason: impl Display) {
        self.result.obstacles.push(Kept {
            id: ResourceId::from(key),
            reason: reason.to_string(),
        });
    }

    /// Records a change of traffic, which the operator may accept.
    pub(super) fn traffic_change(&mut self, key: &Key, what: impl Display) {
        if self.options.accepts_changes {
            self.note(format!("{}: {what}.", ResourceId::from(key)));
        } else {
            self.obstacle(
                key,
                format!("{what}. To go on anyway, add --accept-traffic-changes"),
            );
        }
    }

    pub(super) fn keep(&mut self, key: &Key, reason: impl Display) {
        self.result.kept.push(Kept {
            id: ResourceId::from(key),
            reason: reason.to_string(),
        });
    }

    pub(super) fn note(&mut self, text: impl Display) {
        self.result.notes.insert(text.to_string());
    }

    pub(super) fn finish(mut self) -> Steps {
        for list in [&mut self.result.obstacles, &mut self.result.kept] {
            list.sort();
            list.dedup();
        }
        if !self.result.obstacles.is_empty() {
            self.result.steps.clear();
            self.result.notes.clear();
        }
        self.result
    }
}

pub(super) fn remove(object: &mut Value, field: &str) -> Option<Value> {
    object.as_object_mut()?.remove(field)
}

/// The items of the list at a JSON Pointer, if there is one.
pub(super) fn items_mut<'v>(value: &'v mut Value, pointer: &str) -> &'v mut [Value] {
    let list = value.pointer_mut(pointer).and_then(Value::as_array_mut);
    list.map(Vec::as_mut_slice).unwrap_or_default()
}
