//! `GET /meshes/{mesh}/_top`: live rates of calls, and the causes of their failures.

use crate::{
    adoption::PlainTextCall,
    batch::ResourceId,
    incident::{Incident, ServiceHistory},
    machines::MachineWorkloads,
    service_map::{Latency, NodeKind, ZoneCoverage},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, fmt};

/// The calls of a mesh, of one service, or between a client and a service. In each list the rows
/// with the most failures come first, and then the busiest.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Top {
    /// When it was computed, in milliseconds since the Unix epoch.
    pub time: i64,
    /// The average time over which the rates were measured. It grows to about 15 seconds while the
    /// caller keeps asking.
    pub window_seconds: f64,
    /// The proxies that have no rates yet, because the time was too short. Ask again to include
    /// them.
    pub pending: usize,
    /// Something looks wrong, and the readings of the next few seconds may change `incidents`.
    pub provisional: bool,
    /// Why calls fail, the worst first.
    pub incidents: Vec<Incident>,
    /// The recent rates of the first 10 services, if the question has `history=true`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub history: Vec<ServiceHistory>,
    /// The services that are called.
    pub services: Vec<TopService>,
    /// The calls from each client to each service, as the client's proxies see them after retries.
    pub clients: Vec<TopClient>,
    /// The calls that reach each instance, including retries. Without a service in the question,
    /// only the instances with failures are listed.
    pub instances: Vec<TopInstance>,
    /// The machines with several workloads. With a service or a client in the question, only theirs
    /// are listed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub machines: Vec<MachineWorkloads>,
    /// The number of such machines beyond the limit.
    pub omitted_machines: usize,
    /// The callers that have called without mTLS in the last 15 minutes, or bypass a sidecar. Those
    /// that are locked out come first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub plain_text: Vec<PlainTextCall>,
    /// The number of such callers beyond the limit.
    pub omitted_plain_text: usize,
    /// The calls that each zone sends and receives.
    pub zones: Vec<TopZone>,
    /// The addresses to which proxies cannot connect. Finding them needs `VIEW_CLUSTERS`.
    pub endpoints: Vec<FailingEndpoint>,
    /// The proxies that are offline or have not answered.
    pub silent: Vec<SilentProxy>,
    /// The number of rows of the other lists beyond the limit.
    pub omitted: usize,
}

/// A node of the service map.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ServiceRef {
    /// The id of the node.
    pub id: String,
    /// The name of the service.
    pub name: String,
    /// Its zone. It is empty for multi-zone and external services.
    pub zone: String,
    /// What it stands for. Two services of one zone can differ only in this.
    #[serde(default)]
    pub kind: NodeKind,
}

/// Which proxies have measured the rates of a service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum MeasuredAt {
    /// Those of its clients.
    #[default]
    Clients,
    /// Its own, because no client that was read calls it.
    Instances,
}

/// The calls to a service.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct TopService {
    /// The service.
    pub service: ServiceRef,
    /// Where its rates come from.
    pub measured_at: MeasuredAt,
    /// Its calls.
    pub rates: Rates,
}

/// The calls of one line of the service map.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct TopClient {
    /// The calling service.
    pub client: ServiceRef,
    /// The called service.
    pub service: ServiceRef,
    /// The client's Dataplane with the most failures.
    pub proxy: String,
    /// The calls.
    pub rates: Rates,
}

/// The calls that reach one instance of a service.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct TopInstance {
    /// The name of its Dataplane in its zone.
    pub name: String,
    /// The name of its Dataplane in this control plane.
    pub proxy: String,
    /// The address and port of its inbound.
    pub address: String,
    /// Its service.
    pub service: ServiceRef,
    /// The calls, including those that its sidecar has rejected.
    pub rates: Rates,
}

/// The calls of one zone.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct TopZone {
    /// The zone, and how many of its proxies were read.
    pub coverage: ZoneCoverage,
    /// It has instances of these services, but only the global and that zone can read them.
    pub remote: bool,
    /// The calls that its clients make.
    pub sent: Rates,
    /// The calls that reach its instances.
    pub received: Rates,
}

/// Rates of calls. A call is an HTTP or gRPC request, or a TCP connection.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Rates {
    /// The calls that end per second, with an answer or without.
    pub calls: f64,
    /// Failed calls per second, including those that their client has given up.
    pub failed: f64,
    /// Retries per second.
    pub retries: f64,
    /// The calls that wait for a connection now, or for a service that has stopped answering.
    pub waiting: f64,
    /// Answers per second by their HTTP status.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub statuses: BTreeMap<String, f64>,
    /// The durations of requests. They are absent for TCP, and if none has completed recently.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub latency: Option<Latency>,
    /// The failed calls by their cause, the most frequent first.
    pub failures: Vec<Failure>,
}

