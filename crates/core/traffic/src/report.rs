//! What Envoy's statistics cannot say about a proxy. A node gets it from `ikada-dp`, and appends it
//! to the page of statistics as one line.

use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
};

pub(crate) const LINE_NAME: &str = "ikada.report";
/// The most entries of each list of a report or of its request.
pub const MAX_ENTRIES: usize = 32;
/// A larger report is ignored.
pub const MAX_BYTES: usize = 32 << 10;

/// What a node has learned while it read a proxy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ProxyReport {
    /// The proxy's clock is at least so many seconds ahead of the node's, or behind if negative.
    pub clock_offset: Option<i64>,
    /// Why the page has no statistics, although the clock is known.
    pub error: Option<String>,
    /// `kuma-dp` and zone proxies have none.
    pub sidecar: Option<SidecarReport>,
}

impl ProxyReport {
    /// Its line on the page.
    pub fn line(&self) -> String {
        let json = serde_json::to_string(self).unwrap_or_default();
        format!("\n{LINE_NAME}: {json}\n")
    }

    pub(crate) fn parse(json: &str) -> ProxyReport {
        if json.len() > MAX_BYTES {
            return ProxyReport::default();
        }

        serde_json::from_str(json).unwrap_or_default()
    }
}

/// Returns only Envoy's part of a page.
pub fn without_report(page: &str) -> &str {
    page.rsplit_once(&format!("\n{LINE_NAME}: "))
        .map_or(page, |(stats, _)| stats)
}

/// Asks `ikada-dp` for its report.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ReportRequest {
    /// The ingresses to probe, which are endpoints of its Envoy.
    pub ingresses: Vec<SocketAddr>,
}

/// The report of `ikada-dp`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SidecarReport {
    /// It is `None` if the sidecar does not watch its application's answers.
    pub application: Option<ApplicationState>,
    /// How often each name has failed to resolve.
    pub failed_lookups: BTreeMap<String, u64>,
    /// How each of those lookups last failed.
    pub lookup_errors: BTreeMap<String, LookupError>,
    /// The names of the mesh that were resolved last, by their virtual IP.
    pub names: BTreeMap<Ipv4Addr, String>,
    pub probes: BTreeMap<SocketAddr, ProbeOutcome>,
}

/// How a lookup has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum LookupError {
    /// The answer was NXDOMAIN.
    NoSuchName,
    /// No name server has answered, or the answer was another error.
    ServerFailure,
    #[serde(other)]
    Other,
}

/// In all states but the first, the sidecar has taken its instance out of service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ApplicationState {
    InService,
    Down,
    Hangs,
    Errors,
    Closes,
}

/// What a sidecar has found at the address of an ingress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ProbeOutcome {
    /// An ingress has answered a large probe with a large packet.
    Answered,
    /// Something has closed the connection after the probe, as the ingresses of Kuma do. A load
    /// balancer without a backend does the same.
    Closed,
    Refused,
    Silent,
    /// Only small probes succeed.
    LosesLargePackets,
    #[serde(other)]
    Pending,
}
