//! Where resources come from: what the owner of the service implements.

use crate::{Extensions, ListedFeed, snapshot::Snapshot};
use async_trait::async_trait;
use envoy_types::pb::envoy::config::core::v3::Node;
use ikada_first_use::Report;
use std::{
    collections::HashMap,
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};
use tokio::sync::{Notify, oneshot, watch};
use tonic::Status;

/// What is known of a stream when its first request arrived.
#[derive(Debug)]
pub struct StreamOpen {
    /// Number of the stream in this process, from 1.
    pub stream_id: u64,
    /// The id and the metadata of the node in the first request. The id is not empty.
    pub node: Node,
    /// The extensions of that node.
    pub extensions: Extensions,
    /// Value of the metadata `authorization`, raw. The service refuses streams with more than one.
    pub credential: Option<String>,
    /// Incremental variant.
    pub delta: bool,
    /// It says what it has from an earlier stream.
    pub resumes: bool,
    /// It has had something from an earlier stream, whether or not it says what.
    pub returns: bool,
    /// The report in the first request, with which a sidecar asks for the catalogue.
    pub report: Option<Report>,
    /// Address of the peer, when the transport tells it (see [`crate::PeerAddr`]).
    pub peer: Option<SocketAddr>,
    /// See [`crate::PeerRevision`].
    pub revision: Option<u64>,
    /// See [`crate::PeerStage`].
    pub stage: Option<String>,
    /// Ends the stream from outside, e.g. when a newer stream of the same proxy took over. Keep a
    /// clone.
    pub handle: StreamHandle,
    /// What has admitted the stream, if its request had that extension.
    pub permit: Option<StreamPermit>,
}

/// Request extension that the source drops when it has room for the next stream.
pub type StreamPermit = Arc<dyn std::any::Any + Send + Sync>;

/// Ends a stream from outside. Clones end the same stream; the first status given is the one the
/// client sees.
#[derive(Debug, Clone, Default)]
pub struct StreamHandle(Arc<End>);

#[derive(Debug, Default)]
struct End {
    status: OnceLock<Status>,
    set: Notify,
}

impl StreamHandle {
    /// Ends the stream with `status`. Does not wait for it.
    pub fn end(&self, status: Status) {
        if self.0.status.set(status).is_ok() {
            // One task waits; when it does not yet, this is kept for it.
            self.0.set.notify_one();
        }
    }
    /// Whether [`end`](Self::end) was called.
    pub fn is_ended(&self) -> bool {
        self.0.status.get().is_some()
    }
    /// Waits for [`end`](Self::end).
    pub(crate) async fn ended(&self) -> Status {
        loop {
            if let Some(status) = self.0.status.get() {
                return status.clone();
            }
            self.0.set.notified().await;
        }
    }
}

/// Where the streams' resources come from.
#[async_trait]
pub trait Source: Send + Sync + 'static {
    /// Per-stream part.
    type Session: Session;

    /// Checks the credential alone, before any request is read. A stream that fails this may still
    /// send one small request, so that [`Source::open`] can name the proxy in its error. The source
    /// limits how long this takes; it is cancelled when the client disconnects.
    ///
    /// # Errors
    /// The credential is not valid for any proxy.
    async fn check_credential(&self, credential: Option<&str>) -> Result<(), Status> {
        let _ = credential;
        Ok(())
    }

    /// First request of a stream: authenticate the proxy, register it. `Err` ends the stream with
    /// this status. Cancelled (dropped) when the client goes away meanwhile.
    async fn open(&self, open: StreamOpen) -> Result<Self::Session, Status>;
}

