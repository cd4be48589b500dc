//! Mesh: what is known of it, and the typed view of its canonical spec.

mod behaviour;
pub(crate) mod ca;
pub mod external_ca;
pub mod installed;
pub(crate) mod metrics;
pub(crate) mod rules;
mod semantics;

pub use behaviour::{
    BEHAVIOUR_LABELS, MeshBehaviour, MeshMode, OutboundLabels, labels_of_new_mesh,
    make_behaviour_explicit, shown_labels,
};
pub use metrics::prometheus_conf;
pub use semantics::{
    SELECTED_BY_LABELS, V2, V3, V3_SETTING, asks_for_v3, lacks_display_name, make_exclusive,
};

use super::KindSpec;
use crate::{
    duration::GoDuration,
    ident,
    kind::Kind,
    protobuf::{Proto, Unread},
    resource::{Resource, View},
    violation::{Path, Violations},
};
use external_ca::ExternalConf;
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;

/// A Mesh is an isolated set of proxies, services and policies.
#[derive(Debug, Clone, Default, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.Mesh")]
pub struct Mesh {
    /// The mutual TLS between proxies.
    #[proto(1)]
    pub mtls: Option<Mtls>,
    /// The backends that TrafficTrace policies use.
    #[proto(2)]
    pub tracing: Option<Tracing>,
    /// The backends that TrafficLog policies use.
    #[proto(3)]
    pub logging: Option<Logging>,
    /// The metrics that proxies expose. MeshMetric replaces this.
    #[proto(4)]
    pub metrics: Unread<Option<Metrics>>,
    /// The settings of outgoing traffic.
    #[proto(5)]
    pub networking: Option<MeshNetworking>,
    /// The settings of routing between zones and to external services.
    #[proto(6)]
    pub routing: Routing,
    /// The proxies that may join the mesh.
    #[proto(7, wire = Constraints::TYPE)]
    pub constraints: Option<Value>,
    /// The kinds of default policies that are not created with the mesh. `*` means all.
    #[proto(8)]
    pub skip_creating_initial_policies: Vec<String>,
    /// Whether MeshServices are generated and used.
    #[proto(9)]
    pub mesh_services: MeshServices,
    #[serde(skip)]
    is_v3: bool,
}

/// `mtls`.
#[derive(Debug, Clone, Default, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.Mesh.Mtls")]
pub struct Mtls {
    /// The name of the CA in use. Without one, mTLS is off.
    #[proto(1)]
    pub enabled_backend: String,
    /// The available CAs.
    #[proto(2)]
    pub backends: Vec<CaBackend>,
    /// Skips the validation of the CA.
    #[proto(3)]
    pub skip_validation: bool,
}

/// STRICT or PERMISSIVE.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, Proto)]
#[proto("kuma.mesh.v1alpha1.CertificateAuthorityBackend.Mode")]
pub enum TlsMode {
    /// mTLS only.
    #[default]
    #[serde(rename = "STRICT")]
    Strict,
    /// Plain text is accepted too.
    #[serde(rename = "PERMISSIVE")]
    Permissive,
}

/// `mtls.backends[]`.
#[derive(Debug, Clone, Default, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.CertificateAuthorityBackend")]
pub struct CaBackend {
    /// The name of the CA.
    #[proto(1)]
    pub name: String,
    /// The type of CA, `builtin`, `provided`, `vault`, `acmpca` or `certmanager`.
    #[serde(rename = "type")]
    #[proto(2)]
    pub kind: String,
    /// The settings of the proxies' certificates.
    #[proto(3)]
    pub dp_cert: Option<DpCert>,
    /// The settings that depend on the type.
    #[proto(4)]
    pub conf: Option<Value>,
    /// Whether inbounds also accept plain text.
    #[proto(5)]
    pub mode: TlsMode,
    /// The settings for fetching the CA's certificates.
    #[proto(6)]
    pub root_chain: Unread<Option<RootChain>>,
}

