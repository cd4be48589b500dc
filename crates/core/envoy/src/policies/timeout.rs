//! Applies MeshTimeout to listeners, routes and clusters.
//!
//! Apart from [`omit_default_http_timeouts`], no field of an outbound depends on two fields of a
//! conf. Previews rely on that: see [`crate::partial::ClientOverrides`].

use super::{
    OnOutbounds, Outgoing,
    by_client::ByClient,
    conf::{self, duration},
    gateway::Listening,
};
use crate::{
    policies::outbound_rules::Lookup,
    view::ProxyView,
    wire::{
        proto::seconds,
        resources::{Chain, ClusterItem, ListenerItem, Protocol, ProxyPart, ResourceSet},
    },
};
use envoy_types::pb::{
    envoy::config::{
        core::v3::HttpProtocolOptions,
        route::v3::{Route, route},
    },
    google::protobuf::Duration,
};
use ikada_model::{GoDuration, kinds::mesh_timeout::Conf};
use ikada_policy::{InboundKey, TypedMatch};
use serde_json::{Value, json};
use std::sync::Arc;

pub(super) const OUTBOUND: OnOutbounds = OnOutbounds::Edits {
    found: Lookup::Context,
    chain: Some(outbound_chain),
    cluster: Some(outbound_cluster),
};

/// Only [`outbound_cluster`] reads these fields of an outbound's conf.
pub(super) const CLUSTER_FIELDS: &[&str] = &[
    "/connectionTimeout",
    "/http/maxStreamDuration",
    "/http/maxConnectionDuration",
];
/// Only [`outbound_chain`] reads these.
pub(super) const CHAIN_FIELDS: &[&str] = &[
    "/http/requestTimeout",
    "/http/streamIdleTimeout",
    "/http/requestHeadersTimeout",
];

pub(super) const BY_CLIENT: ByClient<Conf> = ByClient {
    id_key: "kuma.mesh_timeout.match.spiffe_id",
    sni_key: "kuma.mesh_timeout.match.sni",
    speaks: |conf| {
        conf.http.as_ref().is_some_and(|http| {
            http.request_timeout.is_some() || http.stream_idle_timeout.is_some()
        })
    },
    edit: |r, conf| {
        if let (Some(route::Action::Route(action)), Some(http)) = (&mut r.action, &conf.http) {
            action.timeout = duration(http.request_timeout).or(action.timeout);
            action.idle_timeout = duration(http.stream_idle_timeout).or(action.idle_timeout);
        }
    },
};

/// Values of fields that no policy sets.
const CONNECT: i64 = 5;
const IDLE: i64 = 3600;
const GATEWAY_IDLE: i64 = 300;
const REQUEST: i64 = 15;
const STREAM_IDLE: i64 = 1800;

/// The `idleTimeout` of inbounds in a mesh's initial policy, and what it means for an HTTP/1
/// connection to the application.
const INITIAL_INBOUND_IDLE_SECONDS: i64 = 7200;
const APPLICATION_IDLE_SECONDS: i64 = 1;

/// Those values as a conf. `edits_listener` is false for a legacy outbound without a policy, where
/// only the cluster gets them.
pub(super) fn defaults(protocol: Protocol, edits_listener: bool) -> Value {
    let of = GoDuration::from_secs;
    let mut conf = json!({"connectionTimeout": of(CONNECT)});
    if matches!(protocol, Protocol::Http | Protocol::Http2) {
        conf["idleTimeout"] = json!(of(IDLE));
        conf["http"] = json!({"maxStreamDuration": of(0), "maxConnectionDuration": of(0)});
    }
    if edits_listener && protocol.is_http() {
        for (field, seconds) in [
            ("requestTimeout", REQUEST),
            ("streamIdleTimeout", STREAM_IDLE),
            ("requestHeadersTimeout", 0),
        ] {
            conf["http"][field] = json!(of(seconds));
        }
    } else if edits_listener {
        conf["idleTimeout"] = json!(of(IDLE));
    }
    conf
}

/// The same for the listener of a gateway.
pub(super) fn gateway_defaults() -> Value {
    json!({"idleTimeout": GoDuration::from_secs(GATEWAY_IDLE)})
}

