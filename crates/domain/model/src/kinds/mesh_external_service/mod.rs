//! MeshExternalService: what is known of it, and the typed view of its canonical spec and status.

mod rules;
mod source;

pub use super::data_source::DataSource;
pub use source::{TlsSource, TlsSourceType};

use super::{
    KindSpec,
    extension::Extension,
    mesh_service::Vip,
    status::{Address, GeneratorStatus},
};
use crate::{
    kind::Kind,
    resource::{Resource, View},
    schema::{Describe, Schema},
};
use serde::{Deserialize, Serialize};
use std::sync::LazyLock;

/// A MeshExternalService lets proxies call a service outside the mesh.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct MeshExternalService {
    /// The port and protocol that clients in the mesh use.
    #[serde(rename = "match")]
    #[schema(required)]
    pub traffic: Match,
    /// An extension that finds the endpoints. It replaces `endpoints` and `tls`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub extension: Option<Extension>,
    /// The addresses of the service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoints: Option<Vec<Endpoint>>,
    /// How the proxy originates TLS. The default is plain text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls: Option<Tls>,
    /// Makes each client's proxy connect to the service itself, without an egress. Only Ikada has
    /// this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub direct: Option<bool>,
}

/// Where clients find a service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
pub enum MatchType {
    /// Under the names that HostnameGenerators give it.
    #[default]
    HostnameGenerator,
}

/// What is spoken behind the port.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(rename_all = "lowercase")]
#[allow(missing_docs)]
pub enum Protocol {
    #[default]
    Tcp,
    Grpc,
    Http,
    Http2,
}

/// `spec.match`. The schema writes all of it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct Match {
    /// How clients find the service.
    #[serde(rename = "type")]
    #[schema(or("HostnameGenerator"))]
    pub kind: MatchType,
    /// The port on the service's virtual IP.
    #[schema(required, signed, at_least(1), at_most(65535))]
    pub port: u32,
    /// The protocol of the service.
    #[schema(or("tcp"))]
    pub protocol: Protocol,
}

/// `spec.endpoints[]`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct Endpoint {
    /// An IP address or a DNS name.
    #[schema(required, at_least(1))]
    pub address: String,
    /// The port of the endpoint.
    #[schema(required, signed, at_least(1), at_most(65535))]
    pub port: u32,
    /// The endpoint is used when none with a lower number is healthy. The default is 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(signed, at_least(0), at_most(128))]
    pub priority: Option<u32>,
}

/// `spec.tls`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct Tls {
    /// Turns TLS on.
    #[schema(or(false))]
    pub enabled: bool,
    /// The TLS versions that may be used.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<TlsVersions>,
    /// Allows the server to renegotiate the session.
    #[schema(or(false))]
    pub allow_renegotiation: bool,
    /// How the server is verified, and which certificate the proxy presents.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub verification: Option<Verification>,
}

/// A version of TLS.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Describe,
)]
#[allow(missing_docs)]
pub enum TlsVersion {
    /// What Envoy thinks best.
    #[default]
    #[serde(rename = "TLSAuto")]
    Auto,
    #[serde(rename = "TLS10")]
    V1_0,
    #[serde(rename = "TLS11")]
    V1_1,
    #[serde(rename = "TLS12")]
    V1_2,
    #[serde(rename = "TLS13")]
    V1_3,
}

/// `spec.tls.version`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct TlsVersions {
    /// The lowest version.
    #[schema(or("TLSAuto"))]
    pub min: TlsVersion,
    /// The highest version.
    #[schema(or("TLSAuto"))]
    pub max: TlsVersion,
}

/// Which parts of a server's certificate are checked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
pub enum VerificationMode {
    /// All.
    #[default]
    Secured,
    /// All but the names in it.
    #[serde(rename = "SkipSAN")]
    SkipSan,
    /// All but who signed it.
    #[serde(rename = "SkipCA")]
    SkipCa,
    /// None.
    SkipAll,
}

/// `spec.tls.verification`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct Verification {
    /// Which checks of the server's certificate are skipped.
    #[schema(one_of(&["SkipSAN", "SkipCA", "Secured", "SkipAll"]), or("Secured"))]
    pub mode: VerificationMode,
    /// The name that is sent as SNI and expected in the certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server_name: Option<String>,
    /// The names of which the certificate must have one, in place of the server name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subject_alt_names: Option<Vec<SanMatch>>,
    /// The CA that signs the server's certificate. The default is the system's CAs.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(without("file"))]
    pub ca_cert: Option<TlsSource>,
    /// The certificate that the proxy presents.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(without("file"))]
    pub client_cert: Option<TlsSource>,
    /// The private key of `clientCert`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(without("file"))]
    pub client_key: Option<TlsSource>,
}

/// How a name in a certificate is compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[allow(missing_docs)]
pub enum SanMatchType {
    #[default]
    Exact,
    Prefix,
}

/// `spec.tls.verification.subjectAltNames[]`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct SanMatch {
    /// How the name is compared.
    #[serde(rename = "type")]
    #[schema(or("Exact"))]
    pub kind: SanMatchType,
    /// The name or its prefix.
    #[schema(required)]
    pub value: String,
}

/// `status`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct MeshExternalServiceStatus {
    /// The virtual IP in this zone.
    pub vip: Vip,
    /// The host names of the service.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<Address>,
    /// The result of each HostnameGenerator that selects the service.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub hostname_generators: Vec<GeneratorStatus>,
}

static SCHEMA: LazyLock<Schema> = LazyLock::new(MeshExternalService::schema);

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    normalize: source::normalize,
    validate: rules::validate,
    warnings: rules::warnings,
    status: Some(MeshExternalServiceStatus::schema),
    ..KindSpec::spec(Kind::MeshExternalService, || &SCHEMA)
};

impl View for MeshExternalService {
    const KIND: Kind = Kind::MeshExternalService;

    fn parse(resource: &Resource) -> Option<Self> {
        resource.parse_spec()
    }
}
