//! This node's verdict on itself, and what Raft does about it.
//!
//! `freshness`, `disk` and `clock` each decide one cause. Members tell each other their verdicts in
//! the responses to pings (`reports`), from which `leadership` finds a better leader.
//!
//! Nothing here waits for the disk or for openraft's task while it computes the verdict, because
//! either may hang. Timeouts count only the time in which this process ran, so that a starved node
//! does not blame its disk or its peers.

mod clock;
pub(crate) mod disk;
mod freshness;
mod leadership;
pub(crate) mod overload;
pub(crate) mod reports;

use crate::{seam::Clock, settings::Settings, store::RaftStore};
use clock::{ClockCheck, ClockDoubt, ClockReading};
use disk::DiskWatch;
use freshness::ReadFreshness;
use ikada_model::Timestamp;
use ikada_send_sync::SendSync;
use ikada_world::{Fitness, Replicator, versions::Retention};
use leadership::LeadershipCheck;
use openraft::async_runtime::watch::WatchReceiver;
use overload::WaitingProxies;
use parking_lot::Mutex;
use std::{
    collections::BTreeSet,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::{task::JoinSet, time::Instant};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// If more time passes between two checks, the process did not run, and the rest does not count.
const LONGEST_INTERVAL: Duration = Duration::from_secs(2);
/// A clock must have run without a step for this long before the history expires by it.
const STEADY_BEFORE_EXPIRY: Duration = Duration::from_secs(3600);
/// An age that no version reaches. A log entry has 63 bits for it.
const UNLIMITED_AGE: Duration = Duration::from_secs(u64::MAX >> 1);

/// What the verdict is computed from, besides the reports of peers.
#[derive(SendSync)]
pub(crate) struct FitnessState {
    pub disk: Arc<DiskWatch>,
    freshness: Mutex<ReadFreshness>,
    clock: Mutex<ClockCheck>,
    /// It is only reported beside the verdict.
    waiting_proxies: Mutex<WaitingProxies>,
}

impl FitnessState {
    pub(crate) fn new(settings: &Settings, clock: &dyn Clock, disk: Arc<DiskWatch>) -> Self {
        FitnessState {
            disk,
            freshness: Mutex::new(ReadFreshness::new(settings.derived().worst_failover)),
            clock: Mutex::new(ClockCheck::new(ClockReading::of(clock))),
            waiting_proxies: Mutex::default(),
        }
    }

    pub(crate) fn note_read(&self) {
        self.freshness.lock().note_read();
    }

    pub(crate) fn note_caught_up(&self) {
        self.freshness.lock().note_caught_up();
    }
}

impl RaftStore {
    pub(crate) fn verdict(&self) -> Fitness {
        let is_stale = self.health.freshness.lock().is_stale();
        let stopped = self.refusal().map(|error| error.to_string());
        let (_, doubt) = self.check_clock();
        let outvoted = doubt.filter(ClockDoubt::makes_unfit);
        Fitness {
            stale: stopped.or_else(|| is_stale.then(|| self.why_stale())),
            overdue_sync: self.health.disk.alarm(),
            doubtful_clock: outvoted.map(|doubt| doubt.to_string()),
        }
    }

    /// The alarm of a clock that is disputed.
    pub(crate) fn clock_alarm(&self) -> Option<String> {
        let (_, doubt) = self.check_clock();
        let disputed = doubt.filter(|doubt| *doubt == ClockDoubt::Disputed);
        disputed.map(|doubt| doubt.to_string())
    }

    /// Why linearizable reads fail, as far as this node can tell. It assumes that they do.
    pub fn why_stale(&self) -> String {
        freshness::reason(&self.status(), self.contact())
    }

    fn voters(&self) -> BTreeSet<u64> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.voter_ids().collect()
    }

    /// Reads the wall clock, and evaluates that very reading.
    fn check_clock(&self) -> (Timestamp, Option<ClockDoubt>) {
        let metrics = self.raft.server_metrics();
        let membership = metrics.borrow_watched().membership_config.clone();
        let configs = membership.get_joint_config();
        let is_voter = |node: u64| configs.iter().any(|voters| voters.contains(&node));
        let peers = self.peers.reports.clocks_of(is_voter);

        let mut check = self.health.clock.lock();
        let now = ClockReading::of(&*self.clock);
        let doubt = check.evaluate(now, &peers, is_voter(self.identity.node));
        (now.wall, doubt)
    }

    /// For how long the clock has neither stepped nor been doubtful, at most since the start.
    pub(crate) fn steady_clock_age(&self) -> Duration {
        self.check_clock();
        self.health.clock.lock().steady_for()
    }

    /// The time for a new entry. A leader whose clock is outvoted takes that of its peers.
    pub(crate) fn entry_time(&self) -> Timestamp {
        match self.check_clock() {
            (own, Some(ClockDoubt::Outvoted { peers_ahead })) => {
                Timestamp(own.0.saturating_add(peers_ahead))
            }
            (own, _) => own,
        }
    }

    /// The history's limits for an entry whose time is from [`RaftStore::entry_time`]. Every node
    /// deletes by that time, so the age is unlimited unless the clock has proved steady. That also
    /// covers a node without peers, and clocks that all jump together.
    pub(crate) fn entry_retention(&self) -> Retention {
        let needed = self.retention.max_age.min(STEADY_BEFORE_EXPIRY);
        if self.health.clock.lock().steady_for() >= needed {
            return self.retention;
        }
        Retention {
            max_age: UNLIMITED_AGE,
            ..self.retention
        }
    }

    /// Whether this node is the only member, and has applied its whole log.
    fn is_alone_and_current(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.state.is_leader()
            && metrics.membership_config.nodes().count() == 1
            && metrics.last_applied.map(|at| at.index) >= metrics.last_log_index
    }

    /// Keeps the verdict current until the store closes.
    pub(crate) fn watch_fitness(self: &Arc<Self>, settings: &Settings) {
        let checks = run_checks(Arc::downgrade(self), settings.derived().worst_failover);
        let pings =
            reports::ping_members(self.raft.clone(), self.peers.clone(), self.timings.clone());
        let mut closing = self.closing.subscribe();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                _ = closing.wait_for(|closing| *closing) => {}
                () = pings => {}
                () = checks => {}
            }
        });
    }
}