/// `mtls.backends[].dpCert`.
#[derive(Debug, Clone, Default, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.CertificateAuthorityBackend.DpCert")]
pub struct DpCert {
    /// How often certificates are replaced.
    #[proto(1)]
    pub rotation: Option<Rotation>,
    /// The timeout for issuing a certificate.
    #[proto(2)]
    pub request_timeout: Option<GoDuration>,
}

/// `mtls.backends[].dpCert.rotation`.
#[derive(Debug, Clone, Default, Deserialize, Proto)]
#[serde(default)]
#[proto("kuma.mesh.v1alpha1.CertificateAuthorityBackend.DpCert.Rotation")]
pub struct Rotation {
    /// The lifetime of a certificate, such as `24h` or `1d`.
    #[proto(1)]
    pub expiration: String,
}

/// `networking`.
#[derive(Debug, Clone, Default, Deserialize, Proto)]
#[serde(default)]
#[proto("kuma.mesh.v1alpha1.Networking")]
pub struct MeshNetworking {
    /// The settings of outgoing traffic.
    #[proto(1)]
    pub outbound: Option<MeshOutbound>,
    /// Whether WebSockets pass through HTTP services. The default is true, except in a mesh with
    /// Kuma's mode. Only Ikada has this field.
    #[serde(rename = "webSockets")]
    // A oneof tells `false` from unset, and has the encoding of a plain `bool`.
    #[proto(1000, oneof = "webSockets")]
    pub web_sockets: Option<bool>,
}

impl Mesh {
    /// Whether WebSockets pass through its HTTP services.
    pub fn passes_web_sockets(&self, behaviour: MeshBehaviour) -> bool {
        let chosen = self.networking.as_ref().and_then(|it| it.web_sockets);
        chosen.unwrap_or(behaviour.is_ikada())
    }
}

/// `networking.outbound`.
#[derive(Debug, Clone, Default, Deserialize, Proto)]
#[serde(default)]
#[proto("kuma.mesh.v1alpha1.Networking.Outbound")]
pub struct MeshOutbound {
    /// Lets transparent proxies reach destinations outside the mesh. The default is true.
    #[proto(1)]
    pub passthrough: Option<bool>,
}

/// `routing`.
#[derive(Debug, Clone, Default, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.Routing")]
pub struct Routing {
    /// Prefers endpoints in the client's zone.
    #[proto(1)]
    pub locality_aware_load_balancing: bool,
    /// Sends traffic to other zones and external services through the zone egress.
    #[proto(2)]
    pub zone_egress: bool,
    /// Denies calls to MeshExternalServices by default.
    #[proto(3)]
    pub default_forbid_mesh_external_service_access: bool,
}

/// Whether MeshServices are generated and used.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, Proto)]
#[proto("kuma.mesh.v1alpha1.Mesh.MeshServices.Mode")]
pub enum MeshServicesMode {
    /// Not at all.
    #[default]
    Disabled,
    /// Beside legacy services.
    Everywhere,
    /// Only where reachable backends name them.
    ReachableBackends,
    /// Instead of legacy services.
    Exclusive,
}

/// `meshServices`.
#[derive(Debug, Clone, Default, Deserialize, Proto)]
#[serde(default)]
#[proto("kuma.mesh.v1alpha1.Mesh.MeshServices")]
pub struct MeshServices {
    /// Where MeshServices are used in place of `kuma.io/service` tags.
    #[proto(1)]
    pub mode: MeshServicesMode,
}

/// The settings for fetching the CA's certificates.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.CertificateAuthorityBackend.RootChain")]
pub struct RootChain {
    /// The timeout for fetching them.
    #[proto(1)]
    pub request_timeout: Option<GoDuration>,
}

/// The backends that TrafficTrace policies use.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.Tracing")]
pub struct Tracing {
    /// The backend of policies that name none.
    #[proto(1)]
    pub default_backend: String,
    /// The available backends.
    #[proto(2)]
    pub backends: Vec<TracingBackend>,
}

