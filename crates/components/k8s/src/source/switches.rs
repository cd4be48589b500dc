//! Waits until the proxies have a step by which a Service moves to another selector.

use crate::RolloutReader;
use ikada_api_types::batch::{ProxyState, Rollout};
use ikada_k8s_workloads::StoredStep;
use ikada_model::{Dataplane, DataplaneInsight, Kind, MeshService, Resource};
use ikada_world::{Replicator, World};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::{sleep, timeout};

/// A proxy that hangs delays a step by this long.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time for what no ACK in this zone confirms: Envoy's workers, an external CA and other zones.
const STEP_MARGIN: Duration = Duration::from_secs(1);

pub(super) async fn wait_for_proxies(
    store: &dyn Replicator,
    rollouts: &RolloutReader,
    steps: &[StoredStep],
) {
    let acknowledged = async {
        let mut revisions = BTreeSet::new();
        for step in steps {
            while !lists_identities(&store.world(), step) {
                sleep(POLL_INTERVAL).await;
            }
            revisions.extend(revisions_of(&store.world(), step));
        }

        for (revision, mesh) in revisions {
            while is_under_way(&rollouts(revision, vec![mesh.clone()]).await) {
                sleep(POLL_INTERVAL).await;
            }
        }
    };
    if timeout(STEP_TIMEOUT, acknowledged).await.is_err() {
        for step in steps {
            tracing::warn!(
                service = %step.mesh_service.name,
                "the switch of a Service's selector goes on without the ACKs of some proxies"
            );
        }
    }

    sleep(STEP_MARGIN).await;
}

/// The revisions that have written the resources of a step, each with its mesh.
fn revisions_of(world: &World, step: &StoredStep) -> Vec<(u64, String)> {
    let keys = step.dataplanes.iter().chain([&step.mesh_service]);
    keys.filter_map(|key| world.get(key))
        .map(|stored| (stored.version, stored.mesh().to_owned()))
        .collect()
}

/// Whether the controller of MeshServices has made the clients accept the Pods of both sides.
fn lists_identities(world: &World, step: &StoredStep) -> bool {
    let stored = world.get(&step.mesh_service);
    let Some(service) = stored.and_then(|stored| stored.view::<MeshService>()) else {
        return true;
    };

    let dataplanes = step.dataplanes.iter().filter_map(|key| world.get(key));
    dataplanes
        .filter_map(|dataplane| certified_names(world, dataplane))
        .all(|names| {
            service
                .identities
                .iter()
                .any(|id| names.contains(&id.value))
        })
}

/// Returns `None` for a proxy without a certificate.
fn certified_names(world: &World, dataplane: &Resource) -> Option<BTreeSet<String>> {
    let insight = world.find(Kind::DataplaneInsight, dataplane.mesh(), dataplane.name())?;
    let mtls = insight.view::<DataplaneInsight>()?.mtls.as_ref()?;
    Some(match &mtls.spiffe_id {
        Some(id) => BTreeSet::from([id.to_string()]),
        None => dataplane.view::<Dataplane>()?.identities(&dataplane.labels),
    })
}

/// Waiting does not help a proxy whose configuration is rejected, or cannot be generated.
fn is_under_way(rollout: &Rollout) -> bool {
    let states = rollout.proxies.iter().map(|proxy| &proxy.state);
    let stuck = states.filter(|state| matches!(state, ProxyState::Rejected | ProxyState::Failed));
    rollout.pending > stuck.count()
}
