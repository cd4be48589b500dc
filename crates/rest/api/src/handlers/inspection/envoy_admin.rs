//! What a proxy's Envoy says of itself: `…/xds`, `…/stats`, `…/clusters`.

use crate::base::{
    backends::{EnvoyPage, EnvoyQuestion},
    body,
    call::Call,
    error::ApiError,
    reply::{Content, Describe, Prepared, Schemas},
};
use http::StatusCode;
use ikada_model::{Kind, Mode, labels::ORIGIN};
use ikada_shares::Pool;
use serde_json::json;

pub(super) const TITLE: &str = "Could not execute admin operation";

/// A zone makes few calls to Envoys at a time, and does not know which user of the global asks.
static REQUESTS: Pool = Pool::per_tenant(2);

/// A page of Envoy's admin interface, as JSON or as text.
pub struct AdminPage;

impl Describe for AdminPage {
    fn describe(_: &mut Schemas) -> Vec<Content> {
        vec![
            Content::json(json!({
                "type": "object",
                "description": "The page as Envoy's admin interface gives it.",
            })),
            Content::other("text/plain"),
        ]
    }
}

/// The answer for a page that is not passed on.
pub async fn unknown_page(_: Call) -> Result<Prepared<AdminPage>, ApiError> {
    Err(ApiError::not_found(TITLE))
}

/// Asks the Envoy of the path's proxy.
pub async fn ask(call: Call, page: EnvoyPage) -> Result<Prepared<AdminPage>, ApiError> {
    let json = page == EnvoyPage::ConfigDump || call.query.get("format") == Some("json");
    let endpoints = call.flag("include_eds", false)?;
    let used_only = call.flag("usedonly", true)?;
    let traffic_only = page == EnvoyPage::Stats && !json && call.flag("traffic", false)?;
    let bytes = read(
        &call,
        EnvoyQuestion {
            page,
            json,
            endpoints,
            used_only,
            traffic_only,
        },
    )
    .await?;
    Ok(body::with_type(
        StatusCode::OK,
        if json {
            "application/json"
        } else {
            "text/plain"
        },
        bytes,
    )
    .into())
}

/// Reads a page from the Envoy of the path's proxy.
pub(super) async fn read(call: &Call, question: EnvoyQuestion) -> Result<Vec<u8>, ApiError> {
    let state = &call.state;
    let key = &call.target.key();
    // As this node has it: people look at Envoys also when the cluster has no leader.
    let proxy = state
        .replicator
        .world()
        .get(key)
        .cloned()
        .ok_or_else(|| ApiError::not_found(TITLE))?;
    let on_global = state.options.mode == Mode::Global;
    let other_zone = proxy.spec.parsed()["zone"]
        .as_str()
        .is_some_and(|zone| !zone.is_empty() && zone != state.options.zone);
    if !on_global
        && key.kind != Kind::Dataplane
        && (other_zone || proxy.label(ORIGIN) == Some("global"))
    {
        let title = "Could not connect to zone ingress that resides in another zone";
        return Err(ApiError::new(
            StatusCode::BAD_REQUEST,
            title,
            "ask its own zone, or the global control plane",
        ));
    }
    let envoys = state
        .envoys
        .as_ref()
        .ok_or_else(|| ApiError::not_implemented(TITLE, "asking an Envoy"))?;
    let status = if on_global {
        StatusCode::BAD_REQUEST
    } else {
        StatusCode::INTERNAL_SERVER_ERROR
    };
    let _turn = REQUESTS.acquire(call.caller.holder()).await;

    if let Some(collector) = &state.collector
        && question.traffic_only
    {
        let page = collector.read_now(&proxy).await;
        return page
            .map(|page| page.text.into_bytes())
            .map_err(|e| ApiError::new(status, TITLE, e.to_string()));
    }
    envoys
        .ask(&proxy, question)
        .await
        .map_err(|e| ApiError::new(status, TITLE, e.to_string()))
}
