//! The leader of a global counts the instances of `kuma.io/service` services over all zones, and sync brings the numbers to the zones. Clients in a
//! PERMISSIVE mesh speak mTLS by them, and zones of Kuma show them. Where neither is the case nothing is counted.

use super::legacy::wants_insight;
use ikada_metrics::Metrics;
use ikada_model::{Json, Key, Kind, Labels, Mesh, Resource};
use ikada_traffic::insights::service_insight;
use ikada_world::{Command, Expect, Op, Put, Replicator, World};
use std::{
    sync::Arc,
    time::{Duration, Instant},
};
use tokio_util::sync::CancellationToken;

/// Least time between two counts. Counting looks at whole meshes: it also rests twenty times as long as it took.
const REST: Duration = Duration::from_secs(1);
const REST_FACTOR: u32 = 20;

fn plan(world: &World) -> Vec<Op> {
    let has_kuma = world.list(Kind::ZoneInsight).any(|zone| zone.spec.value()["sync"]["protocol"] == "kuma");
    let of_mesh = |mesh: &Arc<Resource>| {
        let key = Key::new(Kind::ServiceInsight, mesh.name(), &format!("all-services-{}", mesh.name()));
        let is_wanted = has_kuma || mesh.view::<Mesh>().is_some_and(wants_insight);
        let counted = is_wanted.then(|| service_insight(world, mesh)).flatten().map(|spec| Json::from_value(&spec));
        (counted.as_ref() != world.get(&key).map(|stored| &stored.spec)).then(|| match counted {
            Some(spec) => Op::Put(Put { owner: Some(mesh.key.clone()), ..Put::new(key, Labels::new(), spec) }),
            None => Op::Delete { key, expect: Expect::Any },
        })
    };
    world.list(Kind::Mesh).filter_map(of_mesh).collect()
}

/// Acts while this node leads.
pub async fn run_service_insights(store: Arc<dyn Replicator>, metrics: Arc<Metrics>, stop: CancellationToken) {
    let (mut counted, mut rest, mut idle_since) = (None, REST, Instant::now());
    while stop.run_until_cancelled(tokio::time::sleep(rest)).await.is_some() {
        let (world, began, is_resync) = (store.world(), Instant::now(), counted.is_none());
        if !*store.leadership().borrow() || counted.replace(world.index()) == Some(world.index()) {
            continue;
        }
        let ops = tokio::task::spawn_blocking(move || plan(&world)).await.unwrap_or_default();
        rest = REST.max(began.elapsed() * REST_FACTOR);
        let is_changed = !ops.is_empty();
        for op in ops {
            if let Err(error) = store.propose(Command { id: store.new_id(), ops: vec![op] }).await {
                tracing::warn!(%error, "cannot write a ServiceInsight");
                counted = None;
            }
        }
        metrics.components.counted_insights(is_resync, is_changed, began - idle_since, began.elapsed());
        idle_since = Instant::now();
    }
}
