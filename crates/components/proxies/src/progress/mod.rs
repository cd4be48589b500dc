//! Tracks which changes each proxy has acknowledged, and reports that.

pub(crate) mod changes;
pub(crate) mod insight;
pub(crate) mod report;
mod rollout;
pub(crate) mod source;
pub(crate) mod sync;
mod traces;

use super::Proxy;
use parking_lot::Mutex;
use std::{
    collections::VecDeque,
    sync::{OnceLock, Weak},
};
use tokio::sync::Notify;

/// The progress of changes, and the insights that have to be written.
#[derive(Default)]
pub(crate) struct Progress {
    pub(super) commits: sync::Commits,
    pub(super) changes: changes::Changes,
    pub(super) departed: source::Departed,
    /// It is set if traces are exported.
    traces: OnceLock<traces::Traces>,
    pub(super) insight_wake: Notify,
    /// The proxies with unwritten response counters, oldest first.
    pub(super) counted: Mutex<VecDeque<Weak<Proxy>>>,
}
