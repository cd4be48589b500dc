//! Changes → the proxies that they concern → their turn.

use crate::{
    Proxies, ProxyId,
    configure::queue::{Changed, Priority, Queues},
    progress::changes::TRACE,
};
use ikada_envoy::Settings;
use ikada_model::Key;
use ikada_world::{Change, ChangeSet};
use ikada_xds_planner::{Outcome, Planner};
use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::broadcast::{Receiver, error::RecvError},
    time::timeout,
};

/// A change that concerns more proxies than this is a large one: others go before it.
const LARGE: usize = 256;
/// What has changed in a world is told right after the world is published. It is not waited for any longer than this.
const TOLD: Duration = Duration::from_millis(200);

/// What other tasks have for the planner.
#[derive(Default)]
pub(crate) struct Inbox {
    /// To be generated, for another reason than a change of the world.
    pub(crate) marked: Vec<ProxyId>,
    /// Streams that ended.
    gone: Vec<ProxyId>,
    /// DNS names that have another address now.
    resolved: BTreeSet<String>,
}

impl Proxies {
    /// Marks proxies for generation.
    pub(crate) fn mark(&self, ids: impl IntoIterator<Item = ProxyId>) {
        self.configure.inbox.lock().marked.extend(ids);
        self.configure.wake.notify_one();
    }
    /// Applies the cluster's value of `experimental.autoReachableServices`, and regenerates all proxies if it has changed.
    pub fn derive_reachable_services(&self, enabled: bool) {
        let settings = &self.configure.settings;
        if settings.load().auto_reachable_services != enabled {
            settings.rcu(|now| Settings { auto_reachable_services: enabled, ..Settings::clone(now) });
            self.mark(self.all().iter().map(|proxy| proxy.id.clone()));
        }
    }
    /// A proxy is not in the table any more.
    pub(crate) fn gone(&self, id: ProxyId) {
        self.configure.inbox.lock().gone.push(id);
        self.configure.wake.notify_one();
    }
    /// These names have other addresses now.
    pub(crate) fn resolved(&self, names: BTreeSet<String>) {
        self.configure.inbox.lock().resolved.extend(names);
        self.configure.wake.notify_one();
    }
}

/// What came out of the proxies of one mesh that were generated together.
pub(crate) struct Round {
    pub(crate) mesh: Arc<str>,
    /// Index of the world that they were generated from.
    pub(crate) index: u64,
    pub(crate) outcomes: Vec<(ProxyId, Option<Outcome>)>,
}

/// The planner with those whom it woke.
pub(crate) struct Plan {
    proxies: Arc<Proxies>,
    pub(crate) planner: Planner,
    pub(crate) queue: Queues,
    bus: Receiver<Arc<ChangeSet>>,
    /// What came from the bus while there was nothing else to do.
    first: Option<Result<Arc<ChangeSet>, RecvError>>,
    /// Up to here all changes have been taken from the bus.
    taken: u64,
}

/// Index of the last entry that changed anything.
fn changed(world: &ikada_world::World) -> u64 {
    world.revision().max(world.status_revision())
}

impl Plan {
    pub(crate) fn new(proxies: Arc<Proxies>) -> Plan {
        let bus = proxies.store.subscribe();
        let world = proxies.store.world();
        let taken = changed(&world);
        proxies.progress.commits.begin(world.index());
        Plan { proxies, planner: Planner::new(world), queue: Queues::default(), bus, first: None, taken }
    }

    /// Waits for the next change.
    pub(crate) async fn changed(&mut self) {
        match self.bus.recv().await {
            // The store is gone: there are no changes any more.
            Err(RecvError::Closed) => std::future::pending().await,
            first => self.first = Some(first),
        }
    }

    /// Takes in everything that happened: afterwards the planner's world is the newest one.
    pub(crate) async fn catch_up(&mut self) {
        let inbox = std::mem::take(&mut *self.proxies.configure.inbox.lock());
        // A name that was resolved, or a mark, may rest on a world that is newer than the planner's: that one comes first.
        let world = self.proxies.store.world();
        let last = changed(&world);
        let woken = if world.index() == self.planner.world().index() { Vec::new() } else { self.planner.advance(world) };
        let sets = self.take_changes(last).await;
        self.tell(&woken, &sets, last);
        for (key, ids) in woken {
            self.wake(ids, |id| if ikada_xds_planner::has_only_endpoints(&key, id) { Changed::Others } else { Changed::Anything });
        }
        if !inbox.resolved.is_empty() {
            let woken = self.planner.resolved(&inbox.resolved);
            self.wake(woken, |_| Changed::Anything);
        }
        for id in inbox.gone {
            if self.proxies.connected(&id).is_none() {
                self.planner.forget(&id);
            }
        }
        for id in inbox.marked {
            let new = self.proxies.connected(&id).is_some_and(|p| p.snapshot.borrow().is_none());
            self.queue.add(id, if new { Priority::New } else { Priority::Few }, Changed::Anything);
        }
    }

