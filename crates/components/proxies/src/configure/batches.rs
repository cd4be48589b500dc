//! Sends the endpoints that a proxy does not use in batches.
//!
//! A proxy that loads services at their first use reports those that it has loaded. A change of
//! their instances regenerates it at once. Any other instance costs nothing for that proxy until
//! the next batch of its mesh, which covers all changes since the last one. A report makes its
//! proxy current at once, and whoever waits for a revision starts the batch with that revision.
//! In a small mesh, so does a changed or removed instance.

use crate::{
    Proxies, Proxy, ProxyId,
    configure::{
        deferred::Schedule,
        plan::Plan,
        queue::{Changed, Priority},
    },
};
use ikada_first_use::{FEATURE, Report};
use ikada_model::Kind;
use ikada_world::{Change, ChangeSet};
use std::{sync::Arc, time::Instant};
use tokio::sync::oneshot;

/// A batch adds this many proxies to each round, so that it never queues up in front of another
/// change.
const PER_ROUND: usize = 16;
/// A proxy that uses more assignments than this, or whose names have more bytes, gets no batches.
const MAX_IN_USE: usize = 1000;
const MAX_NAME_BYTES: usize = 128 << 10;

/// The last report of a proxy.
pub(crate) struct Loaded {
    /// The number of listeners that it has loaded at their first use.
    pub(crate) listeners: usize,
    /// The assignments that it uses, in order and each once. It is `None` if they are too many, or
    /// if the proxy has the catalogue.
    pub(super) assignments: Option<Vec<String>>,
    /// Is dropped when the proxy has been generated from this revision.
    waiter: Option<(u64, oneshot::Sender<()>)>,
}

/// The batches of one mesh.
#[derive(Default)]
pub(crate) struct Batches {
    schedule: Schedule,
    /// The proxies of the last batch that are not queued yet.
    rest: Vec<ProxyId>,
}

impl Proxy {
    fn is_older_than(&self, revision: u64) -> bool {
        self.sync.lock().generated_from() < revision
    }

    /// Lets the stream answer a report that has waited for a generation from the world at `index`.
    pub(crate) fn answer_report(&self, index: u64) {
        if let Some(loaded) = &mut self.state.lock().loaded {
            loaded.waiter.take_if(|(revision, _)| *revision <= index);
        }
    }
}

impl Proxies {
    /// Takes a proxy's report. If a batch would change its endpoints or pages, the result closes
    /// when they are current.
    pub(crate) fn reported(&self, proxy: &Proxy, report: Report) -> Option<oneshot::Receiver<()>> {
        if !proxy.metadata().has_feature(FEATURE) {
            return None;
        }
        let is_small = |names: &Vec<String>| {
            names.len() <= MAX_IN_USE
                && names.iter().map(String::len).sum::<usize>() <= MAX_NAME_BYTES
        };
        let last = self.configure.deferred.last(&proxy.id.mesh);
        let is_batched = proxy.sync.lock().is_batched;
        let (sender, receiver) = (is_batched && proxy.is_older_than(last))
            .then(oneshot::channel)
            .unzip();

        let mut assignments = Some(report.endpoints).filter(is_small);
        if let Some(names) = &mut assignments {
            names.sort_unstable();
            names.dedup();
        }
        let waiter = sender.map(|sender| (last, sender));
        let mut state = proxy.state.lock();
        let has_pages = proxy.has_pages();
        assignments.take_if(|_| has_pages);
        let has_changed = state
            .loaded
            .as_ref()
            .is_none_or(|before| before.assignments != assignments);
        let listeners = state.loaded.as_ref().map_or(0, |before| before.listeners);
        // A generation that is running may be about to give it pages.
        let may_have_pages = has_pages || state.assignments.is_none();
        let turn = state.usage.as_mut().and_then(|usage| {
            usage.set_services(&report.services);
            may_have_pages.then(|| usage.await_turn())
        });
        let receiver = turn.or(receiver);
        state.loaded = Some(Box::new(Loaded {
            listeners: report.listeners.len(),
            assignments,
            waiter,
        }));
        drop(state);
        if listeners != report.listeners.len() {
            self.count_changed(proxy);
        }
        if has_changed || receiver.is_some() {
            self.configure
                .inbox
                .lock()
                .reported
                .insert(proxy.id.clone());
            self.configure.wake.notify_one();
        }
        receiver
    }
}

