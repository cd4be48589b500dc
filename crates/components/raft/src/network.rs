//! openraft's network over the peer protocol: one [`Peer`] per node that openraft talks to.

use crate::{
    commit_notices::NoticePacer,
    patience::Patience,
    peer::{
        client::{Conn, Lane, PeerError, Peers},
        convert, proto,
        proto::peer_client::PeerClient,
        snapshot::{self, Records},
        transfer::{ProgressReports, request_reports},
    },
    standstill::Standstill,
    types::{LogId, NodeRecord, SnapshotFile, TypeConfig, Vote},
};
use futures::{Stream, StreamExt};
use ikada_store::SnapshotStore;
use openraft::{
    RPCTypes, RaftNetworkFactory, RaftNetworkV2,
    alias::SnapshotOf,
    base::{BoxFuture, BoxStream},
    error::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable},
    network::{Backoff, RPCOption},
    raft::{
        AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderError,
        TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
    },
};
use parking_lot::Mutex;
use std::{collections::VecDeque, future::Future, sync::Arc, time::Duration};
use tokio::{
    sync::{Notify, mpsc},
    time::Instant,
};
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::Streaming;

type Rpc<T> = Result<T, RPCError<TypeConfig>>;
type Answer = Rpc<AppendResult<TypeConfig>>;

/// Requests of a heartbeat stream that wait to be sent; openraft has one under way at a time.
const HEARTBEATS: usize = 4;
/// A heartbeat may take this many times its budget, and so may a new stream for it. A late answer
/// still counts, while a new connection would add to the work of a busy node. With both profiles,
/// the two waits together end within the leader's lease.
const HEARTBEAT_PATIENCE: u32 = 3;

/// Last entries of the snapshots that are on their way to other nodes: what follows them has to
/// stay in the log, or they were sent in vain.
#[derive(Default)]
pub(crate) struct Sending(Mutex<Vec<u64>>);

impl Sending {
    fn begin(self: &Arc<Self>, last: u64) -> impl Drop + Send + use<> {
        struct Ended(Arc<Sending>, u64);
        impl Drop for Ended {
            fn drop(&mut self) {
                let mut all = self.0.0.lock();
                if let Some(at) = all.iter().position(|last| *last == self.1) {
                    all.swap_remove(at);
                }
            }
        }
        self.0.lock().push(last);
        Ended(self.clone(), last)
    }

    pub(crate) fn oldest(&self) -> Option<u64> {
        self.0.lock().iter().min().copied()
    }
}

/// Makes the clients of openraft.
pub(crate) struct PeerNetwork {
    pub peers: Arc<Peers>,
    pub snapshots: Arc<SnapshotStore>,
    /// Told when a new snapshot is to be written.
    pub snapshot_due: Arc<Notify>,
    pub sending: Arc<Sending>,
    pub standstill: Arc<Standstill>,
    pub pacer: Arc<NoticePacer>,
    /// Files are read off the runtime.
    pub blocking: bool,
}