/// The available backends.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.TracingBackend")]
pub struct TracingBackend {
    /// The name of the backend.
    #[proto(1)]
    pub name: String,
    /// The percentage of requests that are traced.
    #[proto(2)]
    pub sampling: Option<f64>,
    /// The type of backend, `zipkin` or `datadog`.
    #[serde(rename = "type")]
    #[proto(3)]
    pub kind: String,
    /// The settings that depend on the type.
    #[proto(4)]
    pub conf: Option<serde_json::Value>,
}

/// The backends that TrafficLog policies use.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.Logging")]
pub struct Logging {
    /// The backend of policies that name none.
    #[proto(1)]
    pub default_backend: String,
    /// The available backends.
    #[proto(2)]
    pub backends: Vec<LoggingBackend>,
}

/// The available backends.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.LoggingBackend")]
pub struct LoggingBackend {
    /// The name of the backend.
    #[proto(1)]
    pub name: String,
    /// The format of an entry, with Envoy's and Kuma's placeholders.
    #[proto(2)]
    pub format: String,
    /// The type of backend, `file` or `tcp`.
    #[serde(rename = "type")]
    #[proto(3)]
    pub kind: String,
    /// The settings that depend on the type.
    #[proto(4)]
    pub conf: Option<serde_json::Value>,
}

/// The metrics that proxies expose. MeshMetric replaces this.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.Metrics")]
pub struct Metrics {
    /// The name of the backend in use.
    #[proto(1)]
    pub enabled_backend: String,
    /// The available backends.
    #[proto(2)]
    pub backends: Vec<MetricsBackend>,
}

/// The available backends.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.MetricsBackend")]
pub struct MetricsBackend {
    /// The name of the backend.
    #[proto(1)]
    pub name: String,
    /// The type of backend, which must be `prometheus`.
    #[serde(rename = "type")]
    #[proto(2)]
    pub kind: String,
    /// The port, path and TLS of the metrics listener.
    #[proto(3)]
    pub conf: Option<serde_json::Value>,
}

/// The proxies that may join the mesh.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.Mesh.Constraints")]
pub struct Constraints {
    /// The conditions on a Dataplane's tags.
    #[proto(1)]
    pub dataplane_proxy: Option<DataplaneProxyConstraints>,
}

/// The conditions on a Dataplane's tags.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.Mesh.DataplaneProxyConstraints")]
pub struct DataplaneProxyConstraints {
    /// A proxy must match one of these, if there are any.
    #[proto(1)]
    pub requirements: Vec<TagRule>,
    /// A proxy must match none of these.
    #[proto(2)]
    pub restrictions: Vec<TagRule>,
}

/// A proxy must match one of these, if there are any.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.Mesh.DataplaneProxyConstraints.Rules")]
pub struct TagRule {
    /// The tags that must all match. The value `*` matches any value.
    #[proto(1)]
    pub tags: BTreeMap<String, String>,
}

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate: rules::validate,
    defaults: Some(rules::default_spec),
    warnings: |ctx, _| {
        ident::dns1035_warning(Kind::Mesh, ctx.display_name())
            .into_iter()
            .collect()
    },
    ..KindSpec::message::<Mesh>(Kind::Mesh)
};

impl View for Mesh {
    const KIND: Kind = Kind::Mesh;

    fn parse(resource: &Resource) -> Option<Self> {
        let mut mesh: Mesh = resource.parse_spec()?;
        mesh.is_v3 = asks_for_v3(&resource.labels);
        // Kuma's global passes the label on, and does not add the mode.
        if mesh.is_v3 {
            mesh.mesh_services.mode = MeshServicesMode::Exclusive;
        }
        Some(mesh)
    }
}

impl Mesh {
    /// Whether the mesh has the meanings of Kuma 3.0. Only the view of a resource knows that.
    pub fn is_v3(&self) -> bool {
        self.is_v3
    }
    /// The enabled CA backend.
    pub fn enabled_backend(&self) -> Option<&CaBackend> {
        let m = self.mtls.as_ref()?;
        if m.enabled_backend.is_empty() {
            return None;
        }
        m.backends.iter().find(|b| b.name == m.enabled_backend)
    }
    /// mTLS is on.
    pub fn mtls_enabled(&self) -> bool {
        self.enabled_backend().is_some()
    }
    /// Outbound passthrough, default true.
    pub fn passthrough(&self) -> bool {
        self.networking
            .as_ref()
            .and_then(|n| n.outbound.as_ref())
            .and_then(|o| o.passthrough)
            .unwrap_or(true)
    }
}

