//! What a control plane says about itself.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The identity of a control plane.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ServerInfo {
    /// The version of Kuma that another product is based on.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub based_on_kuma: String,
    /// The id of the deployment. It is empty until the first leader has made it.
    pub cluster_id: String,
    /// The path or URL of the GUI. It is empty if the GUI is off.
    pub gui: String,
    /// The host name of the node that answers.
    pub hostname: String,
    /// The id of that node's process.
    pub instance_id: String,
    /// `Kuma`, so that kumactl accepts the server.
    pub product: String,
    /// The version of Kuma whose API this is.
    pub version: String,
}

/// The answer that tools for Kong Mesh expect. Ikada needs no license key, and has no limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct License {
    /// Always the largest signed number of 32 bits.
    pub allowed_dataplane_proxies: u64,
    /// The Dataplanes that are not gateways, connected or not. A global counts those of all zones.
    pub active_dataplane_proxies: u64,
    /// Always the last day of the year 9999.
    pub expiration_date: String,
    /// Always false.
    pub demo: bool,
}

/// The caller of a request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct WhoAmI {
    /// The user's groups.
    pub groups: Vec<String>,
    /// The user's name.
    pub name: String,
}

/// The kinds of resources.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct KindList {
    /// The kinds, by name.
    pub resources: Vec<KindInfo>,
}

/// Where the resources of a kind live.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum KindScope {
    /// In a mesh.
    Mesh,
    /// Outside of meshes.
    Global,
}

/// One kind of resources.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct KindInfo {
    /// Whether `kumactl export` takes it to a global.
    pub include_in_federation: bool,
    /// The `type` of its resources.
    pub name: String,
    /// Its segment in paths.
    pub path: String,
    /// Its plural name for people.
    pub plural_display_name: String,
    /// The form of its spec, if it is a policy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<PolicyForm>,
    /// Whether Kuma lists it as read-only on such a control plane. A zone with a global lists every
    /// kind so.
    pub read_only: bool,
    /// Where its resources live.
    pub scope: KindScope,
    /// Its name in KRIs, if it has one.
    pub short_name: String,
    /// Its singular name for people.
    pub singular_display_name: String,
}

/// What the spec of a policy has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PolicyForm {
    /// It has `from`.
    pub has_from_target_ref: bool,
    /// It has `rules`.
    pub has_rules_target_ref: bool,
    /// It has `to`.
    pub has_to_target_ref: bool,
    /// Its `from` is read as `rules`.
    pub is_from_as_rules: bool,
    /// It has `targetRef`, and is not a legacy policy.
    pub is_target_ref: bool,
}

/// The kinds of policies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PolicyKindList {
    /// The kinds, by name.
    pub policies: Vec<PolicyKind>,
}

/// One kind of policies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PolicyKind {
    /// Always false.
    pub is_experimental: bool,
    /// It has `from`.
    pub is_inbound: bool,
    /// It has `to`.
    pub is_outbound: bool,
    /// It has `targetRef`, and is not a legacy policy.
    pub is_target_ref_based: bool,
    /// The `type` of its policies.
    pub name: String,
    /// Its segment in paths.
    pub path: String,
    /// Its plural name for people.
    pub plural_display_name: String,
    /// Whether this control plane refuses to write it.
    pub read_only: bool,
    /// Its singular name for people.
    pub singular_display_name: String,
}
