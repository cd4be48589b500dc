//! From a change to the configuration of the proxies that it concerns.

pub(crate) mod admin;
pub(crate) mod assemble;
pub(crate) mod authorities;
pub(crate) mod hosts;
pub(crate) mod identity;
pub(crate) mod inspect;
pub(crate) mod plan;
pub(crate) mod queue;
pub(crate) mod reconcile;
pub(crate) mod zone_proxy;

use arc_swap::ArcSwap;
use ikada_envoy::{Memo, Settings};
use ikada_xds::Interner;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::{Notify, Semaphore};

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
    pub(super) cas: authorities::CaCache,
    pub(super) renewals: identity::Renewals,
    /// Equal resources of all proxies exist once.
    pub(super) interner: Interner,
    /// Generations for `_config` at a time: anybody may ask, and proxies and the store share the threads.
    pub(super) inspections: Arc<Semaphore>,
}

impl Configure {
    /// The lookups in the cache of issuing CAs so far, by their result.
    pub(super) fn ca_lookups(&self) -> [(&'static str, usize); 3] {
        self.cas.lookups()
    }

    pub(super) fn new(settings: Settings) -> Configure {
        Configure {
            settings: ArcSwap::from_pointee(settings),
            memo: Arc::default(),
            inbox: Mutex::default(),
            wake: Notify::new(),
            looked_up: Notify::new(),
            cas: authorities::CaCache::default(),
            renewals: identity::Renewals::default(),
            interner: Interner::default(),
            inspections: Arc::new(Semaphore::new(2)),
        }
    }
}
