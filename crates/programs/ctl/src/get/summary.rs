//! The fields that the tables of `get` show. One struct serves all kinds, and
//! [`lenient`](crate::base::lenient) leaves the fields that a kind lacks empty.

use ikada_model::{Labels, Tags};
use serde::{Deserialize, de::IgnoredAny};
use serde_json::Value;

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Summary {
    pub name: String,
    pub mesh: String,
    pub labels: Labels,
    pub modification_time: Option<String>,
    pub spec: Spec,
    pub status: Status,
    pub mtls: Mtls,
    pub routing: Routing,
    pub networking: Networking,
    pub tags: Tags,
    pub sources: Vec<TagSelector>,
    pub destinations: Vec<TagSelector>,
    pub selectors: Vec<TagSelector>,
    /// `get` adds this to a Zone, from the zone's overview.
    #[serde(skip)]
    pub connection: ZoneConnection,
}

impl Summary {
    /// Returns the value of a label, or an empty string.
    pub fn label(&self, name: &str) -> String {
        self.labels.get(name).cloned().unwrap_or_default()
    }
}

#[derive(Clone, Default)]
pub struct ZoneConnection {
    pub status: &'static str,
    pub version: String,
}

/// The spec of a policy or a service.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Spec {
    pub target_ref: TargetRef,
    pub to: Vec<PolicyItem>,
    pub from: Vec<PolicyItem>,
    pub rules: Option<Vec<IgnoredAny>>,
    pub ports: Vec<Port>,
    pub r#match: Option<Port>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TargetRef {
    pub kind: Option<String>,
    pub name: Option<String>,
    pub namespace: Option<String>,
    pub section_name: Option<String>,
    pub labels: Labels,
    pub tags: Tags,
}

/// An item of `to` or `from`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PolicyItem {
    pub target_ref: TargetRef,
    pub default: Conf,
}

#[derive(Default, Deserialize)]
pub struct Conf {
    pub action: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Port {
    pub port: Value,
    pub app_protocol: Option<String>,
    /// A MeshExternalService has this in place of `appProtocol`.
    pub protocol: Option<String>,
}

/// The status of a service.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Status {
    pub dataplane_proxies: Option<ProxyCounts>,
    pub addresses: Vec<Address>,
    pub vips: Vec<Vip>,
    pub vip: Vip,
}

#[derive(Default, Deserialize)]
pub struct ProxyCounts {
    pub connected: u64,
    pub total: u64,
}

#[derive(Default, Deserialize)]
pub struct Address {
    pub hostname: String,
}

#[derive(Default, Deserialize)]
pub struct Vip {
    pub ip: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Mtls {
    pub enabled_backend: String,
    pub backends: Vec<CaBackend>,
}

#[derive(Default, Deserialize)]
pub struct CaBackend {
    pub name: String,
    pub r#type: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Routing {
    pub locality_aware_load_balancing: bool,
    pub zone_egress: bool,
}

/// The networking of a Dataplane or an ExternalService.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Networking {
    pub address: String,
    pub advertised_address: String,
    pub inbound: Vec<Tagged>,
    pub gateway: Tagged,
}

#[derive(Default, Deserialize)]
pub struct Tagged {
    pub tags: Tags,
}

/// A selector of a legacy policy.
#[derive(Default, Deserialize)]
pub struct TagSelector {
    pub r#match: Tags,
}
