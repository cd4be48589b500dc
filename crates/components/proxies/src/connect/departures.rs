//! Records which proxies have lately left any node of the cluster without saying that they stop.

use super::{abandoned::AbsenceFields, replicas::is_online};
use crate::{Proxies, ProxyId, subscriptions};
use ikada_world::Change;
use parking_lot::Mutex;
use std::{collections::HashMap, time::Duration};
use tokio::{sync::broadcast::error::RecvError, time::Instant};

/// When this node learned of the latest departure of each proxy.
#[derive(Default)]
pub(crate) struct RecentDepartures(Mutex<HashMap<ProxyId, Instant>>);

impl RecentDepartures {
    pub(super) fn record(&self, id: ProxyId) {
        self.0.lock().insert(id, Instant::now());
    }

    pub(super) fn forget(&self, id: &ProxyId) {
        self.0.lock().remove(id);
    }

    pub(super) fn prune(&self, age: Duration) {
        self.0.lock().retain(|_, at| at.elapsed() <= age);
    }

    /// Whether any proxy that has left within `age` meets a condition.
    pub(super) fn any(&self, age: Duration, condition: impl Fn(&ProxyId) -> bool) -> bool {
        let now = Instant::now();
        let all = self.0.lock();
        all.iter().any(|(id, at)| now - *at <= age && condition(id))
    }
}

impl Proxies {
    /// Learns from the insights which proxies leave other nodes, until the store stops.
    pub(super) async fn follow_departures(&self) {
        let mut bus = self.store.subscribe();
        loop {
            match bus.recv().await {
                Ok(changes) => {
                    for id in changes.status.iter().filter_map(|c| self.departed_in(c)) {
                        self.connect.departures.record(id);
                    }
                }
                // Any number of departures may have been missed.
                Err(RecvError::Lagged(_)) => self.liveness.note_fault(),
                Err(RecvError::Closed) => return,
            }
        }
    }

    fn departed_in(&self, change: &Change) -> Option<ProxyId> {
        let after = change.after.as_ref()?;
        let has_left = is_online(change.before.as_ref()?)
            && !is_online(after)
            && *subscriptions(after).last()?.control_plane_instance_id != *self.options.instance_id
            && !AbsenceFields::of(after).stopped;
        has_left.then(|| ProxyId::of(&after.key))?
    }
}