/// Edits listeners and clusters of inbounds.
pub(super) fn own(proxy: &ProxyView<'_>, set: &mut ResourceSet, rules: &TypedMatch) {
    for item in set.listeners.values_mut() {
        if let ProxyPart::Inbound(key, _) = &item.part {
            if let Some(conf) = of_inbound(proxy, rules, key) {
                item.chains.iter_mut().for_each(|c| common(c, &conf));
            }
            let by_client = rules.inbound.get(key).map_or(&[][..], |r| r.as_slice());
            BY_CLIENT.apply(proxy.mesh_name, item, by_client, None);
        }
    }
    for item in set.clusters.values_mut() {
        if let ProxyPart::Inbound(key, protocol) = item.part.clone()
            && let Some(conf) = of_inbound(proxy, rules, &key)
        {
            cluster(item, protocol, &conf);
            if protocol == Protocol::Http && proxy.behaviour().is_ikada() {
                shorten_initial_idle_timeout(item);
            }
        }
    }
}

/// A request fails if it is sent just as the application closes an idle connection, which common
/// servers do after 2 to 5 s. A POST cannot be retried then.
fn shorten_initial_idle_timeout(item: &mut ClusterItem) {
    let http = item.http.as_mut();
    if let Some(options) = http.and_then(|it| it.common_http_protocol_options.as_mut())
        && options.idle_timeout == seconds(INITIAL_INBOUND_IDLE_SECONDS)
    {
        options.idle_timeout = seconds(APPLICATION_IDLE_SECONDS);
    }
}

/// Edits the filter chain of an outbound.
fn outbound_chain(chain: &mut Chain, outbound: &Outgoing<'_>) {
    if outbound.destination.section_kri.is_none() {
        return legacy(chain, outbound);
    }
    common(chain, &outbound.conf().unwrap_or_default());
    for r in chain.hcms_mut().flat_map(|hcm| hcm.routes_mut()) {
        if let Some(conf) = outbound.conf_of_route(&r.name) {
            route_timeouts(r, &conf);
        }
    }
}

/// Edits the cluster of a destination.
fn outbound_cluster(item: &mut ClusterItem, outbound: &Outgoing<'_>) {
    cluster(
        item,
        outbound.destination.protocol,
        &outbound.conf().unwrap_or_default(),
    );
}

/// Removes the HTTP timeouts of a cluster when they equal Envoy's defaults.
pub(crate) fn omit_default_http_timeouts(item: &mut ClusterItem) {
    let defaults = [IDLE, 0, 0].map(seconds);
    if let Some(http) = &mut item.http {
        http.common_http_protocol_options.take_if(|o| {
            [
                o.idle_timeout,
                o.max_stream_duration,
                o.max_connection_duration,
            ] == defaults
        });
    }
}

/// Whether [`omit_default_http_timeouts`] may remove this length. `path` is a JSON Pointer.
pub(crate) fn is_omissible_timeout(path: &str, length: &Value) -> bool {
    let default = match path {
        "/idleTimeout" => IDLE,
        "/http/maxStreamDuration" | "/http/maxConnectionDuration" => 0,
        _ => return false,
    };
    let parsed = length.as_str().and_then(|it| GoDuration::parse(it).ok());
    or(parsed, default) == seconds(default)
}

/// The conf of all traffic to an inbound: the zero conf when there are no rules, `None` when every
/// rule has a match.
fn of_inbound(proxy: &ProxyView<'_>, rules: &TypedMatch, key: &InboundKey) -> Option<Arc<Conf>> {
    match rules.inbound.get(key).filter(|rules| !rules.is_empty()) {
        Some(rules) => conf::of_all_traffic(proxy, rules),
        None => Some(Arc::default()),
    }
}

fn or(value: Option<GoDuration>, default: i64) -> Option<Duration> {
    duration(value).or(seconds(default))
}

fn route_timeouts(r: &mut Route, conf: &Conf) {
    if let Some(route::Action::Route(action)) = &mut r.action {
        let http = conf.http.as_ref();
        action.timeout = or(http.and_then(|h| h.request_timeout), REQUEST);
        action.idle_timeout = duration(http.and_then(|h| h.stream_idle_timeout))
            .or(action.idle_timeout)
            .or(seconds(STREAM_IDLE));
    }
}

