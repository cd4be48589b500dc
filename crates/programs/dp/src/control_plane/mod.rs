//! Keeps a proxy connected to some node of its control plane, with a valid token.
//!
//! Envoy's bootstrap configuration names one address and one token for the life of the process. So
//! Envoy instead connects to a Unix socket, and the `forwarder` takes each stream to a node that
//! works, with the current token. `upstream` chooses that node. `check_in` learns of new nodes and
//! CAs, renews the token, and says when the proxy stops. `token` and `login` provide the token.
//! `own_addresses` reports and proves the machine's addresses, and `reports` uploads its
//! callers without mTLS and its tunnels. `credentials` and `forwarding` start the others.
//!
//! It may connect to nodes and to the cloud's identity services, read the token, the CA and the
//! machine's addresses, and keep what it learns in the state and work directories. It reads no xDS
//! message.

pub mod call;
pub mod check_in;
mod connection;
pub mod credentials;
mod forwarder;
pub mod forwarding;
mod identity;
mod incarnations;
pub mod login;
mod nodes;
pub mod own_addresses;
pub mod reports;
mod revision;
mod server_cas;
mod settings;
pub mod token;
mod upstream;

pub use forwarder::{CurrentStage, StreamForwarder, park};
pub use identity::Identity;
pub use incarnations::Incarnations;
pub use nodes::{Nodes, addresses};
pub use revision::ReceivedRevision;
pub use server_cas::{FollowedCas, SERVER_CAS_FILE, read_saved_cas, without_trusted_cas};
pub use settings::ControlPlaneSettings;
