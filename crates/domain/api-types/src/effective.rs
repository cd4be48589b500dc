//! The ports of a proxy, their effective configuration, and the routes of a gateway.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

/// A resource, with the name that people know it by.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NamedResource {
    /// Its kind.
    pub r#type: String,
    /// Its mesh, which is empty for a Mesh.
    pub mesh: String,
    /// The name under which this control plane stores it.
    pub name: String,
    /// The name that it has where it was written.
    pub display_name: String,
    /// The zone that it belongs to, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
}

/// The inbounds and outbounds of a Dataplane.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ProxyPorts {
    /// Whether traffic is redirected to the proxy.
    pub transparent: bool,
    /// The inbounds, then the outbounds.
    pub ports: Vec<ProxyPort>,
    /// The number of matching ports on all pages. It is present if the request selects ports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub total: Option<usize>,
    /// Why the proxy's configuration cannot be generated. The ports then lack their clusters and
    /// statistics.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// What a port of a proxy is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum PortRole {
    /// It leads to the proxy's application.
    Inbound,
    /// It takes calls from other zones.
    ZoneIngress,
    /// It takes calls to external services.
    ZoneEgress,
    /// It is a port of a MeshGateway.
    GatewayListener,
    /// It leads to a service.
    Outbound,
    /// The routes of a MeshGateway lead to it.
    GatewayBackend,
}

/// An inbound or an outbound.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ProxyPort {
    /// The name of its Envoy listener. A gateway's backend has the name of its cluster.
    pub name: String,
    /// What it is for.
    pub role: PortRole,
    /// The address of its listener.
    pub address: String,
    /// The port of its listener.
    pub port: u32,
    /// Its protocol.
    pub protocol: String,
    /// The service that it belongs to or leads to.
    pub service: String,
    /// The MeshService, MeshMultiZoneService or MeshExternalService that it leads to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub destination: Option<NamedResource>,
    /// The port of that destination.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub destination_port: Option<u32>,
    /// The tags of the inbound, or those that select the destination.
    pub tags: BTreeMap<String, String>,
    /// Whether an inbound terminates TLS, or an outbound originates it.
    pub tls: bool,
    /// The Envoy clusters that it leads to.
    pub clusters: Vec<String>,
    /// The Envoy route configurations that are not part of its listener.
    pub route_configurations: Vec<String>,
    /// What the names of its statistics in Envoy begin with.
    pub stat_prefixes: Vec<String>,
}

/// The configuration of a port or of a whole proxy.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct EffectiveConfig {
    /// One item for each kind of policy and each condition.
    pub sections: Vec<EffectiveSection>,
    /// The MeshProxyPatches and ProxyTemplates of the proxy. They are applied last and can change
    /// any value.
    pub patched_by: Vec<NamedResource>,
}

/// What one kind of policy, or the Mesh, sets for some traffic.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct EffectiveSection {
    /// The kind.
    pub kind: String,
    /// The traffic that it applies to. Without any field, that is all traffic.
    pub when: TrafficCondition,
    /// The values.
    pub settings: Vec<EffectiveSetting>,
    /// The resources that contribute, weakest first.
    pub sources: Vec<NamedResource>,
    /// What limits its effect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

/// A part of the traffic of a port.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct TrafficCondition {
    /// The `spiffeID` and `sni` of the clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client: Option<Value>,
    /// The tags of the clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_tags: Option<BTreeMap<String, String>>,
    /// The `matches` of a rule of a MeshHTTPRoute.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests: Option<Value>,
    /// It is true for the requests that a gateway's listener forwards.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forwarded: Option<bool>,
}

/// One value, and where it comes from.
// Redaction reads `path` and `value` as it reads those of a JSON Patch, so `path` comes first.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct EffectiveSetting {
    /// Its JSON Pointer within the kind's `default`.
    pub path: String,
    /// The value.
    pub value: Value,
    /// The policy or Mesh that sets it. A default has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<NamedResource>,
    /// The other values that weaker sources set, strongest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub overrides: Vec<OverriddenSetting>,
}

/// A value that a stronger source replaces.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct OverriddenSetting {
    /// Its JSON Pointer within the kind's `default`.
    pub path: String,
    /// The value.
    pub value: Value,
    /// The policy or Mesh that sets it. A default has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<NamedResource>,
}

/// The listeners of a MeshGateway with their routes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct GatewayRoutes {
    /// The listeners, by port.
    pub listeners: Vec<RoutedListener>,
    /// What went wrong in matching the routes.
    pub warnings: Vec<String>,
}

/// A listener of a MeshGateway.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RoutedListener {
    /// Its port.
    pub port: u32,
    /// Its protocol.
    pub protocol: String,
    /// Its host name, or `*`.
    pub hostname: String,
    /// The tags by which policies select it.
    pub tags: BTreeMap<String, String>,
    /// Whether its clients are proxies of other meshes.
    pub cross_mesh: bool,
    /// Its routes. Within a host name, the first that matches takes a request.
    pub routes: Vec<GatewayRoute>,
}

/// One match of a rule. A MeshGatewayRoute is shown in the terms of MeshHTTPRoute.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct GatewayRoute {
    /// The domain of its virtual host.
    pub hostname: String,
    /// The MeshHTTPRoute, MeshTCPRoute or MeshGatewayRoute that it comes from.
    pub source: NamedResource,
    /// The requests that it takes.
    pub r#match: Value,
    /// What it does to them.
    pub filters: Vec<Value>,
    /// Where it sends them.
    pub backends: Vec<Value>,
}
