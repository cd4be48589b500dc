//! ExternalService: an endpoint outside of the mesh, under the name of a service.

use super::{KindSpec, data_source::DataSource, dataplane::Tags};
use crate::{
    JsonExt,
    checks::{self, EMPTY, SERVICE_MISSING, TagValues, text_map},
    kind::Kind,
    labels::{self, TAG_SERVICE},
    meta::ValidateContext,
    protobuf::{Proto, Type},
    resource::{Resource, View},
    url::split_host_port,
    violation::{Path, Violations},
};
use serde::Deserialize;
use serde_json::Value;

/// One server outside of the mesh. Those with the same `kuma.io/service` form one service.
/// MeshExternalService is its successor.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.ExternalService")]
pub struct ExternalService {
    /// Where the server is.
    #[proto(1)]
    pub networking: Networking,
    /// Its tags. `kuma.io/service` is required.
    #[proto(2)]
    pub tags: Tags,
}

impl View for ExternalService {
    const KIND: Kind = Kind::ExternalService;

    fn parse(resource: &Resource) -> Option<Self> {
        resource.parse_spec()
    }
}

/// Where the server is.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.ExternalService.Networking")]
pub struct Networking {
    /// Its `host:port`.
    #[proto(1)]
    pub address: String,
    /// Makes the proxy encrypt the connection.
    #[proto(2)]
    pub tls: Tls,
    /// Stops transparent proxies from taking over the host of `address`.
    #[serde(rename = "disableHostDNSEntry")]
    #[proto(3)]
    pub disable_host_dns_entry: bool,
}

/// The TLS settings of the connection.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.ExternalService.Networking.TLS")]
pub struct Tls {
    /// Turns TLS on.
    #[proto(1)]
    pub enabled: bool,
    /// The CAs that the server's certificate must come from. The default is those of the proxy's
    /// machine.
    #[proto(2)]
    pub ca_cert: Option<DataSource>,
    /// The certificate that the proxy presents.
    #[proto(3)]
    pub client_cert: Option<DataSource>,
    /// The private key of `clientCert`.
    #[proto(4)]
    pub client_key: Option<DataSource>,
    /// Lets the server renegotiate the session.
    #[proto(5, wire = Type::BoolValue)]
    pub allow_renegotiation: bool,
    /// The name to send as SNI and to expect in the certificate. The default is the host.
    #[proto(6)]
    pub server_name: Option<String>,
    /// Accepts a certificate for any name.
    #[proto(7, wire = Type::BoolValue)]
    pub skip_hostname_verification: bool,
}

impl ExternalService {
    /// Its `kuma.io/service`.
    pub fn service(&self) -> &str {
        self.tags.get(TAG_SERVICE).map_or("", String::as_str)
    }

    /// The parts of its address.
    pub fn host_and_port(&self) -> Option<(&str, u32)> {
        let (host, port) = split_host_port(&self.networking.address)?;
        Some((host, port.parse::<u16>().ok()?.into()))
    }

    /// The egress of this zone calls it: it is bound to no other zone.
    pub fn is_called_from(&self, zone: &str) -> bool {
        self.tags.get(labels::ZONE).is_none_or(|z| z == zone)
    }
}

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate,
    ..KindSpec::message::<ExternalService>(Kind::ExternalService)
};

fn validate(_: &ValidateContext<'_>, spec: &Value, out: &mut Violations) {
    let networking = spec.get("networking");
    let address = networking.map_or("", |n| n["address"].text());
    let at = Path::of("networking");
    match networking {
        Some(_) => self::address(&at.field("address"), address, out),
        None => out.add(&at, "should have networking"),
    }
    if let Some(tls) = networking.and_then(|n| n.get("tls")) {
        self::tls(&at.field("tls"), tls, out);
    }
    let at = Path::of("tags");
    let tags = text_map(spec, "tags");
    checks::protocol_tag(&at, &tags, out);
    checks::tags(&at, &tags, TagValues::Real, out);
    match tags.iter().find(|(name, _)| *name == TAG_SERVICE) {
        None => out.add(at, SERVICE_MISSING),
        // Both would get a DNS name.
        Some((name, service))
            if !service.is_empty()
                && split_host_port(address).is_some_and(|(host, _)| host == *service) =>
        {
            out.add(at.key(name), "cannot be the same as networking.address");
        }
        Some(_) => {}
    }
}

