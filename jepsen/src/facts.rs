//! The events of a mesh's history: what clients, applications, the nemesis and the operator's tools
//! saw. Each is one event, which is recorded when its outcome is known.
//!
//! Nodes have the names of [`crate::bed::net::name`], and clusters those of their
//! [`crate::topology::Site`].

mod incidents;

pub use incidents::*;

use crate::{
    edn::Edn,
    history::{Event, Process},
    topology::Topology,
};
use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::{collections::BTreeMap, fmt, time::UNIX_EPOCH};

/// A time since the start of the run, or a duration.
pub type Seconds = f64;

/// One event of the process `:mesh`. The variant is its `:f`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "f", content = "value", rename_all = "kebab-case")]
pub enum MeshEvent {
    /// The mesh is installed and works. Earlier facts are not checked.
    Start(MeshLayout),
    Call(ClientCall),
    Arrival(CallArrival),
    Connection(HeldConnection),
    StreamEnd(StreamEnd),
    BareConnection(BareConnection),
    Write(ApiWrite),
    Rollout(DenialRollout),
    Interruption(ProxyInterruption),
    TunnelLoss(TunnelLoss),
    /// Replaces the previous faults. It is recorded before an injection and after a repair.
    Faults(ActiveFaults),
    Reading(ToolReading),
    Alerts(ActiveAlerts),
    Trial(ToleranceTrial),
    /// A step of a run with `--incidents` begins. It is recorded before the injection.
    Incident(InjectedIncident),
    IncidentEnd(IncidentEnd),
    Diagnosis(ToolDiagnosis),
}

/// The mesh at the start of a run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MeshLayout {
    /// The time of this event in seconds since 1970, which relates the history to the logs.
    pub unix_time: f64,
    pub nodes: Vec<NodePlace>,
    /// The paths that are allowed at the start. All others are denied.
    pub allowed: Vec<CallPath>,
    /// The protocol of each service whose permissions change.
    #[serde(default)]
    pub protocols: BTreeMap<String, ServiceProtocol>,
    /// Only a run with `--failover` has it.
    pub failover: Option<FailoverPaths>,
    /// Only a run with `--closed-zones` has any.
    #[serde(default)]
    pub routes: Vec<CallRoute>,
}

/// A path between two zones, of which at least one is closed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CallRoute {
    pub path: CallPath,
    /// The only Dataplane that may get its calls.
    pub instance: String,
    /// The client's sidecar sends new calls on connections that it keeps open.
    pub is_pooled: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ServiceProtocol {
    Http,
    Grpc,
    Tcp,
}

impl fmt::Display for ServiceProtocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ServiceProtocol::Http => "HTTP",
            ServiceProtocol::Grpc => "gRPC",
            ServiceProtocol::Tcp => "TCP",
        })
    }
}

/// The paths to MeshMultiZoneServices. Under every fault, each can reach a healthy instance.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FailoverPaths {
    /// Its client is in the zone that the faults hit.
    pub local: CallPath,
    /// Its client reaches that zone through the ingresses.
    pub remote: CallPath,
    /// Their calls must stay with the local instance, which has the name of its service.
    pub slow: Vec<CallPath>,
}

/// A node and its cluster.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NodePlace {
    pub name: String,
    pub cluster: String,
}

impl MeshLayout {
    /// Lists the nodes of `topology`.
    pub fn new(topology: &Topology, allowed: Vec<CallPath>) -> MeshLayout {
        let nodes = (0..topology.hosts()).map(|host| NodePlace {
            name: crate::bed::net::name(host),
            cluster: topology.site_of(host).name.to_owned(),
        });
        MeshLayout {
            unix_time: UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64(),
            nodes: nodes.collect(),
            allowed,
            protocols: BTreeMap::new(),
            failover: None,
            routes: Vec::new(),
        }
    }
}

/// A client and a service that it calls. One permission decides about all of its calls.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CallPath {
    pub client: String,
    pub service: String,
}

impl fmt::Display for CallPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} -> {}", self.client, self.service)
    }
}

