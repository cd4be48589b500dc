//! A global's view of a zone, which follows changes of policies and insights without being built
//! again. No controller derives a service or an address from those.

use crate::{Explainer, host_names};
use ikada_model::{Key, Kind, Resource};
use ikada_topology::ResolvedHosts;
use ikada_world::{Change, ChangeSet, Command, EntryMeta, Expect, Op, World};
use ikada_zone_state::sync::{forms::MeshFacts, reader::Reader, view::ZoneView};
use std::{collections::BTreeMap, sync::Arc};

/// A [`ZoneView`] with what the zone's controllers would derive from it. Cloning is cheap.
#[derive(Clone)]
pub(crate) struct SettledView {
    /// The global's world that it is a view of.
    global: World,
    skip_prefixes: Vec<String>,
    pub(crate) world: World,
    pub(crate) stored_keys: Arc<BTreeMap<Key, Key>>,
    pub(crate) notes: Arc<BTreeMap<Key, String>>,
    /// See [`host_names::placeholders`].
    pub(crate) hosts: Arc<ResolvedHosts>,
}

impl Explainer {
    pub(crate) fn settled_view(&self, global: &World, zone: &str) -> SettledView {
        let known = self
            .cache
            .view(zone)
            .filter(|view| view.skip_prefixes == self.skip_prefixes);
        let view = known
            .and_then(|view| view.follow(global, zone))
            .unwrap_or_else(|| {
                let view = ZoneView::of(global, global.iter(), zone, &self.skip_prefixes);
                SettledView {
                    global: global.clone(),
                    skip_prefixes: self.skip_prefixes.clone(),
                    world: (self.settle)(view.world, zone),
                    stored_keys: Arc::new(view.stored_keys),
                    notes: Arc::new(view.notes),
                    hosts: Arc::new(host_names::placeholders(global)),
                }
            });

        if !self.generates_whole {
            self.cache.keep_view(zone, &view);
        }
        view
    }
}

/// Applies some writes that have no preconditions.
pub(crate) fn edited(world: &World, ops: Vec<Op>) -> World {
    let entry = EntryMeta {
        index: world.index() + 1,
        time: ikada_model::now(),
    };
    let id = u128::from(entry.index).to_be_bytes();
    world.apply(entry, &Command { id, ops }).0
}

fn reader_of(global: &World, zone: &str) -> Option<Reader> {
    Reader::of_insight(global.find(Kind::ZoneInsight, "", zone)?)
}

/// Whether a change leaves the form of all other resources as it is.
fn is_independent(change: &Change) -> bool {
    change
        .key()
        .is_some_and(|key| key.kind.is_target_ref_policy() && !MeshFacts::KINDS.contains(&key.kind))
}

impl SettledView {
    /// It is `None` if the view must be built again.
    fn follow(mut self, global: &World, zone: &str) -> Option<SettledView> {
        let changes = global.changes_since(&self.global);
        if changes.is_empty() {
            return Some(self);
        }
        if !changes.policy.iter().all(is_independent)
            || reader_of(global, zone) != reader_of(&self.global, zone)
        {
            return None;
        }

        let old = self.changed_part(&self.global, zone, &changes, |change| &change.before);
        let new = self.changed_part(global, zone, &changes, |change| &change.after);

        // Another resource may have the same name in the zone.
        let mut keys = old.stored_keys.keys().chain(new.stored_keys.keys());
        if keys.any(|key| self.stored_keys.get(key) != old.stored_keys.get(key)) {
            return None;
        }

        self.world = replace_resources(self.world, &new.world.changes_since(&old.world));
        replace_entries(&mut self.stored_keys, &old.stored_keys, new.stored_keys);
        replace_entries(&mut self.notes, &old.notes, new.notes);
        self.global = global.clone();
        Some(self)
    }

    /// The view of one side of the changes. Policies with one display name compete for their name
    /// in the zone, so it has all of them.
    fn changed_part(
        &self,
        global: &World,
        zone: &str,
        changes: &ChangeSet,
        side: fn(&Change) -> &Option<Arc<Resource>>,
    ) -> ZoneView {
        let policies: BTreeMap<&Key, &Arc<Resource>> = changes
            .policy
            .iter()
            .flat_map(|change| change.before.iter().chain(&change.after))
            .flat_map(|it| global.with_display_name(it.kind(), it.mesh(), it.display_name()))
            .map(|policy| (&policy.key, policy))
            .collect();

        let statuses = changes.status.iter().flat_map(side).map(|it| (true, it));
        let entries = policies.into_values().map(|it| (false, it)).chain(statuses);
        ZoneView::of(global, entries, zone, &self.skip_prefixes)
    }
}

fn replace_entries<V: Clone + PartialEq>(
    all: &mut Arc<BTreeMap<Key, V>>,
    old: &BTreeMap<Key, V>,
    new: BTreeMap<Key, V>,
) {
    if *old != new {
        let all = Arc::make_mut(all);
        all.retain(|key, _| !old.contains_key(key));
        all.extend(new);
    }
}

fn replace_resources(mut world: World, changes: &ChangeSet) -> World {
    let (insights, overlays): (Vec<&Change>, Vec<&Change>) =
        changes.status.iter().partition(|change| {
            change
                .key()
                .is_some_and(|key| key.kind.descriptor().insight)
        });

    let mut ops = Vec::new();
    for change in changes.policy.iter().chain(insights) {
        match &change.after {
            Some(new) => world = world.with_resource(copy_of(new)),
            None => ops.extend(change.key().map(|key| Op::Delete {
                key: key.clone(),
                expect: Expect::Any,
            })),
        }
    }
    for change in overlays {
        ops.extend(change.key().map(|key| {
            Op::Status {
                key: key.clone(),
                status: change
                    .after
                    .as_ref()
                    .map(|new| new.status.clone())
                    .unwrap_or_default(),
            }
        }));
    }
    edited(&world, ops)
}

fn copy_of(resource: &Resource) -> Resource {
    let mut copy = Resource::new(resource.key.clone(), resource.spec.clone());
    copy.labels = resource.labels.share();
    copy.status = resource.status.clone();
    copy.creation_time = resource.creation_time;
    copy.modification_time = resource.modification_time;
    copy.version = resource.version;
    copy
}
