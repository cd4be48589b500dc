//! Cleans up after a proxy has disconnected.

use crate::{Proxies, Proxy, ProxyId, subscriptions};
use ikada_world::{Change, World};
use std::sync::{Arc, atomic::Ordering};
use tonic::Status;

/// The status for a stream whose Dataplane was deregistered while it opened.
pub(crate) fn deregistered() -> Status {
    Status::unavailable(
        "the dataplane was just deregistered, after an earlier stream: connect again to register \
         it",
    )
}

impl Proxies {
    /// Whether the newest subscription of the proxy is from another node. That node deletes the
    /// Dataplane of a proxy that has left it, unless it sees the new subscription in time.
    pub(crate) fn is_elsewhere(&self, world: &World, id: &ProxyId) -> bool {
        let all = world
            .get(&id.insight())
            .map_or(&[][..], |i| subscriptions(i));
        // A node whose clock is ahead can sort a closed subscription after the open one.
        let open = all.iter().rfind(|s| s.disconnect_time.is_none());
        open.or(all.last())
            .is_some_and(|s| *s.control_plane_instance_id != *self.options.instance_id)
    }

    /// Cleans up after a stream has closed.
    pub(crate) fn on_disconnect(self: Arc<Self>, proxy: Arc<Proxy>) {
        proxy.state.lock().subscription.disconnect();
        self.certificates.detach(&proxy.certificates);
        self.left(&proxy);
        proxy.return_permit();
        {
            let mut table = self.table.lock();
            if table
                .get(&proxy.id)
                .is_none_or(|p| p.stream_id != proxy.stream_id)
            {
                // A newer stream has taken over, and its insight closes this one's subscription.
                drop(table);
                return self.leave_catalogue(&proxy);
            }
            table.remove(&proxy.id);
            self.metrics.streams(table.len());
            self.connect
                .disconnected
                .lock()
                .insert(proxy.id.clone(), proxy.clone());
        }
        self.leave_catalogue(&proxy);
        self.gone(proxy.id.clone());
        self.progress.insight_wake.notify_one();
        if !self.stopping.load(Ordering::Relaxed) {
            self.on_departure(&proxy);
        }
    }

    /// Closes the stream of a proxy whose own Dataplane was deleted, so that it registers again.
    /// This happens if the proxy reconnected while its deregistration was in flight.
    pub(crate) fn close_if_deregistered(&self, change: &Change) {
        let (Some(before), None) = (&change.before, &change.after) else {
            return;
        };

        let Some(id) = ProxyId::of(&before.key) else {
            return;
        };
        if let Some(proxy) = self.connected(&id).filter(|p| p.registered) {
            proxy.handle.end(deregistered());
        }
    }
}