/// The calls that fail for one reason.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Failure {
    /// The reason. It is `denied`, `timeout`, `noHealthyEndpoint`, `connectionFailed`,
    /// `circuitBreaker`, `rateLimit`, `application` or `unknown`.
    pub cause: FailureSymptom,
    /// What the proxy has seen, where `cause` has no value for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub symptom: Option<FailureSymptom>,
    /// Failed calls per second. It is 0 if the calls still wait.
    pub rate: f64,
    /// The policy that decides, or several if any of them may. Only the worst rows of `clients`
    /// and `instances` have them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub policies: Vec<ResourceId>,
    /// What else is known, as a sentence.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
}

impl Failure {
    /// Calls that fail with a symptom. Clients reject a `cause` that they do not know, so it has
    /// only eight values, and any other symptom goes into `symptom`.
    pub fn new(symptom: FailureSymptom, rate: f64) -> Failure {
        use FailureSymptom::*;

        let cause = match symptom {
            Denied | Timeout | NoHealthyEndpoint | ConnectionFailed | CircuitBreaker
            | RateLimit | Application => symptom,
            Closed => ConnectionFailed,
            _ => Unknown,
        };

        Failure {
            cause,
            symptom: (symptom != cause).then_some(symptom),
            rate,
            policies: Vec::new(),
            detail: None,
        }
    }

    /// The more exact one of `cause` and `symptom`.
    pub fn exact_symptom(&self) -> FailureSymptom {
        match self.symptom {
            Some(FailureSymptom::Other) | None => self.cause,
            Some(symptom) => symptom,
        }
    }
}

/// How calls fail, as one proxy sees it. An [`Incident`] has the cause behind that.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "camelCase")]
pub enum FailureSymptom {
    /// A permission denies the calls.
    Denied,
    /// The answer comes too late.
    Timeout,
    /// The client's proxy has no healthy endpoint for the service.
    NoHealthyEndpoint,
    /// A connection cannot be opened. As a `cause`, it includes `closed`.
    ConnectionFailed,
    /// A connection has ended without an answer.
    Closed,
    /// A circuit breaker's limit of connections or requests is reached.
    CircuitBreaker,
    /// A rate limit is exceeded.
    RateLimit,
    /// The application answers with a 5xx, a 403, a 429 or a gRPC server error.
    Application,
    /// A fault injection has aborted the calls.
    InjectedFault,
    /// The client's sidecar has answered, because it has no route or no backend.
    NoRoute,
    /// A proxy has rejected the calls by itself, and no permission or rate limit is the reason.
    Rejected,
    /// The calls wait for an answer, or their client has given up.
    Unanswered,
    /// Only `symptom` can say it, or the counters that tell were not read.
    Unknown,
    /// A symptom of a later version.
    #[serde(other)]
    Other,
}

impl fmt::Display for FailureSymptom {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Denied => "denied",
            Self::Timeout => "timeout",
            Self::NoHealthyEndpoint => "no healthy endpoint",
            Self::ConnectionFailed => "connection failed",
            Self::Closed => "connection closed",
            Self::CircuitBreaker => "circuit breaker",
            Self::RateLimit => "rate limit",
            Self::Application => "application",
            Self::InjectedFault => "injected fault",
            Self::NoRoute => "no route",
            Self::Rejected => "rejected",
            Self::Unanswered => "unanswered",
            Self::Unknown | Self::Other => "unknown",
        })
    }
}

/// An address to which proxies cannot connect when they call a service.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct FailingEndpoint {
    /// The address and port.
    pub address: String,
    /// The service that is called.
    pub service: ServiceRef,
    /// The Dataplane, ZoneIngress or ZoneEgress at that address, by its name in its zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<ResourceId>,
    /// One of the proxies that cannot connect, by its name in its zone.
    pub from: ResourceId,
    /// The zone of that proxy.
    pub from_zone: String,
    /// The attempts get no answer at all. Otherwise they are refused or closed.
    pub timed_out: bool,
}

/// A proxy whose calls are missing from the rates.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SilentProxy {
    /// The proxy, by its name in its zone.
    pub proxy: ResourceId,
    /// Its zone.
    pub zone: String,
    /// Why it was not read.
    pub reason: String,
}
