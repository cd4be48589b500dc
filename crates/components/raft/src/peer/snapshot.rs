//! Snapshots between nodes, as records: the receiver writes them into its own snapshot store under
//! its own identity, and has read every one before it counts. Both sides hold one batch of records
//! at a time.

use super::{
    client::{Conn, PeerError},
    convert::{self, Malformed},
    proto::{self, peer_client::PeerClient, snapshot_part::Part},
    transfer::{ReceiveProgress, request_reports},
};
use crate::{
    record::{self, WorldBuilder},
    store::RaftStore,
    types::{LogId, Position, log_id, mark},
};
use bytes::Bytes;
use futures::{Stream, StreamExt};
use ikada_store::{Mark, SnapshotMeta, SnapshotReader, SnapshotStore, StoreError};
use ikada_world::World;
use std::{
    io,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

/// A batch is sent when it has this many bytes.
const BATCH_BYTES: usize = 256 << 10;
/// Batches that wait for the disk.
const QUEUE: usize = 2;
/// The slowest pace at which a node is expected to sync and install what it has received.
const INSTALLED_BYTES_PER_SECOND: u64 = 256 << 10;

pub(crate) const STALLED: &str =
    "the transfer of a snapshot has made no progress for raft.snapshotDeadline, and starts over";

/// Reads one batch, and says whether it is the last.
fn read_batch(reader: &mut SnapshotReader) -> Result<(Vec<Bytes>, bool), StoreError> {
    let mut records = Vec::new();
    let mut size = 0;
    while size < BATCH_BYTES {
        let Some(record) = reader.next_record()? else {
            return Ok((records, true));
        };
        size += record.len();
        records.push(Bytes::from(record));
    }
    Ok((records, false))
}

/// Where the records of a snapshot come from.
pub(crate) enum Records {
    /// Whether it is read off the runtime.
    File(SnapshotReader, bool),
    Memory(mpsc::Receiver<Result<Vec<Bytes>, StoreError>>),
}

impl Records {
    /// Those of a world, as a file would have them.
    pub(crate) fn of(world: Arc<World>) -> Records {
        let (batches, queue) = mpsc::channel(QUEUE);
        tokio::spawn(async move {
            let mut batch = Vec::new();
            let mut size = 0;
            for encoded in record::encode_world(&world) {
                let next = match encoded {
                    Ok(record) => {
                        size += record.len();
                        batch.push(Bytes::from(record));
                        (size >= BATCH_BYTES).then(|| Ok(std::mem::take(&mut batch)))
                    }
                    Err(e) => Some(Err(StoreError::Invalid(e.to_string()))),
                };
                if let Some(next) = next {
                    size = 0;
                    let over = next.is_err();
                    if batches.send(next).await.is_err() || over {
                        return;
                    }
                }
            }
            batches.send(Ok(batch)).await.ok();
        });
        Records::Memory(queue)
    }

    /// The next batch, and whether it is the last. `None` when the runtime ends.
    async fn next(self) -> Option<(Records, Result<(Vec<Bytes>, bool), StoreError>)> {
        match self {
            Records::File(mut reader, blocking) => {
                let read = move || {
                    let batch = read_batch(&mut reader);
                    (Records::File(reader, blocking), batch)
                };
                if blocking {
                    tokio::task::spawn_blocking(read).await.ok()
                } else {
                    Some(read())
                }
            }
            Records::Memory(mut queue) => {
                let batch = queue.recv().await.transpose();
                let batch = batch.map(|batch| {
                    batch.map_or_else(|| (Vec::new(), true), |records| (records, false))
                });
                Some((Records::Memory(queue), batch))
            }
        }
    }
}

/// The messages of a snapshot. It ends early when its records cannot be read; the reason is left in
/// `failed`.
pub(crate) fn parts(
    header: proto::SnapshotHeader,
    records: Records,
    failed: Arc<parking_lot::Mutex<Option<StoreError>>>,
) -> impl Stream<Item = proto::SnapshotPart> + Send + 'static {
    enum Next {
        Header(proto::SnapshotHeader, Records),
        Records(Records, u64),
        End(u64),
        Done,
    }
    futures::stream::unfold(Next::Header(header, records), move |next| {
        let failed = failed.clone();
        async move {
            let (part, next) = match next {
                Next::Header(header, records) => (Part::Header(header), Next::Records(records, 0)),
                Next::Records(records, sent) => match records.next().await? {
                    (rest, Ok((records, last))) => {
                        let sent = sent + records.len() as u64;
                        let next = if last {
                            Next::End(sent)
                        } else {
                            Next::Records(rest, sent)
                        };
                        (Part::Records(proto::SnapshotRecords { records }), next)
                    }
                    (_, Err(e)) => {
                        *failed.lock() = Some(e);
                        return None;
                    }
                },
                Next::End(records) => (Part::End(proto::SnapshotEnd { records }), Next::Done),
                Next::Done => return None,
            };
            Some((proto::SnapshotPart { part: Some(part) }, next))
        }
    })
}