    fn wake(&mut self, mut ids: Vec<ProxyId>, what: impl Fn(&ProxyId) -> Changed) {
        let turn = if ids.len() > LARGE { Priority::Many } else { Priority::Few };
        // The instances of a workload have similar names and share most resources. One after the other, they find those in the CPU's cache.
        ids.sort_unstable();
        for id in ids {
            let what = what(&id);
            self.queue.add(id, turn, what);
        }
    }

    /// Whom which change concerns is known now.
    fn tell(&self, woken: &[(Key, Vec<ProxyId>)], sets: &[Arc<ChangeSet>], last: u64) {
        let by_key: HashMap<&Key, &Vec<ProxyId>> = woken.iter().map(|(key, ids)| (key, ids)).collect();
        let connected = |ids: BTreeSet<&ProxyId>| ids.into_iter().filter_map(|id| self.proxies.connected(id)).collect::<Vec<_>>();
        for set in sets {
            let keys = set.policy.iter().chain(&set.status).filter_map(Change::key);
            let concerned = connected(keys.filter_map(|k| by_key.get(k)).flat_map(|ids| ids.iter()).collect());
            let span = tracing::debug_span!(target: TRACE, "plan", revision = set.index);
            span.in_scope(|| self.proxies.planned(set, &concerned));
            set.policy.iter().for_each(|c| {
                self.proxies.renew_insight(c);
                self.proxies.bring_again(c);
            });
            set.status.iter().for_each(|c| self.proxies.defend_insight(c));
        }
        if sets.is_empty() {
            self.proxies.concern(last, &connected(woken.iter().flat_map(|(_, ids)| ids).collect()));
        }
    }

    /// Takes the change sets up to the one at `last` from the bus. The planner does not need them, as it compares worlds; insights and the
    /// times of changes do.
    async fn take_changes(&mut self, last: u64) -> Vec<Arc<ChangeSet>> {
        let mut all = Vec::new();
        loop {
            let next = match self.first.take() {
                Some(first) => Ok(first),
                None if self.taken >= last => return all,
                None => timeout(TOLD, self.bus.recv()).await,
            };
            match next {
                Ok(Ok(changes)) => {
                    self.taken = self.taken.max(changes.index);
                    all.push(changes);
                }
                Ok(Err(RecvError::Lagged(missed))) => {
                    // The planner missed nothing, but what became of those changes would not be known.
                    tracing::warn!(missed, "the planner fell behind the store; regenerating all proxies and rewriting all insights");
                    self.proxies.metrics.components.missed(missed);
                    self.proxies.overrun(self.taken, last);
                    for proxy in self.proxies.all() {
                        proxy.state.lock().insight_dirty = true;
                        self.queue.add(proxy.id.clone(), Priority::Many, Changed::Anything);
                    }
                }
                Ok(Err(RecvError::Closed)) | Err(_) => {
                    self.taken = last;
                    return all;
                }
            }
        }
    }

    /// What came out of generations from the world at `index`; nothing where only endpoints were made anew.
    pub(crate) fn generated(&mut self, outcomes: Vec<(ProxyId, Option<Outcome>)>, index: u64) {
        let late = self.planner.world().index() != index;
        for (id, outcome) in outcomes {
            if let Some(outcome) = outcome
                && self.proxies.connected(&id).is_some()
                && self.planner.generated(&id, &outcome)
                && late
            {
                // What it read for the first time may have changed since, and nobody knew that this concerns it.
                self.queue.add(id, Priority::Few, Changed::Anything);
            }
        }
    }
    /// The round of a mesh is over; `None`: nobody knows of which, as it panicked.
    pub(crate) fn end(&mut self, round: Option<Round>) {
        match round {
            Some(Round { mesh, index, outcomes }) => {
                self.queue.set_busy(&mesh, false);
                self.generated(outcomes, index);
            }
            None => self.queue.all_idle(),
        }
    }
}
