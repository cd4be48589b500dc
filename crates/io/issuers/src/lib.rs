//! Asks an external CA for certificates. [`ExternalCa`] is what a client of one implements.
//!
//! A [`Link`] is what a node does with one CA, and has its [`Queue`]. [`trial`] finds out whether a
//! CA can issue before it is stored.

mod acmpca;
mod backend;
pub mod cert_manager;
mod chain;
mod client;
mod link;
mod queue;
#[cfg(test)]
mod testing;
mod trial;
mod vault;
mod writes;

use ikada_pki::PemPair;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

pub use backend::{ConfigError, Machine, connect};
pub use chain::{ForbiddenName, Leaf, NameConstraints};
pub use link::{Link, Node};
pub use queue::{Order, Queue, Ticket};
pub use trial::{ForbiddenProxy, TrialError, check_proxies, install_peers, trial};
pub use writes::{ConfiguredCa, ReplacedSecret, Site};

/// Why an external CA gave nothing. The text is for people, has the CA's own reason, and never has
/// a credential.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IssueError {
    /// The CA rejects this request, for instance for a name that its role does not allow. Other
    /// requests may succeed.
    #[error("{0}")]
    Refused(String),
    /// No request can succeed now: the CA is out of reach, sealed or overloaded, or it rejects the
    /// credential.
    #[error("{0}")]
    Unavailable(String),
    /// The CA has issued something that proxies cannot use. It may bill or store each one, so this
    /// is retried rarely.
    #[error("{0}")]
    Unusable(String),
}

/// The certificate that a proxy needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeafRequest {
    /// The URI SANs, SPIFFE IDs first.
    pub uris: Vec<String>,
    /// The proxy's tags, for the template `commonName`.
    pub tags: BTreeMap<String, BTreeSet<String>>,
    /// The CA may shorten it.
    pub lifetime: Duration,
}

/// The certificate of an intermediate CA, whose key stays in the control plane. It gets the path
/// length 0, if the CA can set one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IntermediateRequest {
    /// The signing request in PEM. It has a P-256 key, the common name and the URI.
    pub csr_pem: String,
    /// The common name of the subject.
    pub common_name: String,
    /// The URI SAN, `spiffe://<trust domain>`.
    pub uri: String,
    /// The CA may shorten it.
    pub lifetime: Duration,
}

/// Where the certificates of [`ExternalCa::chain`] come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChainSource {
    /// The CA shows those that it signs with.
    Signer,
    /// The CA shows those of one of its issuers. Only a certificate tells which one signs.
    DefaultIssuer,
    /// The user has given them as `caCert`. Their root is the only one to trust, and the CA that
    /// signs may be missing.
    Configuration,
}

/// A client of an external CA. It logs in when it has to, and never retries a failed call: the
/// caller limits time, concurrency and retries.
#[async_trait::async_trait]
pub trait ExternalCa: Send + Sync {
    /// Returns the certificates of the CA in PEM: the one that signs, then those above it, up to
    /// the root.
    async fn chain(&self) -> Result<String, IssueError>;

    /// How far [`ExternalCa::chain`] can be relied on.
    fn chain_source(&self) -> ChainSource {
        ChainSource::Signer
    }

    /// Returns a new key and its certificate. The certificates of the CA that signed follow it, in
    /// order.
    async fn issue(&self, request: &LeafRequest) -> Result<PemPair, IssueError>;

    /// Returns the certificate of an intermediate in PEM. The certificates of the CA that signed
    /// follow it, in order.
    async fn sign_intermediate(&self, request: &IntermediateRequest) -> Result<String, IssueError>;

    /// Whether it can give an intermediate the path length 0. One that can, must.
    fn limits_path_length(&self) -> bool {
        true
    }

    /// Fails if the credential lets only this node log in.
    async fn check_further_login(&self) -> Result<(), IssueError> {
        Ok(())
    }

    /// Renews the credential if that is due, and fails if the CA no longer accepts it. Returns how
    /// long the next call may wait at most.
    async fn keep_alive(&self) -> Result<Option<Duration>, IssueError> {
        Ok(None)
    }
}