/// One stream of one proxy. All methods are called from the stream's task, in order, and must not
/// block.
pub trait Session: Send + Sync + 'static {
    /// What the proxy should have; `None` until it is known. Called once. Only the newest value
    /// matters; intermediate ones may be skipped. The stream ends when the sender is dropped.
    fn snapshots(&self) -> watch::Receiver<Option<Arc<Snapshot>>>;
    /// The client asks for a type for the first time on this stream and says what it has of it:
    /// names and versions (delta only). Nothing of the type was sent before.
    fn on_first(&self, type_url: &str, has: &HashMap<String, String>) {
        let _ = (type_url, has);
    }
    /// Whether the client rejected a response on its previous stream. Envoy does not record the
    /// part of a rejected response that it applied, so the versions that it reports for clusters,
    /// listeners and routes are not believed then.
    fn rejected_before(&self) -> bool {
        false
    }
    /// For an Envoy that drains a listener when its routes change: how long it keeps the clusters
    /// of its earlier routes, including those from another control plane. Called once.
    fn drain_time(&self) -> Option<Duration> {
        None
    }
    /// The client needs resources of which the snapshot holds only the version
    /// ([`crate::Encoded::held`]). Nothing is sent of them until they are in a snapshot. May be
    /// told again.
    fn on_missing(&self, type_url: &str, names: &[Arc<str>]) {
        let _ = (type_url, names);
    }
    /// The client says which services it has loaded. If its endpoints or pages may be out of
    /// date, the result is a channel that closes when they are current. A report with a nonce is
    /// answered after that.
    fn on_report(&self, report: Report) -> Option<oneshot::Receiver<()>> {
        let _ = report;
        None
    }
    /// The client subscribes to the listed addresses of its mesh. With `None` it is to have none.
    /// Called once.
    fn listed_addresses(&self) -> Option<ListedFeed> {
        None
    }
    /// Whether the client must be sent no listed addresses now. A snapshot has to end that wait.
    fn keeps_configuration(&self) -> bool {
        false
    }
    /// The client has the listed addresses of this revision.
    fn on_listed_ack(&self, revision: u64) {
        let _ = revision;
    }
    /// A response was handed to the transport.
    fn on_sent(&self, sent: &Sent<'_>) {
        let _ = sent;
    }
    /// The client accepted the response with this nonce.
    fn on_ack(&self, type_url: &str, nonce: &str) {
        let _ = (type_url, nonce);
    }
    /// The client rejected a response. It may have applied the valid part.
    fn on_nack(&self, nack: &Nack<'_>) {
        let _ = nack;
    }
    /// Everything of the snapshot with this [`Snapshot::digest`] that the client asked for is
    /// acknowledged. Called once per snapshot, also when nothing of it had to be sent; not for a
    /// snapshot that a newer one overtook or that was rejected in part. It is called again after
    /// the client has rejected a resource that it had accepted before, and has then accepted the
    /// retry.
    fn on_synced(&self, digest: u64) {
        let _ = digest;
    }
    /// A response has not been answered for [`crate::Options::ack_timeout`]. Called once per
    /// response. The stream goes on, and waits until [`crate::Options::stuck_timeout`].
    fn on_unacknowledged(&self, late: &Unacknowledged<'_>) {
        let _ = late;
    }
    /// The stream is over. Called exactly once, last.
    fn closed(&self, reason: &CloseReason) {
        let _ = reason;
    }
}

/// A response that was sent.
#[derive(Debug, Clone, Copy)]
pub struct Sent<'a> {
    /// Type.
    pub type_url: &'a str,
    /// Nonce.
    pub nonce: &'a str,
    /// Number of resources in it.
    pub resources: usize,
    /// Number of removed names in it (delta only).
    pub removed: usize,
    /// Bytes of the resources' bodies.
    pub bytes: usize,
    /// [`Snapshot::digest`] of what it was made from.
    pub snapshot: u64,
}

/// A response that was rejected.
#[derive(Debug, Clone, Copy)]
pub struct Nack<'a> {
    /// Type.
    pub type_url: &'a str,
    /// Nonce of the rejected response.
    pub nonce: &'a str,
    /// The client's `error_detail.message`.
    pub message: &'a str,
    /// Names and wire versions that are left out of responses until they change or are retried.
    pub rejected: &'a [(Arc<str>, u64)],
    /// The response only repeated what the client had rejected before.
    pub is_retry: bool,
}

/// A response without an answer.
#[derive(Debug, Clone, Copy)]
pub struct Unacknowledged<'a> {
    /// Type.
    pub type_url: &'a str,
    /// Nonce.
    pub nonce: &'a str,
    /// Since when.
    pub age: Duration,
}

/// Why a stream ended.
#[derive(Debug, Clone, thiserror::Error)]
pub enum CloseReason {
    /// The client closed it or the connection broke.
    #[error("closed by the client{0}")]
    Client(String),
    /// Ended by [`StreamHandle::end`] or shutdown.
    #[error("ended by the server: {0}")]
    Ended(String),
    /// The client broke the protocol or a limit.
    #[error("refused: {0}")]
    Refused(String),
    /// Nothing of a response was taken off the connection for [`crate::Options::write_timeout`].
    #[error("slow reader: a response was not taken for {0:?}")]
    SlowReader(Duration),
    /// A response was not answered within [`crate::Options::stuck_timeout`].
    #[error("stuck: a response was not answered for {0:?}")]
    Stuck(Duration),
    /// The session's snapshots ended.
    #[error("the source of resources is gone")]
    SourceGone,
}
