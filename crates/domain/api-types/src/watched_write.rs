//! An atomic write whose effect on traffic the control plane watches.

use crate::batch::{BatchRequest, BatchResult, Rollout};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A write, and how to watch it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
#[serde(bound(deserialize = "R: Default + Deserialize<'de>"))]
#[schemars(bound = "R: Default + JsonSchema + Serialize")]
pub struct WatchRequest<R = Value> {
    /// The write. It cannot be a dry run.
    pub batch: BatchRequest<R>,
    /// For how long to watch after the proxies have acknowledged the write, from 1 to 3600 seconds.
    pub seconds: u64,
    /// For how long to wait for those acknowledgements, up to 3600 seconds. The default is 120.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout_seconds: Option<u64>,
    /// Undoes the write if a proxy rejects it, or if clearly more calls fail.
    pub rollback_on_error: bool,
}

/// The progress of a watched write. Every state after `watching` is final.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum WatchState {
    /// The calls are measured before the write. If the client leaves now, nothing is written.
    #[default]
    Measuring,
    /// The write is stored, and some proxies have not acknowledged it. From here on the watch
    /// continues without its client.
    Waiting,
    /// The calls are compared with the time before.
    Watching,
    /// No proxy rejected the write, and no call with enough traffic fails more often. The write
    /// stays.
    Passed,
    /// There was too little traffic to judge, some proxies did not acknowledge the write, or the
    /// node stopped. The write stays.
    Inconclusive,
    /// A proxy rejected the write, or more calls failed. The write stays, because no rollback was
    /// asked for or because it was refused.
    Failed,
    /// A proxy rejected the write, or more calls failed, and the write was undone.
    RolledBack,
    /// The write failed after the first measurement, for example because of a precondition.
    WriteFailed,
}

impl WatchState {
    /// Whether the watch has ended.
    pub fn is_final(self) -> bool {
        !matches!(
            self,
            WatchState::Measuring | WatchState::Waiting | WatchState::Watching
        )
    }
}

/// The outcomes of calls, as their clients saw them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CallCounts {
    /// The requests, or for TCP the connections.
    pub calls: u64,
    /// Those with a 5xx status or a gRPC status that is a fault of the server, and TCP connections
    /// that could not be opened.
    pub errors: u64,
    /// Those with the status 403 or PERMISSION_DENIED.
    pub denials: u64,
}

/// What a write did to the calls between two services.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "camelCase")]
pub enum CallVerdict {
    /// Clearly more of them fail, or the write has made them vanish.
    Worse,
    /// There were fewer than 20 of them, or too few to tell whether a rise is chance.
    TooLittleTraffic,
    /// The preview of the write said that they would be denied.
    DeniedAsPredicted,
    /// They do not fail clearly more often.
    NotWorse,
}

/// The calls between two services that a write affects.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct WatchedCall {
    /// The mesh.
    pub mesh: String,
    /// The name of the calling service.
    pub client: String,
    /// The name of the called service.
    pub service: String,
    /// The calls in the seconds before the write.
    pub before: CallCounts,
    /// The calls since the proxies acknowledged the write, or until then since the write.
    pub after: CallCounts,
    /// The comparison.
    pub verdict: CallVerdict,
    /// The verdict is `worse` because the calls have stopped, and the preview of the write said
    /// that they would be unreachable.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub vanished: bool,
}

/// The state of a watched write. Each event has the whole state.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct WatchedWrite {
    /// How far it is.
    pub state: WatchState,
    /// What is happening or has happened, in sentences.
    pub summary: String,
    /// While measuring or watching, the seconds until that ends.
    pub seconds_left: u64,
    /// The write, once it is stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub result: Option<BatchResult>,
    /// If the write failed, the status that `POST /_batch` would have had. After 504, it may still
    /// take effect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<u16>,
    /// Which proxies have it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollout: Option<Rollout>,
    /// The first 100 affected calls, in the order of their verdicts.
    pub calls: Vec<WatchedCall>,
    /// What the comparison does not cover, as sentences.
    pub notes: Vec<String>,
    /// The write that undid it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollback: Option<BatchResult>,
}
