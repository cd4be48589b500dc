//! All that a cluster has for the other side, kept once for all links. Following a world costs what
//! has changed in it.

use crate::{
    entry::Entry,
    export::{Exporter, FEATURES, is_disabled, rank},
    item::size_of,
    position::Origin,
    proto::ikada::Position,
    rules::{Direction, has_flags},
};
use ikada_model::{Key, Kind, Resource, kind::kds, labels};
use ikada_world::{Change, World};
use ikada_zone_state::{
    history,
    sync::{instances, tunnels, withheld::Withheld},
    zones::{DataOwner, Peer},
};
use imbl::{OrdMap, ordmap::DiffItem};
use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

/// The catalog of one world. Cloning is O(1).
#[derive(Clone, Default)]
pub struct Snapshot {
    origin: Origin,
    pub(crate) entries: OrdMap<Key, Arc<Entry>>,
    /// Resources that are not sent because another one gets the same name on the other side: by
    /// that name, the one that is sent comes first.
    pub(crate) shadowed: OrdMap<Key, Arc<[Key]>>,
    /// On a global: the bytes of all that the zones have sent.
    pub(crate) zone_bytes: usize,
    /// [`DataOwner::cluster`].
    pub(crate) cluster: Option<Arc<str>>,
    /// All zones, each with its [`Peer::heard_by`] if that was during the current history, else
    /// with "".
    heard_by: Arc<[(String, String)]>,
}

impl Snapshot {
    /// One reason for each resource that is not sent to this zone, or from it.
    pub fn not_sent<'a>(&'a self, zone: &'a str) -> impl Iterator<Item = String> + 'a {
        let applies = move |name: &Key| {
            self.entries
                .get(name)
                .is_some_and(|entry| entry.audience.includes(zone, &FEATURES))
        };
        let groups = self
            .shadowed
            .iter()
            .filter(move |(name, _)| applies(name))
            .filter_map(|(_, sources)| sources.split_first());
        groups.flat_map(|(sent, others)| others.iter().map(move |other| shadowed(other, sent)))
    }

    /// On a global: the bytes of all that the zones have sent.
    pub fn zone_bytes(&self) -> usize {
        self.zone_bytes
    }

    pub(crate) fn position(&self) -> Position {
        self.origin.position()
    }

    /// The index of the last log entry that it has.
    pub(crate) fn index(&self) -> u64 {
        self.origin.index()
    }

    pub(crate) fn last_change(&self) -> u64 {
        self.origin.last_change()
    }

    /// The zones whose resources this cluster has from themselves, and not from a backup or a stale
    /// disk.
    pub(crate) fn heard(&self, cluster: &str) -> impl Iterator<Item = &str> {
        self.heard_by
            .iter()
            .filter(move |(_, by)| by == cluster)
            .map(|(zone, _)| zone.as_str())
    }

    pub(crate) fn has_heard_all(&self, cluster: &str) -> bool {
        self.heard(cluster).count() == self.heard_by.len()
    }

    pub(crate) fn of_kind(&self, kind: Kind) -> impl Iterator<Item = &Arc<Entry>> {
        self.entries
            .range(Key::new(kind, "", "")..)
            .take_while(move |(key, _)| key.kind == kind)
            .map(|(_, entry)| entry)
    }

    /// A Mesh, and what it has of these kinds.
    pub(crate) fn of_mesh<'a>(
        &'a self,
        mesh: &'a str,
        kinds: impl IntoIterator<Item = Kind>,
    ) -> impl Iterator<Item = &'a Arc<Entry>> {
        let of_kind = move |kind: Kind| {
            self.entries
                .range(Key::new(kind, mesh, "")..)
                .take_while(move |(key, _)| key.kind == kind && *key.mesh == *mesh)
                .map(|(_, entry)| entry)
        };
        let itself = self.entries.get(&Key::new(Kind::Mesh, "", mesh));
        let scoped = kinds.into_iter().filter(|kind| kind.is_mesh_scoped());
        scoped.flat_map(of_kind).chain(itself)
    }

    /// What is different for a receiver that `gets` some of the entries; `None` for what it has to
    /// remove.
    pub(crate) fn changes_since(
        &self,
        before: &Snapshot,
        gets: impl Fn(&Entry) -> bool,
    ) -> Vec<(Key, Option<Arc<Entry>>)> {
        let sides = before
            .entries
            .diff(&self.entries)
            .map(|difference| match difference {
                DiffItem::Add(key, new) => (key, None, Some(new)),
                DiffItem::Update { old, new } => (new.0, Some(old.1), Some(new.1)),
                DiffItem::Remove(key, old) => (key, Some(old), None),
            });
        let seen = sides
            .map(|(key, old, new)| (key, old.is_some_and(|e| gets(e)), new.filter(|e| gets(e))));
        seen.filter(|(_, had, new)| *had || new.is_some())
            .map(|(key, _, new)| (key.clone(), new.cloned()))
            .collect()
    }
}

