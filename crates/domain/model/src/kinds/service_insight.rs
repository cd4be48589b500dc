//! ServiceInsight: what is known of the services of a mesh that go by tags. There is one for each
//! mesh; REST shows its services one by one.

use super::KindSpec;
use crate::{
    kind::Kind,
    protobuf::{Proto, Unread},
    resource::{Resource, View},
};
use serde::Deserialize;
use std::collections::BTreeMap;

/// A ServiceInsight holds the status of the services of a mesh.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Proto)]
#[serde(default)]
#[proto("kuma.mesh.v1alpha1.ServiceInsight")]
pub struct ServiceInsight {
    /// The services, by `kuma.io/service`.
    #[proto(2)]
    pub services: BTreeMap<String, Service>,
}

/// How much of a service is there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Proto)]
#[serde(rename_all = "snake_case")]
#[proto("kuma.mesh.v1alpha1.ServiceInsight.Service.Status")]
pub enum Status {
    /// Nobody said.
    #[default]
    None,
    /// No instance is online.
    Offline,
    /// Some are.
    PartiallyDegraded,
    /// All are.
    Online,
    /// Nobody can know: it is outside.
    NotAvailable,
}

/// What serves it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Proto)]
#[serde(rename_all = "snake_case")]
#[proto("kuma.mesh.v1alpha1.ServiceInsight.Service.Type")]
pub enum ServiceType {
    /// Dataplanes.
    #[default]
    Internal,
    /// An ExternalService.
    External,
    /// Gateways beside their proxies.
    GatewayDelegated,
    /// Proxies that are gateways.
    GatewayBuiltin,
}

/// `services.<name>`
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.ServiceInsight.Service")]
pub struct Service {
    /// Whether all, some or none of its proxies are online.
    #[proto(1)]
    pub status: Status,
    /// The number of its proxies.
    #[proto(2)]
    pub dataplanes: Instances,
    /// The number of its proxies, by the CA that issued their certificate.
    #[proto(3)]
    pub issued_backends: BTreeMap<String, u32>,
    /// What serves it.
    #[proto(4)]
    pub service_type: ServiceType,
    /// The host name and port at which transparent proxies reach it.
    #[proto(5)]
    pub address_port: String,
    /// The zones in which it runs.
    #[proto(6)]
    pub zones: Vec<String>,
}

/// `services.<name>.dataplanes`
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Proto)]
#[serde(default)]
#[proto("kuma.mesh.v1alpha1.ServiceInsight.Service.DataplaneStat")]
pub struct Instances {
    /// The number of proxies.
    #[proto(1)]
    pub total: Unread<u32>,
    /// The number that are online.
    #[proto(2)]
    pub online: u32,
    /// The number that are offline.
    #[proto(3)]
    pub offline: u32,
}

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec::message::<ServiceInsight>(Kind::ServiceInsight);

impl View for ServiceInsight {
    const KIND: Kind = Kind::ServiceInsight;

    fn parse(resource: &Resource) -> Option<Self> {
        resource.parse_spec()
    }
}

impl Service {
    /// It has instances, and each of them can terminate mTLS.
    pub fn all_have_certificates(&self) -> bool {
        let Instances {
            online, offline, ..
        } = self.dataplanes;
        let total = u64::from(online) + u64::from(offline);
        total > 0
            && self
                .issued_backends
                .values()
                .map(|n| u64::from(*n))
                .sum::<u64>()
                == total
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn certificates() {
        let ready = |online: u32, issued: u32| {
            let service: Service = serde_json::from_value(json!({
                "dataplanes": {"online": online, "offline": 1},
                "issuedBackends": {"a": issued, "b": 1},
            }))
            .unwrap();
            service.all_have_certificates()
        };
        assert!(ready(2, 2) && !ready(2, 1) && !ready(2, 3));
        assert!(!Service::default().all_have_certificates());
    }
}
