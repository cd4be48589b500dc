//! What a node answers its peers.

use super::{
    MAX_MESSAGE,
    convert::{self, Malformed},
    proto::{self, peer_server, snapshot_part::Part},
    snapshot::{self, Announced, InboundTransfer, Incoming},
    transfer::ReceiveProgress,
};
use crate::{
    connection::PeerIdentity,
    forward::{MAX_FORWARDED, Written},
    store::RaftStore,
    types::{LogId, SnapshotFile, TypeConfig, Vote, mark},
};
use async_trait::async_trait;
use futures::{Stream, StreamExt, stream::BoxStream};
use ikada_send_sync::SendSync;
use ikada_store::{Mark, SnapshotMeta};
use openraft::{
    EntryPayload, Snapshot,
    async_runtime::watch::WatchReceiver,
    raft::{AppendEntriesRequest, AppendError, TransferLeaderRequest},
};
use parking_lot::Mutex;
use std::{
    pin::Pin,
    sync::{Arc, Weak},
    time::Duration,
};
use tonic::{Request, Response, Status, Streaming, service::Routes};

/// Time for Raft to answer a vote, or for the log to sync.
const ANSWER_DEADLINE: Duration = Duration::from_secs(10);

/// Pause before the log is asked again for entries that are on their way to it.
const KEPT_RETRY: Duration = Duration::from_millis(10);

/// The peer service of one node. It does not keep the store alive.
#[derive(Clone, SendSync)]
pub(crate) struct Service {
    store: Weak<RaftStore>,
}

/// The routes of a store.
pub(crate) fn routes(store: &Arc<RaftStore>) -> Routes {
    let service = Service {
        store: Arc::downgrade(store),
    };
    Routes::new(
        peer_server::PeerServer::new(service)
            .max_decoding_message_size(MAX_MESSAGE)
            .max_encoding_message_size(MAX_MESSAGE),
    )
}

fn refused(why: Malformed) -> Status {
    Status::invalid_argument(why)
}

fn stopped(e: impl std::fmt::Display) -> Status {
    Status::unavailable(e.to_string())
}

impl Service {
    fn store(&self) -> Result<Arc<RaftStore>, Status> {
        let store = self
            .store
            .upgrade()
            .ok_or_else(|| stopped("the store is closed"))?;
        match store.refusal() {
            // Nothing was done: whoever asks may go elsewhere.
            Some(e) => Err(Status::failed_precondition(e.to_string())),
            None => Ok(store),
        }
    }

    /// The store, and who asks: a node that proved its identity and means this one.
    fn open<T>(
        &self,
        request: &Request<T>,
        target: Option<&proto::Target>,
    ) -> Result<(Arc<RaftStore>, u64), Status> {
        let store = self.store()?;
        let peer = peer(request)?;
        convert::check_target(target, store.identity).map_err(Status::failed_precondition)?;
        Ok((store, peer))
    }

    /// The same for what only members may ask.
    fn open_for_member<T>(
        &self,
        request: &Request<T>,
        target: Option<&proto::Target>,
    ) -> Result<Arc<RaftStore>, Status> {
        let (store, peer) = self.open(request, target)?;
        let metrics = store.raft.server_metrics();
        // Who asks a follower is told so; who may ask the leader, the leader knows.
        let member = metrics
            .borrow_watched()
            .membership_config
            .nodes()
            .any(|(id, _)| *id == peer);
        if member || !store.leads() {
            Ok(store)
        } else {
            Err(Status::permission_denied(format!(
                "node {peer} is not a member of the cluster"
            )))
        }
    }
}

fn peer<T>(request: &Request<T>) -> Result<u64, Status> {
    let identity = request.extensions().get::<PeerIdentity>();
    identity.map(|p| p.node).ok_or_else(|| {
        Status::unauthenticated("the connection has not proved which node it belongs to")
    })
}

