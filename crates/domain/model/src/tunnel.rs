//! Tunnels lead to a closed ingress, which accepts no connection from other zones.
//!
//! A closed ingress dials the open ingresses of all other zones at their advertised addresses. A
//! client dials an ingress of its own zone, which has one port for each closed zone.
//!
//! A node sends each such ingress a [`TunnelPlan`]. The ingress answers with a [`TunnelReport`],
//! which the node stores in its insight. The leader publishes the key and the ports from there in
//! the ZoneIngress.
//!
//! A key that vanishes from a plan ends the calls in its tunnels. So an ingress that has lost its
//! advertised address, or has long been offline, keeps its key and is only *withdrawn*: it gets no
//! new call.

use crate::Timestamp;
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    ops::RangeInclusive,
};

/// Where Envoy serves the [`TunnelPlan`], among the sidecar's dynamic documents.
pub const PLAN_PATH: &str = "/tunnels";
/// The feature of an `ikada-dp` that can run tunnels.
pub const FEATURE: &str = "ikada-tunnels";
/// The socket in the work directory to which an open ingress's Envoy passes tunnels.
pub const SOCKET: &str = "ikada-tunnels";

/// An ingress takes its port for each closed zone from these.
pub const PORTS: RangeInclusive<u16> = 23000..=23999;
/// The most closed zones that an ingress serves.
pub const MAX_CLOSED_ZONES: usize = 500;
/// The most ingresses of one closed zone from which an open ingress accepts tunnels.
pub const MAX_CLOSED_INGRESSES: usize = 8;
/// The most open ingresses that a closed ingress dials.
pub const MAX_OPEN_INGRESSES: usize = 32;
/// The most withdrawn ingresses of one zone whose calls go on.
pub const MAX_WITHDRAWN_INGRESSES: usize = 32;
/// The most bytes of a text in a report.
pub const MAX_DETAIL_BYTES: usize = 300;

/// Whether a text has the form of an ingress's key: the SHA-256 of its public key, as 64
/// hexadecimal digits in lower case.
pub fn is_key(text: &str) -> bool {
    text.len() == 64
        && text
            .bytes()
            .all(|it| matches!(it, b'0'..=b'9' | b'a'..=b'f'))
}

/// The ALPN protocol of a tunnel to the open ingress with this key. Every ingress of its zone
/// passes such a connection on to it, so they can share a load balancer.
pub fn alpn_protocol(key: &str) -> String {
    format!("ikada-tunnel/1/{key}")
}

/// What one ingress has to know of the others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TunnelPlan {
    /// Its own zone.
    pub zone: String,
    /// Where its Envoy listens. The ports for closed zones have the same IP address.
    pub listener: SocketAddr,
    #[serde(default)]
    pub is_closed: bool,
    /// The ingresses that it dials. Only a closed ingress has any.
    #[serde(default)]
    pub open_ingresses: Vec<OpenIngress>,
    /// The other zones that have a closed ingress.
    #[serde(default)]
    pub closed_zones: BTreeMap<String, ClosedZone>,
    /// The keys of the withdrawn ingresses of each other zone.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub withdrawn: BTreeMap<String, BTreeSet<String>>,
}

impl TunnelPlan {
    pub fn is_withdrawn(&self, zone: &str, key: &str) -> bool {
        let keys = self.withdrawn.get(zone);
        keys.is_some_and(|keys| keys.contains(key))
    }
}

/// An ingress of another zone that accepts tunnels.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OpenIngress {
    pub zone: String,
    pub key: String,
    /// Its advertised address. A name is not resolved, because an HTTP proxy may have to do that.
    pub host: String,
    pub port: u16,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClosedZone {
    /// The keys of its closed ingresses. Only an open ingress is told them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<String>,
    /// The port that this ingress has published for it, and that clients may therefore dial.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
}

/// The state of one ingress's tunnels. It has no counters, so it changes only when they come or go.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct TunnelReport {
    pub key: String,
    /// Its port for each closed zone. A port is listed from the time when a call could first pass.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub ports: BTreeMap<String, u16>,
    /// One for each key in its plan, sorted by zone and key.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub links: Vec<TunnelLink>,
    /// A fault of this ingress that concerns all its links, such as a port that it cannot open.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// The tunnels between the reporting ingress and one other.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TunnelLink {
    /// The zone and the key of the other ingress.
    pub zone: String,
    pub key: String,
    pub state: LinkState,
    /// When it got this state.
    pub since: Timestamp,
    /// The error, or the HTTP proxy that is in use.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub detail: String,
}

/// Only the closed ingress knows why it cannot connect. The open one sees that it is `Absent`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum LinkState {
    /// An authenticated tunnel has answered within the last seconds.
    Up,
    /// No tunnel has arrived, or the first attempt has not ended.
    Absent,
    /// The name of the open ingress does not resolve.
    Unresolved,
    /// Its address refuses connections.
    Refused,
    /// Its address does not answer, or the tunnels have stopped answering.
    Silent,
    /// The HTTP proxy is unusable, cannot be reached, or denies the connection.
    ProxyFailed,
    /// Something else has answered, such as another program or a proxy that inspects TLS.
    WrongPeer,
    /// The open ingress does not accept this ingress's key, or not yet.
    Rejected,
    /// The closed zone has all the connections that it may have.
    Full,
    /// The closed ingress stops, or its Envoy takes no connection.
    NotServing,
    /// A later release has reported it.
    #[serde(other)]
    Unknown,
}
