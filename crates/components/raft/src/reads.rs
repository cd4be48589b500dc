//! Linearizable reads on any node. A round asks the leader, which asks a majority, how far a reader
//! must have applied; everybody who waits when a round begins shares it, so a thousand concurrent
//! reads cost one.

use crate::{
    forward::changed,
    machine::{Published, RaftNode},
    peer::{
        client::{Lane, PeerError, Peers},
        proto,
    },
    store::RaftStore,
    types::TypeConfig,
};
use futures::future::BoxFuture;
use ikada_send_sync::SendSync;
use ikada_world::{ProposeError, World};
use openraft::{
    ReadPolicy,
    error::{LinearizableReadError, RaftError},
};
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::{
    runtime::Handle,
    sync::{oneshot, watch},
};

/// Pause before a round that failed is tried again, unless a new leader is heard of.
const RETRY: Duration = Duration::from_millis(25);
/// The pause grows to this, because thousands of a dead leader's proxies can wait for one election.
const LONGEST_RETRY: Duration = Duration::from_secs(1);

/// Why a round has given no read index.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum ReadIndexError {
    #[error("the round ended")]
    Abandoned,
    #[error("this node is not the leader")]
    NotLeader,
    #[error("the leader cannot reach a quorum")]
    NoQuorum,
    #[error("{0}")]
    Fatal(Box<openraft::error::Fatal<TypeConfig>>),
    #[error("there is no leader at the moment")]
    NoLeader,
    #[error("{0}")]
    Peer(PeerError),
    #[error("node {leader} is no longer the leader")]
    FormerLeader { leader: u64 },
    #[error("node {leader}, the leader, cannot confirm that it has a quorum")]
    Unconfirmed { leader: u64 },
    #[error("node {leader} sent an invalid response")]
    InvalidResponse { leader: u64 },
    #[error("the leader changed")]
    LeaderChanged,
}

/// Index to wait for, or why it is not known.
type Round = Result<u64, ReadIndexError>;

/// Shares rounds among those who wait.
struct ReadRounds {
    waiting: Mutex<Waiting>,
    /// See [`Peers::runtime`].
    runtime: Handle,
}

impl Default for ReadRounds {
    fn default() -> Self {
        ReadRounds {
            waiting: Mutex::default(),
            runtime: Handle::current(),
        }
    }
}

#[derive(Default)]
struct Waiting {
    answers: Vec<oneshot::Sender<Round>>,
    running: bool,
}

impl ReadRounds {
    /// The result of a round that begins after this call.
    async fn join(
        self: &Arc<Self>,
        round: impl Fn() -> BoxFuture<'static, Round> + Send + 'static,
    ) -> Round {
        let (answer, result) = oneshot::channel();
        let start = {
            let mut waiting = self.waiting.lock();
            waiting.answers.push(answer);
            !std::mem::replace(&mut waiting.running, true)
        };
        if start {
            let shared = self.clone();
            self.runtime.spawn(async move {
                while let Some(answers) = shared.take() {
                    let result = round().await;
                    for answer in answers {
                        answer.send(result.clone()).ok();
                    }
                }
            });
        }
        result.await.unwrap_or(Err(ReadIndexError::Abandoned))
    }

    fn take(&self) -> Option<Vec<oneshot::Sender<Round>>> {
        let mut waiting = self.waiting.lock();
        waiting.running = !waiting.answers.is_empty();
        waiting
            .running
            .then(|| std::mem::take(&mut waiting.answers))
    }
}

/// The rounds of one node.
#[derive(SendSync)]
pub(crate) struct Reads {
    raft: RaftNode,
    peers: Arc<Peers>,
    leader: watch::Sender<Option<u64>>,
    /// Time for the leader to answer.
    limit: Duration,
    /// Rounds of this node as the leader; peers share them.
    here: Arc<ReadRounds>,
    /// Rounds that ask another leader.
    there: Arc<ReadRounds>,
}