fn shadowed(other: &Key, sent: &Key) -> String {
    format!(
        "{other} has the same kuma.io/display-name as {sent}: delete the one whose label is \
         wrong, and apply it without that label"
    )
}

/// What a resource on a global counts against the storage limit of all zones.
fn zone_bytes(r: Option<&Resource>) -> usize {
    let is_from_zone = |r: &&Resource| {
        Direction::ToGlobal.carries(r.kind()) && r.label(labels::ORIGIN) == Some("zone")
    };
    r.filter(is_from_zone)
        .map_or(0, |r| size_of(r, Direction::ToGlobal))
}

/// Whether a change between two worlds of a global may withdraw or restore the key of an ingress.
fn may_revoke_tunnel_keys(before: &World, after: &World, change: &Change) -> bool {
    match change.key() {
        Some(key) if key.kind == Kind::ZoneInsight => {
            tunnels::is_zone_revoked(before, &key.name)
                != tunnels::is_zone_revoked(after, &key.name)
        }
        _ => tunnels::changes_revocations(change),
    }
}

/// Follows the worlds of a node.
pub struct Catalog {
    exporter: Exporter,
    world: World,
    /// The key on the other side, by the key here.
    names: HashMap<Key, Key>,
    /// The other way round. Resources with one display name get one name there.
    sources: HashMap<Key, Vec<(Key, Arc<Entry>)>>,
    snapshot: Snapshot,
}

impl Catalog {
    /// Of a global ([`Direction::ToZone`]), or of the zone with this name. Labels with one of the
    /// prefixes are not sent.
    pub fn new(direction: Direction, zone: &str, skip_prefixes: Vec<String>) -> Catalog {
        let exporter = Exporter {
            direction,
            zone: zone.to_owned(),
            skip_prefixes,
            withheld: Withheld::default(),
        };
        Catalog {
            exporter,
            world: World::empty(),
            names: HashMap::new(),
            sources: HashMap::new(),
            snapshot: Snapshot::default(),
        }
    }

    /// Of the last world.
    pub fn snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    /// Goes on to a later world. True: there is something to send.
    pub fn advance(&mut self, world: &World) -> bool {
        let changes = world.changes_since(&self.world);
        let before = self.snapshot.entries.clone();
        let mut touched = BTreeSet::new();
        let mut switched = false;
        let mut may_revoke_keys = false;
        for change in changes.policy.iter().chain(&changes.status) {
            if self.exporter.direction == Direction::ToZone {
                let total = self.snapshot.zone_bytes + zone_bytes(change.after.as_deref());
                self.snapshot.zone_bytes =
                    total.saturating_sub(zone_bytes(change.before.as_deref()));
                touched.extend(instances::relabelled_by(world, change));
                may_revoke_keys |= may_revoke_tunnel_keys(&self.world, world, change);
            }
            let Some(key) = change.key() else { continue };
            if key.kind == Kind::Zone {
                switched |= change.before.as_deref().is_some_and(is_disabled)
                    != change.after.as_deref().is_some_and(is_disabled);
            } else if self.exporter.direction.carries(key.kind) {
                touched.insert(key);
            }
        }
        if switched {
            touched.extend(
                Kind::all()
                    .filter(|kind| has_flags(*kind, kds::SYNCED_ACROSS_ZONES))
                    .flat_map(|kind| world.list(kind))
                    .map(|r| &r.key),
            );
        }
        if may_revoke_keys {
            touched.extend(world.list(Kind::ZoneIngress).map(|r| &r.key));
        }
        if self.exporter.direction == Direction::ToGlobal {
            let insights = self.exporter.withheld.follow(world, &changes.policy);
            touched.extend(insights);
        }
        let renewed: Vec<Key> = touched
            .into_iter()
            .flat_map(|key| self.renew(world, key))
            .flatten()
            .collect();
        self.world = world.clone();
        let is_handed_over = changes
            .policy
            .iter()
            .filter_map(|change| change.key())
            .any(|key| matches!(key.kind, Kind::Config | Kind::Zone))
            && self.follow_records();
        let is_changed = renewed.iter().filter(|name| self.publish(name)).count() > 0;
        let published = renewed
            .iter()
            .map(|name| (before.get(name), self.snapshot.entries.get(name)));
        self.snapshot
            .origin
            .advance(self.exporter.direction, world, &changes, published)
            || is_changed
            || is_handed_over
    }