/// An HTTP or gRPC request, or an exchange on a new TCP connection, as its client saw it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ClientCall {
    /// Unique in the run. The call carries it to the application.
    pub id: u64,
    pub path: CallPath,
    pub began: Seconds,
    /// What the client got in place of the application's answer, such as `403`.
    pub error: Option<String>,
}

/// A call as the application saw it, before it answered.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CallArrival {
    pub id: u64,
    /// The application's Dataplane.
    pub instance: String,
    /// Proxies may repeat a GET.
    #[serde(default)]
    pub is_get: bool,
}

/// The end of a connection that was established, and that its client kept using.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct HeldConnection {
    pub path: CallPath,
    pub began: Seconds,
    /// The id of the call that opened it, if it is a TCP connection or one endless response. It is
    /// `None` for an HTTP connection with many requests, which ends at the client's own sidecar.
    pub stream: Option<u64>,
    /// How it broke. It is `None` if the client closed it.
    pub error: Option<String>,
}

/// The end of a TCP connection or of an endless response, as the application saw it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StreamEnd {
    /// The id of the call that opened it.
    pub id: u64,
}

/// A TCP connection that an application accepted, and that ended without a line. The application
/// cannot tell whose it was.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct BareConnection {
    pub service: String,
    pub accepted: Seconds,
}

/// The answer of `/_rollout` with which `ikadactl apply --wait` would have ended.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DenialRollout {
    pub path: CallPath,
    /// When the wait began, which is after the commit of the denial.
    pub began: Seconds,
    pub outcome: RolloutOutcome,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RolloutOutcome {
    /// It is complete, and has no warning.
    Confirmed,
    /// It is complete, with these warnings.
    Warned(Vec<String>),
    /// These proxies cannot use their configuration.
    Rejected(Vec<String>),
}

/// A reload or a restart of a sidecar. It is recorded when the sidecar serves again.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ProxyInterruption {
    pub service: String,
    pub began: Seconds,
    pub loss: TrafficLoss,
}

/// What an interruption may end. Each includes the ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TrafficLoss {
    /// A reload moves HTTP connections to the new Envoy between two requests.
    KeepAlive,
    /// A further reload stops the old Envoy of the previous one.
    Streams,
    /// A restart fails new calls too.
    Calls,
}

/// A fault that breaks open connections between zones. It is recorded once it is injected.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TunnelLoss {
    pub fault: String,
    pub began: Seconds,
    /// The paths whose connections may pass through what it hit.
    pub paths: Vec<CallPath>,
    /// Neither end of such a connection gets a reset.
    pub is_silent: bool,
}

/// A write through the API of one node.
///
/// The permission of a path has one writer, who sends `If-Match`. A write with an unknown outcome
/// therefore cannot take effect after a later one was committed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ApiWrite {
    pub node: String,
    pub began: Seconds,
    pub outcome: WriteOutcome,
    /// It is `None` for a write that only shows whether the node accepts writes.
    pub permission: Option<PathPermission>,
}

/// What the writer was told.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WriteOutcome {
    Committed,
    /// It had no effect, and never will.
    Rejected(String),
    Unknown(String),
}

/// What a write decides about a path.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PathPermission {
    pub path: CallPath,
    pub allows: bool,
}

/// All faults that are in force, and what they take away together. The nemesis derives that from
/// what it did, and never from what the product reports. The default is a mesh without faults.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ActiveFaults {
    /// Each fault with the nodes that it hit.
    pub names: Vec<String>,
    /// The clusters that have certainly lost a voter or their quorum.
    pub degraded: Vec<String>,
    /// The clusters that have certainly lost something outside Raft, such as all proxies or the
    /// link between a zone and the global. `check` and the alerts must report that.
    pub impaired: Vec<String>,
    /// The clusters that have certainly seen many proxies leave. Their status must report it too.
    pub without_proxies: Vec<String>,
    /// The clients and services that changes may not reach: a proxy of theirs may have no fit node
    /// within reach, or their zone may have no link to the global.
    pub stranded: Vec<String>,
    /// The name of the fault on the path of calls, until its repair begins.
    pub traffic_fault: Option<String>,
    /// The paths with calls through an application, a proxy or a link that is broken.
    pub disturbed: Vec<CallPath>,
    /// The paths to or from a closed zone that have no healthy route left.
    pub blocked: Vec<CallPath>,
}

