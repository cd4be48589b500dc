//! How far the services of a mesh have moved from plain text to strict mTLS.

use crate::batch::BatchRequest;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What becomes of a caller's next call in plain text.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "camelCase")]
pub enum PlainTextOutcome {
    /// The port is strict, or a permission denies the address.
    Rejected,
    /// The port is permissive.
    Accepted,
    /// A permission allows the address, also if the port is strict.
    Allowed,
}

/// The calls without mTLS from one address to one port of one instance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PlainTextCall {
    /// The called service.
    pub service: String,
    /// The name of the called Dataplane.
    pub proxy: String,
    /// Its zone.
    pub zone: String,
    /// The called port.
    pub port: u16,
    /// The caller's address.
    pub address: String,
    /// The services of the workloads on the caller's machine. The caller may also be another
    /// process there. It is empty for a machine outside the mesh.
    pub workloads: Vec<String>,
    /// Its last call came more than an hour after the workloads on its machine and the called
    /// instance had joined. So it is probably a process that belongs to none of those workloads.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub called_after_join: bool,
    /// What the policies do with its next call.
    pub outcome: PlainTextOutcome,
    /// The MeshTrafficPermission that allows or denies the address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub permission: Option<String>,
    /// The seconds since its last call. It is 0 while it has a connection open, or calls again and
    /// again.
    pub seconds_ago: u64,
    /// The sidecar has rejected its last call.
    pub was_rejected: bool,
    /// It has a connection open that is older than the join, and passes no sidecar.
    pub bypasses: bool,
    /// At least so many of its requests or TCP connections have reached the application.
    pub accepted: u64,
    /// The sidecar has rejected at least so many of its connections.
    pub rejected: u64,
}

impl PlainTextCall {
    /// The caller in a sentence, such as `10.0.0.5 (the machine of shop)`.
    pub fn caller(&self) -> String {
        if self.workloads.is_empty() {
            return self.address.clone();
        }
        let workloads = self.workloads.join(", ");
        format!("{} (the machine of {workloads})", self.address)
    }
}

/// What the ports of a service accept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum AdoptionMode {
    /// An instance has no mTLS.
    NoMtls,
    /// A port of an instance accepts plain text from every address.
    Permissive,
    /// All accept only mTLS, and plain text from the addresses that permissions name.
    Strict,
    /// It has no port.
    OnlyCalls,
}

/// What to do next for a service. The most urgent comes first.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "camelCase")]
pub enum AdoptionAdvice {
    /// A caller that has reached it before is rejected now, or will be when it reconnects.
    ReadmitCallers,
    /// Turn on mTLS for the mesh.
    EnableMtls,
    /// Callers in plain text have to join, to be allowed by address, or to reconnect.
    MoveCallers,
    /// A sidecar does not report all its callers.
    CompleteReports,
    /// No caller remains, but a rare one may not have called yet.
    Wait,
    /// It can become strict.
    MakeStrict,
    /// Nothing.
    Done,
}

/// One service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ServiceAdoption {
    /// Its name.
    pub service: String,
    /// What its ports accept.
    pub mode: AdoptionMode,
    /// The services that have called it with mTLS, as far as their proxies were read.
    pub mtls_clients: Vec<String>,
    /// Its first callers in plain text, with those that need a step first.
    pub plain_text: Vec<PlainTextCall>,
    /// The number of all.
    pub plain_text_total: usize,
    /// For how long all its instances have reported their callers. It is absent if one does not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_seconds: Option<u64>,
    /// Why callers may be missing, as sentences.
    pub gaps: Vec<String>,
    /// The kind of its next step.
    pub advice: AdoptionAdvice,
    /// That step in sentences, with its command.
    pub next_step: String,
}

/// The services of a mesh.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AdoptionStatus {
    /// The first services, in the order of their advice.
    pub services: Vec<ServiceAdoption>,
    /// The number of all.
    pub total: usize,
    /// How many of those need no further step.
    pub done: usize,
    /// How many reject a caller that has reached them before, or will when it reconnects.
    pub locking_out: usize,
    /// What the answer does not cover, as sentences.
    pub notes: Vec<String>,
}

/// The write of one step for one service.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AdoptionPlan {
    /// The write, for `POST /_batch`. It is absent if the step is refused or has been taken.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub batch: Option<BatchRequest>,
    /// Why the step is refused, in sentences.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refusal: Option<String>,
    /// The callers that the refusal is about, or else those that the write allows.
    pub callers: Vec<PlainTextCall>,
    /// What an operator should know before the write, as sentences.
    pub notes: Vec<String>,
}
