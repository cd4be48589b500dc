//! Tokens with which a machine joins in one command.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// What a machine joins as.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum Enrollee {
    /// The sidecar of a service.
    #[default]
    Sidecar,
    /// A builtin gateway.
    Gateway,
    /// A zone ingress.
    Ingress,
    /// A zone egress.
    Egress,
    /// Another node of this cluster.
    Node,
    /// The first node of a zone of this global.
    Zone,
}

/// What an enrollment token is for.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct EnrollmentRequest {
    /// What the machine joins as.
    #[serde(rename = "type")]
    pub enrollee: Enrollee,
    /// The service of a sidecar or gateway, or the name of a zone.
    pub name: String,
    /// The mesh of a sidecar or gateway. The default is `default`.
    pub mesh: Option<String>,
    /// The port of a sidecar's service, or of an ingress or egress. The defaults of those two are
    /// 10001 and 10002. Without it, a sidecar's service only calls, and its token allows no port.
    pub port: Option<u16>,
    /// The ingress accepts no connection from other zones, and dials their ingresses instead.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub closed: bool,
    /// The protocol of a sidecar's service. The default is the one that its port has, or `tcp` for
    /// a new port.
    pub protocol: Option<String>,
    /// Further ports of a sidecar's service.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub more_ports: Vec<ServicePort>,
    /// More tags of a sidecar or gateway.
    pub tags: BTreeMap<String, String>,
    /// More labels of a sidecar or gateway. The value `*` lets each machine choose a label or tag
    /// of that name. It can have no others.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// IP addresses and networks of the sidecars' machines. Calls to an address among them get mTLS
    /// even if no node sees the sidecar connect from it, as behind NAT.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub machine_addresses: Vec<String>,
    /// How many nodes may join with the token. The default is 1.
    pub uses: Option<u32>,
    /// How long the token is valid. The default is `1h`, and `8760h` for a zone, which keeps using
    /// it.
    pub valid_for: Option<String>,
    /// The lifetime of the token that a proxy gets when it joins, and of each renewal. The default
    /// is `720h`, and `validFor` for a zone.
    pub renew_for: Option<String>,
    /// The URLs that a proxy or zone dials instead of those of the nodes, such as that of a load
    /// balancer.
    pub addresses: Vec<String>,
}

impl EnrollmentRequest {
    /// Whether it is for a service without a port.
    pub fn only_calls(&self) -> bool {
        self.enrollee == Enrollee::Sidecar && self.port.is_none()
    }
}

/// A port of a sidecar's service.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ServicePort {
    /// The port that other proxies call.
    pub port: u16,
    /// The default is the protocol that the port has, or `tcp` for a new port.
    pub protocol: Option<String>,
}

/// An enrollment token.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Enrollment {
    /// The argument of `ikada-dp join`, `ikada-cp join` or `ikada-cp init`. It is a secret.
    pub token: String,
    /// The id by which it is revoked.
    pub id: String,
    /// How long it is valid.
    pub valid_for: String,
    /// What else the operator has to do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// The keys that verify the tokens of enrolled ingresses and egresses.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct EnrollmentKeys {
    /// Their ids, oldest first. The last one signs.
    pub keys: Vec<String>,
}
