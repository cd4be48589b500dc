//! The callers that reach a sidecar's ports without mTLS.
//!
//! A sidecar keeps the list and reports each change. A node stores it in the DataplaneInsight, from
//! which every tool reads it.

use crate::Timestamp;
use serde::{Deserialize, Serialize};
use std::{net::IpAddr, time::Duration};

/// The most callers in a report. Each pair of an address and a port counts as one.
pub const MAX_CALLERS: usize = 256;
/// A caller is forgotten when it has not called for this long, which covers a monthly job.
pub const RETENTION: Duration = Duration::from_hours(35 * 24);

/// What one sidecar has seen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PlainTextReport {
    /// The ports whose callers it sees.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<ObservedPort>,
    /// They are sorted by port and address.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub callers: Vec<PlainTextCaller>,
    /// When the list last lost a caller that had reached the application, because it was full.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lost_accepted: Option<Timestamp>,
    /// When it last lost one that was only ever rejected, as during a port scan.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lost_rejected: Option<Timestamp>,
}

/// An inbound's port at which no call in plain text goes unnoticed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObservedPort {
    pub port: u16,
    /// When that began. A restart of the sidecar does not change it.
    pub since: Timestamp,
}

/// The calls from one address to one port. A call is an HTTP request or a TCP connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PlainTextCaller {
    pub address: IpAddr,
    pub port: u16,
    /// While it `is_active`, its last call may be later, and the counts may be higher.
    pub last_call: Timestamp,
    /// When its newest accepted call began. That is unknown for one that bypasses the sidecar.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_start: Option<Timestamp>,
    /// The calls that have reached the application.
    #[serde(default)]
    pub accepted: u64,
    /// The connections that the sidecar has closed because they had no mTLS.
    #[serde(default)]
    pub rejected: u64,
    /// Its last call was one of those.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_rejected: bool,
    /// It has a connection open, or calls again and again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_active: bool,
    /// It has a connection open that is older than the redirection, and passes no sidecar.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub bypasses: bool,
}

impl PlainTextReport {
    /// Since when it sees the callers of a port. It is `None` if it does not.
    pub fn observed_since(&self, port: u16) -> Option<Timestamp> {
        let observed = self.ports.iter().find(|it| it.port == port);
        observed.map(|it| it.since)
    }
}