/// The idle timeout lives on the cluster, so that of the connection manager is always off.
fn no_idle_timeout(options: &mut Option<HttpProtocolOptions>) {
    options.get_or_insert_default().idle_timeout = seconds(0);
}

fn common(chain: &mut Chain, conf: &Conf) {
    for hcm in chain.hcms_mut() {
        hcm.routes_mut().for_each(|r| route_timeouts(r, conf));
        hcm.manager.request_headers_timeout = or(
            conf.http.as_ref().and_then(|h| h.request_headers_timeout),
            0,
        );
        no_idle_timeout(&mut hcm.manager.common_http_protocol_options);
    }
    for tcp in chain.tcp_proxies_mut() {
        tcp.idle_timeout = or(conf.idle_timeout, IDLE);
    }
}

/// Legacy outbounds keep what they have where nothing is configured.
fn legacy(chain: &mut Chain, outbound: &Outgoing<'_>) {
    let conf: Option<Conf> = outbound.conf();
    for hcm in chain.hcms_mut() {
        no_idle_timeout(&mut hcm.manager.common_http_protocol_options);
        for r in hcm.routes_mut() {
            if let Some(conf) = outbound.conf_of_route(&r.name).as_ref().or(conf.as_ref()) {
                route_timeouts(r, conf);
            }
        }
        if let Some(conf) = &conf {
            hcm.manager.request_headers_timeout = or(
                conf.http.as_ref().and_then(|h| h.request_headers_timeout),
                0,
            );
        }
    }
    if let Some(conf) = &conf {
        for tcp in chain.tcp_proxies_mut() {
            tcp.idle_timeout = or(conf.idle_timeout, IDLE);
        }
    }
}

fn cluster(item: &mut ClusterItem, protocol: Protocol, conf: &Conf) {
    item.cluster.connect_timeout = or(conf.connection_timeout, CONNECT);
    // Not for grpc, as upstream.
    if matches!(protocol, Protocol::Http | Protocol::Http2) {
        let http = conf.http.as_ref();
        let options = item
            .http
            .get_or_insert_default()
            .common_http_protocol_options
            .get_or_insert_default();
        options.idle_timeout = or(conf.idle_timeout, IDLE);
        options.max_stream_duration = or(http.and_then(|h| h.max_stream_duration), 0);
        options.max_connection_duration = or(http.and_then(|h| h.max_connection_duration), 0);
    }
}

/// The listener of a gateway takes `from` and `rules`, and its routes take `to`. A connection
/// manager keeps what no policy sets.
pub(super) fn gateway(item: &mut ListenerItem, port: &Listening<'_>) {
    let rules = port.inbound().filter(|rules| !rules.is_empty());
    let conf = rules
        .and_then(|rules| conf::of_all_traffic::<Conf>(port.proxy, rules))
        .unwrap_or_default();
    let http = conf.http.clone().unwrap_or_default();
    for chain in &mut item.chains {
        chain
            .tcp_proxies_mut()
            .for_each(|tcp| tcp.idle_timeout = or(conf.idle_timeout, GATEWAY_IDLE));
        for manager in chain.hcms_mut().map(|hcm| &mut hcm.manager) {
            manager
                .common_http_protocol_options
                .get_or_insert_default()
                .idle_timeout = or(conf.idle_timeout, GATEWAY_IDLE);
            manager.request_headers_timeout =
                duration(http.request_headers_timeout).or(manager.request_headers_timeout);
            manager.stream_idle_timeout =
                duration(http.stream_idle_timeout).or(manager.stream_idle_timeout);
            manager.request_timeout = duration(http.request_timeout);
        }
    }
    BY_CLIENT.apply(
        port.proxy.mesh_name,
        item,
        rules.map_or(&[][..], |rules| rules.as_slice()),
        None,
    );
}

pub(super) fn gateway_routes(routes: &mut Vec<Route>, port: &Listening<'_>) {
    port.edit_routes(&mut *routes, route_timeouts);
    if let Some(rules) = port.inbound() {
        BY_CLIENT.apply_to_routes(port.proxy.mesh_name, routes, rules);
    }
}