impl PeerNetwork {
    fn client(&self, target: u64, node: &NodeRecord, heartbeats: bool) -> Peer {
        self.peers.set_address(target, &node.address);
        Peer {
            peers: self.peers.clone(),
            snapshots: self.snapshots.clone(),
            snapshot_due: self.snapshot_due.clone(),
            sending: self.sending.clone(),
            standstill: self.standstill.clone(),
            pacer: self.pacer.clone(),
            blocking: self.blocking,
            node: target,
            heartbeats,
            stream: None,
            patience: Mutex::default(),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for PeerNetwork {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, node: &NodeRecord) -> Peer {
        self.client(target, node, false)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &NodeRecord) -> Peer {
        self.client(target, node, true)
    }
}

/// One node that openraft talks to.
pub(crate) struct Peer {
    peers: Arc<Peers>,
    snapshots: Arc<SnapshotStore>,
    snapshot_due: Arc<Notify>,
    sending: Arc<Sending>,
    standstill: Arc<Standstill>,
    pacer: Arc<NoticePacer>,
    blocking: bool,
    node: u64,
    /// Requests come one by one, each in a stream of openraft's of its own.
    heartbeats: bool,
    /// For heartbeats: the stream that stays open between them.
    stream: Option<HeartbeatStream>,
    /// For entries: a follower that owes an answer for longer gets a new connection.
    patience: Mutex<Patience>,
}

struct HeartbeatStream {
    requests: mpsc::Sender<proto::AppendRequest>,
    answers: Streaming<proto::AppendResponse>,
}

impl Peer {
    fn error(&self, e: PeerError, action: RPCTypes) -> RPCError<TypeConfig> {
        if let (PeerError::Refused(why), RPCTypes::AppendEntries) = (&e, action) {
            self.standstill.refused_by(self.node, why);
        }
        match e {
            // With a pause before the next attempt.
            PeerError::Unreachable(why) | PeerError::Refused(why) => {
                Unreachable::from_string(why).into()
            }
            PeerError::Timeout(timeout) => Timeout {
                action,
                id: self.peers.me().node,
                target: self.node,
                timeout,
            }
            .into(),
            PeerError::Broken(why) => NetworkError::from_string(why).into(),
        }
    }

    fn malformed(e: convert::Malformed) -> RPCError<TypeConfig> {
        NetworkError::from_string(e).into()
    }

    /// Opens a stream of appends. Everything that is sent on it ends with the answers.
    async fn open(
        &self,
        requests: impl Stream<Item = proto::AppendRequest> + Send + 'static,
        limit: Duration,
    ) -> Result<(Streaming<proto::AppendResponse>, Conn, ProgressReports), PeerError> {
        // Connecting has a limit of its own: a new connection must not be ended for the time that
        // it took.
        let (mut client, conn) = self.peers.client(self.node, Lane::Raft).await?;
        let reports = if self.heartbeats {
            futures::stream::pending().boxed()
        } else {
            request_reports(&conn)
        };
        match tokio::time::timeout(limit, client.append(requests)).await {
            Ok(answer) => Ok((answer?.into_inner(), conn, reports)),
            Err(_) => {
                conn.end();
                Err(PeerError::Timeout(limit))
            }
        }
    }

    /// One request on the stream that stays open.
    async fn heartbeat(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        limit: Duration,
    ) -> Answer {
        let limit = limit.saturating_mul(HEARTBEAT_PATIENCE);
        let prev = rpc.prev_log_id;
        let last = rpc.last_log_id();
        let request =
            convert::to_append(rpc, self.peers.target(self.node)).map_err(Self::malformed)?;
        // A stream that is not put back is closed.
        let mut stream = match self.stream.take() {
            Some(stream) => stream,
            None => {
                let (requests, queue) = mpsc::channel(HEARTBEATS);
                let queue = futures::stream::unfold(queue, |mut queue| async move {
                    queue.recv().await.map(|next| (next, queue))
                });
                let (answers, ..) = self
                    .open(queue, limit)
                    .await
                    .map_err(|e| self.error(e, RPCTypes::AppendEntries))?;
                HeartbeatStream { requests, answers }
            }
        };
        if stream.requests.send(request).await.is_err() {
            return Err(NetworkError::from_string("the stream of heartbeats ended").into());
        }
        match tokio::time::timeout(limit, stream.answers.message()).await {
            Ok(Ok(Some(answer))) => {
                let answer = appended(answer, prev, last)?;
                if answer.is_ok() {
                    self.stream = Some(stream);
                } else if let Err(AppendError::Conflict { log_id: at, .. }) = &answer {
                    // A heartbeat names the last entry that the node has confirmed.
                    tracing::warn!(
                        "node {} does not have entry {} any more, which it had confirmed: an \
                         older copy of its data directory was restored, or its disk loses what it \
                         has synced. The leader sends it the whole state again. Never restore the \
                         directory of a single member; rejoin it with an empty one",
                        self.node,
                        at.index
                    );
                }
                Ok(answer)
            }
            Ok(Ok(None)) => Err(NetworkError::from_string("the stream of heartbeats ended").into()),
            Ok(Err(status)) => Err(self.error(status.into(), RPCTypes::AppendEntries)),
            Err(_) => Err(self.error(PeerError::Timeout(limit), RPCTypes::AppendEntries)),
        }
    }

    async fn vote_on(
        &self,
        rpc: VoteRequest<TypeConfig>,
        limit: Duration,
        pre: bool,
    ) -> Rpc<VoteResponse<TypeConfig>> {
        let request = convert::to_vote_request(&rpc, self.peers.target(self.node));
        if let Err(why) = self.peers.reports.check_candidate(request.last_log) {
            tracing::debug!(%why, "this node does not ask for a vote");
            return Err(Unreachable::from_string(why).into());
        }

        let call = |mut client: PeerClient<Conn>| async move {
            if pre {
                client.pre_vote(request).await
            } else {
                client.vote(request).await
            }
        };
        let answer = self
            .peers
            .call(self.node, Lane::Raft, limit, call)
            .await
            .map_err(|e| self.error(e, RPCTypes::Vote))?;
        convert::from_vote_response(answer).map_err(Self::malformed)
    }
}

/// An answer to a request for the entries after `prev` up to `last`. What matched is what was sent,
/// whatever the peer says.
fn appended(answer: proto::AppendResponse, prev: Option<LogId>, last: Option<LogId>) -> Answer {
    use proto::append_response::Result as Said;
    match (answer.result, prev) {
        (Some(Said::Matched(_)), _) => Ok(Ok(last)),
        (Some(Said::Conflict(_)), Some(prev)) => Ok(Err(AppendError::Conflict {
            log_id: prev,
            hint: None,
        })),
        (Some(Said::Outvoted(ballot)), _) => Ok(Err(AppendError::HigherVote(
            convert::from_ballot(Some(ballot)).map_err(Peer::malformed)?,
        ))),
        _ => Err(NetworkError::from_string("the peer sent an invalid response").into()),
    }
}

/// A request on its way.
struct Sent {
    prev: Option<LogId>,
    last: Option<LogId>,
    at: Instant,
}

/// The answers of a pipelined stream.
struct Answers<'a> {
    stream: Streaming<proto::AppendResponse>,
    sent: Arc<Mutex<VecDeque<Sent>>>,
    conn: Conn,
    node: u64,
    patience: &'a Mutex<Patience>,
    /// Of one append.
    budget: Duration,
    reports: ProgressReports,
    /// The last report. It restarts the wait, which keeps its length.
    progressed: Instant,
    /// The last answer: a request that stood behind others is late only from then on.
    heard: Instant,
    timer: std::pin::Pin<Box<tokio::time::Sleep>>,
    /// The requests end with the answers: openraft waits for them before it starts another stream.
    _requests: DropGuard,
    over: bool,
}

impl Answers<'_> {
    async fn next(&mut self) -> Result<Option<AppendResult<TypeConfig>>, PeerError> {
        loop {
            tokio::select! {
                biased;
                answer = self.stream.message() => {
                    let Some(answer) = answer? else { return Ok(None) };
                    let Some(sent) = self.sent.lock().pop_front() else {
                        return Err(PeerError::Broken("the peer sent an unexpected response".to_owned()));
                    };
                    self.heard = Instant::now();
                    self.patience.lock().answered(sent.at, self.budget);
                    return match appended(answer, sent.prev, sent.last) {
                        Ok(answer) => Ok(Some(answer)),
                        Err(e) => Err(PeerError::Broken(e.to_string())),
                    };
                }
                _ = self.reports.next() => self.progressed = Instant::now(),
                () = self.timer.as_mut() => {
                    let oldest = self.sent.lock().front().map(|s| s.at);
                    // An idle stream has no timeout, and openraft opens no other until it ends.
                    if oldest.is_none() && self.conn.has_ended() {
                        return Err(PeerError::Broken("the connection was given up".to_owned()));
                    }
                    let now = Instant::now();
                    let since = oldest.unwrap_or(now).max(self.heard);
                    let limit = self.patience.lock().limit(since, self.budget);
                    let due = since.max(self.progressed) + limit;
                    if due <= now {
                        self.patience.lock().ran_out(self.node, limit);
                        self.conn.end();
                        return Err(PeerError::Timeout(limit));
                    }
                    // The next request may have less time than this one.
                    self.timer.as_mut().reset(due.min(now + Patience::first(self.budget)));
                }
            }
        }
    }
}

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Answer {
        self.heartbeat(rpc, option.soft_ttl()).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Rpc<BoxStream<'s, Answer>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        let limit = option.soft_ttl();
        if self.heartbeats {
            let answers =
                futures::stream::unfold((Some(self), input), move |(peer, mut input)| async move {
                    let peer = peer?;
                    let rpc = input.next().await?;
                    let answer = peer.heartbeat(rpc, limit).await;
                    let going_on = matches!(answer, Ok(Ok(_)));
                    Some((answer, (going_on.then_some(peer), input)))
                });
            return Box::pin(async move { Ok(Box::pin(answers) as BoxStream<'s, Answer>) });
        }
        Box::pin(async move {
            // openraft pauses within its stream of requests when a peer does not answer; who fails
            // before asking for one does so at once again, for ever.
            let Some(first) = input.next().await else {
                return Ok(Box::pin(futures::stream::empty()) as BoxStream<'s, Answer>);
            };
            let input = futures::stream::iter([first]).chain(self.pacer.pace(input));
            let sent = Arc::new(Mutex::new(VecDeque::new()));
            let stop = CancellationToken::new();
            let guard = stop.clone().drop_guard();
            let mut target = self.peers.target(self.node);
            let queue = sent.clone();
            let unsendable = stop.clone();
            let requests = input
                .take_until(stop.cancelled_owned())
                .filter_map(move |rpc| {
                    queue.lock().push_back(Sent {
                        prev: rpc.prev_log_id,
                        last: rpc.last_log_id(),
                        at: Instant::now(),
                    });
                    let request = convert::to_append(rpc, target.take());
                    if let Err(e) = &request {
                        tracing::error!("an entry of this node's log cannot be sent: {e}");
                        unsendable.cancel();
                    }
                    futures::future::ready(request.ok())
                });
            let wait = self.patience.lock().limit(Instant::now(), limit);
            let (stream, conn, reports) = self.open(requests, wait).await.map_err(|e| {
                if matches!(e, PeerError::Timeout(_)) {
                    self.patience.lock().ran_out(self.node, wait);
                }
                self.error(e, RPCTypes::AppendEntries)
            })?;
            let timer = Box::pin(tokio::time::sleep(limit));
            let peer = &*self;
            let answers = Answers {
                stream,
                sent,
                conn,
                node: peer.node,
                patience: &peer.patience,
                budget: limit,
                reports,
                progressed: Instant::now(),
                heard: Instant::now(),
                timer,
                _requests: guard,
                over: false,
            };
            let answers = futures::stream::unfold(answers, move |mut answers| async move {
                if answers.over {
                    return None;
                }
                match answers.next().await {
                    Ok(None) => None,
                    Ok(Some(answer)) => {
                        answers.over = answer.is_err();
                        if !answers.over {
                            peer.standstill.taken_by(peer.node);
                        }
                        Some((Ok(answer), answers))
                    }
                    Err(e) => {
                        answers.over = true;
                        Some((Err(peer.error(e, RPCTypes::AppendEntries)), answers))
                    }
                }
            });
            Ok(Box::pin(answers) as BoxStream<'s, Answer>)
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Rpc<VoteResponse<TypeConfig>> {
        self.vote_on(rpc, option.soft_ttl(), false).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Rpc<VoteResponse<TypeConfig>> {
        self.vote_on(rpc, option.soft_ttl(), true).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<TypeConfig, SnapshotFile>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let network = |e: &dyn std::fmt::Display| NetworkError::<TypeConfig>::from_string(e);
        let SnapshotFile {
            meta: stored,
            memory,
            ..
        } = snapshot.snapshot;
        let header = proto::SnapshotHeader {
            target: self.peers.target(self.node),
            term: vote.leader_id.term,
            leader: vote.leader_id.voted_for,
            last_log: snapshot.meta.last_log_id.as_ref().map(convert::to_log_id),
            meta: stored.meta.into(),
        };
        // openraft comes again and again for a node that is away: no file is opened for it, and no
        // line logged.
        let (client, conn) = self
            .peers
            .client(self.node, Lane::Snapshot)
            .await
            .map_err(|e| self.error(e, RPCTypes::InstallSnapshot))?;
        // It may have been replaced by a newer one; openraft comes again with that.
        let records = match memory {
            Some(world) => Records::of(world),
            None => self
                .snapshots
                .read(stored.mark)
                .map(|reader| Records::File(reader, self.blocking))
                .map_err(|e| network(&e))?,
        };
        let _sending = self.sending.begin(stored.mark.index);
        let failed = Arc::new(Mutex::new(None));
        let parts = snapshot::parts(header, records, failed.clone());
        tracing::info!(
            "sending the snapshot at {} to node {}",
            stored.mark,
            self.node
        );
        let stop = CancellationToken::new();
        let _guard = stop.clone().drop_guard();
        let parts = parts.take_until(stop.cancelled_owned());
        let answer = tokio::select! {
            answer = snapshot::send(client, conn, parts, option.hard_ttl()) => answer,
            closed = cancel => return Err(closed.into()),
        };
        if let Some(e) = failed.lock().take() {
            if e.is_unreadable() {
                self.snapshots.forget(stored.mark, &e);
                self.snapshot_due.notify_one();
            } else {
                tracing::error!("cannot send a snapshot: {e}");
            }
            return Err(network(&e).into());
        }
        let answer = answer.map_err(|e| {
            let node = self.node;
            let at = stored.mark;
            if let PeerError::Timeout(limit) = e {
                tracing::warn!(node, %at, ?limit, "{}", snapshot::STALLED);
            } else {
                tracing::warn!(node, %at, error = %e, "the transfer of a snapshot has failed");
            }
            self.error(e, RPCTypes::InstallSnapshot)
        })?;
        let vote = convert::from_ballot(answer.ballot).map_err(Self::malformed)?;
        Ok(SnapshotResponse::new(vote))
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Rpc<TransferLeaderResponse<TypeConfig>> {
        let request = proto::TransferLeaderRequest {
            target: self.peers.target(self.node),
            term: req.from_leader().leader_id.term,
            leader: req.from_leader().leader_id.voted_for,
            to: *req.to_node_id(),
            last_log: req.last_log_id().map(convert::to_log_id),
        };
        let call =
            |mut client: PeerClient<Conn>| async move { client.transfer_leader(request).await };
        let answer = self
            .peers
            .call(self.node, Lane::Raft, option.soft_ttl(), call)
            .await
            .map_err(|e| self.error(e, RPCTypes::TransferLeader))?;
        if answer.refused.is_empty() {
            return Ok(Ok(()));
        }
        tracing::warn!("node {} does not take over: {}", self.node, answer.refused);
        Ok(Err(TransferLeaderError::LogNotFlushed {
            expected: req.last_log_id().copied(),
            actual: None,
        }))
    }

    fn backoff(&self) -> Option<Backoff> {
        // A peer that is away is tried this often; its connection has pauses of its own.
        Some(Backoff::new(std::iter::repeat(Duration::from_millis(100))))
    }
}
