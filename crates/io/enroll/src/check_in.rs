//! The requests that `ikada-dp` sends to the data plane server besides bootstrap and xDS. Kuma
//! answers them with 404.

use crate::lock_out::{JoinQuestion, JoinVerdict, LeaveQuestion, LeaveVerdict};
use ikada_model::{
    Timestamp, dataplane::JoinState, plain_text::PlainTextReport, tunnel::TunnelReport,
};
use ikada_pki::tls::ServerCas;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

/// `GET` returns the CA of the server's certificate as PEM, without authentication. A joining proxy
/// compares it with the hash in its token.
pub const CA_PATH: &str = "/ikada/ca";
/// The response header of [`CA_PATH`] with a [`NodeState`]. A connected sidecar polls it with
/// `HEAD`.
pub const STATE_HEADER: &str = "ikada-node-state";
/// A sidecar that chooses a node sends this header if it can come again later. A node that has no
/// room answers with the same header, which then has the seconds to wait.
pub const RETURN_HEADER: &str = "ikada-return-after";
/// The response header of a poll with an opaque value. A sidecar checks in with [`HeldKeys`] when
/// it changes. It is absent in a cluster that has never replaced a key.
pub const KEYS_HEADER: &str = "ikada-keys";
/// The feature of a sidecar that can save a new CA of the servers.
pub const FOLLOWS_CA_FEATURE: &str = "ikada-follows-server-ca";
/// The feature of a sidecar that saves it apart from its state directory, as a Pod must.
pub const CA_DIR_FEATURE: &str = "ikada-server-ca-dir";
/// `POST` takes a [`Request`] and the proxy's token in `authorization`, and returns a [`Response`].
pub const PATH: &str = "/ikada/check-in";
/// `POST` takes a [`PlainTextUpload`] and the proxy's token. A node of 0.6.0 answers with 404.
pub const PLAIN_TEXT_PATH: &str = "/ikada/plain-text";
/// `POST` takes a [`TunnelUpload`] and the ingress's token. A node of 0.6.0 answers with 404.
pub const TUNNELS_PATH: &str = "/ikada/tunnels";
/// The request header of an xDS stream with the revision that the sidecar's configuration may have.
/// A sidecar that sends it leaves an unfit node by itself.
pub const REVISION_HEADER: &str = "ikada-revision";
/// The request header of an xDS stream with the [`JoinState`] of a sidecar that has one.
pub const STAGE_HEADER: &str = "ikada-join-stage";
/// A `GET` of [`CA_PATH`] is answered with this header if all nodes know the stages of a join. A
/// node of 0.6.0 would have a machine called with mTLS before it redirects anything.
pub const STAGES_HEADER: &str = "ikada-join-stages";
/// The longest time for which a node delays its answer to a [`StageReport`].
pub const STAGE_WAIT: std::time::Duration = std::time::Duration::from_secs(10);
/// The most addresses in an [`AddressReport`]. They fit into the body that a node accepts.
pub const MAX_REPORTED_ADDRESSES: usize = 64;
/// The claim that makes a token renewable. Its value is the lifetime of each renewed token, in
/// seconds.
pub const RENEW_FOR: &str = "RenewFor";
/// The claim with the lifetime of the enrollment token, in seconds. Renewals keep it.
pub const ENROLLED_FOR: &str = "EnrolledFor";

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Request {
    /// Asks for a renewed token for the proxy with this name.
    pub renew_as: Option<String>,
    /// Asks who is connected under the name of this proxy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub holder_of: Option<ProxyName>,
    /// Asks for the protocol of this port of the token's service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub protocol_of: Option<u16>,
    /// Says that this proxy stops.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stopping: Option<ProxyName>,
    /// With `stopping`: its credentials are being deleted, so it does not return.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub leaves: bool,
    /// Answers a new value of [`KEYS_HEADER`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keys: Option<HeldKeys>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stage: Option<StageReport>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub addresses: Option<AddressReport>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub joining: Option<JoinQuestion>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leaving: Option<LeaveQuestion>,
}

/// Says at which addresses connections reach a sidecar, besides those that its Dataplane declares.
/// It proves the one from which it is sent.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AddressReport {
    pub proxy: ProxyName,
    pub addresses: Vec<IpAddr>,
}

/// Replaces the report of this type that a proxy has sent before.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReportUpload<R> {
    pub proxy: ProxyName,
    /// The proxy's clock, by which the node corrects the times of the report.
    pub now: Timestamp,
    pub report: R,
}

/// The callers in plain text of a sidecar.
pub type PlainTextUpload = ReportUpload<PlainTextReport>;
/// The key, the ports and the tunnels of an ingress.
pub type TunnelUpload = ReportUpload<TunnelReport>;

