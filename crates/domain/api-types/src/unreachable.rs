//! The calls that a change makes unreachable.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The calls that get through now, and would not after a change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UnreachableCalls {
    /// The calls that were found. A call that is denied before the change is not among them.
    pub calls: Vec<UnreachableCall>,
    /// Why other calls may become unreachable too. The list is complete if this is empty.
    pub incomplete: Vec<String>,
    /// Some calls were not followed at all. The reasons can also name calls that were followed up
    /// to something unpredictable, such as a patch.
    #[serde(
        default,
        rename = "cutShort",
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub is_cut_short: bool,
}

impl UnreachableCalls {
    /// Whether it is known that no call becomes unreachable.
    pub fn is_none(&self) -> bool {
        self.calls.is_empty() && self.incomplete.is_empty()
    }
}

/// A client and a destination that it would no longer reach.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct UnreachableCall {
    /// The mesh.
    pub mesh: String,
    /// The zone of the client.
    pub zone: String,
    /// The service of the client.
    pub client: String,
    /// One of the affected client proxies, by its name in its zone.
    pub client_proxy: String,
    /// The name of the service that is called. For a gateway, it is the backend of the route.
    pub service: String,
    /// The same with its kind, port and zone, as `why` describes it.
    pub destination: String,
    /// The address of the client's listener before the change.
    pub listener: String,
    /// One of the affected requests, such as `GET /cart`. It is absent if all calls to the listener
    /// take one route.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<String>,
    /// Only a share of those calls would fail, for example because one backend of a split is lost.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub partly: bool,
    /// The HTTP status with which a proxy would answer. It is absent if the connection fails.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<u16>,
    /// Why the call would fail, as a sentence.
    pub reason: String,
    /// The client's Envoy clusters that carry the calls before the change.
    pub clusters: Vec<String>,
}
