//! Newcomers take turns: only so many of them at a time are given their first configuration, in the order in which they came. So when all proxies
//! of a node come at once, a change for those that are connected waits for a few of them, not for all.

use crate::{Proxies, Proxy};
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// First configurations that are being made at a time.
const AT_A_TIME: usize = 32;

/// The turns.
pub struct Admission(Arc<Semaphore>);

impl Default for Admission {
    fn default() -> Self {
        Admission(Arc::new(Semaphore::new(AT_A_TIME)))
    }
}

/// A turn; over when it is dropped.
pub type Permit = OwnedSemaphorePermit;

impl Proxies {
    /// Has the first configuration of a proxy made when it is its turn. At once, when few are waiting.
    pub(crate) fn admit_in_order(self: &Arc<Self>, proxy: &Arc<Proxy>) {
        if let Ok(turn) = self.connect.admission.0.clone().try_acquire_owned() {
            self.begin(proxy, turn);
            return;
        }
        // The semaphore is fair. What waits holds nothing of the proxy: a stream that ends meanwhile is gone.
        let (me, waiting, turns) = (self.clone(), Arc::downgrade(proxy), self.connect.admission.0.clone());
        tokio::spawn(async move {
            let Ok(turn) = turns.acquire_owned().await else { return };
            if let Some(proxy) = waiting.upgrade() {
                me.begin(&proxy, turn);
            }
        });
    }

    fn begin(&self, proxy: &Proxy, turn: Permit) {
        proxy.state.lock().turn = Some(turn);
        if self.connected(&proxy.id).is_some_and(|p| p.stream_id == proxy.stream_id) {
            self.mark([proxy.id.clone()]);
        } else {
            // It left; whoever takes it out of the table may have looked before the turn was there.
            self.end_turn(proxy);
        }
    }

    /// A configuration was made, or could not be made, or is not needed any more.
    pub(crate) fn end_turn(&self, proxy: &Proxy) {
        proxy.state.lock().turn = None;
    }
}
