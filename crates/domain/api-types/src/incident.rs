//! Why calls fail. `_top`, `_check`, `_send` and the service map all report this one diagnosis.

use crate::{batch::ResourceId, check::Severity, send::Hop, top::ServiceRef};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;

/// One fault, with the calls that it affects. Services that fail because of it are part of it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Incident {
    /// Identifies it within its mesh, for as long as its cause stays the same.
    pub id: String,
    /// The mesh in which it was seen.
    pub mesh: String,
    /// What the evidence shows.
    pub cause: IncidentCause,
    /// It is always empty. 0.6.0 cannot decode an incident without it.
    #[serde(default)]
    pub possible: Vec<IncidentCause>,
    /// It is critical if at least half of a client's calls to a service fail, and no policy
    /// rejects them on purpose. The calls to `affected` count too.
    pub severity: Severity,
    /// Up to 10 proxies or applications that have the fault, or that could not be read.
    pub places: Vec<Hop>,
    /// Up to 10 services whose calls it affects.
    pub services: Vec<ServiceRef>,
    /// Up to 10 services whose own calls fail. There is none while retries or a failover hide it.
    pub clients: Vec<ServiceRef>,
    /// Up to 100 services that fail their callers, because their own calls fail by this fault. The
    /// nearest comes first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub affected: Vec<ServiceRef>,
    /// The policy that decides, or several if any of them may.
    pub policies: Vec<ResourceId>,
    /// The cause and its place, as a sentence.
    pub summary: String,
    /// What was measured, as sentences.
    pub evidence: Vec<String>,
    /// What to do about it.
    pub fix: String,
    /// The calls per second of its clients to its services.
    pub calls: f64,
    /// Those that fail.
    pub failed: f64,
    /// When the answering node first saw it, in milliseconds since the Unix epoch.
    pub since: i64,
    /// True if the node had looked shortly before that. Otherwise it may have begun earlier.
    pub has_known_start: bool,
}

/// The cause of an incident.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "kebab-case")]
pub enum IncidentCause {
    /// A permission or an OPA policy denies the calls.
    Denied,
    /// A timeout ends the calls.
    Timeout,
    /// A limit of a circuit breaker is reached.
    CircuitBreaker,
    /// A rate limit is exceeded.
    RateLimit,
    /// A fault injection aborts or delays the calls.
    FaultInjection,
    /// The client's sidecar has no route or no backend for the calls, and answers by itself.
    NoRoute,
    /// The application answers with errors.
    ApplicationErrors,
    /// The application takes calls, and does not answer them.
    ApplicationHangs,
    /// The application closes connections without an answer.
    ApplicationCloses,
    /// The application does not listen.
    ApplicationDown,
    /// The service has no instance.
    NoInstance,
    /// A sidecar, an ingress or an egress has stopped, hangs, or is cut off.
    ProxyUnreachable,
    /// The calls need an ingress or an egress, and the zone has none.
    ProxyMissing,
    /// An ingress advertises no address, or one that does not lead to it.
    WrongAddress,
    /// The called zone is closed, and a zone lacks what a tunnel to it needs.
    TunnelMissing,
    /// The called zone is closed, and its tunnels do not connect or carry no calls.
    TunnelBroken,
    /// Small packets reach an ingress and come back, and large ones do not.
    LargePacketsLost,
    /// The zone is disabled on the global.
    ZoneDrained,
    /// Neither the global nor the proxies of another zone reach the zone.
    ZoneUnreachable,
    /// The clock of a proxy's machine differs from that of its node.
    WrongClock,
    /// A proxy rejects the certificate of its peer.
    CertificateRejected,
    /// A host name does not resolve.
    UnknownName,
    /// A client calls a port that the service does not have.
    UnknownPort,
    /// A proxy rejects calls by itself, such as upgrades or what passthrough does not allow.
    ProxyRejects,
    /// So many endpoints fail an active health check that the calls find none.
    HealthCheck,
    /// The evidence does not decide, or this is a cause of a later version.
    #[serde(other)]
    Unknown,
}

/// Writes its name in JSON.
impl fmt::Display for IncidentCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The recent rates of a service. A node keeps them in memory for up to 15 minutes, while the
/// service fails or somebody looks at it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ServiceHistory {
    /// The service.
    pub service: ServiceRef,
    /// The oldest comes first. They are at least 5 seconds apart.
    pub points: Vec<HistoryPoint>,
}

/// The rates of a service at one time.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct HistoryPoint {
    /// Milliseconds since the Unix epoch.
    pub time: i64,
    /// Calls per second.
    pub calls: f64,
    /// Failed calls per second.
    pub failed: f64,
    /// The 99th percentile of the durations in milliseconds, if a request has completed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub p99: Option<f64>,
}
