//! The state of a cluster, its join tokens, the results of tuning, and its errors.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Why an administrative call fails. The text is one line that says what to do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClusterError {
    /// An argument is wrong.
    #[error("{0}")]
    Invalid(String),
    /// There is no such member or token.
    #[error("{0}")]
    NotFound(String),
    /// It would harm the cluster, or it does not fit its state.
    #[error("{message}")]
    Refused {
        /// Why, and what to do instead.
        message: String,
        /// Whether the same call with `force` is carried out.
        forcible: bool,
    },
    /// Nothing was changed: there is no leader or no quorum, or the member does not answer.
    #[error("{0}")]
    Unavailable(String),
    /// No answer came in time. The call may still take effect.
    #[error("{0}")]
    Unknown(String),
}

impl ClusterError {
    /// A refusal that `force` does not override.
    pub fn refused(message: impl Into<String>) -> Self {
        ClusterError::Refused {
            message: message.into(),
            forcible: false,
        }
    }

    /// A refusal that `force` overrides.
    pub fn forcible(message: impl Into<String>) -> Self {
        ClusterError::Refused {
            message: message.into(),
            forcible: true,
        }
    }
}

/// What a node is at the moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum NodeRole {
    /// Takes the writes.
    Leader,
    /// Votes and follows.
    #[default]
    Follower,
    /// Asks for votes.
    Candidate,
    /// Follows without a vote.
    Learner,
}

impl NodeRole {
    /// As in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            NodeRole::Leader => "leader",
            NodeRole::Follower => "follower",
            NodeRole::Candidate => "candidate",
            NodeRole::Learner => "learner",
        }
    }
}

/// The cluster as one node sees it, with what every member that answered says of itself.
#[derive(Clone, Debug, PartialEq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ClusterStatus {
    /// Id of the cluster, a UUID.
    pub cluster: String,
    /// The node that made this status.
    pub node: u64,
    /// The leader, if one is known.
    pub leader: Option<u64>,
    /// Raft's term.
    pub term: u64,
    /// Summary.
    pub health: Health,
    /// Members by id.
    pub members: Vec<MemberInfo>,
    /// What an operator should look at, one line each; empty when all is well.
    pub warnings: Vec<String>,
    /// Nodes of clusters that this one has replaced, and that still run.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub abandoned: Vec<AbandonedNode>,
}

/// A running node of a cluster that a recovery or a restore has replaced.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct AbandonedNode {
    /// The id of its cluster.
    pub cluster: String,
    /// `host:port` of its peer listener.
    pub address: String,
    /// Whether its cluster has a quorum.
    pub has_quorum: bool,
}

impl std::fmt::Display for AbandonedNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "a node of the replaced cluster {} still runs at {}, and can give old policies to \
             proxies. Stop it and move its data directory away. If this cluster is only a test, \
             create it again with --copy",
            self.cluster, self.address
        )
    }
}

/// Summary of a cluster's state.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "ClusterHealth")]
pub struct Health {
    /// There is a leader, and every member is reachable and has no alarm and no problem.
    pub healthy: bool,
    /// Writes are accepted: a quorum acknowledges the leader, and has room for them.
    pub writable: bool,
    /// Number of voters.
    pub voters: usize,
    /// Voters that answer.
    pub reachable_voters: usize,
    /// Voters that are fit, up to date, and can call each other.
    pub counted_voters: usize,
    /// How many more voters may fail, whichever they are, without stopping writes.
    pub tolerates: usize,
    /// One line for people.
    pub summary: String,
}

/// One member.
#[derive(Clone, Debug, PartialEq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct MemberInfo {
    /// Id, never used twice.
    pub id: u64,
    /// Name of the machine.
    pub name: String,
    /// `host:port` of its peer listener.
    pub address: String,
    /// What it says it is; without an answer what membership and leader say.
    pub role: NodeRole,
    /// Has a vote.
    pub voter: bool,
    /// Gets a vote when it is up to date and the number of voters stays odd.
    pub wants_vote: bool,
    /// It answered in time, or it is slow and still answers the leader.
    pub reachable: bool,
    /// Why it did not.
    pub error: Option<String>,
    /// Round trip from the node that made this status, ms.
    pub round_trip_ms: Option<f64>,
    /// Entries it is behind the leader's log.
    pub lag: Option<u64>,
    /// When the leader last heard of it, ms ago; absent for the leader itself.
    pub last_contact_ms: Option<u64>,
    /// Index of the last entry that it applied.
    pub applied: Option<u64>,
    /// Version of the program.
    pub version: Option<String>,
    /// Newest data format that it understands.
    pub format: u16,
    /// What is wrong on it, e.g. a full disk.
    pub alarms: Vec<String>,
    /// End of its certificate, RFC 3339.
    pub certificate_expires: Option<String>,
    /// Its verdict on itself. Absent if it did not answer.
    pub fit: Option<bool>,
    /// It is one of the voters that `countedVoters` counts.
    pub counted: bool,
    /// What is wrong with it beside its alarms, the most basic cause first.
    pub problems: Vec<MemberProblem>,
    /// Set while it leaves proxies waiting. It is still fit, and its cluster healthy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub overload: Option<NodeOverload>,
}