/// A node speaks for itself only.
fn speaks_for_itself(peer: u64, claimed: u64) -> Result<(), Status> {
    if peer == claimed {
        Ok(())
    } else {
        Err(Status::permission_denied(format!(
            "node {peer} speaks as node {claimed}"
        )))
    }
}

fn check_candidate(store: &RaftStore, request: &proto::VoteRequest) -> Result<(), Status> {
    let checked = store.peers.reports.check_candidate(request.last_log);
    checked.map_err(|why| Status::failed_precondition(why.to_string()))
}

async fn in_time<T, E: std::fmt::Display>(
    answer: impl Future<Output = Result<T, E>>,
) -> Result<T, Status> {
    match tokio::time::timeout(ANSWER_DEADLINE, answer).await {
        Ok(answer) => answer.map_err(stopped),
        Err(_) => Err(Status::deadline_exceeded("no answer from Raft in time")),
    }
}

/// What ended a stream of appends, for its last message.
type Ended = Arc<Mutex<Option<Status>>>;

/// The checked requests of a stream. It ends at the first that is not acceptable.
fn requests(
    store: &Arc<RaftStore>,
    peer: u64,
    input: Streaming<proto::AppendRequest>,
    ended: Ended,
) -> impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + 'static {
    let me = store.identity;
    let standstill = store.standstill.clone();
    let mut known = false;
    let input = input.map(move |message| {
        let request = message?;
        if !known {
            convert::check_target(request.target.as_ref(), me)
                .map_err(Status::failed_precondition)?;
            known = true;
        }
        speaks_for_itself(peer, request.leader)?;
        let request = convert::from_append(request).map_err(|why| {
            standstill.refusing(peer, &why);
            refused(why)
        })?;
        if !request.entries.is_empty() {
            standstill.taken_by(me.node);
        }
        Ok(request)
    });
    let store = Arc::downgrade(store);
    let input = input.then(
        move |checked: Result<AppendEntriesRequest<TypeConfig>, Status>| {
            let store = store.clone();
            async move {
                let mut request = checked?;
                with_room(&store, &mut request).await?;
                Ok(request)
            }
        },
    );
    input.scan((), move |(), checked: Result<_, Status>| {
        futures::future::ready(match checked {
            Ok(request) => Some(request),
            Err(status) => {
                *ended.lock() = Some(status);
                None
            }
        })
    })
}

/// Refuses entries that the disk has no room for. Heartbeats, and the few bytes of a new leader's
/// first entry, are taken all the same.
async fn with_room(
    store: &Weak<RaftStore>,
    request: &mut AppendEntriesRequest<TypeConfig>,
) -> Result<(), Status> {
    let commands = request
        .entries
        .iter_mut()
        .filter_map(|entry| match &mut entry.payload {
            EntryPayload::Normal(proposal) => Some(proposal),
            _ => None,
        });
    let mut commands: Vec<_> = commands.collect();
    if commands.is_empty() {
        return Ok(());
    }
    let store = store
        .upgrade()
        .ok_or_else(|| stopped("the store is closed"))?;
    for proposal in &mut commands {
        let promise = store
            .room_for(proposal.bytes.len())
            .await
            .map_err(|error| Status::failed_precondition(error.to_string()))?;
        proposal.promise = Some(Arc::new(promise));
    }
    Ok(())
}

fn answer(result: Result<Option<LogId>, AppendError<TypeConfig>>) -> proto::AppendResponse {
    use proto::append_response::Result as Said;
    let said = match result {
        Ok(_) => Said::Matched(true),
        Err(AppendError::Conflict { .. }) => Said::Conflict(true),
        Err(AppendError::HigherVote(vote)) => Said::Outvoted(convert::to_ballot(&vote)),
    };
    proto::AppendResponse { result: Some(said) }
}

