//! A gRPC stream as messages of bytes. The transport writes from a queue and a task of its own
//! reads: neither waits for the other.

use super::{
    activity::{Activity, transfer_time},
    diagnosis,
};
use crate::{
    machine::{LinkError, shortened},
    protocol::Protocol,
    rules::Direction,
};
use async_trait::async_trait;
use bytes::{Buf, BufMut, Bytes};
use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};
use tokio::{sync::mpsc, time::timeout};
use tokio_util::task::AbortOnDropHandle;
use tonic::{
    Code, Status,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
};

pub(super) const HEALTH_CHECK: &str = "/kuma.mesh.v1alpha1.GlobalKDSService/HealthCheck";
/// Authenticates a zone and stores nothing. It is in Kuma's service so that Kuma's answer tells its
/// KDS port from its other gRPC ports.
pub(super) const PROBE: &str = "/kuma.mesh.v1alpha1.KDSSyncService/IkadaProbe";
/// The stream on which a global announces its nodes.
pub(super) const NODES: &str = "/ikada.sync.v1.ZoneSync/Nodes";
/// The header of the answer to [`PROBE`] with the global's `kuma-cluster-id`.
pub(super) const DEPLOYMENT: &str = "ikada-global-id";
/// A zone sets this header in a [`PROBE`] to ask for a renewed token, and the answer has the token
/// in it.
pub(super) const RENEWED_TOKEN: &str = "ikada-renewed-token";
/// In the header `features`: the protocol between two Ikadas is spoken.
pub(super) const BATCHES: &str = "ikada-batches";
/// The header with the id of a zone's cluster.
pub(super) const CLUSTER: &str = "ikada-cluster";
/// The header with the ids of all clusters that have had the data of a zone, joined by commas.
pub(super) const LINEAGE: &str = "ikada-lineage";
/// Messages that wait to be written: more than a subscription and an answer for every kind.
pub(super) const OUTGOING: usize = 128;
/// Messages that wait to be looked at.
const INCOMING: usize = 2;
/// Between Ikadas each end says something this often, and gives up on one that says nothing for so
/// long.
const HEARTBEAT: Duration = Duration::from_secs(2);
const SILENCE: Duration = Duration::from_secs(7);
/// The limit of silence while a call opens. The global first commits a write, without heartbeats.
pub(super) const OPENING_SILENCE: Duration = Duration::from_secs(15);

/// The streams by which the global asks the Envoys of a zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum AdminRpc {
    /// Their configuration.
    ConfigDump,
    /// Their statistics.
    Stats,
    /// Their clusters.
    Clusters,
    /// Which of them have acknowledged a change. Kuma does not have this stream.
    Rollout,
}

impl AdminRpc {
    /// All of them.
    pub const ALL: [AdminRpc; 4] = [
        AdminRpc::ConfigDump,
        AdminRpc::Stats,
        AdminRpc::Clusters,
        AdminRpc::Rollout,
    ];

    /// The gRPC method.
    pub fn path(self) -> &'static str {
        match self {
            AdminRpc::ConfigDump => "/kuma.mesh.v1alpha1.GlobalKDSService/StreamXDSConfigs",
            AdminRpc::Stats => "/kuma.mesh.v1alpha1.GlobalKDSService/StreamStats",
            AdminRpc::Clusters => "/kuma.mesh.v1alpha1.GlobalKDSService/StreamClusters",
            AdminRpc::Rollout => "/ikada.sync.v1.ZoneSync/Rollouts",
        }
    }

    /// Its name in logs, and for Kuma's streams the field in `kdsStreams` of a ZoneInsight.
    pub fn name(self) -> &'static str {
        match self {
            AdminRpc::ConfigDump => "configDump",
            AdminRpc::Stats => "stats",
            AdminRpc::Clusters => "clusters",
            AdminRpc::Rollout => "rollout",
        }
    }
}

/// The path of each gRPC method that a global serves, and whether it is unary.
pub fn methods() -> impl Iterator<Item = (&'static str, bool)> {
    let syncs = [Protocol::Kuma, Protocol::Ikada]
        .into_iter()
        .flat_map(|protocol| [Direction::ToZone, Direction::ToGlobal].map(|to| protocol.path(to)));
    syncs
        .chain(AdminRpc::ALL.map(AdminRpc::path))
        .chain([NODES])
        .map(|path| (path, false))
        .chain([(HEALTH_CHECK, true), (PROBE, true)])
}

/// The incoming messages of a stream. Each holds its share of the process's memory budget until it
/// is dropped.
pub type Messages = ikada_request_budget::grpc::Messages<tonic::body::Body>;

