//! Who is in the cluster: members, what is known of them, and the changes that an operator or the
//! autopilot makes.
//!
//! Everything that changes the membership is a request to the leader; elsewhere it answers
//! [`MembershipError::NotLeader`] with the node to ask.

mod change;

pub use change::MAX_PROMOTION_LAG;

use crate::{
    machine::RaftNode,
    options::Fatal,
    store::RaftStore,
    timings::Timings,
    types::{NodeRecord, TypeConfig},
};
use ikada_api_types::cluster_status::NodeOverload;
use ikada_send_sync::SendSync;
use ikada_store::ClusterId;
use ikada_world::{ProposeError, Replicator};
use openraft::{Instant, ServerState, async_runtime::watch::WatchReceiver};
use std::{fmt, sync::Arc, time::Duration};
use tokio::sync::watch;

/// A node of the cluster, as the replicated membership has it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Member {
    /// Id in the cluster; never used twice, also not after a removal.
    pub id: u64,
    /// `host:port` of the peer port. Empty while a node that makes a cluster has none.
    pub address: String,
    /// Name of the host, for people.
    pub name: String,
    /// Becomes a voter when it has caught up; false: stays a learner for good.
    pub wants_vote: bool,
    /// Newest data format that its program understands.
    pub format: u16,
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {}", self.id)?;
        match (self.name.as_str(), self.address.as_str()) {
            ("", "") => Ok(()),
            ("", text) | (text, "") => write!(f, " ({text})"),
            (name, address) => write!(f, " ({name}, {address})"),
        }
    }
}

impl Member {
    pub(crate) fn of(id: u64, node: &NodeRecord) -> Member {
        let NodeRecord {
            address,
            name,
            wants_vote,
            format,
        } = node.clone();
        Member {
            id,
            address,
            name,
            wants_vote,
            format,
        }
    }

    pub(crate) fn node(&self) -> NodeRecord {
        let Member {
            id: _,
            address,
            name,
            wants_vote,
            format,
        } = self.clone();
        NodeRecord {
            address,
            name,
            wants_vote,
            format,
        }
    }
}

/// What a node does in the cluster at the moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Takes the writes of all.
    Leader,
    /// Votes and follows.
    Follower,
    /// Asks for votes.
    Candidate,
    /// Follows without a vote.
    Learner,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Role::Leader => "leader",
            Role::Follower => "follower",
            Role::Candidate => "candidate",
            Role::Learner => "learner",
        })
    }
}

impl Role {
    /// `None` for a node whose Raft has stopped.
    pub(crate) fn of(state: ServerState) -> Option<Role> {
        match state {
            ServerState::Leader => Some(Role::Leader),
            ServerState::Follower => Some(Role::Follower),
            ServerState::Candidate => Some(Role::Candidate),
            ServerState::Learner => Some(Role::Learner),
            ServerState::Shutdown => None,
        }
    }
}

/// What the leader knows of a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Index of the last entry that the member is known to have; `None` before the first answer.
    pub matched: Option<u64>,
    /// How long ago the request was sent which it answered last; `None` before the first answer.
    /// The leader itself: always zero.
    pub last_ack: Option<Duration>,
}

impl Progress {
    /// Entries that the member is behind a log which ends at `last_log`.
    pub fn lag(&self, last_log: u64) -> u64 {
        match self.matched {
            Some(matched) => last_log.saturating_sub(matched),
            None => last_log.saturating_add(1),
        }
    }
}

/// A member and its state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    /// Who.
    pub member: Member,
    /// It votes (in one of the two configurations while the membership changes).
    pub voter: bool,
    /// On the leader only.
    pub progress: Option<Progress>,
    /// What it has reported within the last few seconds.
    pub overload: Option<NodeOverload>,
}

/// How a node sees the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftStatus {
    /// The cluster.
    pub cluster: ClusterId,
    /// This node.
    pub node: u64,
    /// What this node does.
    pub role: Role,
    /// Current term.
    pub term: u64,
    /// Leader, as far as this node knows.
    pub leader: Option<u64>,
    /// Index of the last entry in the log of this node; 0 also when it is empty.
    pub last_log: u64,
    /// Index of the last entry that this node knows to be committed.
    pub committed: u64,
    /// Index of the last entry that this node has applied.
    pub applied: u64,
    /// Index of the newest snapshot.
    pub snapshot: Option<u64>,
    /// Everybody, by id.
    pub members: Vec<MemberStatus>,
    /// Index of the entry that the membership came with.
    pub membership_at: u64,
    /// The membership is between two configurations; writes need a majority of both.
    pub joint: bool,
    /// On the leader: how long ago the requests were sent which a majority has answered. Above the
    /// lease it takes no writes.
    pub last_quorum_ack: Option<Duration>,
    /// Why this node takes no entries, or as the leader gets none committed.
    pub unwritable: Option<String>,
    /// What an operator must look at, one line each: a full disk, writes that have stopped, a node
    /// that left service.
    pub alarms: Vec<String>,
}

