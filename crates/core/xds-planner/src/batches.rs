//! Proxies that load services at their first use. They reach the whole mesh, but a Dataplane
//! affects only those that use it.
//!
//! The caller regenerates the endpoints of the others later, for many changes at once.

use crate::{Planner, ProxyId, Wake, index::Fact};
use ikada_envoy::{Instances, Read};
use ikada_model::Kind;
use ikada_world::{Change, ChangeSet};
use std::{collections::BTreeSet, sync::Arc};

/// The reads by which every instance of a mesh affects a proxy.
const WHOLE_MESH: [Read; 2] = [Read::EveryMeshService, Read::EveryAddress];

impl Planner {
    /// Limits the Dataplanes that affect a generated proxy to those that it uses, or with `None`
    /// ends that. A proxy that does not reach the whole mesh is never limited. Returns whether this
    /// changes anything. If so, the proxy may need a change that was left for a batch.
    pub fn set_in_use(&mut self, id: &ProxyId, in_use: Option<BTreeSet<Instances>>) -> bool {
        let Some(slot) = self.slots.get(id).copied() else {
            return false;
        };
        let reaches_all = WHOLE_MESH.into_iter().any(|read| {
            self.index
                .of(&Fact::Read(id.mesh.clone(), read))
                .contains(&slot)
        });
        let facts = in_use.filter(|_| reaches_all).map(|all| {
            all.into_iter()
                .map(Fact::Uses)
                .chain([Fact::Batched(id.mesh.clone())])
                .collect()
        });
        let before = self.in_use.remove(&slot).unwrap_or_default();
        let mut known = before.clone();
        self.index.set(slot, &mut known, facts.unwrap_or_default());
        let has_changed = known != before;
        if !known.is_empty() {
            self.in_use.insert(slot, known);
        }
        has_changed
    }

    /// Whether a proxy gets the endpoints that it does not use in batches.
    pub fn is_batched(&self, id: &ProxyId) -> bool {
        self.slots
            .get(id)
            .is_some_and(|slot| self.in_use.contains_key(slot))
    }

    /// The proxies that get a batch of this mesh.
    pub fn batched(&self, mesh: &Arc<str>) -> Vec<ProxyId> {
        self.ids(self.index.of(&Fact::Batched(mesh.clone())))
    }

    /// The length of [`Planner::batched`].
    pub fn count_batched(&self, mesh: &Arc<str>) -> usize {
        self.index.of(&Fact::Batched(mesh.clone())).len()
    }

    /// The meshes in which [`Planner::advance`] has left changes for a batch since the last call.
    pub fn take_deferred(&mut self) -> BTreeSet<Arc<str>> {
        std::mem::take(&mut self.deferred)
    }

    pub(crate) fn defer(&mut self, changes: &ChangeSet) {
        let dataplanes = changes
            .policy
            .iter()
            .filter_map(Change::key)
            .filter(|key| key.kind == Kind::Dataplane);
        self.deferred.extend(
            dataplanes
                .map(|key| key.mesh.clone())
                .filter(|mesh| !self.index.of(&Fact::Batched(mesh.clone())).is_empty()),
        );
    }

    /// Adds the proxies that get batches, but use the Dataplane that has changed.
    pub(crate) fn using(&self, wake: &mut Wake<'_>, change: &Change) {
        if !self.in_use.is_empty() {
            Instances::changed_by(change)
                .for_each(|instances| wake.add(self.index.of(&Fact::Uses(instances))));
        }
    }
}
