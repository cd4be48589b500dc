//! `GET …/_ports`, `…/_effective` and `…/_routes`: the ports of a proxy, what configures each, and
//! the routes of a gateway.

use crate::{
    base::{
        call::Call,
        error::{ApiError, title},
        list::{Page, Query},
        reply::Json,
    },
    handlers::inspection::{explain::compute, inspect::find, rules::proxy_of},
};
use http::StatusCode;
use ikada_api_types::{
    effective::{EffectiveConfig, GatewayRoutes, ProxyPorts},
    zone::AboutZones,
};
use ikada_explain::{EffectiveError, PortDirection, PortQuery};
use ikada_world::World;

/// Each word of a search is compared with every port.
const MAX_SEARCH_BYTES: usize = 512;

fn error(e: EffectiveError) -> ApiError {
    let status = match e {
        EffectiveError::NoPort(_) => StatusCode::NOT_FOUND,
        EffectiveError::NoZone | EffectiveError::Generation(_) => StatusCode::CONFLICT,
        EffectiveError::TooLarge(_) => StatusCode::PAYLOAD_TOO_LARGE,
    };
    ApiError::new(status, "Could not inspect the proxy", e.to_string())
}

fn port_query(query: &Query) -> Result<PortQuery, ApiError> {
    let given = |name: &str| query.non_empty(name);
    let direction = match given("direction") {
        None => None,
        Some("inbound") => Some(PortDirection::Inbound),
        Some("outbound") => Some(PortDirection::Outbound),
        Some(_) => {
            return Err(ApiError::bad_request(
                "bad request: direction must be inbound or outbound",
            ));
        }
    };

    let search = given("search").unwrap_or_default();
    if search.len() > MAX_SEARCH_BYTES {
        return Err(ApiError::bad_request(format!(
            "bad request: search must have at most {MAX_SEARCH_BYTES} bytes"
        )));
    }

    let page = Page::parse(query)?;
    Ok(PortQuery {
        direction,
        name: given("name").map(str::to_owned),
        search: search.to_owned(),
        first: query.all("first").map(str::to_owned).collect(),
        offset: page.offset,
        size: given("size").map(|_| page.size),
    })
}

/// `GET …/dataplanes/{name}/_ports`
pub async fn ports(call: Call) -> Result<Json<AboutZones<ProxyPorts>>, ApiError> {
    let query = port_query(&call.query)?;
    let world = call.world();
    let proxy = find(&call, &world)?.clone();
    compute(call, move |_, explainer| {
        explainer.port_page(&world, &proxy, &query).map_err(error)
    })
    .await
}

/// `GET …/dataplanes/{name}/_effective`
pub async fn configuration(call: Call) -> Result<Json<AboutZones<EffectiveConfig>>, ApiError> {
    let world = call.world();
    let port = call.query.non_empty("port").map(str::to_owned);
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
