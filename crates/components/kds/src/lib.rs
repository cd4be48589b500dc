//! Syncs resources between a global and its zones (KDS).
//!
//! A KDS connection has a stream for each [`Direction`]. On one end a [`Sender`] follows the
//! [`Catalog`] of resources that its cluster publishes. On the other a [`Receiver`] turns messages
//! into commands. Both speak Kuma's protocol (`kuma`) or Ikada's own (`batches`). They use no
//! clock, socket or store: `net` supplies those, and a simulation replaces it in the tests.

mod backlog;
mod batches;
mod catalog;
mod copies;
mod entry;
mod hold;
pub mod insight;
mod intake;
pub mod kuma;
mod machine;
mod metrics;
mod net;
mod position;
mod projection;
pub mod proto;
mod protocol;
mod unsynced;

use ikada_zone_state::sync::{export, item, rules};

pub use catalog::{Catalog, Snapshot};
pub use item::Item;
pub use machine::{End, Event, Introduction, LinkError, Progress, Receiver, Report, Sender, Step};
pub use metrics::KdsMetrics;
pub use net::{
    AdminRpc, AdminStreams, FitPeerCheck, Global, NodesSource, Observer, Options, Pipe,
    RenewalObserver, ZoneTokens, current_token, keep_history, probe, run_zone,
};
pub use position::{applied_index, applied_index_in};
pub use protocol::Protocol;
pub use rules::Direction;
