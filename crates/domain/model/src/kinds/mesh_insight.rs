//! MeshInsight: its shape. It is counted when somebody asks for it, so that only what others have
//! written is ever stored.

use super::KindSpec;
use crate::{kind::Kind, protobuf::Proto};
use serde::Deserialize;
use std::collections::BTreeMap;

/// A MeshInsight counts the proxies, services and resources of a mesh.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.MeshInsight")]
pub struct MeshInsight {
    /// The proxies, by status.
    #[proto(2)]
    pub dataplanes: Option<DataplaneStat>,
    /// The policies, by kind.
    #[proto(3)]
    pub policies: BTreeMap<String, PolicyStat>,
    /// The proxies, by version.
    #[proto(4)]
    pub dp_versions: Option<DpVersions>,
    /// The proxies, by CA.
    #[serde(rename = "mTLS")]
    #[proto(5)]
    pub mtls: Option<Mtls>,
    /// The services.
    #[proto(6)]
    pub services: Option<ServiceStat>,
    /// The proxies, by type.
    #[proto(7)]
    pub dataplanes_by_type: Option<DataplanesByType>,
    /// All resources, by kind.
    #[proto(8)]
    pub resources: BTreeMap<String, ResourceStat>,
}

/// The proxies, by status.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.MeshInsight.DataplaneStat")]
pub struct DataplaneStat {
    /// The number of proxies.
    #[proto(1)]
    pub total: u32,
    /// The number that are online.
    #[proto(2)]
    pub online: u32,
    /// The number that are offline.
    #[proto(3)]
    pub offline: u32,
    /// The number that are online but have an unready inbound.
    #[proto(4)]
    pub partially_degraded: u32,
}

/// The policies, by kind.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.MeshInsight.PolicyStat")]
pub struct PolicyStat {
    /// The number of policies.
    #[proto(1)]
    pub total: u32,
}

/// The proxies, by version.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.MeshInsight.DpVersions")]
pub struct DpVersions {
    /// The proxies, by the version of their sidecar program.
    #[proto(1)]
    pub kuma_dp: BTreeMap<String, DataplaneStat>,
    /// The proxies, by the version of Envoy.
    #[proto(2)]
    pub envoy: BTreeMap<String, DataplaneStat>,
}

/// The proxies, by CA.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.MeshInsight.MTLS")]
pub struct Mtls {
    /// The proxies, by the CA that issued their certificate.
    #[proto(1)]
    pub issued_backends: BTreeMap<String, DataplaneStat>,
    /// The proxies, by the CAs that they trust.
    #[proto(2)]
    pub supported_backends: BTreeMap<String, DataplaneStat>,
}

/// The services.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.MeshInsight.ServiceStat")]
pub struct ServiceStat {
    /// The number of services.
    #[proto(1)]
    pub total: u32,
    /// The number inside the mesh.
    #[proto(2)]
    pub internal: u32,
    /// The number of ExternalServices.
    #[proto(3)]
    pub external: u32,
}

/// The proxies, by type.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.MeshInsight.DataplanesByType")]
pub struct DataplanesByType {
    /// The sidecars.
    #[proto(1)]
    pub standard: Option<DataplaneStat>,
    /// All gateways.
    #[proto(2)]
    pub gateway: Option<DataplaneStat>,
    /// The builtin gateways.
    #[proto(3)]
    pub gateway_builtin: Option<DataplaneStat>,
    /// The delegated gateways.
    #[proto(4)]
    pub gateway_delegated: Option<DataplaneStat>,
}

/// All resources, by kind.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.MeshInsight.ResourceStat")]
pub struct ResourceStat {
    /// The number of resources.
    #[proto(1)]
    pub total: u32,
}

pub static KIND: KindSpec = KindSpec::message::<MeshInsight>(Kind::MeshInsight);
