//! The leader records the services that go down or fail over, and the zones that are drained.
//!
//! A leader can die between a change and the write of its event, and the last Dataplane of a
//! service leaves no trace. So each follower keeps the same events in memory, and records the
//! missing ones when it is elected.

use super::{recorder::Recorder, topology::current_world};
use ikada_api_types::events::Event;
use ikada_health::events::{
    AvailabilityTracker, Class, Journal, Record, Source, of_nodes, unrecorded_events,
};
use ikada_model::now;
use ikada_raft::RaftStore;
use ikada_world::{Replicator, World};
use std::sync::Arc;
use tokio::sync::broadcast::error::RecvError;

const CLASS: Class = Class::Services;

/// Returns when the store closes.
pub async fn record_availability(store: Arc<RaftStore>, is_global: bool) {
    // The recorder continues the stored journal, so the node must have caught up.
    current_world(&store).await;
    let record = Record {
        class: CLASS,
        source: Source::Node(store.node_id()),
    };
    let recorder = Recorder::new(store.clone(), record);

    tokio::select! {
        () = watch(&store, &recorder, is_global) => {}
        () = recorder.run() => {}
    }
}

struct AvailabilityLog<'a> {
    tracker: AvailabilityTracker,
    recorder: &'a Recorder,
    /// What this node has seen as a follower. It is `None` while the node records.
    seen: Option<Journal>,
}

impl AvailabilityLog<'_> {
    fn add(&mut self, events: Vec<Event>) {
        match &mut self.seen {
            _ if events.is_empty() => {}
            Some(seen) => seen.add_all(CLASS, events),
            None => self.recorder.edit(|journal| {
                journal.add_all(CLASS, events);
                true
            }),
        }
    }

    /// The stored events, and those that this node is about to store.
    fn recorded(&self, world: &World) -> Journal {
        let own = self.recorder.journal();
        let mut all = of_nodes(world, CLASS, now());
        all.events.extend(own.events);
        all.dropped_until = all.dropped_until.max(own.dropped_until);
        all.sort();
        all
    }

    fn resume(&mut self, world: &World) {
        let recorded = self.recorded(world);
        let events = self.tracker.resume(world, &recorded, now());
        self.add(events);
    }

    fn take_over(&mut self, world: &World) {
        let seen = self.seen.take().unwrap_or_default();
        let missing = unrecorded_events(&self.recorded(world), seen);
        if !missing.events.is_empty() {
            tracing::debug!(
                events = missing.events.len(),
                "recording the previous leader's events"
            );
            self.recorder.edit(|journal| {
                journal.dropped_until = journal.dropped_until.max(missing.dropped_until);
                journal.add_all(CLASS, missing.events);
                true
            });
        }
        self.resume(world);
    }
}

async fn watch(store: &RaftStore, recorder: &Recorder, is_global: bool) {
    let mut changes = store.subscribe();
    let mut leads = store.leadership();
    let mut log = AvailabilityLog {
        tracker: AvailabilityTracker::new(&store.world(), is_global),
        recorder,
        seen: Some(Journal::default()),
    };
    log.resume(&store.world());

    // After an election, how many changes of earlier terms may still be queued.
    let mut backlog: Option<usize> = None;
    leads.mark_changed();
    loop {
        if backlog.is_some_and(|left| left == 0 || changes.is_empty()) {
            backlog = None;
            log.take_over(&store.world());
        }

        tokio::select! {
            changed = leads.changed() => {
                if changed.is_err() {
                    return;
                }
                log.seen.get_or_insert_default();
                backlog = None;
                let is_leader = *leads.borrow_and_update();
                if is_leader {
                    current_world(store).await;
                    backlog = leads.borrow().then(|| changes.len());
                }
            }
            received = changes.recv() => {
                let events = match received {
                    Ok(set) => log.tracker.update(&store.world(), &set),
                    Err(RecvError::Lagged(_)) => log.tracker.update_all(&store.world(), now()),
                    Err(RecvError::Closed) => return,
                };
                log.add(events);
                backlog = backlog.map(|left| left.saturating_sub(1));
            }
        }
    }
}