/// Passes appends to Raft, and returns one response for each.
///
/// The response to a heartbeat waits until the entries before it are synced. openraft would answer
/// at once, and the leader would take a follower whose disk hangs for healthy.
fn responses(
    store: &Arc<RaftStore>,
    requests: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + 'static,
) -> BoxStream<'static, Result<proto::AppendResponse, Status>> {
    // Raft limits the requests that have no response yet, and with them this queue.
    let (sender, mut syncs) = tokio::sync::mpsc::unbounded_channel();
    let weak = Arc::downgrade(store);
    let requests = requests.inspect(move |request| {
        let store = weak.upgrade().filter(|_| request.entries.is_empty());
        let sync = store.and_then(|store| store.log.lock().as_ref()?.synced());
        sender.send(sync).ok();
    });
    let responses = store.raft.stream_append(requests).then(move |result| {
        let sync = syncs.try_recv().ok().flatten();
        async move {
            if let (Ok(Ok(_)), Some(sync)) = (&result, sync) {
                sync.await;
            }
            result.map(answer).map_err(stopped)
        }
    });
    responses.boxed()
}

#[async_trait]
impl peer_server::Peer for Service {
    type AppendStream = Pin<Box<dyn Stream<Item = Result<proto::AppendResponse, Status>> + Send>>;

    async fn append(
        &self,
        request: Request<Streaming<proto::AppendRequest>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        let store = self.store()?;
        let peer = peer(&request)?;
        let ended = Ended::default();
        let requests = requests(&store, peer, request.into_inner(), ended.clone());
        let answers = responses(&store, requests);
        let last = futures::stream::once(async move { ended.lock().take() })
            .filter_map(|status| futures::future::ready(status.map(Err)));
        Ok(Response::new(Box::pin(answers.chain(last))))
    }

    async fn vote(
        &self,
        request: Request<proto::VoteRequest>,
    ) -> Result<Response<proto::VoteResponse>, Status> {
        let (store, peer) = self.open(&request, request.get_ref().target.as_ref())?;
        speaks_for_itself(peer, request.get_ref().candidate)?;
        check_candidate(&store, request.get_ref())?;
        let own_vote = store.raft.server_metrics().borrow_watched().vote;
        let rpc = convert::from_vote_request(request.into_inner(), own_vote).map_err(refused)?;
        Ok(Response::new(convert::to_vote_response(
            &in_time(store.raft.vote(rpc)).await?,
        )))
    }

    async fn pre_vote(
        &self,
        request: Request<proto::VoteRequest>,
    ) -> Result<Response<proto::VoteResponse>, Status> {
        let (store, peer) = self.open(&request, request.get_ref().target.as_ref())?;
        speaks_for_itself(peer, request.get_ref().candidate)?;
        check_candidate(&store, request.get_ref())?;
        let own_vote = store.raft.server_metrics().borrow_watched().vote;
        let rpc = convert::from_vote_request(request.into_inner(), own_vote).map_err(refused)?;
        Ok(Response::new(convert::to_vote_response(
            &in_time(store.raft.pre_vote(rpc)).await?,
        )))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<proto::SnapshotPart>>,
    ) -> Result<Response<proto::SnapshotResponse>, Status> {
        let store = self.store()?;
        let peer = peer(&request)?;
        let progress = request.extensions().get::<Arc<ReceiveProgress>>().cloned();
        let progress = progress.ok_or_else(|| Status::internal("the connection is not counted"))?;
        let transfer = InboundTransfer::new(&store, progress);
        let vote = install(&store, peer, &transfer, request.into_inner()).await?;
        Ok(Response::new(proto::SnapshotResponse {
            ballot: Some(vote),
        }))
    }

    async fn transfer_leader(
        &self,
        request: Request<proto::TransferLeaderRequest>,
    ) -> Result<Response<proto::TransferLeaderResponse>, Status> {
        let (store, peer) = self.open(&request, request.get_ref().target.as_ref())?;
        let request = request.into_inner();
        speaks_for_itself(peer, request.leader)?;
        let from = convert::leader_vote(request.term, request.leader).map_err(refused)?;
        let last_log = convert::from_log_id(request.last_log).map_err(refused)?;
        let done = in_time(
            store
                .raft
                .handle_transfer_leader(TransferLeaderRequest::new(from, request.to, last_log)),
        )
        .await?;
        Ok(Response::new(proto::TransferLeaderResponse {
            refused: done.err().map(|e| e.to_string()).unwrap_or_default(),
        }))
    }

