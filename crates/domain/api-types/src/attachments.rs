//! Which policies apply to which parts of which proxies, in the forms that `kumactl inspect` reads.

use crate::tokens::nullable;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

/// The `kind` of an answer or item about a builtin gateway.
pub const GATEWAY: &str = "MeshGatewayDataplane";

/// A reference to a resource. It may have the resource's other metadata too.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct MeshAndName {
    /// Its mesh.
    pub mesh: String,
    /// Its name.
    pub name: String,
}

/// A part of a sidecar.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Attachment {
    /// `dataplane`, `inbound`, `outbound` or `service`.
    pub r#type: String,
    /// The address of an inbound or outbound, or the name of a service.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The service of the part.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub service: String,
}

/// The policies that apply to a part of a sidecar.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct AttachedPolicies {
    /// The part.
    #[serde(flatten)]
    pub part: Attachment,
    /// The policies, by kind.
    pub matched_policies: BTreeMap<String, Vec<MeshAndName>>,
}

/// The policies that apply to a proxy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DataplanePolicies {
    /// `SidecarDataplane` or `MeshGatewayDataplane`.
    pub kind: String,
    /// The number of parts of a sidecar.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub total: Option<usize>,
    /// The parts of a sidecar.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub items: Option<Vec<AttachedPolicies>>,
    /// The MeshGateway of a gateway.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gateway: Option<MeshAndName>,
    /// The listeners of a gateway.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub listeners: Option<Vec<GatewayListener<DestinationPolicies>>>,
    /// The policies of a gateway as a whole, by kind.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policies: Option<BTreeMap<String, MeshAndName>>,
}

/// A listener of a builtin gateway.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "GatewayListenerWith{D}")]
pub struct GatewayListener<D> {
    /// Its port.
    pub port: u32,
    /// Its protocol.
    pub protocol: String,
    /// Its hosts.
    pub hosts: Option<Vec<GatewayHost<D>>>,
}

/// A host of a gateway's listener.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "GatewayHostWith{D}")]
pub struct GatewayHost<D> {
    /// Its name.
    pub host_name: String,
    /// Its routes.
    pub routes: Option<Vec<GatewayRoute<D>>>,
}

/// A route of a gateway's host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "GatewayRouteWith{D}")]
pub struct GatewayRoute<D> {
    /// The name of the route resource.
    pub route: String,
    /// Its destinations.
    pub destinations: Option<Vec<D>>,
}

/// The tags of a destination.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DestinationTags(pub BTreeMap<String, String>);

/// A destination of a gateway, with its policies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DestinationPolicies {
    /// Its tags.
    #[serde(deserialize_with = "nullable")]
    pub tags: DestinationTags,
    /// Its policies, by kind.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policies: Option<BTreeMap<String, MeshAndName>>,
}

/// A proxy that a policy or gateway applies to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct AttachedProxy {
    /// `SidecarDataplane` or `MeshGatewayDataplane`. The proxies of a gateway or of a gateway route
    /// do not have it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub kind: String,
    /// The proxy.
    pub dataplane: MeshAndName,
    /// The parts of a sidecar that the policy applies to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attachments: Option<Vec<Attachment>>,
    /// The MeshGateway of a gateway.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gateway: Option<MeshAndName>,
    /// The listeners of a gateway that the policy applies to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub listeners: Option<Vec<GatewayListener<DestinationTags>>>,
}

/// A merged rule of a proxy whose destinations are known by tags.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct RuleByTags {
    /// `ClientSubset`, `DestinationSubset` or `SingleItem`.
    pub r#type: String,
    /// The kind of the policies.
    pub policy_type: String,
    /// The name of the inbound or destination.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// Its service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// Its addresses.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<String>,
    /// Its tags.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tags: Option<BTreeMap<String, String>>,
    /// The tags of the clients or destinations that the rule is for. `!` before a value negates it.
    pub subset: BTreeMap<String, String>,
    /// The merged configuration.
    pub conf: Value,
    /// The policies that it was merged from.
    pub origins: Vec<MeshAndName>,
}
