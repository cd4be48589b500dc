//! Records whom this node rejects, and when that ends.

use super::{event, recorder::Recorder};
use crate::ticks;
use ikada_api_types::events::{Event, EventKind};
use ikada_health::events::{Class, Journal, Record, Source, connected_since};
use ikada_model::{Timestamp, now};
use ikada_proxies::{Proxies, Rejected, Rejection};
use ikada_raft::RaftStore;
use ikada_world::{Replicator, World};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::sync::Notify;

/// A client has given up when it has not tried for so many seconds. Envoy waits at most 30.
const GIVEN_UP_SECONDS: i64 = 60;
/// The characters that a message quotes of a claimed name, so that the reason still fits.
const MAX_CLAIM: usize = 120;

struct Recorders {
    proxies: Recorder,
    clients: Recorder,
    rejected: Notify,
}

impl Recorders {
    fn add(&self, rejection: Rejection) {
        let reason = rejection.reason;
        let (recorder, event) = match rejection.who {
            Rejected::Proxy(id) => (
                &self.proxies,
                event(EventKind::ProxyRejected, Some(&id.key()), reason),
            ),
            Rejected::Client(claimed) => {
                let message = match claimed {
                    Some(id) => {
                        let claim = id.key().to_string();
                        format!("it claims to be {claim:.MAX_CLAIM$}: {reason}")
                    }
                    None => reason,
                };
                let event = event(EventKind::ClientRejected, None, message);
                (&self.clients, event)
            }
        };
        let address = rejection.address.map(|address| address.to_string());
        recorder.add(Event {
            ongoing: true,
            address: address.unwrap_or_default(),
            ..event
        });
        self.rejected.notify_one();
    }

    async fn end_rejections(&self, store: &RaftStore) {
        loop {
            while !self.proxies.has_ongoing() && !self.clients.has_ongoing() {
                self.rejected.notified().await;
            }
            ticks::next(Duration::from_secs(1)).await;
            let world = store.world();
            for recorder in [&self.proxies, &self.clients] {
                recorder.edit(|journal| end_finished(journal, &world, now()));
            }
        }
    }
}

/// Ends the rejections of those who have given up, or have connected to any node since. Returns
/// whether there were any.
fn end_finished(journal: &mut Journal, world: &World, now: Timestamp) -> bool {
    let mut has_ended = false;
    let mut accepted = BTreeSet::new();
    for rejection in journal.events.iter_mut().filter(|event| event.ongoing) {
        let key = rejection.resource.as_ref().and_then(|id| id.key());
        let connected = key.filter(|key| {
            let since = world
                .get(key)
                .and_then(|proxy| connected_since(world, proxy));
            since.is_some_and(|since| since > rejection.time)
        });
        let has_given_up = now.seconds() - rejection.last_time.seconds() > GIVEN_UP_SECONDS;
        if connected.is_some() || has_given_up {
            rejection.ongoing = false;
            has_ended = true;
        }
        accepted.extend(connected);
    }
    for key in accepted {
        let message = "it connected after it had been rejected".to_owned();
        let event = event(EventKind::ProxyAccepted, Some(&key), message);
        journal.add(Class::Proxies, event);
    }
    has_ended
}

/// Records this node's rejections from now on. The future writes them, and never returns.
pub fn record_rejections(
    store: Arc<RaftStore>,
    proxies: &Proxies,
) -> impl Future<Output = ()> + use<> {
    let recorder = |class| {
        let source = Source::Node(store.node_id());
        Recorder::new(store.clone(), Record { class, source })
    };
    let recorders = Arc::new(Recorders {
        proxies: recorder(Class::Proxies),
        clients: recorder(Class::Clients),
        rejected: Notify::new(),
    });
    let observer = recorders.clone();
    proxies.observe_rejections(Box::new(move |rejection| observer.add(rejection)));
    async move {
        tokio::join!(
            recorders.proxies.run(),
            recorders.clients.run(),
            recorders.end_rejections(&store)
        );
    }
}
