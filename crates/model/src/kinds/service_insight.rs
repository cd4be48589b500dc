//! ServiceInsight: what is known of the services of a mesh that go by tags. There is one for each mesh; REST shows its services one by one.

use super::KindSpec;
use crate::{
    kind::Kind,
    protobuf::{Enum, Message, Type, field},
    resource::View,
};
use serde::Deserialize;
use std::collections::BTreeMap;

/// All services of a mesh.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct ServiceInsight {
    /// By `kuma.io/service`.
    pub services: BTreeMap<String, Service>,
}

/// How much of a service is there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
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
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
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
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Service {
    /// How much of it is there.
    pub status: Status,
    /// Its instances.
    pub dataplanes: Instances,
    /// How many of them have a certificate of each CA.
    pub issued_backends: BTreeMap<String, u32>,
    /// What serves it.
    pub service_type: ServiceType,
    /// Name and port under which proxies with transparent proxying reach it.
    pub address_port: String,
    /// Where its instances are.
    pub zones: Vec<String>,
}

/// `services.<name>.dataplanes`
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[allow(missing_docs)]
pub struct Instances {
    pub online: u32,
    pub offline: u32,
}

static STATUS: Enum = Enum {
    name: "kuma.mesh.v1alpha1.ServiceInsight.Service.Status",
    values: &[("none", 0), ("offline", 1), ("partially_degraded", 2), ("online", 3), ("not_available", 4)],
};
static SERVICE_TYPE: Enum = Enum {
    name: "kuma.mesh.v1alpha1.ServiceInsight.Service.Type",
    values: &[("internal", 0), ("external", 1), ("gateway_delegated", 2), ("gateway_builtin", 3)],
};
static SERVICE: Message = Message {
    name: "kuma.mesh.v1alpha1.ServiceInsight.Service",
    fields: &[
        field(1, "status", Type::Enum(&STATUS)),
        field(
            2,
            "dataplanes",
            Type::Message(&Message {
                name: "kuma.mesh.v1alpha1.ServiceInsight.Service.DataplaneStat",
                fields: &[field(1, "total", Type::U32), field(2, "online", Type::U32), field(3, "offline", Type::U32)],
            }),
        ),
        field(3, "issuedBackends", Type::Map(&Type::U32)),
        field(4, "serviceType", Type::Enum(&SERVICE_TYPE)),
        field(5, "addressPort", Type::String),
        field(6, "zones", Type::List(&Type::String)),
    ],
};
static SERVICE_INSIGHT: Message =
    Message { name: "kuma.mesh.v1alpha1.ServiceInsight", fields: &[field(2, "services", Type::Map(&Type::Message(&SERVICE)))] };

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec::flat(Kind::ServiceInsight, &SERVICE_INSIGHT);

impl View for ServiceInsight {
    const KIND: Kind = Kind::ServiceInsight;
}

impl Service {
    /// It has instances, and each of them can terminate mTLS.
    pub fn all_have_certificates(&self) -> bool {
        let Instances { online, offline } = self.dataplanes;
        let total = u64::from(online) + u64::from(offline);
        total > 0 && self.issued_backends.values().map(|n| u64::from(*n)).sum::<u64>() == total
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn certificates() {
        let ready = |online: u32, issued: u32| {
            let service: Service =
                serde_json::from_value(json!({"dataplanes": {"online": online, "offline": 1}, "issuedBackends": {"a": issued, "b": 1}})).unwrap();
            service.all_have_certificates()
        };
        assert!(ready(2, 2) && !ready(2, 1) && !ready(2, 3));
        assert!(!Service::default().all_have_certificates());
    }
}
