//! The parts of overviews that clients read. The complete schemas are those of the kinds, in
//! `ikada-model`.

use crate::insights::ZoneSync;
use ikada_model::{
    Dataplane, Labels,
    dataplane::machine::reported_processes,
    kinds::{zone_egress::ZoneEgress, zone_ingress::ZoneIngress},
    labels::ZONE,
    tunnel::TunnelReport,
};
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use std::collections::BTreeMap;

/// A resource of a flat kind, with its name.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Named<T> {
    /// Its name.
    pub name: String,
    /// Its other fields.
    #[serde(flatten)]
    pub spec: T,
}

fn or_default<'de, D: Deserializer<'de>>(from: D) -> Result<Insight, D::Error> {
    Option::<Insight>::deserialize(from).map(Option::unwrap_or_default)
}

/// A Dataplane, Zone, ZoneIngress or ZoneEgress with its insight. The answer of `GET /zone` can be
/// read as one too.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Overview {
    /// The mesh of a Dataplane.
    pub mesh: String,
    /// The name of the resource.
    pub name: String,
    /// Its labels.
    pub labels: Labels,
    /// The Dataplane, if it is one.
    pub dataplane: Dataplane,
    /// The Zone, if it is one.
    pub zone: ZoneSpec,
    /// The ZoneIngress, if it is one.
    pub zone_ingress: Option<ZoneIngress>,
    /// The ZoneEgress, if it is one.
    pub zone_egress: Option<ZoneEgress>,
    /// The insight, which is empty until the first connection.
    #[serde(
        rename = "dataplaneInsight",
        alias = "zoneInsight",
        alias = "zoneIngressInsight",
        alias = "zoneEgressInsight"
    )]
    #[serde(deserialize_with = "or_default")]
    pub insight: Insight,
}

impl Overview {
    /// The zone of a proxy. It is empty if the resource does not say.
    pub fn zone_name(&self) -> &str {
        let of_ingress = self.zone_ingress.as_ref().map(|it| &it.zone);
        let of_egress = self.zone_egress.as_ref().map(|it| &it.zone);
        let named = of_ingress.or(of_egress).filter(|zone| !zone.is_empty());
        named.or(self.labels.get(ZONE)).map_or("", String::as_str)
    }

    /// Whether it is a Zone that an operator has turned off.
    pub fn is_disabled(&self) -> bool {
        self.zone.enabled == Some(false)
    }
}

/// The spec of a Zone.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct ZoneSpec {
    /// Whether other zones call it. The default is true.
    pub enabled: Option<bool>,
}

/// What the control plane has observed of a proxy or a zone.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Insight {
    /// Its recent streams, oldest first.
    pub subscriptions: Vec<Subscription>,
    /// The certificate of a Dataplane.
    #[serde(rename = "mTLS")]
    pub mtls: Certificate,
    /// Why a proxy does not have its current configuration.
    pub last_error: Option<String>,
    /// What is amiss in a proxy's configuration.
    pub warnings: Vec<String>,
    /// The sync with a zone. Kuma does not have it.
    pub sync: Option<ZoneSync>,
    /// What an ingress has reported about its tunnels.
    pub tunnels: Option<TunnelReport>,
    /// The processes that a sidecar serves.
    #[serde(rename = "metadata", deserialize_with = "processes")]
    pub processes: Option<String>,
}

/// The proxy chooses its metadata, so no form of that may fail a list.
fn processes<'de, D: Deserializer<'de>>(from: D) -> Result<Option<String>, D::Error> {
    Value::deserialize(from).map(|metadata| reported_processes(&metadata))
}

impl Insight {
    /// Whether a stream is open.
    pub fn is_online(&self) -> bool {
        self.subscriptions
            .iter()
            .any(|stream| stream.connect_time.is_some() && stream.disconnect_time.is_none())
    }
}

/// An xDS or KDS stream.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Subscription {
    /// Its identifier.
    pub id: String,
    /// When it began.
    pub connect_time: Option<String>,
    /// When it ended.
    pub disconnect_time: Option<String>,
    /// Its responses.
    pub status: StreamStatus,
    /// The programs at its other end.
    pub version: Versions,
    /// A zone's settings, as JSON.
    pub config: String,
}

/// The responses on a stream.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct StreamStatus {
    /// When the counts last changed.
    pub last_update_time: Option<String>,
    /// The counts of all types.
    pub total: Responses,
}

/// Protobuf's JSON has numbers of 64 bits as text.
fn count<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    Value::deserialize(from).map(|value| {
        value
            .as_u64()
            .or_else(|| value.as_str()?.parse().ok())
            .unwrap_or(0)
    })
}

/// Counts of responses.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Responses {
    /// Those that were sent.
    #[serde(deserialize_with = "count")]
    pub responses_sent: u64,
    /// Those that the other side rejected.
    #[serde(deserialize_with = "count")]
    pub responses_rejected: u64,
}

/// The programs of a proxy or a zone.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Versions {
    /// A zone's control plane.
    pub kuma_cp: Program,
    /// A proxy's sidecar program.
    pub kuma_dp: Program,
    /// A proxy's Envoy.
    pub envoy: Program,
    /// The versions of a proxy's other programs.
    pub dependencies: BTreeMap<String, String>,
}

/// One program.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Program {
    /// Its version. Ikada's programs report that of the Kuma whose API they serve.
    pub version: String,
    /// For Ikada's programs, their name and their own version.
    pub git_tag: String,
}

impl Program {
    /// Ikada's own release. Kuma has none.
    pub fn ikada_version(&self) -> Option<&str> {
        let (_program, version) = self.git_tag.strip_prefix("ikada-")?.split_once('-')?;
        Some(version)
    }
}

/// The certificate of a proxy.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Certificate {
    /// When it expires.
    pub certificate_expiration_time: Option<String>,
    /// When it was issued.
    pub last_certificate_regeneration: Option<String>,
    /// How many the proxy has had.
    pub certificate_regenerations: u64,
    /// The CA that issued it.
    pub issued_backend: String,
    /// The CAs that the proxy trusts.
    pub supported_backends: Vec<String>,
}
