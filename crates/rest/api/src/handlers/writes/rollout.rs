//! `GET /_rollout`: which proxies of the whole cluster, or of all zones, still lack a revision.

use super::{
    selected_proxies::{ConfirmedResources, RestrictedProxies, SelectedProxies},
    unconfirmed::{self, DeletedProxies},
};
use crate::{
    base::{
        call::Call,
        caller::Caller,
        error::{ApiError, title},
        reply::Json,
    },
    handlers::reads::versions::revision_param,
};
use ikada_api_types::batch::{Confirmation, Rollout};
use ikada_model::{Key, Kind, Mode};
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
    let meshes = meshes.split(',').filter(|mesh| !mesh.is_empty());
    let meshes = Vec::from_iter(meshes.map(str::to_owned));
    let confirm = call.query.get("confirm");
    let confirm = confirm.map(ConfirmedResources::parse).transpose()?;
    let since = revision_param(&call, "since")?.or(confirm.is_some().then_some(revision));

    let source = call
        .state
        .rollouts
        .as_ref()
        .ok_or_else(|| ApiError::not_implemented(title::GET, "the rollout"))?;
    let _turn = REQUESTS.acquire(call.caller.holder()).await;
    let mut rollout = source.rollout(revision, meshes.clone()).await;

    // No proxy can confirm what a global does not send, and no write has revision 0.
    let is_unsent = call.state.options.mode == Mode::Global && rollout.zones.is_empty();
    let is_for_proxies = revision > 0 && !is_unsent;
    if is_for_proxies && rollout.is_complete() {
        let named = source.rollout_with_confirmed(revision, meshes.clone());
        rollout = named.await;
    }

    let confirmed = std::mem::take(&mut rollout.confirmed);
    hide_unreadable(&call.caller, &mut rollout);
    if !rollout.is_complete() || revision == 0 {
        return Ok(Json(rollout));
    }

    let world = call.world();
    let visibility = call.state.visibility().await;
    let deleted = match since {
        Some(since) => DeletedProxies::read(&call.state.feed, &world, since).await,
        None => DeletedProxies::Known(Vec::new()),
    };
    let is_confirming = confirm.is_some();
    let find = move || {
        let selected = match &confirm {
            Some(resources) => {
                SelectedProxies::of_resources(&world, &call.caller, resources, &meshes, revision)
            }
            None => SelectedProxies::of_revision(&world, revision),
        };
        let restricted = RestrictedProxies::of_revision(&world, revision, &meshes);
        let search = unconfirmed::ProxySearch {
            world: &world,
            caller: &call.caller,
            visibility: &visibility,
            selected: &selected,
            restricted: &restricted,
            confirmed: &confirmed,
        };

        let mut report = search.report(&deleted);
        if is_confirming || !restricted.is_empty() {
            search.add_unknowns(revision, &meshes, &mut report);
        }
        if report.enforcement == Confirmation::Confirmed {
            search.add_gaps(&call.state, &mut report);
        }

        rollout.confirmation = is_confirming.then_some(report.confirmation);
        rollout.enforcement = (!restricted.is_empty()).then_some(report.enforcement);
        rollout.warnings = report.warnings;
        rollout
    };
    let rollout = ikada_shares::spawn_blocking(find).await;
    let rollout = rollout.map_err(|error| ApiError::internal(title::GET, error))?;
    Ok(Json(rollout))
}

/// Hides the names and errors of the proxies and zones that a caller may not read.
pub(super) fn hide_unreadable(caller: &Caller, rollout: &mut Rollout) {
    rollout.confirmed.clear();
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
