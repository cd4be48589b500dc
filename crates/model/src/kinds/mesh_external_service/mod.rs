//! MeshExternalService: what is known of it, and the typed view of its canonical spec and status.

mod rules;

pub use super::data_source::DataSource;

use super::{
    KindSpec,
    extension::Extension,
    mesh_service::Vip,
    status::{Address, GeneratorStatus},
};
use crate::{kind::Kind, resource::View};
use serde::{Deserialize, Serialize};

/// A service outside of the mesh.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MeshExternalService {
    /// What clients in the mesh connect to.
    #[serde(rename = "match")]
    pub traffic: Match,
    /// Who finds the instances instead; `endpoints` and `tls` are not looked at then.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub extension: Option<Extension>,
    /// Its instances.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoints: Option<Vec<Endpoint>>,
    /// How it is spoken to; absent = in plain text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls: Option<Tls>,
}

/// Where clients find a service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum MatchType {
    /// Under the names that HostnameGenerators give it.
    #[default]
    HostnameGenerator,
}

/// What is spoken behind the port.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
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
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Match {
    /// Where clients find it.
    #[serde(rename = "type")]
    pub kind: MatchType,
    /// Port beside its virtual IP; also the name of its only section.
    pub port: u32,
    /// What the proxy takes it for.
    pub protocol: Protocol,
}

/// `spec.endpoints[]`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Endpoint {
    /// IP address or DNS name.
    pub address: String,
    /// 1 to 65535.
    pub port: u32,
    /// Used when none with a lower number is healthy; absent = 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub priority: Option<u32>,
}

/// `spec.tls`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Tls {
    /// Off unless it says so.
    pub enabled: bool,
    /// Which versions may be spoken.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<TlsVersions>,
    /// The server may start a handshake anew.
    pub allow_renegotiation: bool,
    /// Who the server has to be, and who the proxy is to it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub verification: Option<Verification>,
}

/// A version of TLS.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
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
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[allow(missing_docs)]
pub struct TlsVersions {
    pub min: TlsVersion,
    pub max: TlsVersion,
}

/// Which parts of a server's certificate are checked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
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
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Verification {
    /// What is checked.
    pub mode: VerificationMode,
    /// Name that is sent to the server, and looked for in its certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server_name: Option<String>,
    /// Names of which the certificate has to have one, instead of the server name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subject_alt_names: Option<Vec<SanMatch>>,
    /// Who signs for the server; absent = the CAs of the proxy's system.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_cert: Option<DataSource>,
    /// What the proxy shows, together with `clientKey`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_cert: Option<DataSource>,
    /// The key of `clientCert`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_key: Option<DataSource>,
}

/// How a name in a certificate is compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub enum SanMatchType {
    #[default]
    Exact,
    Prefix,
}

/// `spec.tls.verification.subjectAltNames[]`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SanMatch {
    /// How.
    #[serde(rename = "type")]
    pub kind: SanMatchType,
    /// With what.
    pub value: String,
}

/// `status`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct MeshExternalServiceStatus {
    /// Virtual IP in this zone, empty until it has one.
    pub vip: Vip,
    /// Host names.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<Address>,
    /// What became of the generators that select it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub hostname_generators: Vec<GeneratorStatus>,
}

/// What is known of the kind.
pub static KIND: KindSpec =
    KindSpec { validate: rules::validate, warnings: rules::warnings, ..KindSpec::spec(Kind::MeshExternalService, || &rules::SCHEMA) };

impl View for MeshExternalService {
    const KIND: Kind = Kind::MeshExternalService;
}
