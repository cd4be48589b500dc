//! Keeps a proxy connected to some node of its control plane, with a valid token.
//!
//! Envoy's bootstrap configuration names one address and one token for the life of the process. So
//! Envoy instead connects to a Unix socket, and `relay` forwards each stream to a node that works,
//! with the current token. `check_in` learns of new nodes and renews the token.

pub mod call;
pub mod check_in;
mod incarnations;
mod nodes;
mod relay;
mod reroute;

pub use nodes::{Nodes, addresses};
pub use relay::{Relay, park};
pub use reroute::{add_static, pipe_cluster, reroute, without_token};
