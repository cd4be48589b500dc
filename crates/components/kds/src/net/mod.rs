//! Links over gRPC: the clock, the sockets and the store for the state machines.

mod activity;
mod diagnosis;
mod dial;
mod global;
mod global_nodes;
mod history;
mod node;
mod probe;
mod receiving;
mod rejections;
mod rounds;
mod sending;
mod socket;
mod stream;
#[cfg(test)]
mod tests;
mod tokens;
mod traces;
mod zone;

pub use global::{FitPeerCheck, Global, RenewalObserver};
pub use global_nodes::NodesSource;
pub use history::keep_history;
pub use node::{Observer, Options};
pub use probe::probe;
pub use stream::{AdminRpc, AdminStreams, Pipe, methods};
pub use tokens::{ZoneTokens, current_token};
pub use zone::run_zone;
