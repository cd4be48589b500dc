//! One real call from a client's sidecar, and where it failed.

use crate::{explain::Why, incident::Incident};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A call to make. It never has a body.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct SendRequest {
    /// The name of a Dataplane, service or workload.
    pub client: String,
    /// On a global, the zone of the client.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// The destination: its name, `KIND/NAME`, or the host name that the application uses.
    pub service: String,
    /// The zone of the MeshService, if several zones have one of that name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_zone: Option<String>,
    /// The port of the destination, if it has several.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// The port of the client's listener, if several lead to the destination.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub listener: Option<u16>,
    /// The method of an HTTP request. The default is GET.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub method: Option<String>,
    /// Its path and query. The default is `/`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// Its headers, each as NAME:VALUE. Those that steer Envoy or the connection are rejected.
    pub headers: Vec<String>,
    /// How long the sidecar waits for the answer, from 1 to 30. The default is 20.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout_seconds: Option<u64>,
}

/// What became of a real call.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SentCall {
    /// The method and path of the request. It is absent for a TCP connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<String>,
    /// The HTTP status that the client got.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<u16>,
    /// The time until the answer came, or until the sidecar stopped waiting.
    pub milliseconds: u64,
    /// Where and how the call ended.
    #[serde(flatten)]
    pub diagnosis: Diagnosis,
    /// The causes behind a call that did not succeed, as `_top` and `_check` report them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub incidents: Vec<Incident>,
    /// What the configuration predicts. It has exactly one call, which is the one that was made.
    pub prediction: Why,
}

/// Where and how a call ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Diagnosis {
    /// Whether the call succeeded.
    pub outcome: SendOutcome,
    /// Where it ended. It is absent if the evidence does not say.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hop: Option<Hop>,
    /// Why it failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<HopFailure>,
    /// The result, as a sentence.
    pub summary: String,
    /// The answers and counters that the result rests on, as sentences.
    pub evidence: Vec<String>,
    /// What could not be learned, as sentences.
    pub unknown: Vec<String>,
    /// How the result differs from the prediction. It is absent if they agree.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub difference: Option<String>,
}

/// Whether a real call succeeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum SendOutcome {
    /// The application answered with a status below 500, or accepted the connection.
    Reached,
    /// A proxy stopped the call, or the application failed.
    Failed,
    /// The evidence fits both.
    Unknown,
}

/// A place on the way of a call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Hop {
    /// Its part in the call.
    pub role: HopRole,
    /// The name of the proxy, if the evidence points to one. An application has that of its
    /// sidecar.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Its zone, if that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// The address and port that the previous hop dials, if that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
}

/// The parts of a call's way, in their order.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "camelCase")]
pub enum HopRole {
    /// The sidecar of the client.
    ClientSidecar,
    /// An egress of the client's zone.
    Egress,
    /// An ingress of the server's zone.
    Ingress,
    /// The sidecar of the server.
    ServerSidecar,
    /// The server's application, or an external service.
    Application,
}

/// What a hop did to a real call. Clients reject a value that they do not know, so none can be
/// added.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "SendFailureCause")]
pub enum HopFailure {
    /// A permission or an OPA policy denied it.
    Denied,
    /// A timeout of the hop ran out.
    Timeout,
    /// The hop has no healthy endpoint for the service.
    NoHealthyEndpoint,
    /// The hop has no route for the service.
    NoRoute,
    /// The call needs such a zone proxy, and the zone has none.
    Missing,
    /// The hop's address refused the connection.
    ConnectionRefused,
    /// The hop's address did not answer.
    Silent,
    /// The connection to the hop failed in another way.
    ConnectionFailed,
    /// The connection was closed before an answer.
    ConnectionClosed,
    /// The TLS handshake failed.
    Tls,
    /// A circuit breaker of the hop is open.
    CircuitBreaker,
    /// A rate limit rejected it.
    RateLimit,
    /// A fault injection aborted it.
    FaultInjection,
    /// The proxy answered in place of the application, as with a redirect.
    ProxyAnswer,
    /// The application answered with a 5xx status.
    ErrorStatus,
}
