//! `GET /_rollout`: which proxies of the whole cluster, or of all zones, still lack a revision.

use crate::{
    base::{
        call::Call,
        caller::Caller,
        error::{ApiError, title},
        reply::Json,
    },
    handlers::reads::versions::revision_param,
};
use ikada_api_types::batch::Rollout;
use ikada_model::{Key, Kind};
use ikada_shares::Pool;

/// The limit of the parameter `meshes`, in bytes.
const MAX_MESHES: usize = 8192;

/// Each request takes one of the few calls that this node makes to another at a time.
static REQUESTS: Pool = Pool::per_tenant(2);

/// `GET /_rollout`
pub async fn get(call: Call) -> Result<Json<Rollout>, ApiError> {
    let revision = revision_param(&call, "revision")?
        .ok_or_else(|| ApiError::bad_request("bad request: \"revision\" is required"))?;
    let meshes = call.query.get("meshes").unwrap_or_default();
    if meshes.len() > MAX_MESHES {
        return Err(ApiError::bad_request(format!(
            "bad request: \"meshes\" may have {MAX_MESHES} bytes; leave it out to ask about all \
             meshes"
        )));
    }
    let source = call
        .state
        .rollouts
        .as_ref()
        .ok_or_else(|| ApiError::not_implemented(title::GET, "the rollout"))?;
    let _turn = REQUESTS.acquire(call.caller.holder()).await;
    let mut rollout = source
        .rollout(
            revision,
            meshes
                .split(',')
                .filter(|mesh| !mesh.is_empty())
                .map(str::to_owned)
                .collect(),
        )
        .await;
    hide_unreadable(&call.caller, &mut rollout);

    if rollout.is_complete() {
        let visibility = call.state.visibility().await;
        let find = move || super::unconfirmed::warnings(&call, &visibility, revision);
        let warnings = ikada_shares::spawn_blocking(find).await;
        rollout.warnings = warnings.map_err(|error| ApiError::internal(title::GET, error))?;
    }
    Ok(Json(rollout))
}

/// Hides the names and errors of the proxies and zones that a caller may not read.
pub(super) fn hide_unreadable(caller: &Caller, rollout: &mut Rollout) {
    for proxy in &mut rollout.proxies {
        let kinds: &[Kind] = if proxy.mesh.is_empty() {
            &[Kind::ZoneIngress, Kind::ZoneEgress]
        } else {
            &[Kind::Dataplane]
        };
        if !kinds
            .iter()
            .all(|kind| caller.reads(&Key::new(*kind, &proxy.mesh, &proxy.name)))
        {
            proxy.mesh = String::new();
            proxy.name = "(hidden)".to_owned();
            proxy.reason = None;
        }
    }
    for zone in rollout
        .zones
        .iter_mut()
        .filter(|zone| !caller.reads(&Key::new(Kind::Zone, "", &zone.name)))
    {
        zone.reason = None;
    }
}
