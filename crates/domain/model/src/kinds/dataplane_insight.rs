//! DataplaneInsight: its shape, as it is never written over REST, and a typed view of what the
//! control plane itself asks of it. The rest, which is most of it, stays text.

use super::{KindSpec, zone_proxy_insight::ZoneProxyInsight};
use crate::{
    kind::Kind,
    plain_text::PlainTextReport,
    protobuf::{Proto, Type, Unread},
    resource::{Resource, View},
};
use serde::Deserialize;
use std::collections::BTreeMap;

/// A DataplaneInsight holds what the control plane has observed of a proxy.
#[derive(Debug, Clone, Default, Deserialize, Proto)]
#[serde(default)]
#[proto("kuma.mesh.v1alpha1.DataplaneInsight")]
pub struct DataplaneInsight {
    /// Its recent xDS streams, oldest first.
    #[proto(1)]
    pub subscriptions: Vec<Subscription>,
    /// Its certificate.
    #[serde(rename = "mTLS")]
    #[proto(2)]
    pub mtls: Option<Certificate>,
    /// What the proxy reported about itself.
    #[proto(3)]
    pub metadata: Unread<Option<serde_json::Value>>,
    /// The state of its OpenTelemetry backends.
    #[serde(rename = "openTelemetry")]
    #[proto(4)]
    pub open_telemetry: Unread<Option<OpenTelemetry>>,
    /// Its callers without mTLS. Only `ikada-dp` reports them.
    #[serde(rename = "plainText")]
    #[proto(json_only)]
    pub plain_text: Option<Box<PlainTextReport>>,
}

/// The streams in the insight of a proxy of any type, oldest first.
pub fn subscriptions(insight: &Resource) -> &[Subscription] {
    let of_zone_proxy = || Some(&insight.view::<ZoneProxyInsight>()?.subscriptions[..]);
    insight
        .view::<DataplaneInsight>()
        .map(|i| &i.subscriptions[..])
        .or_else(of_zone_proxy)
        .unwrap_or_default()
}

/// A stream.
#[derive(Debug, Clone, Default, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.DiscoverySubscription")]
pub struct Subscription {
    /// The identifier of the stream.
    #[proto(1)]
    pub id: Unread<String>,
    /// The control plane instance that served it.
    #[proto(2)]
    pub control_plane_instance_id: Box<str>,
    /// When it began.
    #[proto(3, wire = Type::Timestamp)]
    pub connect_time: Option<Box<str>>,
    /// When it ended.
    #[proto(4, wire = Type::Timestamp)]
    pub disconnect_time: Option<Box<str>>,
    /// The counts of xDS responses.
    #[proto(5)]
    pub status: Unread<Option<SubscriptionStatus>>,
    /// The versions of the proxy.
    #[proto(6)]
    pub version: Unread<Option<Version>>,
    /// A counter that grows while the stream is alive.
    #[proto(7)]
    pub generation: Unread<u32>,
}

/// `mTLS`.
#[derive(Debug, Clone, Default, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.DataplaneInsight.MTLS")]
pub struct Certificate {
    /// When the certificate expires.
    #[proto(1, wire = Type::Timestamp)]
    pub certificate_expiration_time: Unread<Option<String>>,
    /// When it was issued.
    #[proto(2, wire = Type::Timestamp)]
    pub last_certificate_regeneration: Unread<Option<String>>,
    /// How many certificates the proxy has had.
    #[proto(3)]
    pub certificate_regenerations: u32,
    /// The CA that issued it.
    #[proto(4)]
    pub issued_backend: Box<str>,
    /// The CAs and MeshTrusts that the proxy trusts.
    #[proto(5)]
    pub supported_backends: Vec<Box<str>>,
    /// What its MeshIdentity calls it.
    #[proto(json_only)]
    pub spiffe_id: Option<Box<str>>,
    /// Which terms of MeshIdentities it knows.
    #[proto(json_only)]
    pub notices: Vec<Box<str>>,
}

/// The counts of xDS responses.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.DiscoverySubscriptionStatus")]
pub struct SubscriptionStatus {
    /// When the counts last changed.
    #[proto(1, wire = Type::Timestamp)]
    pub last_update_time: Option<String>,
    /// The responses of all types.
    #[proto(2)]
    pub total: Option<DiscoveryServiceStats>,
    /// The responses with clusters.
    #[proto(3)]
    pub cds: Option<DiscoveryServiceStats>,
    /// The responses with endpoints.
    #[proto(4)]
    pub eds: Option<DiscoveryServiceStats>,
    /// The responses with listeners.
    #[proto(5)]
    pub lds: Option<DiscoveryServiceStats>,
    /// The responses with routes.
    #[proto(6)]
    pub rds: Option<DiscoveryServiceStats>,
}

