//! Limits how many new proxies get their first configuration at a time, in the order of their
//! arrival. When all proxies of a node connect at once, a change for the configured ones therefore
//! waits for only a few of them.

use crate::{Proxies, Proxy};
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The most first configurations that are generated at a time.
const MAX_CONCURRENT: usize = 32;

/// Has a permit for each first configuration that is being generated.
pub struct FirstGenerations(Arc<Semaphore>);

impl Default for FirstGenerations {
    fn default() -> Self {
        FirstGenerations(Arc::new(Semaphore::new(MAX_CONCURRENT)))
    }
}

impl Proxies {
    /// Queues the first generation of a proxy as soon as a permit is free.
    pub(crate) fn queue_first_generation(self: &Arc<Self>, proxy: &Arc<Proxy>) {
        if let Ok(permit) = self.connect.first_generations.0.clone().try_acquire_owned() {
            self.begin(proxy, permit);
            return;
        }
        // The semaphore is fair. The task has a weak reference, so a stream that closes meanwhile
        // is freed.
        let me = self.clone();
        let waiting = Arc::downgrade(proxy);
        let permits = self.connect.first_generations.0.clone();
        tokio::spawn(async move {
            let Ok(permit) = permits.acquire_owned().await else {
                return;
            };
            if let Some(proxy) = waiting.upgrade() {
                me.begin(&proxy, permit);
            }
        });
    }

    fn begin(&self, proxy: &Proxy, permit: OwnedSemaphorePermit) {
        proxy.state.lock().first_generation = Some(permit);
        if self
            .connected(&proxy.id)
            .is_some_and(|p| p.stream_id == proxy.stream_id)
        {
            self.mark([proxy.id.clone()]);
        } else {
            // The stream has closed, and may have done so before the permit was stored.
            self.end_first_generation(proxy);
        }
    }

    /// Releases the permit after a generation, whether it succeeded or not, or when the stream
    /// closes.
    pub(crate) fn end_first_generation(&self, proxy: &Proxy) {
        proxy.state.lock().first_generation = None;
    }
}