/// One end of an open stream, in encoded messages.
pub struct Pipe {
    /// To the other side.
    pub tx: mpsc::Sender<Bytes>,
    /// From it.
    pub rx: Messages,
}

/// Serves the streams for Envoy's admin. The futures are dropped when the link ends. One that ends
/// does not disturb sync: the zone opens it anew.
#[async_trait]
pub trait AdminStreams: Send + Sync {
    /// A zone that was let in has opened one.
    async fn on_global(&self, zone: &str, rpc: AdminRpc, pipe: Pipe);
    /// This zone has.
    async fn on_zone(&self, rpc: AdminRpc, pipe: Pipe);
}

/// Leaves messages as they are.
pub(super) struct Raw;

impl Codec for Raw {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Raw;
    type Decoder = Raw;

    fn encoder(&mut self) -> Raw {
        Raw
    }

    fn decoder(&mut self) -> Raw {
        Raw
    }
}

impl Encoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.put(message);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, message: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(message.copy_to_bytes(message.remaining())))
    }
}

impl From<Status> for LinkError {
    fn from(status: Status) -> Self {
        let is_transport = std::error::Error::source(&status).is_some();
        let text = if status.message().is_empty() {
            status.code().description()
        } else {
            status.message()
        };
        let text = shortened(text);
        LinkError(match status.code() {
            _ if is_transport => format!(
                "the connection has ended: the peer stopped, or a load balancer or firewall on \
                 the way closed it ({text})"
            ),
            Code::Unimplemented => format!("{} ({text})", diagnosis::NOT_KDS),
            _ => text,
        })
    }
}

type Incoming = Result<Bytes, LinkError>;

/// A stream of sync.
pub(super) struct Wire {
    tx: mpsc::Sender<Bytes>,
    rx: mpsc::Receiver<Incoming>,
    pub activity: Activity,
    /// The size of the largest message that was sent.
    largest: AtomicUsize,
    _reader: AbortOnDropHandle<()>,
}

async fn read(
    opened: impl Future<Output = Result<Messages, Status>>,
    silence: Duration,
    activity: &Activity,
    to: &mpsc::Sender<Incoming>,
) -> Result<(), LinkError> {
    let silent = |silence: Duration| {
        LinkError(format!(
            "the other side has sent nothing for {silence:?}: it is down, or the network drops \
             its packets"
        ))
    };
    let opening = silence.max(OPENING_SILENCE);
    let mut messages = activity
        .unless_silent(opening, opened)
        .await
        .ok_or_else(|| silent(opening))??;
    while let Some(message) = activity
        .unless_silent(silence, messages.message())
        .await
        .ok_or_else(|| silent(silence))??
    {
        if !message.is_empty() && to.send(Ok(message)).await.is_err() {
            break;
        }
    }
    Ok(())
}

async fn beat(tx: mpsc::Sender<Bytes>) -> Result<(), LinkError> {
    loop {
        tokio::time::sleep(HEARTBEAT).await;
        tx.try_send(Bytes::new()).ok();
    }
}

impl Wire {
    /// Messages can be sent before the stream is `opened`: Kuma sends its headers with its first
    /// response.
    pub fn new(
        protocol: Protocol,
        activity: Activity,
        tx: mpsc::Sender<Bytes>,
        opened: impl Future<Output = Result<Messages, Status>> + Send + 'static,
    ) -> Wire {
        let (to, rx) = mpsc::channel(INCOMING);
        let beats = tx.clone();
        let has_heartbeats = protocol == Protocol::Ikada;
        let watched = activity.clone();
        let reader = tokio::spawn(async move {
            let ended = tokio::select! {
                ended = read(opened, if has_heartbeats { SILENCE } else { Duration::MAX }, &watched, &to) => ended,
                never = beat(beats), if has_heartbeats => never,
            };
            if let Err(why) = ended {
                to.send(Err(why)).await.ok();
            }
        });
        Wire {
            tx,
            rx,
            activity,
            largest: AtomicUsize::new(0),
            _reader: AbortOnDropHandle::new(reader),
        }
    }

    /// May be dropped and called again.
    pub async fn message(&mut self) -> Incoming {
        self.rx
            .recv()
            .await
            .unwrap_or_else(|| Err("the other side has closed the connection".into()))
    }

    /// Of a stream that is closed, [`Wire::message`] tells why.
    pub async fn send(&self, message: Bytes, patience: Duration) -> Result<(), LinkError> {
        let largest = self.largest.fetch_max(message.len(), Ordering::Relaxed);
        let patience = patience + transfer_time(largest);
        timeout(patience, self.tx.send(message))
            .await
            .map(drop)
            .map_err(|_| LinkError(format!("the other side has read nothing for {patience:?}")))
    }
}
