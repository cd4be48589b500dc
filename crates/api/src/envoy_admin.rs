//! What a proxy's Envoy says of itself: `…/xds`, `…/stats`, `…/clusters`.

use crate::{
    auth::{Action, User},
    body,
    error::ApiError,
    list::Query,
    route::EnvoyPage,
    state::{ApiState, EnvoyQuestion},
};
use axum::response::Response;
use http::StatusCode;
use ikada_model::{Key, Kind, Mode, labels::ORIGIN};

const TITLE: &str = "Could not execute admin operation";

fn flag(query: &Query, name: &str, default: bool) -> Result<bool, ApiError> {
    match query.get(name) {
        None | Some("") => Ok(default),
        Some("0" | "f" | "F" | "false" | "FALSE" | "False") => Ok(false),
        Some("1" | "t" | "T" | "true" | "TRUE" | "True") => Ok(true),
        Some(_) => Err(ApiError::bad_request(format!("bad request: unsupported value for query parameter '{name}'"))),
    }
}

/// Asks the Envoy of a proxy. `page` is `None` for one that is not passed on.
pub async fn answer(state: &ApiState, user: &User, query: &Query, key: &Key, page: Option<EnvoyPage>) -> Result<Response, ApiError> {
    let page = page.ok_or_else(|| ApiError::not_found(TITLE))?;
    state.check(user, Action::Envoy(page))?;
    let json = page == EnvoyPage::ConfigDump || query.get("format") == Some("json");
    let question = EnvoyQuestion { page, json, endpoints: flag(query, "include_eds", false)?, used_only: flag(query, "usedonly", true)? };
    // As this node has it: people look at Envoys also when the cluster has no leader.
    let proxy = state.replicator.world().get(key).cloned().ok_or_else(|| ApiError::not_found(TITLE))?;
    let on_global = state.options.mode == Mode::Global;
    let other_zone = proxy.spec.parsed()["zone"].as_str().is_some_and(|zone| !zone.is_empty() && zone != state.options.zone);
    if !on_global && key.kind != Kind::Dataplane && (other_zone || proxy.label(ORIGIN) == Some("global")) {
        let title = "Could not connect to zone ingress that resides in another zone";
        return Err(ApiError::new(StatusCode::BAD_REQUEST, title, "ask its own zone, or the global control plane"));
    }
    let envoys = state.envoys.as_ref().ok_or_else(|| ApiError::not_implemented(TITLE, "asking an Envoy"))?;
    match envoys.ask(&proxy, question).await {
        Ok(bytes) => Ok(body::with_type(StatusCode::OK, if json { "application/json" } else { "text/plain" }, bytes)),
        Err(why) => Err(ApiError::new(if on_global { StatusCode::BAD_REQUEST } else { StatusCode::INTERNAL_SERVER_ERROR }, TITLE, why)),
    }
}