/// The responses of all types.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.DiscoveryServiceStats")]
pub struct DiscoveryServiceStats {
    /// The number of responses sent.
    #[proto(1, wire = Type::U64)]
    pub responses_sent: Option<String>,
    /// The number that the proxy acknowledged.
    #[proto(2, wire = Type::U64)]
    pub responses_acknowledged: Option<String>,
    /// The number that the proxy rejected.
    #[proto(3, wire = Type::U64)]
    pub responses_rejected: Option<String>,
}

/// The versions of the proxy.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.Version")]
pub struct Version {
    /// The version of `kuma-dp` or `ikada-dp`.
    #[proto(1)]
    pub kuma_dp: Option<KumaDpVersion>,
    /// The version of Envoy.
    #[proto(2)]
    pub envoy: Option<EnvoyVersion>,
    /// The versions of other components, by name.
    #[proto(3)]
    pub dependencies: BTreeMap<String, String>,
}

/// The version of `kuma-dp` or `ikada-dp`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.KumaDpVersion")]
pub struct KumaDpVersion {
    /// The version number.
    #[proto(1)]
    pub version: String,
    /// The Git tag of the build.
    #[proto(2)]
    pub git_tag: String,
    /// The Git commit of the build.
    #[proto(3)]
    pub git_commit: String,
    /// When it was built.
    #[proto(4)]
    pub build_date: String,
    /// Whether the control plane supports this version.
    #[proto(5)]
    pub kuma_cp_compatible: bool,
}

/// The version of Envoy.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.EnvoyVersion")]
pub struct EnvoyVersion {
    /// The version number.
    #[proto(1)]
    pub version: String,
    /// The full name of the build.
    #[proto(2)]
    pub build: String,
    /// Whether the sidecar supports this version.
    #[proto(3)]
    pub kuma_dp_compatible: bool,
}

/// The state of its OpenTelemetry backends.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.DataplaneInsight.OpenTelemetry")]
pub struct OpenTelemetry {
    /// The backends that its policies use.
    #[proto(1)]
    pub backends: Vec<OpenTelemetryBackend>,
}

/// The backends that its policies use.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.DataplaneInsight.OpenTelemetry.Backend")]
pub struct OpenTelemetryBackend {
    /// The name of the backend.
    #[proto(1)]
    pub name: String,
    /// The state of its traces.
    #[proto(2)]
    pub traces: Option<OpenTelemetrySignal>,
    /// The state of its logs.
    #[proto(3)]
    pub logs: Option<OpenTelemetrySignal>,
    /// The state of its metrics.
    #[proto(4)]
    pub metrics: Option<OpenTelemetrySignal>,
}

/// The state of its traces.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.DataplaneInsight.OpenTelemetry.Signal")]
pub struct OpenTelemetrySignal {
    /// Whether a policy sends this signal.
    #[proto(1)]
    pub enabled: bool,
    /// Whether environment variables may configure it.
    #[proto(2)]
    pub env_allowed: bool,
    /// Whether the proxy has such variables.
    #[proto(3)]
    pub env_input_present: bool,
    /// Whether the signal can be sent.
    #[proto(4)]
    pub state: String,
    /// The settings that the variables override.
    #[proto(5)]
    pub override_kinds: Vec<String>,
    /// The settings that are missing.
    #[proto(6)]
    pub missing_fields: Vec<String>,
    /// Why the variables are not used.
    #[proto(7)]
    pub blocked_reasons: Vec<String>,
}

impl View for DataplaneInsight {
    const KIND: Kind = Kind::DataplaneInsight;

    fn parse(resource: &Resource) -> Option<Self> {
        resource.parse_spec()
    }
}

impl DataplaneInsight {
    /// Some stream has begun and not ended.
    pub fn is_online(&self) -> bool {
        is_online(&self.subscriptions)
    }
    /// It has a certificate of a mesh's CA.
    pub fn has_certificate(&self) -> bool {
        self.mtls
            .as_ref()
            .is_some_and(|m| !m.issued_backend.is_empty())
    }
}

pub(super) fn is_online(subscriptions: &[Subscription]) -> bool {
    subscriptions
        .iter()
        .any(|s| s.connect_time.is_some() && s.disconnect_time.is_none())
}

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec::message::<DataplaneInsight>(Kind::DataplaneInsight);
