//! From a change to the configuration of the proxies that it concerns.

pub(crate) mod assemble;
pub(crate) mod hosts;
pub(crate) mod inspect;
pub(crate) mod plan;
pub(crate) mod queue;
pub(crate) mod reconcile;

use crate::certificates::CertificateError;
use arc_swap::ArcSwap;
use ikada_envoy::{GenerateError, Memo, Settings};
use ikada_xds::{Interner, MissingEndpoints};
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::{Notify, Semaphore};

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
}

/// What generations are made with, and what waits for them.
pub(crate) struct Configure {
    /// Settings of generation; replaced when a resolved address changes.
    pub(super) settings: ArcSwap<Settings>,
    /// What proxies have in common, from round to round.
    pub(super) memo: Arc<Memo>,
    pub(super) inbox: Mutex<plan::Inbox>,
    pub(super) wake: Notify,
    /// A round of lookups of names is over.
    pub(super) looked_up: Notify,
    /// Equal resources of all proxies exist once.
    pub(super) interner: Interner,
    /// Generations for `_config` at a time: anybody may ask, and proxies and the store share the threads.
    pub(super) inspections: Arc<Semaphore>,
}

impl Configure {
    pub(super) fn new(settings: Settings) -> Configure {
        Configure {
            settings: ArcSwap::from_pointee(settings),
            memo: Arc::default(),
            inbox: Mutex::default(),
            wake: Notify::new(),
            looked_up: Notify::new(),
            interner: Interner::default(),
            inspections: Arc::new(Semaphore::new(2)),
        }
    }
}
