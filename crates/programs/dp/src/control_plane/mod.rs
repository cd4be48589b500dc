//! Keeps a proxy connected to some node of its control plane, with a valid token.
//!
//! Envoy's bootstrap configuration names one address and one token for the life of the process. So
//! Envoy instead connects to a Unix socket, and `relay` forwards each stream to a node that works,
//! with the current token. `upstream` chooses that node. `check_in` learns of new nodes and CAs,
//! renews the token, and says when the proxy stops.

pub mod call;
pub mod check_in;
mod connection;
mod incarnations;
mod nodes;
mod relay;
mod reroute;
mod revision;
mod server_cas;
mod upstream;

pub use nodes::{Nodes, addresses};
pub use relay::{Relay, park};
pub use reroute::{add_static, pipe_cluster, reroute, without_token};
pub use revision::ReceivedRevision;
pub use server_cas::{FollowedCas, SERVER_CAS_FILE, with_saved_cas};