    async fn propose(
        &self,
        request: Request<proto::ProposeRequest>,
    ) -> Result<Response<proto::ProposeResponse>, Status> {
        let store = self.open_for_member(&request, request.get_ref().target.as_ref())?;
        let commands = request.into_inner().commands;
        if commands.len() > MAX_FORWARDED {
            return Err(refused(format!(
                "{} commands in one message, the limit is {MAX_FORWARDED}",
                commands.len()
            )));
        }
        let outcomes = store.write_forwarded(commands).await;
        Ok(Response::new(proto::ProposeResponse {
            outcomes: outcomes.iter().map(Written::to_message).collect(),
        }))
    }

    async fn read_index(
        &self,
        request: Request<proto::ReadIndexRequest>,
    ) -> Result<Response<proto::ReadIndexResponse>, Status> {
        use proto::read_index_response::Result as Said;
        let store = self.open_for_member(&request, request.get_ref().target.as_ref())?;
        let said = if store.leads() {
            match store.reads.confirm().await {
                Ok(index) => {
                    store.pacer.note_awaited(index);
                    Said::Index(index)
                }
                Err(why) => Said::Unavailable(why.to_string()),
            }
        } else {
            Said::NotLeader(store.leader().unwrap_or(0))
        };
        Ok(Response::new(proto::ReadIndexResponse {
            result: Some(said),
        }))
    }

    async fn ping(
        &self,
        request: Request<proto::PingRequest>,
    ) -> Result<Response<proto::PingResponse>, Status> {
        let (store, peer) = self.open(&request, request.get_ref().target.as_ref())?;
        store.peers.reports.note_call(peer);
        let capabilities = if request.get_ref().wants_capabilities {
            store.capabilities().names()
        } else {
            Vec::new()
        };
        Ok(Response::new(proto::PingResponse {
            capabilities,
            report: Some(store.own_report()),
        }))
    }
}

/// Receives a snapshot and installs it. Gives the vote of this node.
async fn install(
    store: &Arc<RaftStore>,
    peer: u64,
    transfer: &Arc<InboundTransfer>,
    mut input: Streaming<proto::SnapshotPart>,
) -> Result<proto::Ballot, Status> {
    let Some(Part::Header(header)) = transfer.next_part(&mut input).await? else {
        return Err(refused("a snapshot begins with its description".to_owned()));
    };
    convert::check_target(header.target.as_ref(), store.identity)
        .map_err(Status::failed_precondition)?;
    speaks_for_itself(peer, header.leader)?;
    let announced = snapshot::announced(header).map_err(refused)?;
    let vote = convert::leader_vote(announced.term, announced.leader).map_err(refused)?;
    let at = mark(&announced.last_log);
    let (mine, _) = vote_and_committed(store);
    if mine > vote {
        return Ok(convert::to_ballot(&mine));
    }
    transfer.replace_earlier(&store.inbound_snapshot);

    // One at a time, and not beside one that this node makes: both would write the same file.
    let turn = store.snapshot_turn.lock().await;
    let (mine, committed) = vote_and_committed(store);
    if mine > vote {
        return Ok(convert::to_ballot(&mine));
    }
    let mine = if is_needed(at, committed)? {
        receive(store, &announced, transfer, input).await?
    } else {
        mine
    };
    drop(turn);
    if mine <= vote {
        // Whichever way it went: Raft does not install what it found to be committed meanwhile, and
        // then its log may not have it yet.
        kept(store, at).await?;
    }
    Ok(convert::to_ballot(&mine))
}