impl Plan {
    /// Records what the planner has left for batches. It must be recorded before the changes count
    /// as planned.
    pub(super) fn defer(&mut self, sets: &[Arc<ChangeSet>], last: u64) {
        for mesh in self.planner.take_deferred() {
            let has_dataplane = |set: &&Arc<ChangeSet>| {
                set.policy
                    .iter()
                    .filter_map(Change::key)
                    .any(|k| k.kind == Kind::Dataplane && k.mesh == mesh)
            };
            let mut revisions: Vec<u64> = sets
                .iter()
                .filter(has_dataplane)
                .map(|set| set.index)
                .collect();
            if revisions.is_empty() {
                // The bus has lost the change set.
                revisions.push(last);
            }
            revisions.into_iter().for_each(|revision| {
                self.proxies
                    .configure
                    .deferred
                    .add(&mesh, revision..=revision)
            });
            let is_small = self.planner.count_batched(&mesh) <= self.proxies.options.small_mesh;
            let mut replaced = sets
                .iter()
                .flat_map(|set| &set.policy)
                .filter_map(|change| change.before.as_ref());
            let is_pressing = is_small
                && replaced.any(|old| old.kind() == Kind::Dataplane && old.key.mesh == mesh);
            let batches = self.batches.entry(mesh).or_default();
            batches.schedule.gather(self.proxies.options.batch_interval);
            if is_pressing {
                batches.schedule.hurry();
            }
        }
    }

    /// Tells the planner what a proxy uses, after a generation or a report. The proxy is queued if
    /// it may lack a change of that.
    pub(super) fn follow_use(&mut self, id: &ProxyId, has_reported: bool) {
        let Some(proxy) = self.proxies.connected(id) else {
            return;
        };
        if proxy.awaits_turn() {
            self.queue.add(id.clone(), Priority::Few, Changed::Pages);
        }
        let in_use = {
            let state = proxy.state.lock();
            let names = state
                .loaded
                .as_ref()
                .and_then(|loaded| loaded.assignments.as_ref());
            names
                .zip(state.assignments.as_ref())
                .and_then(|(names, all)| {
                    all.instances(names.iter().map(String::as_str), MAX_IN_USE)
                })
        };
        let was_batched = self.planner.is_batched(id);
        if in_use.is_none() && !was_batched {
            return proxy.answer_report(u64::MAX);
        }
        let has_changed = self.planner.set_in_use(id, in_use);
        proxy.sync.lock().is_batched = self.planner.is_batched(id);
        let last = self.proxies.configure.deferred.last(&id.mesh);
        if !proxy.is_older_than(last) {
            proxy.answer_report(last);
        } else if has_changed || has_reported {
            self.queue.add(id.clone(), Priority::Few, Changed::Others);
        }
    }

    /// Begins the batches that are due, and queues the next proxies of those that have begun.
    pub(super) fn continue_batches(&mut self) {
        let now = Instant::now();
        let deferred = &self.proxies.configure.deferred;
        self.batches.retain(|mesh, batches| {
            if batches.rest.is_empty() && batches.schedule.begin(deferred, mesh, now) {
                batches.rest = self.planner.batched(mesh);
                if batches.rest.is_empty() {
                    deferred.remove(mesh);
                    return false;
                }
            }
            if !batches.rest.is_empty() && !self.queue.is_busy(mesh) {
                let lacks_it = |id: &ProxyId| {
                    self.proxies
                        .connected(id)
                        .is_some_and(|proxy| proxy.is_older_than(batches.schedule.covered))
                };
                for id in std::iter::from_fn(|| batches.rest.pop())
                    .filter(lacks_it)
                    .take(PER_ROUND)
                {
                    self.queue.add(id, Priority::Few, Changed::Others);
                }
                batches.schedule.lasted(now);
            }
            true
        });
    }

    /// When [`Plan::continue_batches`] has work next. A mesh that is busy wakes the planner when
    /// its round ends.
    pub(super) fn batch_due(&self) -> Option<Instant> {
        let idle = self
            .batches
            .iter()
            .filter(|(mesh, _)| !self.queue.is_busy(mesh));
        let due = |(mesh, batches): (&Arc<str>, &Batches)| match batches.rest.is_empty() {
            true => batches
                .schedule
                .due(self.proxies.configure.deferred.awaited(mesh)),
            false => Some(batches.schedule.began),
        };
        idle.filter_map(due).min()
    }
}