/// Why a change of the membership was not made. One line that says what to do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// Only the leader changes the membership.
    #[error("{}", match .0 { Some(id) => format!("this node is not the leader; node {id} is"), None => "there is no leader at the moment, try again".to_owned() })]
    NotLeader(Option<u64>),
    /// No such member.
    #[error("node {0} is not a member of the cluster")]
    UnknownMember(u64),
    /// An even number of voters costs a node more for a majority and tolerates no failure more.
    #[error("{count} voters tolerate no more failures than {}; add or remove one more, or force it", .count.saturating_sub(1))]
    EvenVoters {
        /// How many voters there would be.
        count: usize,
    },
    /// A cluster without voters cannot decide anything.
    #[error("no voter would be left")]
    NoVoters,
    /// A voter that lacks entries would stop writes until it has them.
    #[error("node {node} is {lag} entries behind; wait until it has caught up")]
    NotCaughtUp {
        /// The node.
        node: u64,
        /// Entries it lacks.
        lag: u64,
    },
    /// A voter that does not answer would not count for a majority.
    #[error("node {node} has not answered {}; check that it is running and reachable", match .since { Some(ago) => format!("for {:.1} s", ago.as_secs_f64()), None => "yet".to_owned() })]
    Silent {
        /// The node.
        node: u64,
        /// How long ago the request was sent that it answered last.
        since: Option<Duration>,
    },
    /// A transfer of the leadership has expired, and the same node has won the election after it.
    #[error("node {0} has not taken over in time, and the leader was elected again")]
    NotTakenOver(u64),
    /// Another change has not finished.
    #[error("another change of the membership is under way, try again")]
    Busy,
    /// A member that is not acceptable: its id, address or name.
    #[error("{0}")]
    Invalid(String),
    /// A node that joined would exit, or ignore part of a resource.
    #[error(
        "this program does not know {capability}, which the cluster has in {place}: install the \
         version that the other nodes run"
    )]
    Incapable {
        /// What the node lacks.
        capability: String,
        /// What needs it.
        place: String,
    },
    /// It may or may not have been made; look at the members.
    #[error("no answer within the deadline; the change may still take effect")]
    Unknown,
    /// Certainly not made.
    #[error("the store does not change the membership: {0}")]
    Unavailable(String),
}

pub(crate) type Metrics = openraft::RaftMetrics<TypeConfig>;

/// What a store keeps for its membership.
#[derive(SendSync)]
pub(crate) struct Members {
    /// One change at a time; others wait.
    turn: Arc<tokio::sync::Mutex<()>>,
    changed: watch::Sender<()>,
}

impl Members {
    /// Starts what follows Raft for the membership; it ends with it.
    pub(crate) fn start(raft: &RaftNode, closing: &watch::Sender<bool>) -> Members {
        let changed = watch::channel(()).0;
        tokio::spawn(change::finish_changes(raft.clone(), closing.subscribe()));
        let mut server = raft.server_metrics();
        let tell = changed.clone();
        tokio::spawn(async move {
            let mut known = None;
            while server.changed().await.is_ok() {
                let mut current = server.borrow_and_update().clone();
                // On a follower, every heartbeat changes this field.
                current.last_leader_contact = None;
                if known.as_ref() != Some(&current) {
                    known = Some(current);
                    tell.send_replace(());
                }
            }
        });
        Members {
            turn: Arc::default(),
            changed,
        }
    }
}

