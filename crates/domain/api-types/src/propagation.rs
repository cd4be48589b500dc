//! How recent changes have reached the proxies of one node.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The recent changes, and how far each has reached the proxies of one node.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PropagationReport {
    /// The control plane instance whose proxies these are.
    pub instance: String,
    /// The number of proxies that are connected to it.
    pub proxies: usize,
    /// The changes, latest first.
    pub changes: Vec<ChangeReport>,
}

/// The way of one change to the proxies.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ChangeReport {
    /// The revision of the write.
    pub revision: u64,
    /// When this node had applied it.
    pub committed: String,
    /// The first of its resources.
    pub resources: Vec<ResourceReport>,
    /// The number of its other resources.
    pub more_resources: usize,
    /// The number of proxies that it concerns.
    pub woken: usize,
    /// Those that acknowledged it.
    pub acknowledged: usize,
    /// Those whose configuration turned out to be the same.
    pub unchanged: usize,
    /// Those that disconnected before they had it.
    pub left: usize,
    /// Those that do not have it yet.
    pub pending: usize,
    /// What the pending proxies wait for.
    pub waiting: WaitingReport,
    /// Where the time went, for the proxies that have it.
    pub stages: StagesReport,
    /// The proxies that took longest.
    pub slowest: Vec<SlowReport>,
}

/// A resource of a change.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ResourceReport {
    /// `created`, `updated` or `deleted`.
    pub change: String,
    /// Its kind.
    #[serde(rename = "type")]
    pub kind: String,
    /// Its mesh, if it has one.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub mesh: String,
    /// Its name.
    pub name: String,
}

/// The numbers of pending proxies, by what they wait for.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct WaitingReport {
    /// Those that wait for their configuration to be generated.
    pub generate: usize,
    /// Those for which nothing could be generated.
    pub failed: usize,
    /// Those that wait for the transport, or have not answered an earlier response.
    pub send: usize,
    /// Those that have not acknowledged.
    pub ack: usize,
    /// Those that rejected the change.
    pub rejected: usize,
    /// The first of them.
    pub proxies: Vec<WaitingProxy>,
}

impl WaitingReport {
    /// Counts one more proxy.
    pub fn count(&mut self, waiting: Waiting) {
        *match waiting {
            Waiting::Generate => &mut self.generate,
            Waiting::Failed => &mut self.failed,
            Waiting::Send => &mut self.send,
            Waiting::Ack => &mut self.ack,
            Waiting::Rejected => &mut self.rejected,
        } += 1;
    }

    /// The number of all pending proxies.
    pub fn total(&self) -> usize {
        [
            self.generate,
            self.failed,
            self.send,
            self.ack,
            self.rejected,
        ]
        .into_iter()
        .fold(0, usize::saturating_add)
    }
}

/// What a proxy waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Waiting {
    /// For its generation.
    Generate,
    /// For another change, because its configuration cannot be generated.
    Failed,
    /// For the transport, or for its answer to an earlier response.
    Send,
    /// For its acknowledgement.
    Ack,
    /// For another change, because it rejected this one.
    Rejected,
}

impl Waiting {
    /// Its name in JSON and in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Waiting::Generate => "generate",
            Waiting::Failed => "failed",
            Waiting::Send => "send",
            Waiting::Ack => "ack",
            Waiting::Rejected => "rejected",
        }
    }
}

/// A proxy that does not have a change.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct WaitingProxy {
    /// Its mesh.
    pub mesh: String,
    /// Its name.
    pub name: String,
    /// What it waits for.
    #[serde(rename = "for")]
    pub waiting: Waiting,
    /// The error of the generation, or Envoy's reason for the rejection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// The time of each stage. A stage is null if no proxy went through it.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct StagesReport {
    /// From the commit until the affected proxies are known.
    pub plan: Option<Figures>,
    /// From then until the configuration is generated.
    pub generate: Option<Figures>,
    /// From then until the first response is sent.
    pub send: Option<Figures>,
    /// From then until everything is acknowledged.
    pub ack: Option<Figures>,
    /// From the commit until everything is acknowledged.
    pub total: Option<Figures>,
}

/// A distribution of times, in milliseconds.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Figures {
    /// The median.
    pub p50_ms: f64,
    /// The 99th percentile.
    pub p99_ms: f64,
    /// The longest.
    pub max_ms: f64,
}

/// How long a proxy took.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct SlowReport {
    /// Its mesh.
    pub mesh: String,
    /// Its name.
    pub name: String,
    /// The milliseconds from the commit.
    pub ms: f64,
}
