//! The door to the replicated store, as everything but the store sees it.

use crate::{
    author::Author,
    capabilities::{Capability, MemberCapabilities, Unreadable},
    change::ChangeSet,
    command::{Applied, Command, Op, Rejection},
    fitness::Fitness,
    quota::{Quota, QuotaExceeded},
    world::World,
};
use async_trait::async_trait;
use ikada_model::Kind;
use std::{sync::Arc, time::Duration};
use tokio::sync::{broadcast, watch};

/// Why a proposal has no result.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ProposeError {
    /// It was applied and had no effect.
    #[error("{0}")]
    Rejected(Rejection),
    /// It was certainly not accepted: no leader, shutting down, store read-only.
    #[error("the store does not accept writes: {0}")]
    Unavailable(String),
    /// It may or may not take effect; retry with the same idempotency key.
    #[error("no answer from the store within the deadline; the write may still take effect")]
    Unknown,
    /// Larger than an entry may be.
    #[error("the write has {size} bytes, the limit is {limit}")]
    TooLarge {
        /// Encoded size in bytes.
        size: usize,
        /// Limit in bytes.
        limit: usize,
    },
    /// A member of the cluster cannot read it. It was not accepted, and will not be until that
    /// member is upgraded or removed.
    #[error(transparent)]
    Unreadable(Unreadable),
    /// It adds data to a store that is at its quota, and was not proposed.
    #[error(transparent)]
    OverQuota(#[from] QuotaExceeded),
}

/// How well a node is in touch with the leader of its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Contact {
    /// Who leads, as far as this node knows.
    pub leader: Option<u64>,
    /// How long ago the leader was certainly the leader: on the leader itself, since a majority
    /// answered it; elsewhere, since this node heard it. `None`: not since this node started.
    pub since: Option<Duration>,
    /// After so long without contact somebody else may lead.
    pub lease: Duration,
}

impl Contact {
    /// Of a store that lives in this process alone.
    pub const ALONE: Contact = Contact {
        leader: Some(1),
        since: Some(Duration::ZERO),
        lease: Duration::MAX,
    };

    /// A leader is known and was heard within the lease: what this node has applied is recent.
    pub fn is_recent(&self) -> bool {
        self.leader.is_some() && self.since.is_some_and(|since| since <= self.lease)
    }
}

/// The log of a restored or recovered cluster goes on at least so many indexes above the last entry
/// of its backup.
pub const RESTORE_GAP: u64 = 1_000_000_000;

/// The part of the log that was written after some Raft term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NewTerm {
    /// The term of the last applied entry.
    pub term: u64,
    /// The first entry of that part. A node that got it in a snapshot knows only a later one.
    pub first_index: u64,
}

/// The replicated store.
///
/// To be correct an implementation must: answer `Ok` only when the entry is durable on a majority
/// and visible in [`Replicator::world`] of this node; publish worlds in log order; send every
/// change set to subscribers in log order, or tell them that they lagged.
#[async_trait]
pub trait Replicator: Send + Sync + 'static {
    /// Replicates and applies a command.
    async fn propose(&self, command: Command) -> Result<Applied, ProposeError>;
    /// Proposes these operations as one command with a new id.
    async fn propose_ops(&self, ops: Vec<Op>) -> Result<Applied, ProposeError> {
        let id = self.new_id();
        self.propose(Command { id, ops }).await
    }
    /// [`Replicator::propose`] on behalf of an author. A store without a version history ignores
    /// the author.
    async fn propose_as(&self, command: Command, _author: Author) -> Result<Applied, ProposeError> {
        self.propose(command).await
    }
    /// What the members of the cluster can read. A proposal that needs more fails with
    /// [`ProposeError::Unreadable`]. Never blocks.
    fn member_capabilities(&self) -> MemberCapabilities {
        MemberCapabilities::default()
    }
    /// Whether every member of the cluster can read this kind.
    fn accepts(&self, kind: Kind) -> bool {
        self.member_capabilities()
            .lacking(Capability::Kind(kind))
            .is_none()
    }
    /// The quota. Whoever proposes users' data asks it first.
    fn quota(&self) -> &Quota {
        static UNLIMITED: Quota = Quota::unlimited();
        &UNLIMITED
    }
    /// The latest applied world of this node. Never blocks.
    fn world(&self) -> Arc<World>;
    /// A world that contains every write that was acknowledged before the call.
    async fn linearizable(&self) -> Result<Arc<World>, ProposeError>;
    /// Change sets from now on. A receiver that lagged gets `RecvError::Lagged` and must start over
    /// from [`Replicator::world`].
    fn subscribe(&self) -> broadcast::Receiver<Arc<ChangeSet>>;
    /// Whether this node leads. Components of the leader start and stop with it.
    fn leadership(&self) -> watch::Receiver<bool>;
    /// How well this node is in touch with the leader. Never blocks.
    fn contact(&self) -> Contact {
        Contact::ALONE
    }
    /// This node's verdict on itself. Never blocks.
    fn fitness(&self) -> Fitness {
        Fitness::default()
    }
    /// How long this node's clock has run without a step and without being doubtful. An age beyond
    /// that may be an error of the clock.
    fn clock_steady_for(&self) -> std::time::Duration {
        match self.fitness().doubtful_clock {
            Some(_) => std::time::Duration::ZERO,
            None => std::time::Duration::MAX,
        }
    }
    /// What this node has applied after the term `than`, if anything. It knows of every entry in a
    /// world that was read before the call.
    fn newer_term(&self, _than: u64) -> Option<NewTerm> {
        None
    }
    /// A fresh idempotency key.
    fn new_id(&self) -> [u8; 16];
}