/// A command with which an operator asks whether all is well.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum HealthCommand {
    Check,
    Status,
}

impl fmt::Display for HealthCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            HealthCommand::Check => "`ikadactl check`",
            HealthCommand::Status => "`ikadactl cluster status --check`",
        })
    }
}

/// What a tool's answer amounts to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum HealthLevel {
    Ok,
    Warning,
    Critical,
    /// The tool failed or timed out.
    NoAnswer,
}

/// What a tool said on one node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ToolReading {
    pub tool: HealthCommand,
    pub node: String,
    pub began: Seconds,
    pub level: HealthLevel,
    /// How many more nodes may fail. Only the status says that.
    pub tolerates: Option<u64>,
    /// The summary, the findings or the error.
    pub said: String,
}

/// The shipped alerts whose conditions hold, as Prometheus evaluated them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ActiveAlerts {
    pub alerts: Vec<ActiveAlert>,
}

/// An alert that is pending or firing.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ActiveAlert {
    pub name: String,
    pub summary: String,
    /// A critical alert pages when it fires.
    pub critical: bool,
    pub firing: bool,
    /// How far its expression looks back. It is 0 for an alert about the present.
    pub range: Seconds,
}

/// A test of "1 more may fail": the nemesis read a status, stopped one node of that cluster, and
/// tried to write through the others.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ToleranceTrial {
    /// The status that was read just before.
    pub status: ToolReading,
    pub stopped: String,
    /// The last error, if no node committed a write within a minute.
    pub error: Option<String>,
}

impl MeshEvent {
    /// Returns the `:f` and the `:value` of its event.
    pub fn to_edn(&self) -> (String, Edn) {
        let tagged = json!(self);
        let name = tagged["f"].as_str().unwrap_or_default();
        (name.to_owned(), edn_of(&tagged["value"]))
    }

    /// Returns `None` for an event of another process.
    pub fn from_event(event: &Event) -> Result<Option<MeshEvent>> {
        if event.process != Process::Mesh {
            return Ok(None);
        }
        serde_json::from_value(json!({"f": event.f, "value": json_of(&event.value)}))
            .with_context(|| format!("index {}: invalid :{}", event.index, event.f))
    }
}

fn edn_of(value: &Value) -> Edn {
    match value {
        Value::Null => Edn::Nil,
        Value::Bool(flag) => Edn::Bool(*flag),
        Value::Number(number) => match number.as_i64() {
            Some(whole) => Edn::Int(whole),
            None => number.as_f64().map_or(Edn::Nil, Edn::Float),
        },
        Value::String(text) => Edn::text(text),
        Value::Array(items) => Edn::Vector(items.iter().map(edn_of).collect()),
        Value::Object(fields) => Edn::Map(
            fields
                .iter()
                .filter(|(_, field)| !field.is_null())
                .map(|(key, field)| (Edn::keyword(key), edn_of(field)))
                .collect(),
        ),
    }
}

fn json_of(value: &Edn) -> Value {
    match value {
        Edn::Nil => Value::Null,
        Edn::Bool(flag) => json!(flag),
        Edn::Int(number) => json!(number),
        Edn::Float(number) => json!(number),
        Edn::Str(text) | Edn::Keyword(text) | Edn::Symbol(text) => json!(text),
        Edn::Vector(items) | Edn::List(items) | Edn::Set(items) => {
            items.iter().map(json_of).collect()
        }
        Edn::Map(pairs) => pairs
            .iter()
            .filter_map(|(key, field)| Some((key.as_name()?, json_of(field))))
            .collect(),
        Edn::Tagged(_, inner) => json_of(inner),
    }
}