impl CaBackend {
    /// Whether its key is outside the control plane.
    pub fn is_external(&self) -> bool {
        external_ca::TYPES.contains(&self.kind.as_str())
    }
    /// The `conf` of an external CA.
    pub fn external_conf(&self) -> Option<ExternalConf> {
        ExternalConf::decode(
            &self.kind,
            self.conf.as_ref().filter(|_| self.is_external())?,
            &Path::of("conf"),
            &mut Violations::new(),
        )
    }
    /// The lifetime of the intermediate, if an external CA signs one.
    pub fn intermediate(&self) -> Option<Duration> {
        self.external_conf()?.intermediate()
    }
    /// How long an external CA may take for a certificate, if the backend sets that.
    pub fn request_timeout(&self) -> Option<Duration> {
        self.dp_cert
            .as_ref()?
            .request_timeout?
            .to_std()
            .filter(|timeout| !timeout.is_zero())
    }
    /// Names of the Secrets that hold its CA or the credentials for it, that of the certificate
    /// first; none for what is elsewhere.
    pub fn secrets(&self, mesh: &str) -> Vec<String> {
        if let Some(conf) = self.external_conf() {
            return conf
                .sources()
                .into_iter()
                .filter_map(|(_, source)| source.secret.clone())
                .collect();
        }
        if self.kind == "builtin" {
            return vec![
                builtin_ca_cert_secret(mesh, &self.name),
                builtin_ca_key_secret(mesh, &self.name),
            ];
        }
        ["cert", "key"]
            .iter()
            .filter_map(|part| {
                Some(
                    self.conf
                        .as_ref()?
                        .get(part)?
                        .get("secret")?
                        .as_str()?
                        .to_owned(),
                )
            })
            .collect()
    }
}

/// Name of the Secret with both CAs of a mesh while one replaces the other.
pub fn ca_rotation_secret(mesh: &str) -> String {
    format!("{mesh}.ca-rotation")
}

/// Name of the Secret with a builtin backend's CA certificate.
pub fn builtin_ca_cert_secret(mesh: &str, backend: &str) -> String {
    format!("{mesh}.ca-builtin-cert-{backend}")
}

/// Name of the Secret with a builtin backend's CA key.
pub fn builtin_ca_key_secret(mesh: &str, backend: &str) -> String {
    format!("{mesh}.ca-builtin-key-{backend}")
}

/// A span with one unit, `^(\d+)(y|w|d|h|m|s|ms)$`, or `0`. A year has 365 days. `None` when it is
/// not of that form or too long.
pub fn parse_lifetime(text: &str) -> Option<Duration> {
    if text == "0" {
        return Some(Duration::ZERO);
    }
    let (digits, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit())?);
    let millis: u64 = match unit {
        "ms" => 1,
        "s" => 1_000,
        "m" => 60_000,
        "h" => 3_600_000,
        "d" => 86_400_000,
        "w" => 7 * 86_400_000,
        "y" => 365 * 86_400_000,
        _ => return None,
    };
    digits
        .parse::<u64>()
        .ok()?
        .checked_mul(millis)
        .map(Duration::from_millis)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lifetimes() {
        for (text, secs) in [
            ("0", 0),
            ("0s", 0),
            ("1d", 86_400),
            ("2y", 2 * 365 * 86_400),
            ("1w", 604_800),
            ("5000ms", 5),
        ] {
            assert_eq!(
                parse_lifetime(text),
                Some(Duration::from_secs(secs)),
                "{text}"
            );
        }
        for bad in [
            "",
            "1",
            "d",
            "1d2h",
            "-1d",
            "1.5h",
            "99999999999999999999y",
            "9999999999999999y",
        ] {
            assert_eq!(parse_lifetime(bad), None, "{bad}");
        }
    }
}
