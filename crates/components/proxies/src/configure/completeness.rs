//! Keeps a store that is still being filled from replacing the configuration of a proxy.
//!
//! Such a store may lack services and policies. A proxy that has a configuration stays connected
//! and gets nothing. One that has none is served, and follows the store while it fills.
//!
//! A store fills from Kubernetes, and after a restore from the proxies that return.

use super::GenerationError;
use crate::{Proxies, Proxy, connect::restore::RETURN_TIME};
use ikada_world::{World, restore};
use parking_lot::Mutex;
use std::sync::{OnceLock, atomic::Ordering};
use tokio::time::{Duration, Instant};

/// A proxy that is held gets no certificate either, so it is served after this time in any case.
const MAX_HOLD: Duration = Duration::from_secs(600);
/// The same after a restore, in case no leader can complete it.
const MAX_RESTORE_HOLD: Duration = RETURN_TIME.saturating_mul(3);

type CompletenessCheck = Box<dyn Fn(&World) -> bool + Send + Sync>;

#[derive(Default)]
pub(crate) struct CompletenessGuard {
    /// Without it, the store is always complete. It applies until the given time.
    check: OnceLock<(CompletenessCheck, Instant)>,
    /// The last result, with the index of its world.
    cached: Mutex<Option<(u64, bool)>>,
    /// When this node first held a proxy.
    first_hold: OnceLock<Instant>,
}

impl Proxies {
    /// Updates configured proxies only from worlds that pass the check. It must be called once,
    /// before [`Proxies::run_reconcile`].
    pub fn require_complete_store(&self, check: impl Fn(&World) -> bool + Send + Sync + 'static) {
        let until = Instant::now() + MAX_HOLD;
        self.configure
            .completeness
            .check
            .set((Box::new(check), until))
            .ok();
    }

    pub(crate) fn is_store_complete(&self, world: &World) -> bool {
        !self.awaits_proxies(world) && self.passes_check(world)
    }

    /// What a proxy is told while the store is incomplete.
    pub(crate) fn reason_to_hold(&self, world: &World) -> GenerationError {
        if self.awaits_proxies(world) {
            GenerationError::RestoredStore
        } else {
            GenerationError::IncompleteStore
        }
    }

    fn awaits_proxies(&self, world: &World) -> bool {
        let first_hold = self.configure.completeness.first_hold.get();
        restore::pending_since(world).is_some()
            && first_hold.is_none_or(|at| at.elapsed() < MAX_RESTORE_HOLD)
    }

    fn passes_check(&self, world: &World) -> bool {
        let guard = &self.configure.completeness;
        let Some((check, _)) = guard
            .check
            .get()
            .filter(|(_, until)| Instant::now() < *until)
        else {
            return true;
        };

        let mut cached = guard.cached.lock();
        cached.take_if(|(index, _)| *index != world.index());
        cached
            .get_or_insert_with(|| (world.index(), check(world)))
            .1
    }

    /// Whether the proxy must get nothing from this world.
    pub(crate) fn keeps_configuration(&self, world: &World, proxy: &Proxy) -> bool {
        let is_held = proxy.is_configured.load(Ordering::Relaxed) && !self.is_store_complete(world);
        if is_held {
            let first_hold = &self.configure.completeness.first_hold;
            first_hold.get_or_init(Instant::now);
        }
        is_held
    }

    /// Regenerates all proxies if the store has become complete. Returns whether it is complete.
    pub(super) fn follow_completeness(&self, world: &World, was_complete: bool) -> bool {
        let is_complete = self.is_store_complete(world);
        if is_complete && !was_complete {
            tracing::debug!("regenerating all proxies from the complete store");
            self.mark(self.all().iter().map(|proxy| proxy.id.clone()));
        }
        is_complete
    }
}
