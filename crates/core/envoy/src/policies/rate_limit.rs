//! MeshRateLimit: each proxy counts what comes to its inbounds.

use super::{
    by_client::ByClient,
    conf::{self, duration},
    gateway::Listening,
};
use crate::{
    view::ProxyView,
    wire::{
        encode::pack,
        headers::option,
        proto::u32v,
        resources::{
            Chain, ListenerItem, NetworkFilter, ProxyPart, ResourceSet, http_filter, network_filter,
        },
    },
};
use envoy_types::pb::envoy::{
    config::core::v3::{
        HeaderValueOption, RuntimeFractionalPercent, header_value_option::HeaderAppendAction,
    },
    config::route::v3::Route,
    extensions::filters::{
        http::local_ratelimit::v3::LocalRateLimit as HttpLimit,
        network::http_connection_manager::v3::HttpFilter,
        network::local_ratelimit::v3::LocalRateLimit as TcpLimit,
    },
    r#type::v3::{FractionalPercent, HttpStatus, StatusCode, TokenBucket},
};
use ikada_message::message;
use ikada_model::{
    Kind,
    kinds::mesh_rate_limit::{Conf, OnRateLimit, Rate},
};
use ikada_policy::{InboundRule, TypedMatch};

pub(super) const HTTP_FILTER: &str = "envoy.filters.http.local_ratelimit";
const TCP_FILTER: &str = "envoy.extensions.filters.network.local_ratelimit.v3.LocalRateLimit";
const STAT_PREFIX: &str = "rate_limit";
/// Envoy takes no more headers for an answer.
pub(super) const MAX_HEADERS: usize = 10;
/// Envoy takes no shorter interval, in nanoseconds.
const MIN_INTERVAL: i64 = 50_000_000;

const BY_CLIENT: ByClient<Conf> = ByClient {
    id_key: "kuma.mesh_rate_limit.match.spiffe_id",
    sni_key: "kuma.mesh_rate_limit.match.sni",
    speaks: |conf| {
        conf.local
            .as_ref()
            .is_some_and(|local| local.http.is_some())
    },
    edit: |r, conf| match http_limit(conf) {
        Some(limit) => drop(
            r.typed_per_filter_config
                .insert(HTTP_FILTER.to_owned(), pack(&limit)),
        ),
        None => drop(r.typed_per_filter_config.remove(HTTP_FILTER)),
    },
};

/// Edits listeners of inbounds.
pub(super) fn own(proxy: &ProxyView<'_>, set: &mut ResourceSet, rules: &TypedMatch) {
    for item in set.listeners.values_mut() {
        let ProxyPart::Inbound(key, _) = &item.part else {
            continue;
        };
        if set.older.contains(&(Kind::RateLimit, key.clone())) {
            continue;
        }
        let Some(rules) = rules.inbound.get(key) else {
            continue;
        };
        let common = InboundRule::all_traffic(rules);
        let conf: Conf = common.as_deref().map(conf::read).unwrap_or_default();
        let http = http_limit(&conf);
        let tcp = tcp_limit(&conf);
        for chain in &mut item.chains {
            if let Some(limit) = &http {
                let config = pack(limit);
                for route in chain.hcms_mut().flat_map(|hcm| hcm.routes_mut()) {
                    route
                        .typed_per_filter_config
                        .entry(HTTP_FILTER.to_owned())
                        .or_insert_with(|| config.clone());
                }
            }
            if let Some(limit) = &tcp {
                limit_connections(chain, limit);
            }
        }
        if BY_CLIENT.apply(proxy.mesh_name, item, rules, common.as_ref()) || http.is_some() {
            item.chains.iter_mut().for_each(count_requests);
        }
    }
}

/// Without this filter a limit of a route has no effect; by itself it limits nothing.
pub(crate) fn request_counter() -> HttpFilter {
    http_filter(
        HTTP_FILTER,
        &message!(HttpLimit {
            stat_prefix: STAT_PREFIX.to_owned(),
        }),
    )
}

/// Adds that filter where it is missing.
pub(super) fn count_requests(chain: &mut Chain) {
    for hcm in chain.hcms_mut() {
        let filters = &mut hcm.manager.http_filters;
        if filters.iter().all(|f| f.name != HTTP_FILTER) {
            let router = filters.len().saturating_sub(1);
            filters.insert(router, request_counter());
        }
    }
}

