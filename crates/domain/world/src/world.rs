//! The maps of a world and how to read them.

use crate::{
    change::{Change, ChangeSet},
    command::CommandId,
    derived::{record_subset, record_unstamped},
    digest::Digest,
    outcome::Remembered,
    selectors::SelectorTerm,
    size::StoreSize,
    stripes::Stripes,
    subsets::{ResourceSubset, SubsetIndex},
    versions::Versions,
};
use ikada_model::{
    Dataplane, Json, Key, Kind, Labels, Resource,
    labels::{DISPLAY_NAME, TAG_SERVICE, WORKLOAD},
    mesh::{MeshBehaviour, asks_for_v3, lacks_display_name},
};
use imbl::{OrdMap, OrdSet, ordmap::DiffItem};
use serde_json::Value;
use std::{
    any::Any,
    sync::{Arc, OnceLock},
};

/// A mesh, a value by which Dataplanes are found, and the name of one that has it.
type IndexKey = (Arc<str>, Arc<str>, Arc<str>);
type DataplaneIndex = OrdSet<IndexKey>;

/// All resources at one revision. Cloning is O(1).
#[derive(Clone, Default)]
pub struct World {
    pub(crate) index: u64,
    pub(crate) revision: u64,
    pub(crate) status_revision: u64,
    pub(crate) policy: OrdMap<Key, Arc<Resource>>,
    pub(crate) status: OrdMap<Key, Arc<Resource>>,
    /// (owner, owned).
    pub(crate) owned: OrdSet<(Key, Key)>,
    /// (mesh, `kuma.io/service` value, dataplane name) of inbounds and gateways.
    pub(crate) by_service: DataplaneIndex,
    /// (mesh, `kuma.io/workload` value, dataplane name).
    pub(crate) by_workload: DataplaneIndex,
    pub(crate) by_namespaced_tag: OrdSet<crate::namespaces::IndexKey>,
    /// See [`display_name_key`].
    pub(crate) by_display_name: OrdSet<(Key, Arc<str>)>,
    pub(crate) subsets: Arc<SubsetIndex>,
    pub(crate) stripes: Stripes,
    pub(crate) outcomes: OrdMap<CommandId, Remembered>,
    /// (index, id): oldest first, to forget in order.
    pub(crate) outcome_order: OrdSet<(u64, CommandId)>,
    pub(crate) digest: Digest,
    pub(crate) size: StoreSize,
    /// See [`World::access_index`].
    pub(crate) access: Arc<OnceLock<Box<dyn Any + Send + Sync>>>,
    pub(crate) versions: Versions,
}

