//! Keeps reading a mesh after a request has found an outage there, so that the next request can say
//! since when it has lasted.

use super::explain;
use crate::base::{
    collector::{MeshScope, SampleDepth},
    state::ApiState,
};
use ikada_api_types::{check::Severity, incident::Incident};
use parking_lot::Mutex;
use std::{collections::HashSet, sync::Arc, time::Duration};
use tokio::time::{sleep, timeout};

const INTERVAL: Duration = Duration::from_secs(15);
const TIME_LIMIT: Duration = Duration::from_secs(15 * 60);
const MAX_MESHES: usize = 8;

#[derive(Default)]
struct FollowedMeshes(Mutex<HashSet<String>>);

/// Follows the meshes of the critical incidents until those are over.
pub fn follow(state: &Arc<ApiState>, incidents: &[Incident]) {
    for incident in incidents
        .iter()
        .filter(|it| it.severity == Severity::Critical)
    {
        let followed = state.handler_state::<FollowedMeshes>();
        let mesh = incident.mesh.clone();
        {
            let mut meshes = followed.0.lock();
            if meshes.len() >= MAX_MESHES || !meshes.insert(mesh.clone()) {
                continue;
            }
        }

        let state = state.clone();
        tokio::spawn(state.stop.clone().run_until_cancelled_owned(async move {
            let _ = timeout(TIME_LIMIT, keep_reading(&state, &mesh)).await;
            followed.0.lock().remove(&mesh);
        }));
    }
}

async fn keep_reading(state: &ApiState, mesh: &str) -> Option<()> {
    let collector = state.collector.as_ref()?;
    let depth = SampleDepth::Scrape;

    loop {
        sleep(INTERVAL).await;
        let visibility = state.visibility().await;
        let world = state.replicator.world();
        let name = mesh.to_owned();
        let scope =
            ikada_shares::spawn_blocking(move || MeshScope::whole(world, &visibility, &name));

        let calls = collector
            .sample(
                Arc::new(scope.await.ok()?),
                explain::explainer(state),
                depth,
                depth.size(),
            )
            .await?;
        if calls.diagnosis.faults.first()?.incident.severity != Severity::Critical {
            return Some(());
        }
    }
}
