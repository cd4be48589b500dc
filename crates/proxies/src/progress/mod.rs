//! How far each proxy is, and who is told.

pub(crate) mod changes;
pub(crate) mod insight;
pub(crate) mod report;
mod rollout;
pub(crate) mod sync;
mod traces;

use super::Proxy;
use parking_lot::Mutex;
use std::{
    collections::VecDeque,
    sync::{OnceLock, Weak},
};
use tokio::sync::Notify;

/// What became of changes, and which insights have to be written.
#[derive(Default)]
pub(crate) struct Progress {
    pub(super) commits: sync::Commits,
    pub(super) changes: changes::Changes,
    /// Set if traces are exported.
    traces: OnceLock<traces::Traces>,
    pub(super) insight_wake: Notify,
    /// Those with counts that are not written, oldest first.
    pub(super) counted: Mutex<VecDeque<Weak<Proxy>>>,
}
