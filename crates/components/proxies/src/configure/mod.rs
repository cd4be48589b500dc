//! Regenerates the configuration of the proxies that a change affects.

pub(crate) mod assemble;
pub(crate) mod batches;
mod caches;
pub(crate) mod catalogues;
mod completeness;
pub(crate) mod deferred;
pub(crate) mod hosts;
pub(crate) mod inspect;
mod listed;
pub(crate) mod plan;
pub(crate) mod queue;
pub(crate) mod reconcile;

use crate::certificates::CertificateError;
use arc_swap::ArcSwap;
use ikada_envoy::{GenerateError, Memo, Settings};
use ikada_shares::Pool;
use ikada_xds::{Interner, MissingEndpoints};
use parking_lot::Mutex;
use std::sync::{Arc, LazyLock, atomic::AtomicUsize};
use tokio::sync::Notify;

/// The call reads files of the cgroup.
pub(crate) static CORES: LazyLock<usize> =
    LazyLock::new(|| std::thread::available_parallelism().map_or(2, |n| n.get()));

/// Why a proxy gets no new configuration. Users see the text as `lastError` in its insight.
#[derive(Debug, thiserror::Error)]
pub(crate) enum GenerationError {
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    #[error(transparent)]
    Envoy(#[from] GenerateError),
    #[error(transparent)]
    Snapshot(#[from] MissingEndpoints),
    #[error("generation panicked; this is a defect, please report it with the log")]
    Panicked,
    #[error("the zone has not yet read all resources of its cluster and its global")]
    IncompleteStore,
    #[error("the zone was restored, and waits a minute for its proxies before it sends changes")]
    RestoredStore,
}

/// The inputs and caches of generation.
pub(crate) struct Configure {
    /// The settings are replaced when a resolved address changes.
    pub(super) settings: ArcSwap<Settings>,
    /// Caches what proxies have in common.
    pub(super) memo: Arc<Memo>,
    /// Signals that the caches need a sweep.
    sweep_due: Arc<Notify>,
    pub(crate) inbox: Mutex<plan::Inbox>,
    /// The revisions that have changed endpoints which some proxies have not loaded.
    pub(super) deferred: deferred::Deferred,
    /// The revisions that have changed a catalogue.
    pub(super) deferred_pages: deferred::Deferred,
    listed: listed::ListedMeshes,
    completeness: completeness::CompletenessGuard,
    /// The size of all catalogues.
    pub(super) catalogue_bytes: AtomicUsize,
    #[cfg(test)]
    pub(super) before_follow: Mutex<Option<catalogues::FollowHook>>,
    pub(super) wake: Notify,
    /// Signals that the names which were stored at the start have their addresses.
    pub(super) looked_up: Notify,
    /// Stores equal resources of all proxies once.
    pub(super) interner: Interner,
    /// Limits the generations for `_config`, because anybody may ask for one and they share the
    /// threads with proxies and the store.
    pub(super) inspections: Pool,
}

impl Configure {
    pub(super) fn new(settings: Settings) -> Configure {
        let sweep_due = Arc::new(Notify::new());
        let sweeper = sweep_due.clone();
        Configure {
            settings: ArcSwap::from_pointee(settings),
            memo: Arc::new(Memo::with_sweeper(move || sweeper.notify_one())),
            sweep_due,
            inbox: Mutex::default(),
            deferred: deferred::Deferred::default(),
            deferred_pages: deferred::Deferred::default(),
            listed: listed::ListedMeshes::default(),
            completeness: completeness::CompletenessGuard::default(),
            catalogue_bytes: AtomicUsize::new(0),
            #[cfg(test)]
            before_follow: Mutex::default(),
            wake: Notify::new(),
            looked_up: Notify::new(),
            interner: Interner::default(),
            inspections: Pool::new(2),
        }
    }
}