impl Reads {
    pub(crate) fn new(
        raft: RaftNode,
        peers: Arc<Peers>,
        leader: watch::Sender<Option<u64>>,
        limit: Duration,
    ) -> Reads {
        Reads {
            raft,
            peers,
            leader,
            limit,
            here: Arc::default(),
            there: Arc::default(),
        }
    }

    /// Asks a majority whether this node leads, and how far a reader must have applied.
    pub(crate) async fn confirm(&self) -> Round {
        let raft = self.raft.clone();
        self.here
            .join(move || {
                let raft = raft.clone();
                Box::pin(async move {
                    let read = raft
                        .get_read_linearizer(ReadPolicy::ReadIndex)
                        .await
                        .map_err(|e| match e {
                            RaftError::APIError(LinearizableReadError::ForwardToLeader(_)) => {
                                ReadIndexError::NotLeader
                            }
                            RaftError::APIError(_) => ReadIndexError::NoQuorum,
                            RaftError::Fatal(e) => ReadIndexError::Fatal(Box::new(e)),
                        })?;
                    Ok(read.read_log_id().index())
                })
            })
            .await
    }

    /// Asks the leader.
    async fn ask(&self) -> Round {
        let peers = self.peers.clone();
        let leader = self.leader.clone();
        let limit = self.limit;
        self.there
            .join(move || {
                let peers = peers.clone();
                let leader = *leader.borrow();
                Box::pin(async move {
                    let Some(leader) = leader else {
                        return Err(ReadIndexError::NoLeader);
                    };
                    let request = proto::ReadIndexRequest {
                        target: peers.target(leader),
                    };
                    let call = |mut client: proto::peer_client::PeerClient<_>| async move {
                        client.read_index(request).await
                    };
                    let said = peers
                        .call(leader, Lane::Forward, limit, call)
                        .await
                        .map_err(ReadIndexError::Peer)?;
                    use proto::read_index_response::Result as Said;
                    match said.result {
                        Some(Said::Index(index)) => Ok(index),
                        Some(Said::NotLeader(_)) => Err(ReadIndexError::FormerLeader { leader }),
                        Some(Said::Unavailable(_)) => Err(ReadIndexError::Unconfirmed { leader }),
                        None => Err(ReadIndexError::InvalidResponse { leader }),
                    }
                })
            })
            .await
    }

    /// Where a reader must be to see every write that was acknowledged before this call.
    async fn index(&self, me: u64) -> Round {
        if *self.leader.borrow() == Some(me) {
            self.confirm().await
        } else {
            self.ask().await
        }
    }

    /// A world that contains every write that was acknowledged before this call.
    pub(crate) async fn linearizable(
        &self,
        store: &RaftStore,
        published: &Published,
    ) -> Result<Arc<World>, ProposeError> {
        let deadline = tokio::time::Instant::now() + store.deadline;
        let mut leader = self.leader.subscribe();
        let mut why = "no quorum answered in time".to_owned();
        let mut asked = *leader.borrow();
        let mut asked_since = tokio::time::Instant::now();
        loop {
            let current = *leader.borrow_and_update();
            if std::mem::replace(&mut asked, current) != current {
                asked_since = tokio::time::Instant::now();
            }

            let round = tokio::select! { biased; round = self.index(store.identity.node) => round,
                () = changed(&mut leader) => Err(ReadIndexError::LeaderChanged),
                () = tokio::time::sleep_until(deadline) => return Err(store.unavailable(why)),
            };
            match round {
                Ok(index) => {
                    return match tokio::time::timeout_at(deadline, published.applied(index)).await {
                        Ok(()) => Ok(published.world.load_full()),
                        Err(_) => Err(ProposeError::Unavailable(format!(
                            "this node is still applying entry {index}"
                        ))),
                    };
                }
                Err(e) => why = e.to_string(),
            }
            if let Some(refusal) = store.refusal() {
                return Err(refusal);
            }
            let delay = (asked_since.elapsed() / 4).clamp(RETRY, LONGEST_RETRY);
            let pause = tokio::time::timeout(delay, changed(&mut leader));
            if tokio::time::timeout_at(deadline, pause).await.is_err() {
                return Err(store.unavailable(why));
            }
        }
    }
}
