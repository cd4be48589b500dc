//! An operator's decision after a loss of data: `/zone/confirm`, `/zone/synced` and
//! `/zone/restore`. Not in Kuma.

use crate::{
    base::{admission::Admission, error::ApiError, state::ApiState},
    handlers::zone::errors::{TITLE, conflict, invalid},
};
use ikada_admission::restore;
use ikada_api_types::zone::{ConfirmRequest, RestoreRequest, SyncedResources};
use ikada_model::{Kind, Mode};
use ikada_world::{Op, World};
use ikada_zone_state::{CLUSTER_ID, holds::NAME_CLAIMED, zone_online, zones};
use serde_json::Value;
use std::sync::Arc;

/// Takes the other side as it is. On a global that may move the name of a zone to the cluster that
/// asks for it.
pub fn confirm(
    state: &ApiState,
    world: &World,
    request: ConfirmRequest,
) -> Result<Vec<Op>, ApiError> {
    let zone = match (state.options.mode, request.zone.as_deref()) {
        (Mode::Global, None) => {
            return Err(invalid(
                "on a global control plane the zone has to be named",
            ));
        }
        (Mode::Global, zone) => zone,
        (_, Some(other)) if other != state.options.zone => {
            return Err(invalid(format!(
                "this is the zone {:?}",
                state.options.zone
            )));
        }
        _ => None,
    };
    let insight = world
        .find(Kind::ZoneInsight, "", zone.unwrap_or(&state.options.zone))
        .map(|i| i.spec.parsed())
        .unwrap_or_default();
    let held = &insight["sync"]["held"];
    if request.held.as_ref().is_some_and(|seen| seen != held) {
        return Err(conflict(
            "what is held back has changed since it was shown: look again",
        ));
    }
    let release = zones::release(world).filter(|_| request.release);
    // Who releases and has seen no hold was not asked about one that the insight does not show yet.
    let was_asked = !request.release || request.held.is_some_and(|seen| !seen.is_null());
    // Until then, nobody can have seen what a join would delete.
    let is_before_first_sync = zones::Peer::read(world, zone)
        .is_some_and(|peer| peer.keeps_own && peer.heard_by.is_empty() && peer.stranger.is_empty());
    let decision = match zone
        .zip(held["claimant"].as_str())
        .filter(|_| held["cause"] == NAME_CLAIMED)
    {
        _ if !was_asked => None,
        Some((zone, _)) if zone_online(world, zone) => {
            return Err(conflict(
                "the cluster that has this name is connected: stop it first",
            ));
        }
        Some((zone, claimant)) => Some(zones::move_name(world, zone, claimant)),
        None if is_before_first_sync => None,
        None => zones::confirm(world, zone),
    };
    let ops: Vec<Op> = release.into_iter().chain(decision).collect();
    match (
        ops.is_empty(),
        insight["sync"]["withheld"].is_string() && !request.release,
    ) {
        (false, _) => Ok(ops),
        (true, true) => Err(conflict(
            "this control plane was restored: \"release\": true lets every Kuma delete what is \
             missing here",
        )),
        (true, false) => Err(conflict("this control plane holds nothing back")),
    }
}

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
