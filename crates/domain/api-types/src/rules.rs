//! The answer of `_rules`. The server writes it piece by piece, so these types are for clients and
//! for the OpenAPI document.

use crate::inspection::ResourceMeta;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

/// The merged rules of a proxy or gateway.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ProxyRules {
    /// The matches of its HTTP routes, with the hashes by which rules refer to them.
    pub http_matches: Vec<HttpMatch>,
    /// The Dataplane or MeshGateway.
    pub resource: ResourceMeta,
    /// One item for each kind of policy that applies.
    pub rules: Vec<RulesOfKind>,
}

/// The `matches` of a rule of a MeshHTTPRoute.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct HttpMatch {
    /// Their hash.
    pub hash: String,
    /// The matches.
    pub r#match: Value,
}

/// The merged rules of one kind of policy.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RulesOfKind {
    /// The rules from `from`, by inbound.
    pub from_rules: Vec<RulesOfInbound<SubsetRule>>,
    /// The rules from `rules`, by inbound.
    pub inbound_rules: Vec<RulesOfInbound<InboundRule>>,
    /// The rule for the proxy as a whole.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy_rule: Option<WholeProxyRule>,
    /// The rules for destinations that are resources.
    pub to_resource_rules: Vec<ResourceRule>,
    /// The rules for destinations that are known by tags.
    pub to_rules: Vec<SubsetRule>,
    /// The kind.
    pub r#type: String,
    /// What went wrong in matching.
    pub warnings: Vec<String>,
}

/// The rules of one inbound.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "{T}sOfInbound")]
pub struct RulesOfInbound<T> {
    /// The inbound.
    pub inbound: RuleInbound,
    /// Its rules.
    pub rules: Vec<T>,
}

/// An inbound, as rules name it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RuleInbound {
    /// Its name, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Its port.
    pub port: u32,
    /// Its tags.
    pub tags: BTreeMap<String, String>,
}

/// A rule for the clients or destinations with certain tags.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct SubsetRule {
    /// The merged configuration.
    pub conf: Value,
    /// The conditions, which must all hold.
    pub matchers: Vec<TagMatcher>,
    /// The policies that it was merged from, weakest first.
    pub origin: Vec<ResourceMeta>,
}

/// A condition on a tag.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TagMatcher {
    /// The tag.
    pub key: String,
    /// The tag must not have the value.
    pub not: bool,
    /// The value.
    pub value: String,
}

/// One item of a policy's `rules`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct InboundRule {
    /// Its configuration, as the only item.
    pub conf: Vec<Value>,
    /// The requests that it applies to, if not to all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub r#match: Option<Value>,
    /// Its policy.
    pub origin: Vec<RuleOrigin>,
}

/// The rule for a proxy as a whole.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct WholeProxyRule {
    /// The merged configuration.
    pub conf: Value,
    /// The policies that it was merged from, weakest first.
    pub origin: Vec<ResourceMeta>,
}

/// The rule for a mesh, a service, a port or a route.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ResourceRule {
    /// The merged configurations.
    pub conf: Vec<Value>,
    /// The items that they were merged from, weakest first.
    pub origin: Vec<RuleOrigin>,
    /// The destination.
    pub resource_meta: ResourceMeta,
    /// Its port, which is empty for all of them.
    pub resource_section_name: String,
}

/// An item of a policy that contributes to a rule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RuleOrigin {
    /// The policy.
    pub resource_meta: ResourceMeta,
    /// The index of the item.
    pub rule_index: usize,
}
