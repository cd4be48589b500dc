//! The questions of a check-in by which `join` and `leave` learn whose calls they would make fail.
//! A node of 0.6.0 ignores them.

use crate::check_in::ProxyName;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

/// A node reads this many callers or clusters of one question.
pub const MAX_ASKED: usize = 1024;

/// Asks what the policies would do with the present callers of a sidecar that has yet to join.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct JoinQuestion {
    pub proxy: ProxyName,
    /// The Dataplane that it would register, as JSON.
    pub dataplane: String,
    pub callers: Vec<PortCaller>,
}

/// An address that calls a port in plain text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PortCaller {
    pub port: u16,
    pub address: IpAddr,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct JoinVerdict {
    /// The ports that would reject plain text from an address that no permission names.
    pub strict_ports: Vec<u16>,
    /// The callers whose plain text would be rejected, or whose mTLS would be denied.
    pub affected: Vec<AffectedCaller>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AffectedCaller {
    #[serde(flatten)]
    pub caller: PortCaller,
    /// Some of the services on the machine with this address.
    pub workloads: Vec<String>,
    /// Its plain text would be rejected.
    pub is_rejected: bool,
    /// A sidecar there would add mTLS to the calls of its workload, which is not denied.
    pub gets_mtls: bool,
    /// The services there whose calls would get mTLS, and which no permission allows.
    pub denied: Vec<String>,
}

/// Asks which calls of a sidecar's workload would fail without the sidecar.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LeaveQuestion {
    pub proxy: ProxyName,
    /// The clusters that its Envoy has called, by their names in the statistics.
    pub clusters: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct LeaveVerdict {
    /// It has called these by address, and an instance would reject its plain text.
    pub rejecting: Vec<ServicePort>,
    /// The address from which it calls them.
    pub address: Option<IpAddr>,
    /// The services that it has called by a name of the mesh.
    pub called_by_name: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ServicePort {
    pub service: String,
    pub port: u16,
}