/// Runs at most one task at a time, and cancels it when dropped.
#[derive(Default)]
struct SingleTask(JoinSet<()>);

impl SingleTask {
    fn spawn_if_idle(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.0.try_join_next();
        if self.0.is_empty() {
            self.0.spawn(task);
        }
    }
}

/// While proxies wait for CPU and the leader is heard, reads may take this many times as long
/// before the node is stale. Its proxies would otherwise leave it, and wait too.
const PATIENCE_WHILE_BUSY: u32 = 6;

async fn run_checks(store: Weak<RaftStore>, failover: Duration) {
    let mut leadership = LeadershipCheck::new(failover);
    let mut read = SingleTask::default();
    let mut probe = SingleTask::default();
    let mut probed = Instant::now();
    let mut interval = CHECK_INTERVAL;
    loop {
        let began = Instant::now();
        tokio::time::sleep(interval).await;
        let Some(store) = store.upgrade() else { return };
        let elapsed = began.elapsed();
        let counted = elapsed.min(LONGEST_INTERVAL);

        store.health.disk.advance(counted);
        if probed.elapsed() >= disk::PROBE_INTERVAL {
            probed = Instant::now();
            probe.spawn_if_idle(store.clone().probe_disk());
        }

        if store.is_alone_and_current() {
            // Waking up is most of what an idle node costs.
            interval = LONGEST_INTERVAL;
            store.health.note_read();
        } else {
            interval = CHECK_INTERVAL;
        }
        let is_busy = store.do_proxies_wait_for_cpu() && store.contact().is_recent();
        let waited = counted / if is_busy { PATIENCE_WHILE_BUSY } else { 1 };
        let needs_read = store.health.freshness.lock().advance(waited) || is_busy;
        if needs_read {
            let store = store.clone();
            read.spawn_if_idle(async move {
                if let Err(error) = store.linearizable().await {
                    tracing::debug!(%error, "the periodic linearizable read failed");
                }
            });
        }

        leadership.run(&store, elapsed);
    }
}