    /// True: another cluster may send to Kuma than before, or other zones have been heard.
    fn follow_records(&mut self) -> bool {
        let current = history::version(&self.world);
        let heard_by = |zone: &str| {
            Peer::read(&self.world, Some(zone))
                .filter(|peer| peer.heard_in == current)
                .unwrap_or_default()
                .heard_by
        };
        let heard_by = self
            .world
            .list(Kind::Zone)
            .map(|zone| (zone.name().to_owned(), heard_by(zone.name())))
            .collect();
        let heard_before = std::mem::replace(&mut self.snapshot.heard_by, heard_by);
        let before = std::mem::replace(
            &mut self.snapshot.cluster,
            DataOwner::read(&self.world).map(|own| own.cluster.into()),
        );
        before != self.snapshot.cluster || heard_before != self.snapshot.heard_by
    }

    fn entry(&self, world: &World, r: &Resource) -> Option<Entry> {
        let sent = self.exporter.export(world, r)?;
        let is_zone = self.exporter.direction == Direction::ToGlobal;
        let from_zone = is_zone.then_some(self.exporter.zone.as_str());
        Some(Entry::new(
            sent.item,
            sent.spec,
            r.version,
            sent.audience,
            from_zone,
        ))
    }

    /// Looks at one resource again. Gives the names that it had and has on the other side.
    fn renew(&mut self, world: &World, key: &Key) -> [Option<Key>; 2] {
        let old = self.names.remove(key);
        if let Some(sources) = old.as_ref().and_then(|name| self.sources.get_mut(name)) {
            sources.retain(|(source, _)| source != key);
        }
        let new = world
            .get(key)
            .and_then(|r| self.entry(world, r))
            .map(|entry| {
                let name = entry.item.key.clone();
                let entry = self
                    .snapshot
                    .entries
                    .get(&name)
                    .filter(|known| ***known == entry)
                    .cloned()
                    .unwrap_or_else(|| Arc::new(entry));
                self.names.insert(key.clone(), name.clone());
                self.sources
                    .entry(name.clone())
                    .or_insert_with(|| Vec::with_capacity(1))
                    .push((key.clone(), entry));
                name
            });
        [old, new]
    }

    /// Decides what is sent under a name, alike on every node. True: something else than before.
    fn publish(&mut self, name: &Key) -> bool {
        let sources = self
            .sources
            .get(name)
            .map(Vec::as_slice)
            .unwrap_or_default();
        let Some((source, entry)) = sources
            .iter()
            .min_by_key(|(source, entry)| rank(source, &entry.item, &entry.audience))
        else {
            self.sources.remove(name);
            self.snapshot.shadowed.remove(name);
            return self.snapshot.entries.remove(name).is_some();
        };
        let mut others: Vec<&Key> = sources
            .iter()
            .map(|(other, _)| other)
            .filter(|other| *other != source)
            .collect();
        others.sort();
        let group: Option<Arc<[Key]>> =
            (!others.is_empty()).then(|| [source].into_iter().chain(others).cloned().collect());
        let is_regrouped = self.snapshot.shadowed.get(name) != group.as_ref();
        match group.filter(|_| is_regrouped) {
            Some(group) => {
                group.iter().skip(1).for_each(|other| {
                    tracing::warn!("a resource is not synced: {}", shadowed(other, source))
                });
                self.snapshot.shadowed.insert(name.clone(), group);
            }
            None if is_regrouped => _ = self.snapshot.shadowed.remove(name),
            None => {}
        }
        let is_new = self.snapshot.entries.get(name) != Some(entry);
        if is_new {
            self.snapshot.entries.insert(name.clone(), entry.clone());
        }
        is_new || is_regrouped
    }
}
