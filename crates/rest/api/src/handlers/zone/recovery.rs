//! `/zone/synced` and `/zone/restore`: a global gets back what it has lost from a zone. Not in
//! Kuma.

use crate::{
    base::{admission::Admission, error::ApiError, state::ApiState},
    handlers::zone::errors::{TITLE, conflict, invalid},
};
use ikada_admission::restore;
use ikada_api_types::zone::{RestoreRequest, SyncedResources};
use ikada_model::{Kind, Mode};
use ikada_world::{Op, World};
use ikada_zone_state::CLUSTER_ID;
use serde_json::Value;
use std::sync::Arc;

fn global_id(world: &World) -> &str {
    world
        .find(Kind::Config, "", CLUSTER_ID)
        .and_then(|r| r.spec.value()["config"].as_str())
        .unwrap_or_default()
}

/// Of the labels that this control plane, if it is a global, does not send.
pub(crate) fn skip_prefixes(state: &ApiState) -> Vec<String> {
    let configured =
        state.options.config["multizone"]["global"]["kds"]["labels"]["skipPrefixes"].as_array();
    configured
        .filter(|_| state.options.mode == Mode::Global)
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
        .map(str::to_owned)
        .collect()
}

/// The meshes, keys and policies of the global, as this control plane has them.
pub async fn synced(state: &ApiState, world: Arc<World>) -> Result<SyncedResources, ApiError> {
    let is_global = state.options.mode == Mode::Global;
    let skipped = skip_prefixes(state);
    let list = move || SyncedResources {
        is_global,
        global_cluster_id: global_id(&world).to_owned(),
        items: restore::list(&world, is_global, &skipped),
    };
    ikada_shares::spawn_blocking(list)
        .await
        .map_err(|e| ApiError::internal(TITLE, e))
}

/// One command that writes a zone's copies on its global.
pub async fn restore(
    state: &ApiState,
    world: Arc<World>,
    request: RestoreRequest,
) -> Result<Vec<Op>, ApiError> {
    if state.options.mode != Mode::Global {
        return Err(invalid(
            "this is a zone: only a global is restored from a zone",
        ));
    }
    if request.global_cluster_id != global_id(&world) {
        return Err(conflict(
            "the zone has its copies from another global than this one",
        ));
    }
    let admission = Admission::of(state);
    let skipped = skip_prefixes(state);
    let build = move || {
        let cx = admission.context(&world);
        request
            .changes
            .into_iter()
            .map(|change| restore::operations(cx, change, &skipped))
            .collect::<Result<Vec<_>, _>>()
    };
    let ops = ikada_shares::spawn_blocking(build)
        .await
        .map_err(|e| ApiError::internal(TITLE, e))?
        .map_err(|e| invalid(e.to_string()))?;
    Ok(ops.into_iter().flatten().collect())
}
