//! Why a node cannot start, in one line that says what to do.

/// Why a node cannot start.
#[derive(Clone, Debug, thiserror::Error)]
pub enum StartError {
    /// Data directory, settings or Raft.
    #[error(transparent)]
    Open(#[from] ikada_raft::OpenError),
    /// A setting of the cluster.
    #[error("{0}")]
    Settings(String),
    /// The peer port.
    #[error("{0}")]
    Listen(String),
    /// Certificates or keys of this node.
    #[error("{0}")]
    Identity(String),
    /// The cluster does not take this node in.
    #[error("cannot join the cluster: {0}")]
    Join(String),
    /// It would make a cluster, and belongs to one that is there.
    #[error("{0}")]
    Expected(String),
    /// This node was removed from its cluster, or its cluster was replaced.
    #[error("{0}")]
    Removed(String),
}
