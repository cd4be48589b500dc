//! Proxies whose turn it is → generation → snapshots.
//!
//! Proxies are generated because something changed that they are made from, never by a timer; the one clock here is the end of a certificate's
//! life. Whom a change concerns is the planner's to say. What is sent is only the difference, since equal resources have equal versions.

use crate::{
    Proxies, Proxy,
    configure::{
        GenerationError,
        assemble::wire,
        plan::{Plan, Round},
        queue::Changed,
    },
    progress::changes::TRACE,
};
use ikada_envoy::{Generation, Memo, ProxyContext, Settings, generate_traced, version_warnings};
use ikada_world::World;
use ikada_xds::Snapshot;
use ikada_xds_planner::Outcome;
use std::{
    collections::BTreeMap,
    panic::AssertUnwindSafe,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant, SystemTime},
};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// After a change that concerned many proxies, what follows within this time and concerns many is merged into one.
const MERGE: Duration = Duration::from_millis(100);
/// Proxies that are generated before changes are looked at again.
const ROUND: usize = 64;
/// So few are generated where they were planned, ...
const INLINE: usize = 2;
/// ... if none of them takes longer than that: streams are served by the same threads. As long endpoints alone are made there.
const SHORT: Duration = Duration::from_micros(500);
/// After that other meshes go on without those whose proxies are not ready. Hardly any takes so long.
const PATIENCE: Duration = Duration::from_millis(50);
/// Longest sleep until certificates are looked at again.
const LONGEST_SLEEP: Duration = Duration::from_secs(3600);

/// What all proxies of one round are generated from.
struct Inputs {
    world: Arc<World>,
    settings: Arc<Settings>,
    /// What they have in common is made once.
    shared: Arc<Memo>,
}

impl Proxies {
    /// Generates whom changes concern until `stop`.
    pub async fn run_reconcile(self: Arc<Self>, stop: CancellationToken) {
        let mut plan = Plan::new(self.clone());
        let mut running: JoinSet<Round> = JoinSet::new();
        // Changes that concern many are merged until then.
        let mut merging = Instant::now();
        while !stop.is_cancelled() {
            let (renewals, due) = self.certificates.take_due();
            if !renewals.is_empty() {
                self.mark(renewals);
            }
            plan.catch_up().await;
            let now = Instant::now();
            let large = now >= merging && plan.queue.has_many();
            let round = self.turn(&mut plan, now, now >= merging);
            if round.is_empty() {
                let certificate = due.and_then(|at| at.duration_since(SystemTime::now()).ok()).unwrap_or(LONGEST_SLEEP);
                let mut sleep = certificate.clamp(Duration::from_millis(10), LONGEST_SLEEP);
                let postponed = plan.queue.due().into_iter().chain(plan.queue.has_many().then_some(merging));
                for at in postponed {
                    sleep = sleep.min(at.saturating_duration_since(Instant::now()));
                }
                tokio::select! {
                    () = stop.cancelled() => return,
                    () = self.configure.wake.notified() => {}
                    () = tokio::time::sleep(sleep) => {}
                    () = plan.changed() => {}
                    Some(done) = running.join_next() => plan.end(done.ok()),
                }
                continue;
            }
            let settings = self.configure.settings.load_full();
            let world = plan.planner.world();
            let inputs = Arc::new(Inputs { world: world.clone(), settings, shared: self.configure.memo.clone() });
            self.generate_all(&inputs, round, &mut plan, &mut running).await;
            if large && !plan.queue.has_many() {
                merging = Instant::now() + MERGE;
            }
        }
    }

    /// The proxies whose turn it is. Those that got something a moment ago wait, if that is asked for.
    fn turn(&self, plan: &mut Plan, now: Instant, many: bool) -> Vec<(Arc<Proxy>, Changed)> {
        let interval = self.options.refresh_interval;
        let mut round = Vec::new();
        while round.is_empty() {
            let ids = plan.queue.next(now, ROUND, many);
            if ids.is_empty() {
                break;
            }
            for (id, what) in ids {
                let Some(proxy) = self.connected(&id) else { continue };
                let pushed = if interval.is_zero() { None } else { proxy.state.lock().pushed };
                match pushed.map(|at| at + interval).filter(|at| *at > now) {
                    Some(at) => plan.queue.postpone(id, what, at),
                    None => round.push((proxy, what)),
                }
            }
        }
        round
    }

