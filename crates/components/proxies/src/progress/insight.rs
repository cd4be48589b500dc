//! Writes the insights of proxies: their subscriptions, response counters and certificates.
//!
//! Each stream keeps its state in memory, and one command writes the insights of many proxies.

mod finalizer;
mod plain_text;
mod queue;
mod reports;
mod spec;
mod stored;
mod subscription;
#[cfg(test)]
mod tests;
mod tunnels;
mod writer;

pub use subscription::{Event, Subscription};
pub use tunnels::ReportedTunnels;
