//! `GET …/_ports`, `…/_effective` and `…/_routes`: the ports of a proxy, what configures each, and
//! the routes of a gateway.

use crate::{
    base::{
        call::Call,
        error::{ApiError, title},
        reply::Json,
    },
    handlers::inspection::{explain::compute, inspect::find, rules::proxy_of},
};
use http::StatusCode;
use ikada_api_types::{
    effective::{EffectiveConfig, GatewayRoutes, ProxyPorts},
    zone::AboutZones,
};
use ikada_explain::EffectiveError;
use ikada_world::World;

fn error(e: EffectiveError) -> ApiError {
    let status = match e {
        EffectiveError::NoPort(_) => StatusCode::NOT_FOUND,
        EffectiveError::NoZone | EffectiveError::Generation(_) => StatusCode::CONFLICT,
        EffectiveError::TooLarge(_) => StatusCode::PAYLOAD_TOO_LARGE,
    };
    ApiError::new(status, "Could not inspect the proxy", e.to_string())
}

/// `GET …/dataplanes/{name}/_ports`
pub async fn ports(call: Call) -> Result<Json<AboutZones<ProxyPorts>>, ApiError> {
    let world = call.world();
    let proxy = find(&call, &world)?.clone();
    compute(call, move |_, explainer| {
        explainer.ports(&world, &proxy).map_err(error)
    })
    .await
}

/// `GET …/dataplanes/{name}/_effective`
pub async fn configuration(call: Call) -> Result<Json<AboutZones<EffectiveConfig>>, ApiError> {
    let world = call.world();
    let port = call
        .query
        .get("port")
        .filter(|port| !port.is_empty())
        .map(str::to_owned);
    let proxy = find(&call, &world)?.clone();
    compute(call, move |_, explainer| {
        explainer
            .effective(&world, &proxy, port.as_deref())
            .map_err(error)
    })
    .await
}

/// `GET …/meshgateways/{name}/_routes`
pub fn gateway_routes(call: &Call, world: &World) -> Result<Json<GatewayRoutes>, ApiError> {
    let gateway = find(call, world)?;
    let routes =
        proxy_of(gateway).and_then(|proxy| ikada_explain::gateway_routes(world, gateway, &proxy));
    routes.map(Json).ok_or_else(|| {
        ApiError::new(
            StatusCode::CONFLICT,
            title::GET,
            format!("{} has no selector", gateway.key),
        )
    })
}
