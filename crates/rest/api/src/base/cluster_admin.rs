//! Administration of the cluster: `/cluster…` (not in Kuma, whose clusters are those of its
//! database).
//!
//! [`ClusterAdmin`] is what the process has to bring; its answers are passed on as they are.
//! People's forms of them are made by `ikadactl cluster`.

use crate::base::error::{ApiError, Parameter};
use async_trait::async_trait;
use bytes::Bytes;
use http::StatusCode;
use ikada_api_types::cluster_status::{
    ClusterError, ClusterStatus, NewToken, TokenInfo, TuneReport,
};
use std::{io, time::Duration};
use tokio::sync::mpsc;

/// The cluster that this node is a member of. Every method works on every node: what only the
/// leader can do is forwarded to it.
#[async_trait]
pub trait ClusterAdmin: Send + Sync + 'static {
    /// The cluster as this node sees it, and what every member that answers says of itself.
    ///
    /// # Errors
    /// None because of members that do not answer: those are shown as such.
    async fn status(&self) -> Result<ClusterStatus, ClusterError>;
    /// Makes a join token for so many nodes. Its secret is in the answer and nowhere else.
    ///
    /// # Errors
    /// No leader, or a value out of range.
    async fn create_join_token(
        &self,
        valid_for: Duration,
        voter: bool,
        uses: u32,
    ) -> Result<NewToken, ClusterError>;
    /// Tokens that were made, without their secrets.
    ///
    /// # Errors
    /// The store cannot be read.
    async fn join_tokens(&self) -> Result<Vec<TokenInfo>, ClusterError>;
    /// Makes a token worthless.
    ///
    /// # Errors
    /// There is no such token; no leader.
    async fn revoke_join_token(&self, id: &str) -> Result<(), ClusterError>;
    /// Gives a learner its vote.
    ///
    /// # Errors
    /// No such member; refused: it is behind, or the number of voters would be even.
    async fn promote(&self, node: u64, force: bool) -> Result<(), ClusterError>;
    /// Takes a member out for good; a leader hands over first.
    ///
    /// # Errors
    /// No such member; refused: too few voters would be left that answer.
    async fn remove(&self, node: u64, force: bool) -> Result<(), ClusterError>;
    /// Hands the leadership over, to a voter or to the one that is best prepared; gives the new
    /// leader.
    ///
    /// # Errors
    /// No such voter; the other one did not take over in time.
    async fn transfer_leader(&self, to: Option<u64>) -> Result<u64, ClusterError>;
    /// A consistent copy of everything, as `ikadactl cluster snapshot restore` takes it.
    ///
    /// # Errors
    /// No majority answers.
    async fn snapshot(&self) -> Result<Snapshot, ClusterError>;
    /// The same of what this node has applied, which needs no quorum.
    ///
    /// # Errors
    /// The node has no state yet.
    async fn local_snapshot(&self) -> Result<Snapshot, ClusterError>;
    /// Measures the live cluster and proposes settings; `apply`: for all nodes, from their next
    /// start on.
    ///
    /// # Errors
    /// Too few members answer to measure; no leader.
    async fn tune(&self, apply: bool) -> Result<TuneReport, ClusterError>;
    /// Takes applied settings back.
    ///
    /// # Errors
    /// There are none; no leader.
    async fn untune(&self) -> Result<(), ClusterError>;
    /// Has the servers of every node show certificates of the one CA, also those that kept one of
    /// their own. Gives the CA as PEM. Doing it again does no harm.
    ///
    /// # Errors
    /// No leader.
    async fn adopt_ca(&self) -> Result<String, ClusterError>;
}

/// `GET /cluster/snapshot`: the bytes of the archive as they are made.
pub struct Snapshot {
    /// Entry up to which it has everything.
    pub index: u64,
    /// Total size in bytes, when it is known before.
    pub size: Option<u64>,
    /// The bytes. An error ends the transfer; what came until then is no archive, and its checksum
    /// says so.
    pub bytes: mpsc::Receiver<io::Result<Bytes>>,
}

/// Title of every error below `/cluster`.
pub(crate) const TITLE: &str = "Could not administer the cluster";

impl From<ClusterError> for ApiError {
    fn from(e: ClusterError) -> Self {
        let status = match e {
            ClusterError::Invalid(_) => StatusCode::BAD_REQUEST,
            ClusterError::NotFound(_) => StatusCode::NOT_FOUND,
            ClusterError::Refused { .. } => StatusCode::CONFLICT,
            ClusterError::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
            ClusterError::Unknown(_) => StatusCode::GATEWAY_TIMEOUT,
        };
        let forcible = matches!(e, ClusterError::Refused { forcible: true, .. });
        let parameters = if forcible {
            vec![Parameter::new("force", "must be true to do it anyway")]
        } else {
            Vec::new()
        };
        ApiError {
            parameters,
            ..ApiError::new(status, TITLE, e.to_string())
        }
    }
}