/// Sends a snapshot, and gives up when it makes no progress for `limit`.
pub(crate) async fn send(
    mut client: PeerClient<Conn>,
    conn: Conn,
    parts: impl Stream<Item = proto::SnapshotPart> + Send + 'static,
    limit: Duration,
) -> Result<proto::SnapshotResponse, PeerError> {
    /// No ping ends this connection if it dies, so the next transfer must not find it.
    struct EndOnDrop(Conn);
    impl Drop for EndOnDrop {
        fn drop(&mut self) {
            self.0.end();
        }
    }
    let conn = EndOnDrop(conn);

    let mut reports = request_reports(&conn.0);
    let mut answer = std::pin::pin!(client.install_snapshot(parts));
    loop {
        tokio::select! {
            biased;
            answer = answer.as_mut() => return Ok(answer?.into_inner()),
            _ = reports.next() => {}
            () = tokio::time::sleep(limit) => return Err(PeerError::Timeout(limit)),
        }
    }
}

/// The receiving end of one transfer.
pub(crate) struct InboundTransfer {
    progress: Arc<ReceiveProgress>,
    /// `raft.snapshotDeadline`.
    limit: Duration,
    replaced: CancellationToken,
}

/// The latest transfer to this node, while it runs.
pub(crate) type LatestTransfer = parking_lot::Mutex<Weak<InboundTransfer>>;

impl InboundTransfer {
    pub(crate) fn new(store: &RaftStore, progress: Arc<ReceiveProgress>) -> Arc<InboundTransfer> {
        let limit = Duration::from_millis(store.raft.config().install_snapshot_timeout);
        // The transfer is to end before its connection does, because it logs the reason.
        progress.allow_silence(limit.saturating_mul(2));
        Arc::new(InboundTransfer {
            progress,
            limit,
            replaced: CancellationToken::new(),
        })
    }

    /// Ends an earlier transfer, whose sender has given up or no longer leads.
    pub(crate) fn replace_earlier(self: &Arc<Self>, latest: &LatestTransfer) {
        let earlier = std::mem::replace(&mut *latest.lock(), Arc::downgrade(self));
        if let Some(earlier) = earlier.upgrade() {
            earlier.replaced.cancel();
        }
    }

    pub(crate) async fn next_part(
        &self,
        input: &mut Streaming<proto::SnapshotPart>,
    ) -> Result<Option<Part>, Status> {
        tokio::select! {
            biased;
            () = self.replaced.cancelled() => Err(Status::aborted("a later transfer has begun")),
            message = input.message() => Ok(message?.and_then(|message| message.part)),
            () = self.progress.stalled(self.limit) => {
                tracing::warn!(limit = ?self.limit, "{STALLED}");
                Err(Status::deadline_exceeded(STALLED))
            }
        }
    }

    /// Keeps the sender waiting for a step of the install, for longer the larger the snapshot is.
    pub(crate) async fn install<T>(&self, step: impl Future<Output = T>) -> T {
        let expected = Duration::from_secs(self.progress.bytes() / INSTALLED_BYTES_PER_SECOND);
        self.progress.report_during(expected, step).await
    }
}

