//! ZoneIngress.

use super::{KindSpec, dataplane::Tags, zone_egress};
use crate::{
    JsonExt,
    checks::{self, SERVICE_MISSING, TagValues, text_map},
    kind::Kind,
    labels::TAG_SERVICE,
    meta::ValidateContext,
    protobuf::{Proto, Unread},
    resource::{Resource, View},
    tunnel,
    violation::{Path, Violations},
};
use serde::Deserialize;
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::OnceLock,
};

/// A ZoneIngress is a proxy through which traffic from other zones enters a zone.
#[derive(Clone, Debug, Default, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.ZoneIngress")]
pub struct ZoneIngress {
    /// The zone that it belongs to. It is empty in that zone itself.
    #[proto(1)]
    pub zone: String,
    /// Its addresses and ports.
    #[proto(2)]
    pub networking: Networking,
    /// The `kuma.io/service` services behind it. The control plane sets these.
    #[proto(3)]
    pub available_services: Vec<AvailableService>,
    /// Its end of the tunnels to closed ingresses. The control plane sets this. Only Ikada has this
    /// field.
    #[proto(1000)]
    pub tunnel: Option<TunnelEnd>,
    #[serde(skip)]
    places: OnceLock<Places>,
}

/// Where in `availableServices` a service is, by mesh and service.
type Places = BTreeMap<String, BTreeMap<String, Vec<usize>>>;

/// `networking`
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.ZoneIngress.Networking")]
pub struct Networking {
    /// The address of the machine.
    #[proto(1)]
    pub address: String,
    /// The IP address or DNS name that other zones use. Without it, they do not use this ingress.
    #[proto(2)]
    pub advertised_address: String,
    /// The port to listen on.
    #[proto(3)]
    pub port: u32,
    /// The port that other zones use.
    #[proto(4)]
    pub advertised_port: u32,
    /// The settings of Envoy's admin interface.
    #[proto(5)]
    pub admin: Unread<Option<crate::kinds::dataplane::Admin>>,
    /// It accepts no connection from other zones, and dials their ingresses instead. Only Ikada has
    /// this field.
    #[proto(1000)]
    pub closed: bool,
}

/// `tunnel`
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.ZoneIngress.Tunnel")]
pub struct TunnelEnd {
    /// The SHA-256 of the public key with which it proves its zone.
    #[proto(1)]
    pub key: String,
    /// The port at which the clients of its own zone reach each closed zone. Other zones do not get
    /// these.
    #[proto(2)]
    pub ports: BTreeMap<String, u32>,
    /// The id of the token with which it has reported the key. Revoking that token withdraws the
    /// key. Other zones do not get this.
    #[proto(3)]
    pub token_id: String,
}

/// `availableServices[]`: instances with the same tags.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.ZoneIngress.AvailableService")]
pub struct AvailableService {
    /// The tags that the instances share.
    #[proto(1)]
    pub tags: Tags,
    /// The number of instances.
    #[proto(2)]
    pub instances: u32,
    /// The mesh of the service.
    #[proto(3)]
    pub mesh: String,
    /// Whether it is an ExternalService that is reached through the zone's egress.
    #[proto(4)]
    pub external_service: bool,
    /// Whether the instances are last resorts. It is stored as [`LAST_RESORT_SUFFIX`].
    #[serde(skip)]
    pub is_last_resort: bool,
}

/// The stored `mesh` of an offer of last resorts ends in this. No mesh has such a name, so Kuma
/// ignores the offer. It would call the instances if a tag or a count marked it.
pub const LAST_RESORT_SUFFIX: &str = ":last-resort";

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate,
    ..KindSpec::message::<ZoneIngress>(Kind::ZoneIngress)
};

impl View for ZoneIngress {
    const KIND: Kind = Kind::ZoneIngress;

    fn parse(resource: &Resource) -> Option<Self> {
        let mut ingress: ZoneIngress = resource.parse_spec()?;
        for offer in &mut ingress.available_services {
            if let Some(length) = offer.mesh.strip_suffix(LAST_RESORT_SUFFIX).map(str::len) {
                offer.mesh.truncate(length);
                offer.is_last_resort = true;
            }
        }
        Some(ingress)
    }
}

impl ZoneIngress {
    /// It belongs to another zone than this one.
    pub fn is_remote(&self, zone: &str) -> bool {
        !self.zone.is_empty() && self.zone != zone
    }

    /// Its zone, and the address and port that other zones dial; `None` when it names none.
    pub fn advertised(&self) -> Option<(&str, &str, u32)> {
        let Networking {
            advertised_address: address,
            advertised_port: port,
            ..
        } = &self.networking;
        (!address.is_empty() && *port != 0).then_some((&self.zone, address, *port))
    }

    /// The key that it has published for tunnels.
    pub fn tunnel_key(&self) -> Option<&str> {
        let key = &self.tunnel.as_ref()?.key;
        tunnel::is_key(key).then_some(key)
    }

    /// Its port for the calls to a closed zone.
    pub fn tunnel_port(&self, zone: &str) -> Option<u32> {
        self.tunnel.as_ref()?.ports.get(zone).copied()
    }

    /// What decides where other zones reach it.
    pub fn entrance(&self) -> (&str, Option<(&str, &str, u32)>, bool) {
        (&self.zone, self.advertised(), self.networking.closed)
    }

