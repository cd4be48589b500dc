//! Sync between a global and its zones (reference: Kuma 2.14.3 multi-zone contract; docs/sync.md).
//!
//! A link has a stream for each [`Direction`]. On one end a [`Sender`] follows the [`Catalog`] of what its cluster has for others; on the other a
//! [`Receiver`] turns messages into commands. Both speak either Kuma's protocol (`kuma`) or that between two Ikadas (`batches`). They touch no
//! clock, socket or store: `net` does that for them, and a simulation does it in the tests.

mod batches;
mod catalog;
mod export;
mod guard;
pub mod insight;
mod intake;
mod item;
pub mod kuma;
mod machine;
mod net;
pub mod proto;
mod protocol;
mod rules;

pub use catalog::{Catalog, Snapshot};
pub use item::Item;
pub use machine::{End, Event, Introduction, LinkError, Progress, Receiver, Report, Sender, Step};
pub use net::{AdminRpc, AdminStreams, Dialing, Global, Observer, Options, Pipe, ZoneTokens, parse_address, run_zone};
pub use protocol::Protocol;
pub use rules::Direction;