fn limit_connections(chain: &mut Chain, limit: &TcpLimit) {
    let filter = NetworkFilter::Other(Box::new(network_filter(TCP_FILTER, limit)));
    match chain
        .filters
        .iter_mut()
        .find(|f| matches!(f, NetworkFilter::Other(f) if f.name == TCP_FILTER))
    {
        Some(known) => *known = filter,
        None => chain.filters.insert(0, filter),
    }
}

/// `None` for what Envoy would refuse, which is stored only where nobody checked it.
fn bucket(rate: &Rate) -> Option<TokenBucket> {
    let fits = rate.num > 0 && rate.interval.nanos() >= MIN_INTERVAL;
    fits.then(|| {
        message!(TokenBucket {
            max_tokens: rate.num,
            tokens_per_fill: u32v(rate.num),
            fill_interval: duration(Some(rate.interval)),
        })
    })
}

fn always(runtime_key: &str) -> Option<RuntimeFractionalPercent> {
    let default_value = Some(message!(FractionalPercent {
        numerator: 100,
        denominator: 0,
    }));
    Some(message!(RuntimeFractionalPercent {
        default_value,
        runtime_key: runtime_key.to_owned(),
    }))
}

/// The status and the headers of the response to a request over a limit.
pub(super) fn answer(given: Option<&OnRateLimit>) -> (Option<HttpStatus>, Vec<HeaderValueOption>) {
    let answer = given.cloned().unwrap_or_default();
    let changes = answer.headers.unwrap_or_default();
    let mut headers: Vec<_> = changes
        .add
        .iter()
        .flatten()
        .filter_map(|h| option(&h.name, &h.value, HeaderAppendAction::AppendIfExistsOrAdd))
        .collect();
    for h in changes.set.iter().flatten() {
        headers.extend(h.value.split(',').take(MAX_HEADERS).filter_map(|value| {
            option(&h.name, value, HeaderAppendAction::OverwriteIfExistsOrAdd)
        }));
    }
    headers.truncate(MAX_HEADERS);
    // Envoy refuses a listener with a status that it does not know; without one it answers 429.
    let status = answer
        .status
        .and_then(|code| StatusCode::try_from(i32::try_from(code).ok()?).ok());
    (
        status
            .filter(|code| *code != StatusCode::Empty)
            .map(|code| message!(HttpStatus { code: code as i32 })),
        headers,
    )
}

/// What a conf says about requests; `None` when it limits none.
pub(super) fn http_limit(conf: &Conf) -> Option<HttpLimit> {
    let http = conf
        .local
        .as_ref()?
        .http
        .as_ref()
        .filter(|http| http.disabled != Some(true))?;
    let token_bucket = bucket(http.request_rate.as_ref()?)?;
    let (status, headers) = answer(http.on_rate_limit.as_ref());
    Some(message!(HttpLimit {
        stat_prefix: STAT_PREFIX.to_owned(),
        status,
        token_bucket: Some(token_bucket),
        filter_enabled: always("local_rate_limit_enabled"),
        filter_enforced: always("local_rate_limit_enforced"),
        response_headers_to_add: headers,
    }))
}

/// What a conf says about connections; `None` when it limits none.
fn tcp_limit(conf: &Conf) -> Option<TcpLimit> {
    let tcp = conf
        .local
        .as_ref()?
        .tcp
        .as_ref()
        .filter(|tcp| tcp.disabled != Some(true))?;
    let token_bucket = bucket(tcp.connection_rate.as_ref()?)?;
    Some(message!(TcpLimit {
        stat_prefix: "tcp_rate_limit".to_owned(),
        token_bucket: Some(token_bucket),
    }))
}

/// Each route of a gateway counts its own requests.
pub(super) fn gateway_routes(routes: &mut Vec<Route>, port: &Listening<'_>) {
    port.edit_routes(routes, |route, conf: &Conf| {
        if let Some(limit) = http_limit(conf) {
            route
                .typed_per_filter_config
                .entry(HTTP_FILTER.to_owned())
                .or_insert_with(|| pack(&limit));
        }
    });
}

/// The connections of a gateway are counted for each filter chain.
pub(super) fn gateway(item: &mut ListenerItem, port: &Listening<'_>) {
    if let Some(limit) = port.to_mesh().and_then(|conf| tcp_limit(&conf::read(conf))) {
        item.chains
            .iter_mut()
            .filter(|chain| !chain.filters.is_empty())
            .for_each(|chain| limit_connections(chain, &limit));
    }
}