    /// Generates these, each on its own; each gets what is new as soon as it is made. Those of one mesh are a round of their own, and one that
    /// takes long is left to itself.
    async fn generate_all(
        self: &Arc<Self>,
        inputs: &Arc<Inputs>,
        mut round: Vec<(Arc<Proxy>, Changed)>,
        plan: &mut Plan,
        running: &mut JoinSet<Round>,
    ) {
        // Another thread takes longer to wake.
        let start = Instant::now();
        round.retain(|(proxy, what)| *what == Changed::Anything || start.elapsed() > SHORT || !self.renew_endpoints(inputs, proxy));
        if round.len() <= INLINE && round.iter().all(|(p, _)| p.state.lock().took.is_some_and(|took| took <= SHORT)) {
            let outcomes = round.iter().map(|(p, what)| (p.id.clone(), self.regenerate(inputs, p, *what))).collect();
            return plan.generated(outcomes, inputs.world.index());
        }
        let mut meshes: BTreeMap<Arc<str>, Vec<(Arc<Proxy>, Changed)>> = BTreeMap::new();
        round.into_iter().for_each(|(proxy, what)| meshes.entry(proxy.id.mesh.clone()).or_default().push((proxy, what)));
        let mut begun = meshes.len();
        for (mesh, proxies) in meshes {
            plan.queue.set_busy(&mesh, true);
            running.spawn(self.clone().generate_mesh(inputs.clone(), mesh, proxies));
        }
        let patience = tokio::time::sleep(PATIENCE);
        tokio::pin!(patience);
        while begun > 0 {
            tokio::select! {
                Some(done) = running.join_next() => {
                    begun -= usize::from(done.as_ref().map_or(true, |done| done.index == inputs.world.index()));
                    plan.end(done.ok());
                }
                () = &mut patience => return,
            }
        }
    }

    /// Generates proxies of one mesh, on as many threads as there are cores.
    async fn generate_mesh(self: Arc<Self>, inputs: Arc<Inputs>, mesh: Arc<str>, proxies: Vec<(Arc<Proxy>, Changed)>) -> Round {
        // Asking reads files of the cgroup.
        static CORES: std::sync::LazyLock<usize> = std::sync::LazyLock::new(|| std::thread::available_parallelism().map_or(2, |n| n.get()));
        let workers = proxies.len().min(*CORES);
        let work = Arc::new((proxies, AtomicUsize::new(0)));
        let tasks: Vec<_> = (0..workers)
            .map(|_| {
                let (me, inputs, work) = (self.clone(), inputs.clone(), work.clone());
                tokio::task::spawn_blocking(move || {
                    let mut outcomes = Vec::new();
                    while let Some((proxy, what)) = work.0.get(work.1.fetch_add(1, Ordering::Relaxed)) {
                        outcomes.push((proxy.id.clone(), me.regenerate(&inputs, proxy, *what)));
                    }
                    outcomes
                })
            })
            .collect();
        let mut outcomes = Vec::new();
        for task in tasks {
            outcomes.extend(task.await.unwrap_or_default());
        }
        Round { mesh, index: inputs.world.index(), outcomes }
    }

    /// Makes only those endpoints of a proxy anew that are others now, if nothing else can have changed for it.
    fn renew_endpoints(&self, inputs: &Inputs, proxy: &Proxy) -> bool {
        let start = Instant::now();
        let Some(mut assignments) = proxy.state.lock().assignments.take() else { return false };
        let _span = tracing::debug_span!(target: TRACE, "generate", revision = inputs.world.index(), proxy = %proxy.id, endpoints = true).entered();
        let renewed = std::panic::catch_unwind(AssertUnwindSafe(|| {
            let changed = assignments.renew(&inputs.world, &inputs.settings, &proxy.id.mesh, &inputs.shared)?;
            let before = proxy.snapshot.borrow().clone()?;
            before.with_endpoints(&self.configure.interner, changed.into_iter().map(wire))
        }));
        let snapshot = match renewed {
            Ok(Some(snapshot)) => snapshot,
            Ok(None) => return false,
            Err(_) => {
                tracing::error!(proxy = %proxy.id, "endpoint generation panicked; this is a defect, please report it with the log. Regenerating the whole configuration");
                return false;
            }
        };
        proxy.state.lock().assignments = Some(assignments);
        let changed = self.publish(inputs, proxy, snapshot);
        self.report(proxy, start.elapsed(), Ok(changed));
        true
    }