/// `host:port`. An address that has no such form breaks the rules on its parts too.
fn address(at: &Path, address: &str, out: &mut Violations) {
    if address.is_empty() {
        return out.add(at, "address can't be empty");
    }
    let parts = split_host_port(address);
    if parts.is_none() {
        out.add(at, "unable to parse address");
    }
    let (host, port) = parts.unwrap_or_default();
    if checks::ip(host).is_none() && !checks::is_dns_name(host) {
        out.add(at, "address has to be a valid IP address or a domain name");
    }
    let port = port
        .parse()
        .ok()
        .filter(|_| port.bytes().all(|b| b.is_ascii_digit()));
    if port.is_none() {
        out.add(at, "unable to parse port in address");
    }
    checks::port(at, port.unwrap_or(0), out);
}

fn tls(at: &Path, tls: &Value, out: &mut Violations) {
    if tls.get("serverName").is_some_and(|name| name == "") {
        out.add(at.field("serverName"), EMPTY);
    }
    for part in ["caCert", "clientCert", "clientKey"] {
        let Some(Value::Object(source)) = tls.get(part) else {
            continue;
        };
        if source.values().all(|value| value == "") {
            out.add(at.field(part), "data source cannot be empty");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn errors(networking: Value, tags: Value) -> Vec<String> {
        let spec = crate::protobuf::canonicalize(
            crate::protobuf::message::<ExternalService>(),
            &json!({"networking": networking, "tags": tags}),
        )
        .unwrap();
        let mut out = Violations::new();
        validate(&ValidateContext::default(), &spec, &mut out);
        out.into_iter().map(|v| v.to_string()).collect()
    }

    #[test]
    fn addresses() {
        let with = |address: &str| {
            errors(json!({"address": address}), json!({"kuma.io/service": "s"})).len()
        };
        for (address, faults) in [
            ("a.b:1", 0),
            ("[::1]:65535", 0),
            ("a.b:0", 1),
            ("a.b:65536", 1),
            // The port is no number, and so in no range.
            ("a.b:http", 2),
            ("a.b:+80", 2),
            ("a.b:", 2),
            ("a.b:99999999999999999999", 2),
            (":80", 1),
            ("a.b", 4),
            ("::1", 4),
        ] {
            assert_eq!(with(address), faults, "{address}");
        }
    }

    #[test]
    fn tags() {
        let with = |tags: Value| {
            errors(
                json!({"address": "h:1", "tls": {"caCert": {"secret": "s"}, "clientCert": null}}),
                tags,
            )
        };
        assert!(with(json!({"kuma.io/service": "s", "kuma.io/protocol": "mysql"})).is_empty());
        assert_eq!(
            with(json!({})),
            ["tags: mandatory tag \"kuma.io/service\" is missing"]
        );
        assert_eq!(
            with(json!({"kuma.io/service": "h"})),
            ["tags[\"kuma.io/service\"]: cannot be the same as networking.address"]
        );
        assert_eq!(
            with(json!({"kuma.io/service": "*", "kuma.io/protocol": "smtp"})),
            [
                "tags[\"kuma.io/protocol\"]: tag \"kuma.io/protocol\" has an invalid value \
                 \"smtp\". Allowed values: grpc, http, http2, kafka, tcp",
                "tags[\"kuma.io/service\"]: tag value must consist of alphanumeric characters, \
                 dots, dashes and underscores",
            ]
        );
    }

    #[test]
    fn sources_without_a_type() {
        assert_eq!(
            errors(
                json!({"address": "h:1", "tls": {"clientKey": {}}}),
                json!({"kuma.io/service": "s"})
            ),
            ["networking.tls.clientKey: data source cannot be empty"]
        );
        assert_eq!(
            errors(Value::Null, json!({"kuma.io/service": "s"})),
            ["networking: should have networking"]
        );
    }
}