/// Says how far a sidecar's machine has joined.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StageReport {
    pub proxy: ProxyName,
    #[serde(flatten)]
    pub state: JoinState,
    /// The node answers when these have acknowledged the stage, or after [`STAGE_WAIT`].
    pub awaits: Option<AwaitedProxies>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum AwaitedProxies {
    /// The sidecar that reports.
    Own,
    /// The connected proxies of its mesh and zone, on all nodes.
    Peers,
}

/// The answer to a [`StageReport`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum StageOutcome {
    /// It is stored, and the awaited proxies have it.
    Acknowledged,
    /// It is stored, but an awaited proxy has not acknowledged it in time.
    Unacknowledged,
    /// It is not stored, for this reason.
    Failed(String),
}

/// What a proxy has of the cluster's keys, besides the token of its request.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HeldKeys {
    pub proxy: ProxyName,
    /// The id of the [`ServerCas`] that it has saved.
    pub server_cas: Option<String>,
}

/// Reads a node's value of [`RETURN_HEADER`].
pub fn return_after(value: &[u8]) -> Option<std::time::Duration> {
    let seconds = std::str::from_utf8(value).ok()?.parse().ok()?;
    Some(std::time::Duration::from_secs(seconds))
}

/// What a sidecar chooses its node by.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeState {
    pub is_fit: bool,
    /// The revision of the node's resources.
    pub revision: u64,
}

impl NodeState {
    /// The value of [`STATE_HEADER`].
    pub fn header(self) -> String {
        format!(
            "{}/{}",
            if self.is_fit { "fit" } else { "unfit" },
            self.revision
        )
    }

    /// Reads the value of [`STATE_HEADER`]. Later versions may append parts.
    pub fn from_header(value: &[u8]) -> Option<NodeState> {
        let mut parts = std::str::from_utf8(value).ok()?.split('/');
        Some(NodeState {
            is_fit: parts.next()? == "fit",
            revision: parts.next()?.parse().ok()?,
        })
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ProxyName {
    /// `dataplane`, `ingress` or `egress`.
    pub proxy_type: String,
    /// It is empty for an ingress or an egress.
    pub mesh: String,
    pub name: String,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Response {
    /// The URLs of the data plane servers of all nodes.
    pub nodes: Vec<String>,
    /// The renewed token. It has the id of the old one, so one revocation covers both.
    pub token: Option<String>,
    /// The address of the proxy that is connected under the name that was asked for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub holder: Option<String>,
    /// The protocol of the port that was asked for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub protocol: Option<String>,
    /// It answers [`HeldKeys`], if the cluster's CA has changed and the node serves it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server_cas: Option<ServerCas>,
    /// The node has recorded the [`HeldKeys`]. It cannot before the proxy has a stream.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_recorded: bool,
    /// The token is signed by an old key, and this response has no renewal of it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_old_key: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stage: Option<StageOutcome>,
    /// It answers an [`AddressReport`], and includes the addresses that the Dataplane declares.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unproven_addresses: Vec<IpAddr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub joining: Option<JoinVerdict>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leaving: Option<LeaveVerdict>,
}

/// Stands between the name of a proxy and the eight hexadecimal digits that tell its clones apart.
const CLONE: &str = "-clone-";

/// The name of the proxy that this one is a clone of, or else the name itself.
pub fn original_name(name: &str) -> &str {
    let is_suffix = |text: &str| {
        text.len() == 8
            && text
                .bytes()
                .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
    };
    name.rsplit_once(CLONE)
        .filter(|(original, suffix)| !original.is_empty() && is_suffix(suffix))
        .map_or(name, |(original, _)| original)
}

/// The name of a clone of the proxy `name`. `machine` is any text that tells the clone's machine
/// from others.
pub fn clone_name(name: &str, machine: &str) -> String {
    let [a, b, c, d, ..] = ikada_pki::sha256(machine.as_bytes());
    format!(
        "{}{CLONE}{:08x}",
        original_name(name),
        u32::from_be_bytes([a, b, c, d])
    )
}

/// Whether a token of the proxy `bound` may be renewed for `name`: its own name, or that of a
/// clone. A clone never gets its original's.
pub fn may_renew_as(bound: &str, name: &str) -> bool {
    bound == name || (original_name(name) != name && original_name(name) == original_name(bound))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_reaches_only_the_clones_of_its_proxy() {
        let first = clone_name("db-1", "a");
        let second = clone_name(&clone_name("db-1", "a"), "b");
        assert!(first != second && first.len() == second.len() && original_name(&second) == "db-1");
        assert!(
            may_renew_as("db-1", "db-1")
                && may_renew_as("db-1", &first)
                && may_renew_as(&first, &second)
        );
        for name in [
            "db-2",
            "db-1-clone-1",
            "db-1-clone-0123456g",
            "db-1-0123abcd",
            &clone_name("db", "a"),
            &clone_name("db-10", "a"),
        ] {
            assert!(!may_renew_as("db-1", name), "{name}");
        }
        assert!(!may_renew_as(&first, "db-1"));
    }
}