    /// One proxy in one world. Errors and panics concern this proxy alone, which keeps what it has. `None`: the planner knows everything about it.
    fn regenerate(&self, inputs: &Inputs, proxy: &Proxy, what: Changed) -> Option<Outcome> {
        if what == Changed::Others && self.renew_endpoints(inputs, proxy) {
            return None;
        }
        let _span = tracing::debug_span!(target: TRACE, "generate", revision = inputs.world.index(), proxy = %proxy.id).entered();
        let start = Instant::now();
        let mut outcome = Outcome::failed(proxy.metadata().admin_port != 0);
        let result =
            std::panic::catch_unwind(AssertUnwindSafe(|| self.snapshot_of(inputs, proxy, &mut outcome))).unwrap_or(Err(GenerationError::Panicked));
        let took = start.elapsed();
        self.end_turn(proxy);
        if self.certificates.end_generation(&proxy.certificates) {
            self.insight_changed(proxy);
        }
        proxy.state.lock().took = Some(took);
        let changed = match result {
            Ok(None) => Ok(self.generated(proxy, inputs.world.index(), None)),
            Ok(Some(snapshot)) => {
                self.set_error(proxy, None);
                Ok(self.publish(inputs, proxy, snapshot))
            }
            Err(error) => {
                self.set_error(proxy, Some(error.to_string()));
                self.not_generated(proxy);
                Err(())
            }
        };
        self.report(proxy, took, changed);
        Some(outcome)
    }

    /// Gives a proxy what it should have in this world, if that is something new.
    fn publish(&self, inputs: &Inputs, proxy: &Proxy, snapshot: Snapshot) -> bool {
        let digest = snapshot.digest();
        let changed = self.generated(proxy, inputs.world.index(), Some(digest));
        if changed {
            self.metrics.snapshot(&snapshot);
        }
        let sent = proxy.snapshot.send_if_modified(|current| {
            let new = current.as_ref().is_none_or(|c| c.digest() != digest);
            if new {
                *current = Some(Arc::new(snapshot));
            }
            new
        });
        if sent {
            proxy.state.lock().pushed = Some(Instant::now());
        }
        proxy.certificates.published(digest);
        self.report_trust(proxy);
        changed
    }

    fn report(&self, proxy: &Proxy, took: Duration, changed: Result<bool, ()>) {
        tracing::debug!(target: TRACE, changed = changed.unwrap_or(false), failed = changed.is_err(), ms = took.as_secs_f64() * 1e3, "generated");
        self.metrics.generated(&proxy.id, took, changed);
    }

    fn set_error(&self, proxy: &Proxy, error: Option<String>) {
        let mut state = proxy.state.lock();
        if state.error == error {
            return;
        }
        if let Some(text) = &error {
            tracing::warn!(proxy = %proxy.id, error = text, "no configuration can be generated; the proxy keeps what it has");
        }
        state.error = error;
        state.insight_dirty = true;
        self.progress.insight_wake.notify_one();
    }

    fn set_warnings(&self, proxy: &Proxy, warnings: Vec<String>) {
        let mut state = proxy.state.lock();
        if state.warnings == warnings {
            return;
        }
        for warning in warnings.iter().filter(|warning| !state.warnings.contains(warning)) {
            tracing::warn!(proxy = %proxy.id, warning, "the proxy's Envoy is too old for a policy");
        }
        state.warnings = warnings;
        state.insight_dirty = true;
        self.progress.insight_wake.notify_one();
    }

    /// What a proxy should have. `outcome`: what that depends on, which stays as it is when it is not known.
    fn snapshot_of(&self, inputs: &Inputs, proxy: &Proxy, outcome: &mut Outcome) -> Result<Option<Snapshot>, GenerationError> {
        proxy.state.lock().assignments = None;
        let world = &*inputs.world;
        // Deleted: nothing that is configured is torn down because of that.
        let Some(dataplane) = world.get(&proxy.id.key()) else {
            outcome.reach = Default::default();
            return Ok(None);
        };
        let secrets = self.certificates.secrets(world, &proxy.certificates, dataplane, proxy.metadata().admin_port != 0)?;
        let context =
            ProxyContext { world, dataplane, metadata: proxy.metadata(), settings: &inputs.settings, secrets: &secrets, include_shadow: false };
        let Generation { resources, reach, assignments } = generate_traced(&context, &inputs.shared);
        outcome.reach = reach;
        self.set_warnings(proxy, version_warnings(&context, &inputs.shared));
        let snapshot = self.assemble(world, proxy, dataplane, resources?)?;
        proxy.state.lock().assignments = assignments;
        Ok(Some(snapshot))
    }
}