impl World {
    /// No resources, before the first entry.
    pub fn empty() -> Self {
        World::default()
    }
    /// Index of the last applied entry.
    pub fn index(&self) -> u64 {
        self.index
    }
    /// Index of the last entry that changed policy state.
    pub fn revision(&self) -> u64 {
        self.revision
    }
    /// Index of the last entry that changed status state.
    pub fn status_revision(&self) -> u64 {
        self.status_revision
    }
    /// The same on all nodes that have applied the same entries by the same rules.
    pub fn digest(&self) -> u64 {
        self.digest.0
    }
    /// The compiled form of the roles and bindings. Later worlds share it until one of these
    /// resources changes.
    ///
    /// # Panics
    /// Callers ask for different types.
    pub fn access_index<T: Any + Send + Sync>(&self, build: impl FnOnce() -> T) -> &T {
        self.access
            .get_or_init(|| Box::new(build()))
            .downcast_ref()
            .expect("only ikada-access builds this index")
    }
    pub(crate) fn map(&self, kind: Kind) -> &OrdMap<Key, Arc<Resource>> {
        if kind.descriptor().insight {
            &self.status
        } else {
            &self.policy
        }
    }
    /// By key.
    pub fn get(&self, key: &Key) -> Option<&Arc<Resource>> {
        record_subset(key.kind, &key.mesh, ResourceSubset::Named(&key.name));
        self.map(key.kind).get(key)
    }
    /// By kind, mesh ("" for global kinds) and name.
    pub fn find(&self, kind: Kind, mesh: &str, name: &str) -> Option<&Arc<Resource>> {
        self.get(&Key::new(kind, mesh, name))
    }
    /// A mesh by name.
    pub fn mesh(&self, name: &str) -> Option<&Arc<Resource>> {
        self.find(Kind::Mesh, "", name)
    }
    /// Whether this mesh has the meanings of Kuma 3.0.
    pub fn is_v3(&self, mesh: &str) -> bool {
        self.mesh(mesh)
            .is_some_and(|mesh| asks_for_v3(&mesh.labels))
    }
    /// What this mesh does differently from Kuma.
    pub fn mesh_behaviour(&self, mesh: &str) -> MeshBehaviour {
        self.mesh(mesh)
            .map(|mesh| MeshBehaviour::of(&mesh.labels))
            .unwrap_or_default()
    }
    /// Adds the display name to the labels of a resource, if its mesh computes display names.
    pub fn add_display_name(&self, key: &Key, labels: &mut Labels) {
        if lacks_display_name(key.kind, labels) && self.is_v3(&key.mesh) {
            labels.insert(DISPLAY_NAME.to_owned(), key.name.to_string());
        }
    }
    /// All resources of a kind, ordered by mesh, then name.
    pub fn list(&self, kind: Kind) -> impl Iterator<Item = &Arc<Resource>> {
        record_subset(kind, "", ResourceSubset::All);
        let from = Key {
            kind,
            mesh: "".into(),
            name: "".into(),
        };
        // By the keys: a list that is counted does not look at its resources.
        self.map(kind)
            .range(from..)
            .take_while(move |(key, _)| key.kind == kind)
            .map(|(_, r)| r)
    }
    /// All resources of a kind in one mesh, ordered by name. Global kinds: pass "".
    pub fn list_in<'a>(
        &'a self,
        kind: Kind,
        mesh: &str,
    ) -> impl Iterator<Item = &'a Arc<Resource>> + use<'a> {
        record_subset(kind, mesh, ResourceSubset::All);
        self.range(kind, mesh)
    }
    /// [`World::list_in`] for a caller that records what it reads.
    pub(crate) fn range<'a>(
        &'a self,
        kind: Kind,
        mesh: &str,
    ) -> impl Iterator<Item = &'a Arc<Resource>> + use<'a> {
        // The least text after `mesh`.
        let end = Key {
            kind,
            mesh: [mesh, "\0"].concat().into(),
            name: Arc::default(),
        };
        let from = Key {
            kind,
            mesh: mesh.into(),
            name: Arc::default(),
        };
        self.map(kind).range(from..end).map(|(_, r)| r)
    }
    /// The resources of a kind in one mesh that have this display name. An insight is found only by
    /// its own name.
    pub fn with_display_name<'a>(
        &'a self,
        kind: Kind,
        mesh: &str,
        name: &str,
    ) -> impl Iterator<Item = &'a Arc<Resource>> + use<'a> {
        let shown = Key::new(kind, mesh, name);
        let plain = self.get(&shown).filter(|r| r.display_name() == name);
        let from: (Key, Arc<str>) = (shown.clone(), Arc::default());
        let renamed = self
            .by_display_name
            .range(from..)
            .take_while(move |(key, _)| *key == shown)
            .filter_map(move |(key, stored)| self.find(kind, &key.mesh, stored));
        plain.into_iter().chain(renamed)
    }
    /// The length of [`World::list_in`], or of [`World::list`] without a mesh, and at most `size`
    /// of it from `offset` on.
    pub fn page(
        &self,
        kind: Kind,
        mesh: Option<&str>,
        offset: usize,
        size: usize,
    ) -> (usize, Vec<&Arc<Resource>>) {
        record_subset(kind, mesh.unwrap_or_default(), ResourceSubset::All);
        let least = Key {
            kind,
            mesh: mesh.unwrap_or_default().into(),
            name: Arc::default(),
        };
        let is_listed = |key: &Key| key.kind == kind && mesh.is_none_or(|mesh| *key.mesh == *mesh);
        let mut total = 0;
        let mut page = Vec::new();
        for (start, count) in self
            .stripes
            .from(least)
            .take_while(|(start, _)| is_listed(start))
        {
            if (total..total + count).contains(&offset) {
                let rest = self.map(kind).range(start.clone()..).skip(offset - total);
                page.extend(
                    rest.take_while(|(key, _)| is_listed(key))
                        .take(size)
                        .map(|(_, r)| r),
                );
            }
            total += count;
        }
        (total, page)
    }
    /// Dataplanes of a mesh that have an inbound or gateway with this `kuma.io/service`, ordered by
    /// name.
    pub fn dataplanes_of_service<'a>(
        &'a self,
        mesh: &str,
        service: &str,
    ) -> impl Iterator<Item = &'a Arc<Resource>> + use<'a> {
        self.indexed(&self.by_service, mesh, TAG_SERVICE, service)
    }

    /// Dataplanes of a mesh that have all these labels, ordered by name.
    pub fn dataplanes_with_labels<'a, 'b>(
        &'a self,
        mesh: &str,
        wanted: &'b Labels,
    ) -> impl Iterator<Item = &'a Arc<Resource>> + use<'a, 'b> {
        self.dataplane_candidates(mesh, wanted).filter(move |r| {
            wanted
                .iter()
                .all(|(key, value)| r.label(key) == Some(value.as_str()))
        })
    }

    /// The Dataplanes that [`World::dataplanes_with_labels`] reads.
    pub fn dataplane_candidates<'a>(
        &'a self,
        mesh: &str,
        wanted: &Labels,
    ) -> impl Iterator<Item = &'a Arc<Resource>> + use<'a> {
        let of_workload = wanted
            .get(WORKLOAD)
            .map(|workload| self.indexed(&self.by_workload, mesh, WORKLOAD, workload));
        let tag = if of_workload.is_none() {
            self.rarest_tag(mesh, wanted)
        } else {
            None
        };
        let of_namespace = tag.map(|tag| self.dataplanes_with_tag(mesh, tag));
        let all = (of_workload.is_none() && tag.is_none())
            .then(|| self.candidates(Kind::Dataplane, mesh, wanted));
        of_workload
            .into_iter()
            .flatten()
            .chain(of_namespace.into_iter().flatten())
            .chain(all.into_iter().flatten())
    }

    fn indexed<'a>(
        &'a self,
        index: &'a DataplaneIndex,
        mesh: &str,
        key: &str,
        value: &str,
    ) -> impl Iterator<Item = &'a Arc<Resource>> + use<'a> {
        let term = SelectorTerm::new(key, value);
        record_subset(Kind::Dataplane, mesh, ResourceSubset::WithTerm(term));

        let m: Arc<str> = mesh.into();
        let s: Arc<str> = value.into();
        let from = (m.clone(), s.clone(), Arc::<str>::from(""));
        index
            .range(from..)
            .take_while(move |(a, b, _)| *a == m && *b == s)
            .filter_map(|(mesh, _, name)| {
                self.policy.get(&Key {
                    kind: Kind::Dataplane,
                    mesh: mesh.clone(),
                    name: name.clone(),
                })
            })
    }
    /// Distinct `kuma.io/service` values of a mesh, in order. Costs as much as there are services.
    pub fn services<'a>(&'a self, mesh: &str) -> impl Iterator<Item = &'a Arc<str>> + use<'a> {
        record_subset(Kind::Dataplane, mesh, ResourceSubset::All);
        let mesh: Arc<str> = mesh.into();
        let next = move |from: String| {
            let first = self
                .by_service
                .range((mesh.clone(), from.into(), "".into())..)
                .next();
            first
                .filter(|(m, _, _)| *m == mesh)
                .map(|(_, service, _)| service)
        };
        let first = next(String::new());
        // The least text after `service`.
        std::iter::successors(first, move |service| next(format!("{service}\0")))
    }
    /// Status of a resource as readers see it: the stored one with the fast-changing part laid over
    /// it.
    pub fn status_of(&self, r: &Resource) -> Value {
        record_unstamped();
        let stored = r.status.parsed();
        let Some(over) = self
            .status
            .get(&r.key)
            .filter(|_| !r.kind().descriptor().insight)
        else {
            return stored;
        };
        match (stored, over.status.parsed()) {
            (Value::Object(mut all), Value::Object(overlay)) => {
                all.extend(overlay);
                Value::Object(all)
            }
            (_, overlay) => overlay,
        }
    }
    /// Fast-changing part of the status alone.
    pub fn status_overlay(&self, key: &Key) -> Option<&Json> {
        record_unstamped();
        self.status.get(key).map(|r| &r.status)
    }
    /// What a resource owns, directly.
    pub fn owned_by<'a>(&'a self, owner: &Key) -> impl Iterator<Item = &'a Key> {
        record_unstamped();
        let owner = owner.clone();
        let least = Key {
            kind: Kind::Mesh,
            mesh: "".into(),
            name: "".into(),
        };
        self.owned
            .range((owner.clone(), least)..)
            .take_while(move |(o, _)| *o == owner)
            .map(|(_, k)| k)
    }
    /// What is different from an earlier world: each resource once, as it was there and as it is
    /// here. Costs as much as there are differences, since what two worlds have in common they
    /// share. Worlds of which one was read from a snapshot share nothing: they are compared whole.
    pub fn changes_since(&self, before: &World) -> ChangeSet {
        let changes = |a: &OrdMap<Key, Arc<Resource>>, b: &OrdMap<Key, Arc<Resource>>| {
            a.diff(b)
                .map(|d| match d {
                    DiffItem::Add(_, new) => Change {
                        before: None,
                        after: Some(new.clone()),
                    },
                    DiffItem::Update { old, new } => Change {
                        before: Some(old.1.clone()),
                        after: Some(new.1.clone()),
                    },
                    DiffItem::Remove(_, old) => Change {
                        before: Some(old.clone()),
                        after: None,
                    },
                })
                .collect()
        };
        ChangeSet {
            index: self.index,
            policy: changes(&before.policy, &self.policy),
            status: changes(&before.status, &self.status),
            ..ChangeSet::default()
        }
    }
    /// Number of resources of both maps.
    pub fn len(&self) -> usize {
        self.policy.len() + self.status.len()
    }
    /// No resources at all.
    pub fn is_empty(&self) -> bool {
        self.policy.is_empty() && self.status.is_empty()
    }
    /// Both have the same resources, because they are the same: as of one entry, or with only
    /// entries between them that changed nothing.
    pub fn is_same(&self, other: &World) -> bool {
        self.policy.ptr_eq(&other.policy) && self.status.ptr_eq(&other.status)
    }
    /// Every resource of policy state, then of status state (overlays included).
    pub fn iter(&self) -> impl Iterator<Item = (bool, &Arc<Resource>)> {
        record_unstamped();
        self.policy
            .values()
            .map(|r| (false, r))
            .chain(self.status.values().map(|r| (true, r)))
    }
}

