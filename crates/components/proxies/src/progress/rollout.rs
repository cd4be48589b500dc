//! Which proxies of this node still lack a revision and which have it, for `ikadactl apply --wait`.

use crate::{
    Proxies, Proxy,
    progress::{changes::HISTORY, sync::Waiting},
};
use ikada_api_types::batch::{PendingProxy, ProxyDigest, ProxyState, Rollout};
use ikada_model::ProxyKind;
use std::{collections::BTreeSet, sync::Arc};

fn is_in_meshes(proxy: &Proxy, meshes: &[String]) -> bool {
    meshes.is_empty()
        || proxy.id.mesh.is_empty()
        || meshes.iter().any(|mesh| **mesh == *proxy.id.mesh)
}

impl Proxies {
    /// The connected Dataplanes of `meshes` that have acknowledged everything up to a revision. A
    /// proxy that has left is not pending either, so only this shows that it lacks the revision.
    pub fn confirmed(&self, revision: u64, meshes: &[String]) -> BTreeSet<ProxyDigest> {
        let commits = &self.progress.commits;
        if commits.settled() < revision {
            return BTreeSet::new();
        }

        self.all()
            .iter()
            .filter(|proxy| proxy.id.kind == ProxyKind::Dataplane && is_in_meshes(proxy, meshes))
            .filter(|proxy| proxy.sync.lock().confirms(revision, commits))
            .map(|proxy| ProxyDigest::in_zone(&proxy.id.mesh, &proxy.id.name))
            .collect()
    }

    /// Reports on the proxies that a revision affects. `meshes` are those that the revision
    /// changed; if it is empty, any may be. `node` is this node's name.
    pub fn rollout(&self, revision: u64, meshes: &[String], node: &str) -> Rollout {
        // Read first: a change is noted with its proxies before it counts as planned.
        let is_planned = self.progress.commits.settled() >= revision;
        let batches = self.await_batches(revision, false);
        let world = self.store.world();
        let hold = (!self.is_store_complete(&world)).then(|| self.reason_to_hold(&world));
        let hold = hold.map(|reason| reason.to_string());

        let pending = |proxy: &Arc<Proxy>| {
            let may_be_affected = is_in_meshes(proxy, meshes);
            let (waiting, rejection) = if is_planned {
                let sync = proxy.sync.lock();
                sync.lacks(revision, may_be_affected, &self.progress.commits)
                    .or_else(|| {
                        batches
                            .lacked_by(&proxy.id.mesh, &sync)
                            .filter(|_| may_be_affected)
                    })?
            } else {
                may_be_affected.then_some((Waiting::Generate, None))?
            };
            let (state, reason) = match waiting {
                Waiting::Generate => (ProxyState::Generating, hold.clone()),
                Waiting::Failed => (ProxyState::Failed, proxy.state.lock().error.clone()),
                Waiting::Send | Waiting::Ack => (ProxyState::Unacknowledged, None),
                Waiting::Rejected => (ProxyState::Rejected, rejection),
            };
            let mesh = proxy.id.mesh.to_string();
            let name = proxy.id.name.to_string();
            Some(PendingProxy {
                state,
                mesh,
                name,
                node: node.to_owned(),
                zone: String::new(),
                reason,
            })
        };
        let rollout = Rollout::from(self.all().iter().filter_map(pending).collect::<Vec<_>>());

        let record = self
            .progress
            .changes
            .latest(HISTORY)
            .into_iter()
            .find(|record| record.revision == revision);
        Rollout {
            acknowledged: record.map_or(0, |record| record.outcome().acknowledged),
            ..rollout
        }
    }
}