/// Receives what was announced and installs it, unless it is committed here by then. Gives the vote
/// of this node.
async fn receive(
    store: &Arc<RaftStore>,
    announced: &Announced,
    transfer: &InboundTransfer,
    mut input: Streaming<proto::SnapshotPart>,
) -> Result<Vote, Status> {
    let at = mark(&announced.last_log);
    tracing::info!(
        "receiving the snapshot at {at} from node {}",
        announced.leader
    );
    let meta = SnapshotMeta {
        mark: at,
        meta: announced.meta.to_vec(),
    };
    let mut incoming = Incoming::start(store.snapshots.clone(), meta.clone(), store.blocking);
    let position = loop {
        match transfer.next_part(&mut input).await? {
            Some(Part::Records(records)) => {
                if incoming.push(records.records).await.is_err() {
                    return Err(unacceptable(incoming.failure().await));
                }
            }
            Some(Part::End(end)) => {
                let written = transfer.install(incoming.finish(end.records)).await;
                break written.map_err(unacceptable)?;
            }
            Some(Part::Header(_)) => {
                return Err(refused("a second description within a snapshot".to_owned()));
            }
            None => return Err(refused("the snapshot ended early".to_owned())),
        }
    };
    let described = openraft::SnapshotMeta {
        last_log_id: position.last,
        last_membership: position.membership.clone(),
    };
    let content = SnapshotFile {
        content: Some(Arc::new(Mutex::new(Some(position)))),
        ..SnapshotFile::stored(meta)
    };
    // Raft goes on while it arrives; a log that reached as far needs it no more.
    let (mine, committed) = vote_and_committed(store);
    if !is_needed(at, committed)? {
        return Ok(mine);
    }
    let vote = convert::leader_vote(announced.term, announced.leader).map_err(refused)?;
    let snapshot = Snapshot {
        meta: described,
        snapshot: content,
    };
    let installed = store.raft.install_full_snapshot(vote, snapshot);
    Ok(transfer.install(installed).await.map_err(stopped)?.vote)
}

fn vote_and_committed(store: &RaftStore) -> (Vote, Option<Mark>) {
    let metrics = store.raft.metrics();
    let now = metrics.borrow_watched();
    (now.vote, now.local_committed.as_ref().map(mark))
}

/// Whether a snapshot tells more than this node knows to be committed.
fn is_needed(at: Mark, committed: Option<Mark>) -> Result<bool, Status> {
    match committed {
        // What is committed is the same everywhere: another entry at this position is damage.
        Some(mine) if mine.index == at.index && mine.term != at.term => {
            Err(Status::failed_precondition(format!(
                "the snapshot at {at} contradicts the committed entry {mine}"
            )))
        }
        mine => Ok(mine.is_none_or(|mine| mine.index < at.index)),
    }
}

/// Waits until this node would still have what is in the snapshot at `at` after a power loss. The
/// leader counts whoever takes a snapshot as having its entries; that a node knows them to be
/// committed says nothing about its own disk, which may be slow, or full.
async fn kept(store: &Arc<RaftStore>, at: Mark) -> Result<(), Status> {
    let waiting = async {
        while store
            .snapshots
            .newest()
            .is_none_or(|newest| newest.index < at.index)
        {
            let log = store
                .log
                .lock()
                .clone()
                .ok_or("the store is shutting down")?;
            log.sync().await.map_err(|e| e.to_string())?;
            if log.holds(at) {
                break;
            }
            // Raft has accepted the entries and not given them to the log yet.
            tokio::time::sleep(KEPT_RETRY).await;
        }
        Ok::<_, String>(())
    };
    let late =
        |_| Status::deadline_exceeded(format!("the log of this node does not have {at} yet"));
    tokio::time::timeout(ANSWER_DEADLINE, waiting)
        .await
        .map_err(late)?
        .map_err(stopped)
}

fn unacceptable(e: std::io::Error) -> Status {
    tracing::warn!("a snapshot that arrived is not used: {e}");
    stopped(e)
}

#[cfg(test)]
#[path = "service_tests.rs"]
mod tests;
