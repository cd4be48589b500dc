//! Divides what a node has only so much of, such as threads, watches and memory, among its callers.
//!
//! Whatever a caller can fill is a [`Pool`], and each [`Permit`] belongs to a [`Holder`]. A server
//! names the holder once, with [`Holder::scope`]. Code further down asks [`Holder::current`].
#![forbid(unsafe_code)]

mod holder;
mod ledger;
mod pool;

pub use holder::{BlockingTask, Holder, spawn_blocking};
pub use pool::{Full, Permit, Pool};
