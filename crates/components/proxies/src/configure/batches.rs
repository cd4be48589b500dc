//! Sends the endpoints that a proxy does not use in batches.
//!
//! A proxy that loads services at their first use reports those that it has loaded. A change of
//! their instances regenerates it at once. Any other instance costs nothing for that proxy until
//! the next batch of its mesh, which covers all changes since the last one. A report makes its
//! proxy current at once, and whoever waits for a revision starts the batch with that revision.

use crate::{
    Proxies, Proxy, ProxyId,
    configure::{
        plan::Plan,
        queue::{Changed, Priority},
    },
};
use ikada_first_use::{FEATURE, Report};
use ikada_model::Kind;
use ikada_world::{Change, ChangeSet};
use parking_lot::Mutex;
use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::sync::oneshot;

/// The pause after a batch is this many times as long as the batch took, up to [`LONGEST_PAUSE`].
const PAUSE_FACTOR: u32 = 4;
const LONGEST_PAUSE: Duration = Duration::from_secs(60);
/// A batch adds this many proxies to each round, so that it never queues up in front of another
/// change.
const PER_ROUND: usize = 16;
/// A proxy that uses more assignments than this, or whose names have more bytes, gets no batches.
const MAX_IN_USE: usize = 1000;
const MAX_NAME_BYTES: usize = 128 << 10;
/// The number of deferred revisions that are kept for each mesh.
const MAX_REVISIONS: usize = 1024;

/// The last report of a proxy.
pub(crate) struct Loaded {
    /// The number of listeners that it has loaded at their first use.
    pub(crate) listeners: usize,
    /// The assignments that it uses, in order and each once. It is `None` if they are too many.
    assignments: Option<Vec<String>>,
    /// Is dropped when the proxy has been generated from this revision.
    waiter: Option<(u64, oneshot::Sender<()>)>,
}

/// The revisions that the planner has left for batches, by mesh.
#[derive(Default)]
pub(crate) struct Deferred(Mutex<HashMap<Arc<str>, Revisions>>);

#[derive(Default)]
struct Revisions {
    /// The latest ones, in order.
    kept: VecDeque<u64>,
    /// Any revision up to this one may have been deferred too.
    forgotten: u64,
    /// The latest one that somebody waits for.
    awaited: u64,
}

impl Deferred {
    fn add(&self, mesh: &Arc<str>, revision: u64) {
        let mut all = self.0.lock();
        let revisions = all.entry(mesh.clone()).or_default();
        revisions.kept.push_back(revision);
        if revisions.kept.len() > MAX_REVISIONS {
            revisions.forgotten = revisions.kept.pop_front().unwrap_or_default();
        }
    }

    fn last(&self, mesh: &str) -> u64 {
        self.0
            .lock()
            .get(mesh)
            .and_then(|revisions| revisions.kept.back().copied())
            .unwrap_or_default()
    }

    fn awaited(&self, mesh: &str) -> u64 {
        self.0
            .lock()
            .get(mesh)
            .map_or(0, |revisions| revisions.awaited)
    }
}

/// The batches of one mesh.
pub(crate) struct Batches {
    /// The end of the interval that began with the first change that no batch covers yet.
    gathered_at: Option<Instant>,
    /// The last batch covers the changes up to this revision.
    covered: u64,
    /// The proxies of that batch that are not queued yet.
    rest: Vec<ProxyId>,
    began: Instant,
    paused_until: Instant,
}

impl Batches {
    /// When the next batch begins, or `None` while none is needed.
    fn due(&self, awaited: u64) -> Option<Instant> {
        self.gathered_at.map(|at| {
            if awaited > self.covered {
                self.began
            } else {
                at.max(self.paused_until)
            }
        })
    }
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
    /// Takes a proxy's report. If a batch would change its endpoints, the result closes when they
    /// have been regenerated.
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
        let has_changed = state
            .loaded
            .as_ref()
            .is_none_or(|before| before.assignments != assignments);
        state.loaded = Some(Box::new(Loaded {
            listeners: report.listeners.len(),
            assignments,
            waiter,
        }));
        drop(state);
        self.count_changed(proxy);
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

    /// Starts the batches with this revision, and with `or_earlier` those with any before it.
    /// Returns the revision that the batched proxies of each such mesh need.
    pub(crate) fn await_batches(&self, revision: u64, or_earlier: bool) -> HashMap<Arc<str>, u64> {
        let mut needed = HashMap::new();
        for (mesh, revisions) in self.configure.deferred.0.lock().iter_mut() {
            let kept = revisions
                .kept
                .iter()
                .rev()
                .copied()
                .find(|kept| *kept <= revision);
            let found = kept
                .or_else(|| Some(revision.min(revisions.forgotten)))
                .filter(|found| or_earlier || *found == revision);
            let Some(found) = found else { continue };
            needed.insert(mesh.clone(), found);
            if found > revisions.awaited {
                revisions.awaited = found;
                self.configure.wake.notify_one();
            }
        }
        needed
    }
}

impl Plan {
    /// Records what the planner has left for batches. It must be recorded before the changes count
    /// as planned.
    pub(super) fn defer(&mut self, sets: &[Arc<ChangeSet>], last: u64) {
        let now = Instant::now();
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
            revisions
                .into_iter()
                .for_each(|revision| self.proxies.configure.deferred.add(&mesh, revision));
            let none = Batches {
                gathered_at: None,
                covered: 0,
                rest: Vec::new(),
                began: now,
                paused_until: now,
            };
            self.batches
                .entry(mesh)
                .or_insert(none)
                .gathered_at
                .get_or_insert(now + self.proxies.options.batch_interval);
        }
    }

    /// Tells the planner what a proxy uses, after a generation or a report. The proxy is queued if
    /// it may lack a change of that.
    pub(super) fn follow_use(&mut self, id: &ProxyId, has_reported: bool) {
        let Some(proxy) = self.proxies.connected(id) else {
            return;
        };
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
            if batches.rest.is_empty()
                && batches
                    .due(deferred.awaited(mesh))
                    .is_some_and(|due| due <= now)
            {
                batches.gathered_at = None;
                batches.covered = deferred.last(mesh);
                batches.began = now;
                batches.rest = self.planner.batched(mesh);
                if batches.rest.is_empty() {
                    deferred.0.lock().remove(mesh);
                    return false;
                }
            }
            if !batches.rest.is_empty() && !self.queue.is_busy(mesh) {
                let lacks_it = |id: &ProxyId| {
                    self.proxies
                        .connected(id)
                        .is_some_and(|proxy| proxy.is_older_than(batches.covered))
                };
                for id in std::iter::from_fn(|| batches.rest.pop())
                    .filter(lacks_it)
                    .take(PER_ROUND)
                {
                    self.queue.add(id, Priority::Few, Changed::Others);
                }
                batches.paused_until =
                    now + (now.duration_since(batches.began) * PAUSE_FACTOR).min(LONGEST_PAUSE);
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
            true => batches.due(self.proxies.configure.deferred.awaited(mesh)),
            false => Some(batches.began),
        };
        idle.filter_map(due).min()
    }
}
