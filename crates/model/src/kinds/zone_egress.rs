//! ZoneEgress.

use super::KindSpec;
use crate::{
    checks::{self, number, text},
    kind::Kind,
    meta::ValidateContext,
    protobuf::{Message, Type, field},
    resource::View,
    violation::{Path, Violations},
};
use serde::Deserialize;
use serde_json::Value;
use std::net::Ipv4Addr;

/// A proxy through which the proxies of a zone leave it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct ZoneEgress {
    /// Whose it is, as the global says; empty in its own zone.
    pub zone: String,
    /// Where it is.
    pub networking: Networking,
}

/// `networking`
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[allow(missing_docs)]
pub struct Networking {
    pub address: String,
    pub port: u32,
}

pub(super) static ADMIN: Message = Message { name: "kuma.mesh.v1alpha1.EnvoyAdmin", fields: &[field(1, "port", Type::U32)] };

static ZONE_EGRESS: Message = Message {
    name: "kuma.mesh.v1alpha1.ZoneEgress",
    fields: &[
        field(1, "zone", Type::String),
        field(
            2,
            "networking",
            Type::Message(&Message {
                name: "kuma.mesh.v1alpha1.ZoneEgress.Networking",
                fields: &[field(1, "address", Type::String), field(2, "port", Type::U32), field(3, "admin", Type::Message(&ADMIN))],
            }),
        ),
    ],
};

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec { validate, ..KindSpec::flat(Kind::ZoneEgress, &ZONE_EGRESS) };

impl View for ZoneEgress {
    const KIND: Kind = Kind::ZoneEgress;
}

fn validate(_: &ValidateContext<'_>, spec: &Value, out: &mut Violations) {
    networking(spec.get("networking").unwrap_or(&Value::Null), &Path::of("networking"), out);
}

/// What an ingress and an egress have in common: a port, an address that may be missing, and Envoy's admin port on the loopback beside them.
pub(super) fn networking(networking: &Value, at: &Path, out: &mut Violations) {
    let (address, port) = (text(networking, "address"), number(networking, "port"));
    let on_loopback = checks::ip(address).is_some_and(|ip| ip.is_unspecified() || ip == Ipv4Addr::LOCALHOST);
    if on_loopback && networking.get("admin").is_some_and(|a| number(a, "port") == port) {
        out.add(at.field("admin").field("port"), "must differ from port");
    }
    if !address.is_empty() {
        // The path repeats itself, as Kuma writes it.
        checks::address(&at.field("address"), address, out);
    }
    checks::port(&at.field("port"), port, out);
}
