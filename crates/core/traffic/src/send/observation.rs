//! What a sidecar reports about its call. No field can hold a text of the response.

use super::Counts;
use ikada_api_types::explain::CallEndpoint;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

/// A sidecar's report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Observation {
    /// The listener that took the call.
    pub listener: SocketAddr,
    /// The client's endpoints, which a zone adds for its global. Only the zone knows the addresses
    /// behind host names.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub endpoints: Vec<CallEndpoint>,
    /// Whether a request was sent. Otherwise only a connection was opened.
    pub is_http: bool,
    /// Whether the listener gets its connections from the rules of a transparent proxy.
    pub is_transparent: bool,
    /// What came back.
    pub answer: Answer,
    /// What became of the body of a response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub body: Option<BodyEnd>,
    /// How long the answer took, without its body.
    pub milliseconds: u64,
    /// What the sidecar's Envoy counted for the order's clusters meanwhile.
    pub counts: Counts,
}

/// What the client's application would have seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum Answer {
    /// An HTTP response.
    Response {
        /// Its status.
        status: u16,
        /// Whether the sidecar's Envoy has marked it as received from an endpoint.
        is_forwarded: bool,
        /// Which of Envoy's own replies it reads like.
        reply: Option<EnvoyReply>,
    },
    /// The connection was closed without a response or a byte.
    Closed,
    /// The TCP connection stayed open, or the server sent bytes.
    Open,
    /// Nothing came within the time of the order.
    Nothing,
}

/// How the reading of a response's body has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum BodyEnd {
    Complete,
    /// The connection ended before the body did.
    Cut,
    /// It has a length, and its rest did not come within the time of the order.
    Stalled,
    /// It is large, or may be a stream, so the sidecar has stopped reading.
    #[serde(other)]
    Unread,
}

/// The replies that Envoy gives in place of an application.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[allow(missing_docs)]
pub enum EnvoyReply {
    Denied,
    NoHealthyUpstream,
    Timeout,
    Overflow,
    Refused,
    Unreachable,
    ConnectTimeout,
    Certificate,
    NotTls,
    ConnectFailure,
    Reset,
    RateLimited,
    Fault,
}

/// The beginnings of Envoy's texts, apart from those about a reset.
const TEXTS: [(&str, EnvoyReply); 7] = [
    ("rbac: access denied", EnvoyReply::Denied),
    ("no healthy upstream", EnvoyReply::NoHealthyUpstream),
    ("upstream request timeout", EnvoyReply::Timeout),
    ("upstream max stream duration", EnvoyReply::Timeout),
    ("stream timeout", EnvoyReply::Timeout),
    ("local_rate_limited", EnvoyReply::RateLimited),
    ("fault filter abort", EnvoyReply::Fault),
];
const RESET: &str = "upstream connect error or disconnect/reset before headers";
/// Parts of the reason of a reset. The first that is found decides.
const REASONS: [(&str, EnvoyReply); 11] = [
    ("reason: overflow", EnvoyReply::Overflow),
    ("connection refused", EnvoyReply::Refused),
    ("connect error: 111", EnvoyReply::Refused),
    ("no route to host", EnvoyReply::Unreachable),
    ("network is unreachable", EnvoyReply::Unreachable),
    ("connection timeout", EnvoyReply::ConnectTimeout),
    ("certificate", EnvoyReply::Certificate),
    ("alert", EnvoyReply::Certificate),
    ("wrong_version_number", EnvoyReply::NotTls),
    ("connection failure", EnvoyReply::ConnectFailure),
    ("", EnvoyReply::Reset),
];

impl EnvoyReply {
    /// Recognizes the beginning of a response's body, or its `grpc-message`.
    pub fn of(text: &[u8]) -> Option<EnvoyReply> {
        let text = String::from_utf8_lossy(text).to_ascii_lowercase();
        let found = match text.strip_prefix(RESET) {
            Some(reason) => REASONS.iter().find(|(part, _)| reason.contains(part)),
            None => TEXTS.iter().find(|(start, _)| text.starts_with(start)),
        };
        found.map(|(_, reply)| *reply)
    }

    /// Envoy's words, or a short form of them.
    pub(super) fn words(self) -> &'static str {
        match self {
            EnvoyReply::Denied => "RBAC: access denied",
            EnvoyReply::NoHealthyUpstream => "no healthy upstream",
            EnvoyReply::Timeout => "timeout",
            EnvoyReply::Overflow => "overflow",
            EnvoyReply::Refused => "connection refused",
            EnvoyReply::Unreachable => "host or network unreachable",
            EnvoyReply::ConnectTimeout => "connection timeout",
            EnvoyReply::Certificate => "TLS error",
            EnvoyReply::NotTls => "the peer does not speak TLS",
            EnvoyReply::ConnectFailure => "connection failure",
            EnvoyReply::Reset => "reset before headers",
            EnvoyReply::RateLimited => "rate limited",
            EnvoyReply::Fault => "fault filter abort",
        }
    }
}