impl RaftStore {
    /// How much has arrived of the snapshot that this node is receiving.
    pub fn snapshot_bytes_received(&self) -> Option<u64> {
        let transfer = self.inbound_snapshot.lock().upgrade()?;
        Some(transfer.progress.bytes())
    }
}

/// What a snapshot on its way says of itself.
pub(crate) struct Announced {
    pub term: u64,
    pub leader: u64,
    pub last_log: LogId,
    pub meta: Bytes,
}

pub(crate) fn announced(header: proto::SnapshotHeader) -> Result<Announced, Malformed> {
    let last_log = convert::from_log_id(header.last_log)?.ok_or("the snapshot has no position")?;
    if mark(&last_log).term > header.term {
        return Err(format!(
            "the snapshot at {} is of a later term than its leader's, {}",
            mark(&last_log),
            header.term
        ));
    }
    Ok(Announced {
        term: header.term,
        leader: header.leader,
        last_log,
        meta: header.meta,
    })
}

/// What the receiver of a snapshot is told.
enum Arrived {
    Records(Vec<Bytes>),
    /// That was all: so many records.
    End(u64),
}

/// A snapshot that arrives. Dropped before it ends, it leaves nothing behind.
pub(crate) struct Incoming {
    parts: mpsc::Sender<Arrived>,
    done: tokio::task::JoinHandle<io::Result<Position>>,
}

impl Incoming {
    pub(crate) fn start(
        snapshots: Arc<SnapshotStore>,
        meta: SnapshotMeta,
        blocking: bool,
    ) -> Incoming {
        let (parts, queue) = mpsc::channel(QUEUE);
        let work = receive(snapshots, meta, queue);
        let done = if blocking {
            let runtime = tokio::runtime::Handle::current();
            tokio::task::spawn_blocking(move || runtime.block_on(work))
        } else {
            tokio::spawn(work)
        };
        Incoming { parts, done }
    }

    pub(crate) async fn push(&mut self, records: Vec<Bytes>) -> io::Result<()> {
        // When the writer is gone, `finish` says why.
        self.parts
            .send(Arrived::Records(records))
            .await
            .map_err(|_| io::Error::other("the snapshot cannot be written"))
    }

    /// Makes it the newest snapshot, if it is whole.
    pub(crate) async fn finish(self, records: u64) -> io::Result<Position> {
        self.parts.send(Arrived::End(records)).await.ok();
        drop(self.parts);
        self.done.await.map_err(io::Error::other)?
    }

    /// Why the writer ended early.
    pub(crate) async fn failure(self) -> io::Error {
        drop(self.parts);
        match self.done.await {
            Ok(Err(e)) => e,
            _ => io::Error::other("the snapshot ended early"),
        }
    }
}

async fn receive(
    snapshots: Arc<SnapshotStore>,
    meta: SnapshotMeta,
    mut queue: mpsc::Receiver<Arrived>,
) -> io::Result<Position> {
    let (revision, status_revision, membership) = record::decode_meta(&meta.meta)?;
    let Mark { index, .. } = meta.mark;
    let mut builder = WorldBuilder::default();
    let mut writer = snapshots.create(&meta)?;
    let mut received = 0u64;
    let cut = |what: String| io::Error::new(io::ErrorKind::InvalidData, what);
    while let Some(arrived) = queue.recv().await {
        match arrived {
            Arrived::Records(records) => {
                for record in &records {
                    builder.push(record)?;
                    writer.push(record)?;
                }
                received += records.len() as u64;
            }
            Arrived::End(expected) if expected != received => {
                return Err(cut(format!(
                    "{received} records arrived, {expected} were sent"
                )));
            }
            Arrived::End(_) => {
                let world = Arc::new(builder.build(index, revision, status_revision));
                writer.finish()?;
                return Ok(Position {
                    world,
                    last: Some(log_id(meta.mark)),
                    membership,
                });
            }
        }
    }
    Err(cut("the snapshot ended early".to_owned()))
}
