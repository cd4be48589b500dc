//! ZoneEgress.

use super::KindSpec;
use crate::{
    JsonExt, checks,
    kind::Kind,
    meta::ValidateContext,
    protobuf::{Proto, Unread},
    resource::{Resource, View},
    violation::{Path, Violations},
};
use serde::Deserialize;
use serde_json::Value;
use std::net::Ipv4Addr;

/// A ZoneEgress is a proxy through which traffic leaves a zone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Proto)]
#[serde(default)]
#[proto("kuma.mesh.v1alpha1.ZoneEgress")]
pub struct ZoneEgress {
    /// The zone that it belongs to. It is empty in that zone itself.
    #[proto(1)]
    pub zone: String,
    /// Its address and ports.
    #[proto(2)]
    pub networking: Networking,
}

/// `networking`
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Proto)]
#[serde(default)]
#[proto("kuma.mesh.v1alpha1.ZoneEgress.Networking")]
pub struct Networking {
    /// The address of the machine.
    #[proto(1)]
    pub address: String,
    /// The port that the zone's proxies connect to.
    #[proto(2)]
    pub port: u32,
    /// The settings of Envoy's admin interface.
    #[proto(3)]
    pub admin: Unread<Option<crate::kinds::dataplane::Admin>>,
}

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate,
    ..KindSpec::message::<ZoneEgress>(Kind::ZoneEgress)
};

impl View for ZoneEgress {
    const KIND: Kind = Kind::ZoneEgress;

    fn parse(resource: &Resource) -> Option<Self> {
        resource.parse_spec()
    }
}

fn validate(_: &ValidateContext<'_>, spec: &Value, out: &mut Violations) {
    networking(
        spec.get("networking").unwrap_or(&Value::Null),
        &Path::of("networking"),
        out,
    );
}

/// What an ingress and an egress have in common: a port, an address that may be missing, and
/// Envoy's admin port on the loopback beside them.
pub(super) fn networking(networking: &Value, at: &Path, out: &mut Violations) {
    let address = networking["address"].text();
    let port = networking["port"].number();
    let on_loopback =
        checks::ip(address).is_some_and(|ip| ip.is_unspecified() || ip == Ipv4Addr::LOCALHOST);
    if on_loopback
        && networking
            .get("admin")
            .is_some_and(|a| a["port"].number() == port)
    {
        out.add(at.field("admin").field("port"), "must differ from port");
    }
    if !address.is_empty() {
        // The path repeats itself, as Kuma writes it.
        checks::address(&at.field("address"), address, out);
    }
    checks::port(&at.field("port"), port, out);
}