    fn places(&self) -> &Places {
        self.places.get_or_init(|| {
            let mut places = Places::new();
            for (i, offer) in self.available_services.iter().enumerate() {
                if let Some(service) = offer.tags.get(TAG_SERVICE) {
                    places
                        .entry(offer.mesh.clone())
                        .or_default()
                        .entry(service.clone())
                        .or_default()
                        .push(i);
                }
            }
            places
        })
    }

    /// The services of a mesh behind it, in order.
    pub fn services<'a>(&'a self, mesh: &str) -> impl Iterator<Item = &'a str> + use<'a> {
        self.places()
            .get(mesh)
            .into_iter()
            .flat_map(BTreeMap::keys)
            .map(String::as_str)
    }

    /// What it offers of one service.
    pub fn offers<'a>(
        &'a self,
        mesh: &str,
        service: &str,
    ) -> impl Iterator<Item = &'a AvailableService> + use<'a> {
        let places = self
            .places()
            .get(mesh)
            .and_then(|services| services.get(service));
        places
            .into_iter()
            .flatten()
            .filter_map(|i| self.available_services.get(*i))
    }

    /// Mesh and name of the services of which another zone offers something else, or elsewhere, in
    /// the two versions of its ingress.
    pub fn changed_services(versions: [Option<&ZoneIngress>; 2]) -> BTreeSet<(&str, &str)> {
        let versions = versions.map(|v| v.filter(|ingress| !ingress.zone.is_empty()));
        let all = versions.into_iter().flatten().flat_map(ZoneIngress::places);
        let all = all.flat_map(|(mesh, services)| {
            services
                .keys()
                .map(move |service| (mesh.as_str(), service.as_str()))
        });
        match versions {
            [Some(a), Some(b)] if a.entrance() == b.entrance() => all
                .filter(|(mesh, service)| a.offers(mesh, service).ne(b.offers(mesh, service)))
                .collect(),
            _ => all.collect(),
        }
    }
}

fn validate(_: &ValidateContext<'_>, spec: &Value, out: &mut Violations) {
    let networking = spec.get("networking").unwrap_or(&Value::Null);
    let at = Path::of("networking");
    zone_egress::networking(networking, &at, out);
    let address = networking["advertisedAddress"].text();
    let port = networking["advertisedPort"].number();
    let at_address = at.field("advertisedAddress");
    let at_port = at.field("advertisedPort");
    match (address.is_empty(), port) {
        (true, 0) => {}
        (true, _) => out.add(&at_address, "has to be defined with advertisedPort"),
        (false, 0) => out.add(&at_port, "has to be defined with advertisedAddress"),
        (false, _) => {}
    }
    if !address.is_empty() {
        checks::address(&at_address, address, out);
    }
    if port != 0 {
        checks::port(&at_port, port, out);
    }
    if networking["closed"] == true && !address.is_empty() {
        out.add(&at_address, "must not be defined for a closed ingress");
    }
    validate_tunnel(&spec["tunnel"], out);
    for (i, service) in spec["availableServices"].items().iter().enumerate() {
        // Kuma's path lacks a letter.
        let at = Path::of("availableService").index(i).field("tags");
        let tags = text_map(service, "tags");
        checks::tags(&at, &tags, TagValues::Real, out);
        if !checks::has_service(&tags) {
            out.add(at, SERVICE_MISSING);
        }
    }
}

fn validate_tunnel(end: &Value, out: &mut Violations) {
    if end.is_null() {
        return;
    }
    let at = Path::of("tunnel");
    if !tunnel::is_key(end["key"].text()) {
        out.add(at.field("key"), "must be 64 hexadecimal digits");
    }
    for port in end["ports"]
        .as_object()
        .into_iter()
        .flat_map(|it| it.values())
    {
        checks::port(&at.field("ports"), port.number(), out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_fields_of_tunnels_survive_the_wire() {
        let message = crate::protobuf::message::<ZoneIngress>();
        let spec = json!({
            "networking": {"port": 10001, "closed": true},
            "tunnel": {"key": "a".repeat(64), "ports": {"a": 23000, "b": 23001}, "tokenId": "t"},
        });

        let bytes = crate::protobuf::wire::encode(message, &spec).unwrap();

        assert_eq!(crate::protobuf::wire::decode(message, &bytes), Ok(spec));
    }

    #[test]
    fn advertised_together() {
        let found = |mut networking: Value| {
            networking["port"] = json!(10001);
            let mut out = Violations::new();
            validate(
                &ValidateContext::default(),
                &json!({ "networking": networking }),
                &mut out,
            );
            out.into_iter().map(|v| v.to_string()).collect::<Vec<_>>()
        };
        assert_eq!(
            found(json!({"closed": true, "advertisedAddress": "a.test", "advertisedPort": 1})),
            ["networking.advertisedAddress: must not be defined for a closed ingress"]
        );
        assert_eq!(
            found(json!({"advertisedPort": 1})),
            ["networking.advertisedAddress: has to be defined with advertisedPort"]
        );
        assert_eq!(
            found(json!({"advertisedAddress": "a.b"})),
            ["networking.advertisedPort: has to be defined with advertisedAddress"]
        );
        assert_eq!(
            found(json!({"address": "::"})),
            ["networking.address.address: must not be 0.0.0.0 or ::"]
        );
    }
}