impl RaftStore {
    /// How this node sees the cluster now. Never waits.
    pub fn status(&self) -> RaftStatus {
        let mut metrics = self.metrics_now();
        if self.is_deposed() {
            metrics.state = ServerState::Follower;
            metrics.current_leader = None;
            metrics.replication = None;
        }

        let membership = &metrics.membership_config;
        let voters: Vec<u64> = membership.voter_ids().collect();
        let member = |(id, node): (&u64, &NodeRecord)| MemberStatus {
            member: Member::of(*id, node),
            voter: voters.contains(id),
            progress: change::progress(&metrics, *id),
            overload: self.overload_of(*id),
        };
        let mut alarms = Vec::new();
        alarms.extend(self.fatal.borrow().as_ref().map(Fatal::to_string));
        alarms.extend(self.full_disk());
        alarms.extend(self.health.disk.alarm());
        alarms.extend(self.standstill.own_refusal());
        alarms.extend(self.standstill.alarm());
        let difference = self.published.digests.difference();
        let unwritable = alarms.first().cloned();
        alarms.extend(difference);
        alarms.extend(self.sealed.alarm());
        alarms.extend(self.clock_alarm());
        RaftStatus {
            cluster: self.identity.cluster,
            node: self.identity.node,
            role: Role::of(metrics.state).unwrap_or(Role::Learner),
            term: metrics.current_term,
            leader: metrics.current_leader,
            last_log: metrics.last_log_index.unwrap_or_default(),
            committed: metrics.local_committed.map_or(0, |at| at.index),
            applied: metrics.last_applied.map_or(0, |at| at.index),
            snapshot: metrics.snapshot.map(|at| at.index),
            members: membership.nodes().map(member).collect(),
            membership_at: membership.log_id().map_or(0, |at| at.index),
            joint: membership.get_joint_config().len() > 1,
            last_quorum_ack: metrics
                .last_quorum_acked
                .filter(|_| metrics.state.is_leader())
                .map(|at| at.elapsed()),
            unwritable,
            alarms,
        }
    }

    /// The error of a read or a write that has reached its deadline. It names the missing voters if
    /// they are the cause, and is `otherwise` if not.
    pub(crate) fn unavailable(&self, otherwise: String) -> ProposeError {
        let status = self.status();
        let voters = || status.members.iter().filter(|m| m.voter);
        let is_silent = |m: &&MemberStatus| match m.progress {
            _ if m.member.id == status.node => false,
            Some(progress) => progress.last_ack.is_none_or(|ago| ago >= self.deadline),
            None => self.peers.is_unreachable(m.member.id),
        };
        let count = voters().count();
        let missing = Vec::from_iter(voters().filter(is_silent).map(|m| m.member.to_string()));
        let needed = format!("{} of {count} voters must reach each other", count / 2 + 1);
        ProposeError::Unavailable(if count > 0 && count - missing.len() <= count / 2 {
            format!(
                "there is no quorum: {needed}, and there is no answer from {}",
                missing.join(" or ")
            )
        } else if count > 1 && !self.contact().is_recent() {
            format!(
                "there is no leader with a quorum: {needed}, and `ikadactl cluster status` shows \
                 who does not answer"
            )
        } else {
            otherwise
        })
    }

    /// Whether this node's last attempt to connect to a member has failed.
    pub fn is_unreachable(&self, node: u64) -> bool {
        self.peers.is_unreachable(node)
    }

    /// Where a member is: where it was [found](RaftStore::found), if that was later than the
    /// membership's address.
    pub fn address_of(&self, node: u64) -> Option<String> {
        self.peers.address(node)
    }

    /// From now on a member is called at this address, until the membership has another one than
    /// now. Whether that is news.
    pub fn found(&self, node: u64, address: &str) -> bool {
        self.peers.found(node, address)
    }

    /// What the state came to after some of the latest entries, oldest first.
    pub fn digests(&self) -> Vec<crate::digests::Mark> {
        self.published.digests.recent()
    }

    /// Takes what a comparison of the members found as an alarm of this node; gives it back when it
    /// is news.
    pub fn compared(&self, difference: Option<String>) -> Option<String> {
        self.published
            .digests
            .found(difference.clone())
            .then_some(difference)?
    }

    /// Why the log takes no writes at the moment, when the disk is full.
    pub fn full_disk(&self) -> Option<String> {
        self.log
            .lock()
            .as_ref()
            .and_then(crate::log::RaftLog::alarm)
    }

    /// How long syncs and round trips took in the last minutes.
    pub fn timings(&self) -> Timings {
        let members: Vec<u64> = self
            .raft
            .metrics()
            .borrow_watched()
            .membership_config
            .nodes()
            .map(|(id, _)| *id)
            .collect();
        self.timings.timings(&members)
    }

    /// Is told when the leader, the role of this node or the membership changed.
    pub fn watch_status(&self) -> watch::Receiver<()> {
        self.members.changed.subscribe()
    }
}

#[cfg(test)]
mod tests;
