//! What the control plane works out about proxies, services and policies.

use crate::protection::Gap;
use ikada_model::Labels;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The identity and labels of a resource.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ResourceMeta {
    /// Its labels.
    pub labels: Labels,
    /// Its mesh.
    pub mesh: String,
    /// Its name.
    pub name: String,
    /// Its kind.
    pub r#type: String,
}

/// A page of the proxies that a policy or service selects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SelectedDataplanes {
    /// The proxies of this page.
    pub items: Vec<ResourceMeta>,
    /// The URL of the next page, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
    /// The number of proxies on all pages.
    pub total: usize,
}

/// A policy that contributes to a configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PolicyOrigin {
    /// Its KRI.
    pub kri: String,
}

/// The merged policies of a proxy, a destination or a route.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct MergedPolicies {
    /// One item for each kind that applies.
    pub policies: Vec<MergedPolicy>,
}

/// The merged configuration of one kind of policy.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct MergedPolicy {
    /// The configuration, in the form of the kind's `default`. For destinations and routes it is a
    /// list of such.
    pub conf: Value,
    /// The kind.
    pub kind: String,
    /// The policies that it was merged from, weakest first.
    pub origins: Vec<PolicyOrigin>,
}

/// The policy rules of an inbound.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct InboundPolicies {
    /// One item for each kind that applies.
    pub policies: Vec<InboundPolicy>,
}

/// The rules of one kind of policy for an inbound.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct InboundPolicy {
    /// The kind.
    pub kind: String,
    /// The policies that the rules come from.
    pub origins: Vec<PolicyOrigin>,
    /// The rules.
    pub rules: Vec<InboundPolicyRule>,
}

/// One rule for an inbound.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct InboundPolicyRule {
    /// Its configuration, in the form of the kind's `default`.
    pub conf: Value,
    /// The KRI of its policy.
    pub kri: String,
}

/// The routes of a destination.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct OutboundRoutes {
    /// One item for each kind of route that applies.
    pub routes: Vec<MergedRoutes>,
}

/// The rules of one kind of route.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct MergedRoutes {
    /// MeshHTTPRoute or MeshTCPRoute.
    pub kind: String,
    /// The routes that the rules come from.
    pub origins: Vec<PolicyOrigin>,
    /// The rules.
    pub rules: Vec<RouteRule>,
}

/// One rule of a route.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct RouteRule {
    /// Its backends and filters.
    pub conf: Value,
    /// The KRI of its route. It is empty for a MeshTCPRoute.
    pub kri: String,
    /// The requests that it matches. It is null for a MeshTCPRoute.
    pub matches: Value,
}

/// The inbounds, zone listeners and destinations of a proxy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Layout {
    /// Its inbounds.
    pub inbounds: Vec<LayoutPort>,
    /// The KRI of the Dataplane.
    pub kri: String,
    /// Its labels.
    pub labels: Labels,
    /// Its zone listeners.
    pub listeners: Vec<LayoutListener>,
    /// The ports of the services that it can reach.
    pub outbounds: Vec<LayoutPort>,
    /// Its SPIFFE ID, if it has a MeshIdentity.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spiffe_id: Option<String>,
}

/// An inbound or a destination.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LayoutPort {
    /// Its KRI.
    pub kri: String,
    /// Its port.
    pub port: u32,
    /// Its protocol.
    pub protocol: String,
    /// The name of its Envoy resources.
    pub proxy_resource_name: String,
}

/// A zone listener.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LayoutListener {
    /// Its KRI.
    pub kri: String,
    /// Its port.
    pub port: u32,
    /// The name of its Envoy resources.
    pub proxy_resource_name: String,
    /// `ZoneIngress` or `ZoneEgress`.
    pub r#type: String,
}

/// The host names of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Hostnames {
    /// The names. As in Kuma, it is null if there are none.
    pub items: Option<Vec<Hostname>>,
    /// The number of names.
    pub total: usize,
}

/// One host name of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Hostname {
    /// The name.
    pub hostname: String,
    /// The zones that have it.
    pub zones: Vec<ZoneName>,
}

/// A reference to a zone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ZoneName {
    /// Its name.
    pub name: String,
}

/// Whether a resource has any effect.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
// The schema of this name is that of `AboutZones<Effect>`.
#[schemars(inline)]
pub struct Effect {
    /// Where a protective resource does not protect. Unless it is idle, `warnings` has their texts.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub gaps: Vec<Gap>,
    /// It is a policy that does nothing at all.
    pub idle: bool,
    /// Why it is idle, for people.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
    /// Why it is idle: `SelectsNobody`, `NoDestination`, `NoMTLS` or `Overridden`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Why it may have further gaps. `warnings` has this text too.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unexamined: Option<String>,
    /// The gaps, and the parts that have no effect. Each part begins with the path of its field.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// A policy that has no effect, or has parts without one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct IneffectivePolicy {
    /// The policy.
    pub policy: ResourceMeta,
    /// What has no effect, and why.
    pub effect: Effect,
}

/// The policies of a mesh that have no effect, or have parts without one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct IneffectivePolicies {
    /// The policies, by type and name.
    pub items: Vec<IneffectivePolicy>,
    /// The number of policies that were checked.
    pub checked: usize,
    /// The number of policies that were not checked, because the answer stops after 3 seconds.
    pub unchecked: usize,
}

/// The Envoy configuration that the control plane generates for a proxy.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ProxyConfig {
    /// The JSON Patch from the running configuration to this one, if it was asked for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub diff: Option<Vec<Value>>,
    /// The Envoy resources, by type URL and name. Secrets are replaced by dummies.
    pub xds: serde_json::Map<String, Value>,
}

/// Why a configuration cannot be shown.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InspectError {
    /// The dataplane does not exist or never connected.
    #[error("not found")]
    NotFound,
    /// It cannot be generated; the text is for people.
    #[error("{0}")]
    Failed(String),
}