/// The key that a resource would have under its display name, and its own name, if the two differ.
pub(crate) fn display_name_key(r: &Resource) -> Option<(Key, Arc<str>)> {
    let is_indexed = r.display_name() != r.name() && !r.kind().descriptor().insight;
    is_indexed.then(|| {
        let shown = Key {
            name: r.display_name().into(),
            ..r.key.clone()
        };
        (shown, r.key.name.clone())
    })
}

/// Index keys of a dataplane.
pub(crate) fn service_keys(r: &Resource) -> Vec<IndexKey> {
    r.view::<Dataplane>()
        .map(|dp| {
            dp.services()
                .into_iter()
                .map(|s| (r.key.mesh.clone(), s.into(), r.key.name.clone()))
                .collect()
        })
        .unwrap_or_default()
}

/// The key of a Dataplane in the index of workloads.
pub(crate) fn workload_key(r: &Resource) -> Option<IndexKey> {
    r.label(WORKLOAD)
        .map(|workload| (r.key.mesh.clone(), workload.into(), r.key.name.clone()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Command, EntryMeta, Expect, Op, Put};

    #[test]
    fn dataplanes_are_found_by_their_workload_without_reading_the_others() {
        let labels = |pairs: &[(&str, &str)]| {
            pairs
                .iter()
                .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
                .collect::<Labels>()
        };
        let key = |name: &str| Key::new(Kind::Dataplane, "m", name);
        let put = |name: &str, workload: &str, tier: &str| {
            Op::Put(Put::new(
                key(name),
                labels(&[(WORKLOAD, workload), ("tier", tier)]),
                Json::default(),
            ))
        };
        let first = vec![
            put("a", "web", "1"),
            put("b", "web", "2"),
            put("c", "web", "1"),
            put("d", "db", "1"),
            put("e", "web", "1"),
        ];
        let second = vec![
            put("c", "db", "1"),
            Op::Delete {
                key: key("e"),
                expect: Expect::Any,
            },
        ];
        let mut world = World::empty();
        for (index, ops) in (1..).zip([first, second]) {
            world
                .advance(
                    EntryMeta {
                        index: u64::from(index),
                        time: Default::default(),
                    },
                    &Command {
                        id: [index; 16],
                        ops,
                    },
                )
                .1
                .unwrap();
        }
        let found = |pairs: &[(&str, &str)]| {
            world
                .dataplanes_with_labels("m", &labels(pairs))
                .map(|r| r.name())
                .collect::<String>()
        };
        assert_eq!(
            [
                found(&[(WORKLOAD, "db")]),
                found(&[(WORKLOAD, "web"), ("tier", "1")]),
                found(&[("tier", "1")])
            ],
            ["cd", "a", "acd"]
        );
        assert_eq!(
            world
                .dataplane_candidates("m", &labels(&[(WORKLOAD, "web")]))
                .count(),
            2
        );
        assert_eq!(world.by_workload.len(), 4);
    }

    #[test]
    fn resources_are_found_by_their_current_display_name() {
        let mut world = World::empty();
        for (name, shown) in [("a", "a"), ("b", "a"), ("c", "a"), ("c", "b")] {
            let key = Key::new(Kind::MeshTimeout, "m", name);
            let label = (
                ikada_model::labels::DISPLAY_NAME.to_owned(),
                shown.to_owned(),
            );
            let before = world.get(&key).cloned();
            let after = Resource::new(key, Json::default()).with_labels(Labels::from([label]));
            world.store(before.as_ref(), Arc::new(after));
        }
        let found = |shown| {
            let all = world.with_display_name(Kind::MeshTimeout, "m", shown);
            all.map(|r| r.name()).collect::<String>()
        };
        assert_eq!(["a", "b", "c"].map(found), ["ab", "c", ""]);
    }

    #[test]
    fn differences_of_two_worlds() {
        let mut world = World::empty();
        let mut seen = vec![world.clone()];
        // A fixed sequence that fills and thins the maps out, so that nodes split and join.
        for n in 0u64..1500 {
            let x = n.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 40;
            let kind = if x % 5 == 0 {
                Kind::DataplaneInsight
            } else {
                Kind::MeshTimeout
            };
            let key = Key::new(kind, "m", &format!("n{}", x % 400));
            let op = match x % 3 {
                0 => Op::Delete {
                    key,
                    expect: Expect::Any,
                },
                _ => Op::Put(Put::new(
                    key,
                    Default::default(),
                    Json::from_value(&serde_json::json!({ "n": n })),
                )),
            };
            let entry = EntryMeta {
                index: n + 1,
                time: Default::default(),
            };
            world = world
                .apply(
                    entry,
                    &Command {
                        id: u128::from(n).to_be_bytes(),
                        ops: vec![op],
                    },
                )
                .0;
            if n % 37 == 0 {
                seen.push(world.clone());
            }
        }
        for before in &seen {
            let changes = world.changes_since(before);
            let mut rebuilt = before.clone();
            for (map, list) in [
                (&mut rebuilt.policy, &changes.policy),
                (&mut rebuilt.status, &changes.status),
            ] {
                for change in list {
                    let key = change.key().unwrap();
                    assert_eq!(map.get(key), change.before.as_ref());
                    assert_ne!(change.before, change.after);
                    match &change.after {
                        Some(after) => drop(map.insert(key.clone(), after.clone())),
                        None => drop(map.remove(key)),
                    }
                }
            }
            assert!(rebuilt.policy == world.policy && rebuilt.status == world.status);
        }
        assert!(world.changes_since(&world).is_empty());
    }
}
