//! Links over gRPC: the clock, the sockets and the store for the state machines.

mod dial;
mod global;
mod node;
mod receiving;
mod sending;
mod stream;
mod tokens;
mod zone;

pub use dial::{Dialing, parse_address};
pub use global::Global;
pub use node::{Observer, Options};
pub use stream::{AdminRpc, AdminStreams, Pipe};
pub use tokens::ZoneTokens;
pub use zone::run_zone;