/// A node admits proxies more slowly than they arrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NodeOverload {
    /// The limit that it has reached.
    pub limit: OverloadLimit,
    /// About how many proxies wait for it.
    pub waiting_proxies: usize,
}

/// What keeps a node from admitting proxies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum OverloadLimit {
    /// It is short of CPU.
    Cpu,
    /// It is short of memory.
    Memory,
    /// The setting `dpServer.newStreamsPerSecond`.
    Rate,
}

impl OverloadLimit {
    /// All limits, each as in JSON.
    pub const ALL: [(OverloadLimit, &str); 3] = [
        (OverloadLimit::Cpu, "cpu"),
        (OverloadLimit::Memory, "memory"),
        (OverloadLimit::Rate, "rate"),
    ];

    /// What the operator should do.
    pub fn fix(self) -> &'static str {
        match self {
            OverloadLimit::Cpu => {
                "Wait while that number falls, and restart nothing. Otherwise give the node more \
                 CPU, or run more nodes."
            }
            OverloadLimit::Memory => "Give the node more memory, or run more nodes.",
            OverloadLimit::Rate => {
                "Wait while that number falls, or raise dpServer.newStreamsPerSecond."
            }
        }
    }
}

impl NodeOverload {
    /// Whether the node may also answer the other members late, and read their answers late.
    pub fn delays_answers(self) -> bool {
        self.limit == OverloadLimit::Cpu
    }
}

impl std::fmt::Display for NodeOverload {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let state = match self.limit {
            OverloadLimit::Cpu => "short of CPU",
            OverloadLimit::Memory => "short of memory",
            OverloadLimit::Rate => "held back by dpServer.newStreamsPerSecond",
        };
        match self.waiting_proxies {
            1 => write!(f, "it is {state}, and 1 proxy waits for it"),
            count => write!(f, "it is {state}, and about {count} proxies wait for it"),
        }
    }
}

/// Something that keeps a member from doing its part.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct MemberProblem {
    /// What is wrong.
    pub kind: MemberProblemKind,
    /// The member that fails to connect to this one.
    pub peer: Option<u64>,
    /// One line for people.
    pub message: String,
}

/// The kinds of a member's problems.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum MemberProblemKind {
    /// It is unfit, because a sync of its disk has not returned.
    OverdueSync,
    /// It is unfit, because its clock disagrees with its peers'.
    DoubtfulClock,
    /// It is unfit, because it may be missing changes.
    Stale,
    /// It runs, but it and the asking node do not accept each other's certificates.
    Rejected,
    /// The leader does not know it to be up to date.
    Behind,
    /// Another voter cannot call it in time on a new connection.
    BrokenLink,
    /// Its port for proxies or zones accepts no new connections.
    ClosedPort,
    /// Its verdict or its position could not be read.
    #[serde(other)]
    Unknown,
}

/// A join token as it is kept: without the secret.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "JoinTokenInfo")]
pub struct TokenInfo {
    /// Id, 16 hexadecimal digits.
    pub id: String,
    /// Who joins with it gets a vote.
    pub voter: bool,
    /// How many nodes may join with it.
    pub uses: u32,
    /// Ids of the nodes that did.
    pub joined: Vec<u64>,
    /// When it was made, RFC 3339.
    pub created: String,
    /// When it ends, RFC 3339.
    pub expires: String,
    /// No node can join with it any more.
    pub spent: bool,
}

/// A new join token; the only time that its secret is shown.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "NewJoinToken")]
pub struct NewToken {
    /// The token, one printable line.
    pub token: String,
    /// What is kept of it.
    #[serde(flatten)]
    pub info: TokenInfo,
    /// Peer addresses of members, for `--join`.
    pub addresses: Vec<String>,
}

impl std::fmt::Debug for NewToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NewToken")
            .field("info", &self.info)
            .field("addresses", &self.addresses)
            .finish_non_exhaustive()
    }
}

/// What was measured on the live cluster, and the settings that follow from it.
#[derive(Clone, Debug, PartialEq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct TuneReport {
    /// What was measured, by member.
    pub measured: Vec<Measured>,
    /// Settings by name, as in the configuration file under `raft`.
    pub settings: Vec<TunedSetting>,
    /// Why, one line each.
    pub reasons: Vec<String>,
    /// How to apply the proposal.
    pub apply: String,
}

/// Measurements of one member, ms.
#[derive(Clone, Debug, PartialEq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "MeasuredMember")]
pub struct Measured {
    /// Member.
    pub id: u64,
    /// Name of the machine.
    pub name: String,
    /// Round trips from every member to this one: the slowest median.
    pub round_trip_p50_ms: Option<f64>,
    /// The slowest 99th percentile.
    pub round_trip_p99_ms: Option<f64>,
    /// `fdatasync` of its log, median.
    pub fsync_p50_ms: Option<f64>,
    /// `fdatasync` of its log, 99th percentile.
    pub fsync_p99_ms: Option<f64>,
    /// Why there are no figures.
    pub error: Option<String>,
}

/// One setting, now and proposed.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct TunedSetting {
    /// Name in the configuration under `raft`.
    pub name: String,
    /// Now, e.g. `100ms`.
    pub current: String,
    /// Proposed.
    pub proposed: String,
}
