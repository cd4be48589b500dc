//! `/cluster/keys`, not in Kuma: the steps that replace the keys of the cluster itself.

use super::mesh_ca::{commit_error, error};
use crate::base::{call::Call, error::ApiError, reply::Json, state::ApiState};
use http::StatusCode;
use ikada_api_types::ca::{ClusterKeyStatus, RotationRequest};
use ikada_ca::rotation::ClusterKeys;
use ikada_model::now;
use ikada_world::World;

const TITLE: &str = "Could not rotate the keys of the cluster";

async fn keys_of<'w>(state: &ApiState, world: &'w World) -> Result<ClusterKeys<'w>, ApiError> {
    let Some(holders) = &state.key_holders else {
        return Err(ApiError::not_implemented(TITLE, "the rotation of keys"));
    };
    Ok(ClusterKeys {
        world,
        mode: state.options.mode,
        nodes: holders.nodes(world.revision()).await,
        now: now(),
    })
}

fn status_of(state: &ApiState, keys: &ClusterKeys<'_>) -> ClusterKeyStatus {
    let mut status = keys.status();
    if let Some(holders) = &state.key_holders {
        status.deleted = holders.deleted_proxies(None);
    }
    status
}

/// `GET /cluster/keys`
pub async fn status(call: Call) -> Result<Json<ClusterKeyStatus>, ApiError> {
    let state = &call.state;
    let world = state.fresh_world(TITLE).await?;

    let keys = keys_of(state, &world).await?;
    Ok(Json(status_of(state, &keys)))
}

/// `POST /cluster/keys`: takes a step, and gives the status after it.
pub async fn step(
    call: Call,
    Json(request): Json<RotationRequest>,
) -> Result<Json<ClusterKeyStatus>, ApiError> {
    let state = &call.state;
    // The other nodes would reject a CA with wrong dates.
    if let Some(why) = state.replicator.fitness().doubtful_clock {
        return Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, TITLE, why));
    }

    let world = state.fresh_world(TITLE).await?;
    let keys = keys_of(state, &world).await?;
    let planned = keys.step(&request).await;
    let planned = planned.map_err(|obstacle| error(TITLE, obstacle))?;

    if !planned.ops.is_empty() {
        let id = state.replicator.new_id();
        let committed = call.caller.commit(id, planned.ops).await;
        committed.map_err(|e| commit_error(TITLE, &e))?;
        tracing::info!(
            step = request.step.command(),
            "took a step of the rotation of the cluster's keys"
        );
    }
    for advice in &planned.left_behind {
        tracing::warn!(
            advice,
            "a step of the rotation has not waited for everybody"
        );
    }

    // After an abort, the status alone would look like that of a finished rotation.
    let world = state.fresh_world(TITLE).await?;
    let keys = keys_of(state, &world).await?;
    keys.is_taken(&request)
        .map_err(|obstacle| error(TITLE, obstacle))?;

    Ok(Json(ClusterKeyStatus {
        left_behind: planned.left_behind,
        ..status_of(state, &keys)
    }))
}
