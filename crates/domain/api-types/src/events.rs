//! The timeline of `GET /_events`.

use crate::batch::ResourceId;
use ikada_model::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What happened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum EventKind {
    /// A proxy was rejected. Its token proves which proxy it is.
    ProxyRejected,
    /// A proxy that had been rejected has connected.
    ProxyAccepted,
    /// A client was rejected that could not prove which proxy it is. Anybody can cause this.
    ClientRejected,
    /// An ingress or egress has connected to its zone.
    ZoneProxyJoined,
    /// An ingress or egress has disconnected from its zone.
    ZoneProxyLeft,
    /// The resource of an ingress or egress was deleted.
    ZoneProxyDeleted,
    /// A zone has connected to the global.
    ZoneOnline,
    /// A zone has disconnected from the global.
    ZoneOffline,
    /// A zone was deleted on the global.
    ZoneDeleted,
    /// A node has become the leader of its cluster.
    LeaderChanged,
    /// A revision was written. `GET /_history` has its changes.
    Revision,
    /// A service has lost its last ready instance in a zone.
    ServiceDown,
    /// Such a service has a ready instance again.
    ServiceUp,
    /// The calls of a zone to a service go to other zones, because it has no ready instance there.
    FailoverBegan,
    /// They no longer do.
    FailoverEnded,
    /// A zone was disabled on the global, so other zones no longer call it.
    ZoneDrained,
    /// It was enabled again.
    ZoneEnabled,
    /// A later version has recorded a kind that this one does not know.
    #[serde(other)]
    Unknown,
}

impl EventKind {
    /// The names of the kinds that a request can ask for.
    pub const NAMES: [&str; 17] = [
        "proxy-rejected",
        "proxy-accepted",
        "client-rejected",
        "zone-proxy-joined",
        "zone-proxy-left",
        "zone-proxy-deleted",
        "zone-online",
        "zone-offline",
        "zone-deleted",
        "leader-changed",
        "revision",
        "service-down",
        "service-up",
        "failover-began",
        "failover-ended",
        "zone-drained",
        "zone-enabled",
    ];

    /// Its name in JSON.
    pub fn name(self) -> &'static str {
        Self::NAMES.get(self as usize).unwrap_or(&"unknown")
    }
}

/// One entry of the timeline. Repeated rejections are one event with a count.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Event {
    /// Identifies the event. It stays the same while the count grows.
    pub id: String,
    /// What happened.
    pub kind: EventKind,
    /// When it first happened, in RFC 3339.
    #[serde(with = "rfc3339")]
    #[schemars(with = "String")]
    pub time: Timestamp,
    /// When it last happened, in RFC 3339.
    #[serde(with = "rfc3339")]
    #[schemars(with = "String")]
    pub last_time: Timestamp,
    /// How often it happened.
    pub count: u64,
    /// True while a rejected proxy or client keeps trying.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ongoing: bool,
    /// The zone in which it happened, or which it is about. The global's own events have none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub zone: String,
    /// What it is about. A proxy has the name that it has in its zone. For a revision, this is one
    /// of the changed resources.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resource: Option<ResourceId>,
    /// The IP address from which a rejected proxy or client connected.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub address: String,
    /// The number of a revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// What happened and why, for people.
    pub message: String,
}

impl Event {
    /// An event that has happened once.
    pub fn new(id: String, kind: EventKind, time: Timestamp, message: String) -> Event {
        Event {
            id,
            kind,
            time,
            last_time: time,
            count: 1,
            ongoing: false,
            zone: String::new(),
            resource: None,
            address: String::new(),
            revision: None,
            message,
        }
    }
}

/// Why a timeline may lack events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum MissingReason {
    /// The answering node has no quorum.
    NoQuorum,
    /// A zone is not connected, so its newer events are unknown.
    ZoneOffline,
    /// A connected zone has sent no events. It may run Kuma.
    ZoneSilent,
    /// Events of the requested time were dropped to make room.
    Dropped,
    /// A reason of a later version.
    #[serde(other)]
    Unknown,
}

/// Something that a timeline lacks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct MissingEvents {
    /// Why they are missing.
    pub reason: MissingReason,
    /// The zone whose events are missing, if the caller may read it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub zone: String,
    /// The same for people.
    pub message: String,
}

/// The newest events that the caller may see.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Timeline {
    /// The events, newest first.
    pub items: Vec<Event>,
    /// True if more events match than `size` allows.
    pub truncated: bool,
    /// What the timeline lacks.
    pub missing: Vec<MissingEvents>,
}

mod rfc3339 {
    use ikada_model::Timestamp;
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub fn serialize<S: Serializer>(time: &Timestamp, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(time)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Timestamp, D::Error> {
        Timestamp::parse(&String::deserialize(deserializer)?).map_err(D::Error::custom)
    }
}
