//! The leader of a global counts the instances of `kuma.io/service` services over all zones, and
//! sync brings the numbers to the zones. Clients in a PERMISSIVE mesh speak mTLS by them, and zones
//! of Kuma show them. Where neither is the case nothing is counted.

use super::{
    legacy::{store_insight, wants_insight},
    writing::write,
};
use ikada_metrics::Metrics;
use ikada_model::{Kind, Mesh, Resource};
use ikada_traffic::insights::service_insight;
use ikada_world::{Op, Replicator, World};
use serde_json::Value;
use std::{
    sync::Arc,
    time::{Duration, Instant},
};
use tokio_util::sync::CancellationToken;

/// Least time between two counts. Counting looks at whole meshes: it also rests twenty times as
/// long as it took.
const REST: Duration = Duration::from_secs(1);
const REST_FACTOR: u32 = 20;

/// The operations for each mesh that needs any.
fn plan(world: &World) -> Vec<Vec<Op>> {
    let has_kuma = world
        .list(Kind::ZoneInsight)
        .any(|zone| zone.spec.value()["sync"]["protocol"] == "kuma");
    let of_mesh = |mesh: &Arc<Resource>| {
        let is_wanted = has_kuma || mesh.view::<Mesh>().is_some_and(wants_insight);
        let counted = is_wanted.then(|| service_insight(world, mesh)).flatten();
        let Some(Value::Object(services)) = counted.map(|mut spec| spec["services"].take()) else {
            return store_insight(world, mesh.name(), Default::default());
        };
        store_insight(world, mesh.name(), services)
    };
    world
        .list(Kind::Mesh)
        .map(of_mesh)
        .filter(|ops| !ops.is_empty())
        .collect()
}

/// Acts while this node leads.
pub async fn run_service_insights(
    store: Arc<dyn Replicator>,
    metrics: Arc<Metrics>,
    stop: CancellationToken,
) {
    let mut counted = None;
    let mut rest = REST;
    let mut idle_since = Instant::now();
    while stop
        .run_until_cancelled(tokio::time::sleep(rest))
        .await
        .is_some()
    {
        let world = store.world();
        let began = Instant::now();
        let is_resync = counted.is_none();
        if !*store.leadership().borrow() || counted.replace(world.index()) == Some(world.index()) {
            continue;
        }
        let ops = tokio::task::spawn_blocking(move || plan(&world))
            .await
            .unwrap_or_default();
        rest = REST.max(began.elapsed() * REST_FACTOR);
        let is_changed = !ops.is_empty();
        for of_mesh in ops {
            let mut notes = Vec::new();
            let written = write(&*store, of_mesh, &mut notes).await;
            notes.iter().for_each(|note| tracing::warn!("{note}"));
            if let Err(error) = written {
                tracing::warn!(%error, "cannot write a ServiceInsight");
                counted = None;
            }
        }
        metrics.components.counted_insights(
            is_resync,
            is_changed,
            began - idle_since,
            began.elapsed(),
        );
        idle_since = Instant::now();
    }
}
