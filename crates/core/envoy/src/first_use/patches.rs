//! Finds what a patch has added that may use a cluster without naming it, such as a script or a
//! header that chooses the cluster.

use super::marks::Content;
use crate::{
    context::{Generated, type_urls},
    memo::{Memo, Remembered, weight},
    policies::ROUTE_LOG_SCRIPT,
    wire::json,
};
use ikada_policy::budget;
use serde_json::Value;

/// The extensions that use only the clusters which their configuration names, by the start of their
/// types. Any other is taken to use every cluster.
pub(crate) const NAMING_TYPES: &[&str] = &[
    "envoy.config.rbac.",
    "envoy.config.trace.",
    "envoy.extensions.access_loggers.file.",
    "envoy.extensions.access_loggers.filters.",
    "envoy.extensions.access_loggers.grpc.",
    "envoy.extensions.access_loggers.open_telemetry.",
    "envoy.extensions.access_loggers.stream.",
    "envoy.extensions.clusters.dns.",
    "envoy.extensions.clusters.dynamic_forward_proxy.",
    "envoy.extensions.common.matching.",
    "envoy.extensions.compression.",
    "envoy.extensions.filters.common.matcher.",
    "envoy.extensions.filters.http.buffer.",
    "envoy.extensions.filters.http.compressor.",
    "envoy.extensions.filters.http.cors.",
    "envoy.extensions.filters.http.csrf.",
    "envoy.extensions.filters.http.decompressor.",
    "envoy.extensions.filters.http.dynamic_forward_proxy.",
    "envoy.extensions.filters.http.ext_authz.",
    "envoy.extensions.filters.http.ext_proc.",
    "envoy.extensions.filters.http.fault.",
    "envoy.extensions.filters.http.grpc_stats.",
    "envoy.extensions.filters.http.grpc_web.",
    "envoy.extensions.filters.http.header_mutation.",
    "envoy.extensions.filters.http.jwt_authn.",
    "envoy.extensions.filters.http.local_ratelimit.",
    "envoy.extensions.filters.http.ratelimit.",
    "envoy.extensions.filters.http.rbac.",
    "envoy.extensions.filters.http.router.",
    "envoy.extensions.filters.http.set_filter_state.",
    "envoy.extensions.filters.http.set_metadata.",
    "envoy.extensions.filters.listener.http_inspector.",
    "envoy.extensions.filters.listener.original_dst.",
    "envoy.extensions.filters.listener.original_src.",
    "envoy.extensions.filters.listener.proxy_protocol.",
    "envoy.extensions.filters.listener.tls_inspector.",
    "envoy.extensions.filters.network.connection_limit.",
    "envoy.extensions.filters.network.direct_response.",
    "envoy.extensions.filters.network.ext_authz.",
    "envoy.extensions.filters.network.http_connection_manager.",
    "envoy.extensions.filters.network.kafka_broker.",
    "envoy.extensions.filters.network.local_ratelimit.",
    "envoy.extensions.filters.network.ratelimit.",
    "envoy.extensions.filters.network.rbac.",
    "envoy.extensions.filters.network.set_filter_state.",
    "envoy.extensions.filters.network.sni_dynamic_forward_proxy.",
    "envoy.extensions.filters.network.tcp_proxy.",
    "envoy.extensions.filters.udp.dns_filter.",
    "envoy.extensions.formatter.",
    "envoy.extensions.health_check.",
    "envoy.extensions.load_balancing_policies.",
    "envoy.extensions.matching.common_inputs.",
    "envoy.extensions.network.dns_resolver.",
    "envoy.extensions.rate_limit_descriptors.",
    "envoy.extensions.retry.",
    "envoy.extensions.tracers.",
    "envoy.extensions.transport_sockets.",
    "envoy.extensions.upstreams.",
    "envoy.type.matcher.",
];
const LUA: &str = "envoy.extensions.filters.http.lua.v3.Lua";
/// The fields that choose a cluster at run time, or take configuration from another resource.
pub(crate) const CHOOSING_FIELDS: [&str; 9] = [
    "clusterHeader",
    "clusterSpecifierPlugin",
    "inlineClusterSpecifierPlugin",
    "onDemand",
    "rds",
    "scopedRoutes",
    "vhds",
    "configDiscovery",
    "fcdsConfig",
];
/// The key of the filter state that replaces the cluster of a TCP proxy.
pub(crate) const CLUSTER_STATE: &str = "envoy.tcp_proxy.cluster";
/// The longest part of a user's name or type that the reason repeats.
const MAX_QUOTED: usize = 200;

#[derive(PartialEq, Eq, Hash)]
struct ChoiceKey(Content);

impl Remembered for ChoiceKey {
    /// What in the resource may use any cluster.
    type Value = Option<String>;
    const NAME: &'static str = "cluster_choices";
    fn weight(&self, choice: &Self::Value) -> usize {
        let ChoiceKey(Content(resource)) = self;
        weight::of_resource(resource) + weight::of_hashed(choice)
    }
}

/// Says which of these resources may use any cluster, if one does.
pub(super) fn obstacle<'r>(
    memo: &Memo,
    changed: impl Iterator<Item = &'r Generated>,
) -> Option<String> {
    let quoted = |text: &str| text.chars().take(MAX_QUOTED).collect::<String>();
    changed
        .filter(|resource| matches!(resource.type_url, type_urls::CLUSTER | type_urls::LISTENER))
        .find_map(|resource| {
            let choice = memo.intern(ChoiceKey(Content(resource.clone())), || {
                budget::steps(resource.bytes.len() / 16);
                let value = json::to_value(resource.type_url, &resource.bytes);
                value.map_or_else(
                    |_| Some("an unknown extension".to_owned()),
                    |value| choice_in(&value).map(quoted),
                )
            });
            Some(format!(
                "a patch has given {:?} {}, which may use any cluster",
                quoted(&resource.name),
                choice?
            ))
        })
}

fn choice_in(value: &Value) -> Option<&str> {
    match value {
        Value::String(text) => (text == CLUSTER_STATE).then_some(CLUSTER_STATE),
        Value::Array(items) => items.iter().find_map(choice_in),
        Value::Object(fields) => {
            let is_known = |name: &&str| match *name {
                LUA => {
                    fields.len() == 2
                        && value["defaultSourceCode"]["inlineString"] == ROUTE_LOG_SCRIPT
                }
                _ => NAMING_TYPES.iter().any(|start| name.starts_with(start)),
            };
            let unknown = value["@type"]
                .as_str()
                .and_then(|url| url.rsplit('/').next())
                .filter(|name| !is_known(name));
            let field = || {
                CHOOSING_FIELDS
                    .into_iter()
                    .find(|field| fields.contains_key(*field))
            };
            unknown
                .or_else(field)
                .or_else(|| fields.values().find_map(choice_in))
        }
        _ => None,
    }
}
