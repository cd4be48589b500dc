//! ZoneInsight: its shape only, it is never written over REST.

use super::KindSpec;
use crate::{
    kind::Kind,
    protobuf::{Proto, Type},
};
use serde::Deserialize;
use std::collections::BTreeMap;

/// A ZoneInsight holds what the global control plane has observed of a zone.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.system.v1alpha1.ZoneInsight")]
pub struct ZoneInsight {
    /// Its recent KDS streams, oldest first.
    #[proto(1)]
    pub subscriptions: Vec<KdsSubscription>,
    /// The global instances that can reach its Envoys. This is deprecated in favor of `kdsStreams`.
    #[proto(2)]
    pub envoy_admin_streams: Option<EnvoyAdminStreams>,
    /// Its last health check.
    #[proto(3)]
    pub health_check: Option<HealthCheck>,
    /// Its current streams.
    #[proto(4)]
    pub kds_streams: Option<KdsStreams>,
}

/// Its recent KDS streams, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.system.v1alpha1.KDSSubscription")]
pub struct KdsSubscription {
    /// The identifier of the stream.
    #[proto(1)]
    pub id: String,
    /// The global instance that served it.
    #[proto(2)]
    pub global_instance_id: String,
    /// When it began.
    #[proto(3, wire = Type::Timestamp)]
    pub connect_time: Option<String>,
    /// When it ended.
    #[proto(4, wire = Type::Timestamp)]
    pub disconnect_time: Option<String>,
    /// The counts of KDS responses.
    #[proto(5)]
    pub status: Option<SubscriptionStatus>,
    /// The version of the zone.
    #[proto(6)]
    pub version: Option<Version>,
    /// A counter that grows while the stream is alive.
    #[proto(7)]
    pub generation: u32,
    /// The zone's settings as JSON, without secrets.
    #[proto(8)]
    pub config: String,
    /// Whether the zone presented a token.
    #[proto(9)]
    pub auth_token_provided: bool,
    /// The zone instance that opened the stream.
    #[proto(10)]
    pub zone_instance_id: String,
}

/// The counts of KDS responses.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.system.v1alpha1.KDSSubscriptionStatus")]
pub struct SubscriptionStatus {
    /// When the counts last changed.
    #[proto(1, wire = Type::Timestamp)]
    pub last_update_time: Option<String>,
    /// The responses of all kinds.
    #[proto(2)]
    pub total: Option<KdsServiceStats>,
    /// The responses, by kind.
    #[proto(3)]
    pub stat: BTreeMap<String, KdsServiceStats>,
}

/// The responses of all kinds.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.system.v1alpha1.KDSServiceStats")]
pub struct KdsServiceStats {
    /// The number of responses sent.
    #[proto(1, wire = Type::U64)]
    pub responses_sent: Option<String>,
    /// The number that the zone acknowledged.
    #[proto(2, wire = Type::U64)]
    pub responses_acknowledged: Option<String>,
    /// The number that the zone rejected.
    #[proto(3, wire = Type::U64)]
    pub responses_rejected: Option<String>,
}

/// The version of the zone.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.system.v1alpha1.Version")]
pub struct Version {
    /// The version of the zone's control plane.
    #[proto(1)]
    pub kuma_cp: Option<KumaCpVersion>,
}

/// The version of the zone's control plane.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.system.v1alpha1.KumaCpVersion")]
pub struct KumaCpVersion {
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
    /// Whether the global control plane supports this version.
    #[proto(5)]
    pub kuma_cp_global_compatible: bool,
}

/// The global instances that can reach its Envoys. This is deprecated in favor of `kdsStreams`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.system.v1alpha1.EnvoyAdminStreams")]
pub struct EnvoyAdminStreams {
    /// The instance for configuration dumps.
    #[proto(1)]
    pub config_dump_global_instance_id: String,
    /// The instance for statistics.
    #[proto(2)]
    pub stats_global_instance_id: String,
    /// The instance for clusters.
    #[proto(3)]
    pub clusters_global_instance_id: String,
}

/// Its last health check.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.system.v1alpha1.HealthCheck")]
pub struct HealthCheck {
    /// When the zone last reported.
    #[proto(1, wire = Type::Timestamp)]
    pub time: Option<String>,
}

/// Its current streams.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.system.v1alpha1.KDSStreams")]
pub struct KdsStreams {
    /// The stream for Envoy's clusters.
    #[proto(1)]
    pub clusters: Option<KdsStream>,
    /// The stream for Envoy's configuration dumps.
    #[proto(2)]
    pub config_dump: Option<KdsStream>,
    /// The stream for Envoy's statistics.
    #[proto(3)]
    pub stats: Option<KdsStream>,
    /// The stream of resources to the zone.
    #[proto(4)]
    pub global_to_zone: Option<KdsStream>,
    /// The stream of resources from the zone.
    #[proto(5)]
    pub zone_to_global: Option<KdsStream>,
}

/// The stream for Envoy's clusters.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.system.v1alpha1.KDSStream")]
pub struct KdsStream {
    /// The global instance that serves it.
    #[proto(1)]
    pub global_instance_id: String,
    /// When it began.
    #[proto(2, wire = Type::Timestamp)]
    pub connect_time: Option<String>,
}

pub static KIND: KindSpec = KindSpec::message::<ZoneInsight>(Kind::ZoneInsight);
