//! Generates the queued proxies and publishes their snapshots.
//!
//! A proxy is regenerated when one of its inputs changes or its certificate is due, never
//! periodically. Only the difference is sent, because equal resources have equal versions.

use crate::{
    Proxies, Proxy,
    certificates::CertificateError,
    configure::{
        CORES, GenerationError,
        assemble::wire,
        catalogues::{MeshCatalogues, Turn},
        plan::{Plan, Round},
        queue::Changed,
    },
    progress::changes::TRACE,
};
use ikada_envoy::{
    Generation, Memo, ProxyContext, Settings, listed::template_resource, version_warnings,
};
use ikada_policy::writer::Omission;
use ikada_world::World;
use ikada_xds::{BodyStorage, Snapshot};
use ikada_xds_planner::Outcome;
use parking_lot::Mutex;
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

/// After a large change, further large changes within this time are merged into one.
const MERGE: Duration = Duration::from_millis(100);
/// While many proxies arrive, new instances wait until this long after a proxy's last push.
const ADDITIONS_MERGE: Duration = Duration::from_secs(2);
/// The most proxies that are generated before the planner looks at changes again.
const ROUND: usize = 64;
/// A thread takes up to this many consecutive proxies of a round. Those are mostly instances of one
/// service, whose common resources two threads would otherwise both generate.
const MAX_NEIGHBOURS: usize = 16;
/// Up to this many proxies are generated on the planner's task, if each took at most
/// [`INLINE_TIME`] before.
const INLINE: usize = 2;
/// The longest generation on the planner's task, whose thread also serves streams. It also limits
/// the updates of endpoints there.
const INLINE_TIME: Duration = Duration::from_micros(500);
/// After this long the other meshes continue without one whose round is still running.
const SLOW_ROUND: Duration = Duration::from_millis(50);
/// The same while many proxies arrive. Once the planner has continued, the new proxies of a round
/// have to be generated a second time.
const SLOW_CROWDED_ROUND: Duration = Duration::from_millis(250);
/// The longest sleep between two checks of the certificates.
const LONGEST_SLEEP: Duration = ikada_pki::RENEWAL_CHECK_INTERVAL;

/// What all proxies of one round are generated from.
#[derive(Clone)]
pub(crate) struct Inputs {
    pub(super) world: Arc<World>,
    pub(super) settings: Arc<Settings>,
    /// Caches what they have in common.
    pub(super) shared: Arc<Memo>,
    /// The catalogues of the round's mesh. The planner's own task generates without them.
    pub(super) catalogues: Option<Arc<Mutex<MeshCatalogues>>>,
}

impl Proxies {
    /// Regenerates the proxies that changes affect, until `stop`.
    pub async fn run_reconcile(self: Arc<Self>, stop: CancellationToken) {
        let mut plan = Plan::new(self.clone());
        let mut running: JoinSet<Round> = JoinSet::new();
        // Large changes are merged until then.
        let mut merging = Instant::now();
        let mut is_complete = true;
        while !stop.is_cancelled() {
            let (renewals, due) = self.certificates.take_due();
            if !renewals.is_empty() {
                self.mark(renewals);
            }
            while let Some(done) = running.try_join_next() {
                plan.end(done.ok());
            }
            plan.catch_up().await;
            is_complete = self.follow_completeness(plan.planner.world(), is_complete);
            let now = Instant::now();
            let large = now >= merging && plan.queue.has_many();
            let round = self.next_round(&mut plan, now, now >= merging);
            let inputs = Inputs {
                world: plan.planner.world().clone(),
                settings: self.configure.settings.load_full(),
                shared: self.configure.memo.clone(),
                catalogues: None,
            };
            self.follow_catalogues(&inputs, &round, &mut plan, &mut running);
            if round.is_empty() {
                let certificate = due
                    .and_then(|at| at.duration_since(SystemTime::now()).ok())
                    .unwrap_or(LONGEST_SLEEP);
                let mut sleep = certificate.clamp(Duration::from_millis(10), LONGEST_SLEEP);
                let postponed = plan
                    .queue
                    .due()
                    .into_iter()
                    .chain(plan.queue.has_many().then_some(merging))
                    .chain(plan.batch_due())
                    .chain(plan.catalogue_due());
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
            self.generate_all(&inputs, round, &mut plan, &mut running)
                .await;
            self.follow_catalogues(&inputs, &[], &mut plan, &mut running);
            if large && !plan.queue.has_many() {
                merging = Instant::now() + MERGE;
            }
        }
    }

    /// Starts a round without proxies for each mesh with stale catalogues, unless it is in `round`.
    fn follow_catalogues(
        self: &Arc<Self>,
        inputs: &Inputs,
        round: &[(Arc<Proxy>, Changed)],
        plan: &mut Plan,
        running: &mut JoinSet<Round>,
    ) {
        for mesh in plan.stale_catalogues(inputs) {
            if round.iter().all(|(proxy, _)| proxy.id.mesh != mesh) {
                self.begin_round(inputs, mesh, Vec::new(), plan, running);
            }
        }
    }

    fn begin_round(
        self: &Arc<Self>,
        inputs: &Inputs,
        mesh: Arc<str>,
        proxies: Vec<(Arc<Proxy>, Changed)>,
        plan: &mut Plan,
        running: &mut JoinSet<Round>,
    ) {
        let is_wanted = proxies.iter().any(|(proxy, _)| proxy.wants_catalogue());
        let inputs = Arc::new(Inputs {
            catalogues: plan.catalogues_for(&mesh, inputs, is_wanted),
            ..inputs.clone()
        });
        plan.queue.set_busy(&mesh, true);
        running.spawn(self.clone().generate_mesh(inputs, mesh, proxies));
    }

    /// Takes the next proxies. One that got a snapshot within the refresh interval is postponed.
    fn next_round(&self, plan: &mut Plan, now: Instant, many: bool) -> Vec<(Arc<Proxy>, Changed)> {
        let is_crowded = self.connect.arrivals.is_crowded();
        let mut round = Vec::new();
        while round.is_empty() {
            let ids = plan.queue.next(now, ROUND, many);
            if ids.is_empty() {
                break;
            }
            for (id, what) in ids {
                let Some(proxy) = self.connected(&id) else {
                    continue;
                };
                let mut interval = self.options.refresh_interval;
                // A push of pages would overtake what is postponed, and count as having it.
                if is_crowded
                    && what == Changed::Additions
                    && !proxy.has_pages()
                    && !proxy.awaits_turn()
                {
                    interval = interval.max(ADDITIONS_MERGE);
                }
                let pushed = if interval.is_zero() {
                    None
                } else {
                    proxy.state.lock().pushed
                };
                match pushed.map(|at| at + interval).filter(|at| *at > now) {
                    Some(at) => plan.queue.postpone(id, what, at),
                    None => round.push((proxy, what)),
                }
            }
        }
        round
    }

    /// Generates these proxies, and publishes each snapshot at once. Each mesh is a round of its
    /// own, and a slow round continues in the background.
    async fn generate_all(
        self: &Arc<Self>,
        inputs: &Inputs,
        mut round: Vec<(Arc<Proxy>, Changed)>,
        plan: &mut Plan,
        running: &mut JoinSet<Round>,
    ) {
        // Updating endpoints here is faster than waking another thread.
        let start = Instant::now();
        round.retain(|(proxy, what)| {
            *what == Changed::Anything
                || start.elapsed() > INLINE_TIME
                || proxy.depends_on_catalogue()
                || proxy.awaits_turn()
                || self.keeps_configuration(&inputs.world, proxy)
                || !self.regenerate_endpoints(inputs, proxy)
        });
        if round.len() <= INLINE
            && !round.iter().any(|(proxy, _)| proxy.wants_catalogue())
            && round
                .iter()
                .all(|(p, _)| p.state.lock().took.is_some_and(|took| took <= INLINE_TIME))
        {
            let outcomes = round
                .iter()
                .map(|(p, what)| (p.id.clone(), self.regenerate(inputs, p, *what)))
                .collect();
            return plan.generated(outcomes, inputs.world.index());
        }
        let mut meshes: BTreeMap<Arc<str>, Vec<(Arc<Proxy>, Changed)>> = BTreeMap::new();
        round.into_iter().for_each(|(proxy, what)| {
            meshes
                .entry(proxy.id.mesh.clone())
                .or_default()
                .push((proxy, what))
        });
        let mut begun: Vec<Arc<str>> = meshes.keys().cloned().collect();
        for (mesh, proxies) in meshes {
            self.begin_round(inputs, mesh, proxies, plan, running);
        }
        let slow_round = tokio::time::sleep(if self.connect.arrivals.is_crowded() {
            SLOW_CROWDED_ROUND
        } else {
            SLOW_ROUND
        });
        tokio::pin!(slow_round);
        while !begun.is_empty() {
            tokio::select! {
                Some(done) = running.join_next() => {
                    begun.retain(|mesh| done.as_ref().is_ok_and(|done| done.mesh != *mesh));
                    plan.end(done.ok());
                }
                () = &mut slow_round => return,
            }
        }
    }

    /// Generates proxies of one mesh, on as many threads as there are cores.
    async fn generate_mesh(
        self: Arc<Self>,
        inputs: Arc<Inputs>,
        mesh: Arc<str>,
        proxies: Vec<(Arc<Proxy>, Changed)>,
    ) -> Round {
        let stale = inputs
            .catalogues
            .clone()
            .filter(|catalogues| catalogues.lock().is_stale(&inputs));
        if let Some(catalogues) = stale {
            let inputs = inputs.clone();
            let follow = move || catalogues.lock().follow(&inputs);
            tokio::task::spawn_blocking(follow).await.ok();
        }
        let workers = proxies.len().min(*CORES);
        let neighbours = (proxies.len() / (2 * *CORES)).clamp(1, MAX_NEIGHBOURS);
        let work = Arc::new((proxies, AtomicUsize::new(0)));
        let began = Instant::now();
        let tasks: Vec<_> = (0..workers)
            .map(|_| {
                let me = self.clone();
                let inputs = inputs.clone();
                let work = work.clone();
                tokio::task::spawn_blocking(move || {
                    let mut outcomes = Vec::new();
                    while let Some(chunk) = work
                        .0
                        .chunks(neighbours)
                        .nth(work.1.fetch_add(1, Ordering::Relaxed))
                    {
                        for (proxy, what) in chunk {
                            if proxy.is_arriving() {
                                // A change that comes now waits for the whole round.
                                me.connect.arrivals.note_delay(began.elapsed());
                            }
                            outcomes.push((proxy.id.clone(), me.regenerate(&inputs, proxy, *what)));
                        }
                    }
                    outcomes
                })
            })
            .collect();
        let mut outcomes = Vec::new();
        for task in tasks {
            outcomes.extend(task.await.unwrap_or_default());
        }
        Round {
            mesh,
            index: inputs.world.index(),
            outcomes,
        }
    }

    /// Regenerates only the changed endpoints of a proxy. Returns false if it needs a whole
    /// generation.
    fn regenerate_endpoints(&self, inputs: &Inputs, proxy: &Proxy) -> bool {
        let start = Instant::now();
        let _span = tracing::debug_span!(
            target: TRACE,
            "generate",
            revision = inputs.world.index(),
            proxy = %proxy.id,
            endpoints = true
        )
        .entered();
        let Some(snapshot) = self.with_new_endpoints(inputs, proxy) else {
            return false;
        };
        let changed = self.publish(inputs, proxy, snapshot);
        self.report(proxy, start.elapsed(), Ok(changed));
        true
    }

    /// The proxy's snapshot with its current endpoints, or `None` if it needs a whole generation.
    pub(super) fn with_new_endpoints(&self, inputs: &Inputs, proxy: &Proxy) -> Option<Snapshot> {
        let mut assignments = proxy.state.lock().assignments.take()?;
        let renewed = std::panic::catch_unwind(AssertUnwindSafe(|| {
            let changed = assignments.renew(
                &inputs.world,
                &inputs.settings,
                &proxy.id.mesh,
                &inputs.shared,
            )?;
            let before = proxy.snapshot.borrow().clone()?;
            before.with_endpoints(&self.configure.interner, changed.into_iter().map(wire))
        }));
        let snapshot = match renewed {
            Ok(snapshot) => snapshot?,
            Err(_) => {
                tracing::error!(
                    proxy = %proxy.id,
                    "endpoint generation panicked; this is a defect, please report it with the \
                     log. Regenerating the whole configuration"
                );
                return None;
            }
        };
        proxy.state.lock().assignments = Some(assignments);
        Some(snapshot)
    }

    /// Regenerates one proxy. After an error or a panic it keeps its configuration, and no other
    /// proxy is affected. Returns `None` if its dependencies have not changed.
    fn regenerate(&self, inputs: &Inputs, proxy: &Proxy, what: Changed) -> Option<Outcome> {
        let turn = proxy.begin_turn();
        let is_done = what != Changed::Anything
            && !self.keeps_configuration(&inputs.world, proxy)
            && match &turn {
                Some(turn) if turn.is_outdated => false,
                Some(turn) if proxy.has_pages() => {
                    self.push_pages(inputs, proxy, turn, what).is_some()
                }
                _ => self.regenerate_endpoints(inputs, proxy),
            };
        if is_done {
            return None;
        }
        // The stored Dataplane is then that of another machine.
        if self.end_if_replaced(&inputs.world, proxy) {
            proxy.outdate();
            return None;
        }
        let _span = tracing::debug_span!(
            target: TRACE,
            "generate",
            revision = inputs.world.index(),
            proxy = %proxy.id
        )
        .entered();
        let start = Instant::now();
        let mut outcome = Outcome::failed(proxy.metadata().admin_port != 0);
        let result = std::panic::catch_unwind(AssertUnwindSafe(|| {
            self.snapshot_of(inputs, proxy, turn.as_ref(), &mut outcome)
        }))
        .unwrap_or(Err(GenerationError::Panicked));
        let took = start.elapsed();
        proxy.return_permit();
        if self.certificates.end_generation(&proxy.certificates) {
            self.insight_changed(proxy);
        }
        proxy.state.lock().took = Some(took);
        if !matches!(result, Ok(Some(_))) {
            // Newer pages may not fit the resources that it keeps.
            proxy.outdate();
        }
        let changed = match result {
            Ok(None) => Ok(self.generated(proxy, inputs.world.index(), None)),
            Ok(Some(snapshot)) => {
                self.set_error(proxy, None);
                Ok(self.publish(inputs, proxy, snapshot))
            }
            // The proxy is generated again when its certificate has arrived.
            Err(GenerationError::Certificate(CertificateError::Awaited(None))) => {
                return Some(outcome);
            }
            Err(reason @ (GenerationError::IncompleteStore | GenerationError::RestoredStore)) => {
                self.set_error(proxy, Some(reason.to_string()));
                self.held(proxy);
                Err(())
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

    /// Publishes a snapshot, and returns whether it differs from the last one.
    pub(super) fn publish(&self, inputs: &Inputs, proxy: &Proxy, snapshot: Snapshot) -> bool {
        self.publish_as_of(inputs.world.index(), inputs, proxy, snapshot)
    }

    /// The same for a snapshot that is complete only up to the world at `index`.
    pub(super) fn publish_as_of(
        &self,
        index: u64,
        inputs: &Inputs,
        proxy: &Proxy,
        snapshot: Snapshot,
    ) -> bool {
        let digest = snapshot.digest();
        let changed = self.generated(proxy, index, Some(digest));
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
        if self.is_store_complete(&inputs.world) {
            proxy.is_configured.store(true, Ordering::Relaxed);
        }
        proxy.answer_report(index);
        proxy.certificates.published(digest);
        self.report_trust(proxy);
        changed
    }

    fn report(&self, proxy: &Proxy, took: Duration, changed: Result<bool, ()>) {
        tracing::debug!(
            target: TRACE,
            changed = changed.unwrap_or(false),
            failed = changed.is_err(),
            ms = took.as_secs_f64() * 1e3,
            "generated"
        );
        self.metrics.generated(&proxy.id, took, changed);
    }

    fn set_error(&self, proxy: &Proxy, error: Option<String>) {
        let mut state = proxy.state.lock();
        if state.error == error {
            return;
        }
        if let Some(text) = &error {
            tracing::warn!(
                proxy = %proxy.id,
                error = text,
                "no configuration can be generated; the proxy keeps what it has"
            );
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
        for warning in warnings
            .iter()
            .filter(|warning| !state.warnings.contains(warning))
        {
            tracing::warn!(proxy = %proxy.id, warning, "the proxy's Envoy cannot apply a policy");
        }
        state.warnings = warnings;
        state.insight_dirty = true;
        self.progress.insight_wake.notify_one();
    }

    fn set_omissions(&self, proxy: &Proxy, omissions: Vec<Omission>) {
        let mut state = proxy.state.lock();
        if state.omissions == omissions {
            return;
        }
        if let Some(first) = omissions.first().filter(|_| state.omissions.is_empty()) {
            tracing::warn!(
                proxy = %proxy.id,
                resource = %first.resource,
                reason = %first.message,
                "services are left out of the proxy's configuration"
            );
        }
        state.omissions = omissions;
        state.insight_dirty = true;
        self.progress.insight_wake.notify_one();
    }

    /// Generates the snapshot of a proxy, and records its dependencies in `outcome` if they become
    /// known.
    fn snapshot_of(
        &self,
        inputs: &Inputs,
        proxy: &Proxy,
        turn: Option<&Turn>,
        outcome: &mut Outcome,
    ) -> Result<Option<Snapshot>, GenerationError> {
        proxy.state.lock().assignments = None;
        let world = &*inputs.world;
        // A proxy whose Dataplane is deleted keeps its configuration.
        let Some(dataplane) = world.get(&proxy.id.key()) else {
            outcome.reach = Default::default();
            return Ok(None);
        };
        if self.keeps_configuration(world, proxy) {
            return Err(self.reason_to_hold(world));
        }

        let secrets = self.certificates.secrets(
            world,
            &proxy.certificates,
            dataplane,
            proxy.metadata().admin_port != 0,
        )?;
        let context = ProxyContext {
            world,
            dataplane,
            metadata: proxy.metadata(),
            settings: &inputs.settings,
            secrets: &secrets,
            include_shadow: false,
        };
        let generated = inputs.generate(proxy, turn, &context)?;
        let Generation {
            resources,
            reach,
            assignments,
            first_use,
            call_template,
            mut warnings,
            omissions,
        } = generated.generation;
        outcome.reach = reach;
        warnings.extend(version_warnings(&context, &inputs.shared));
        self.set_warnings(proxy, warnings);

        let storage = match generated.catalogue {
            Some(_) => BodyStorage::Compressed,
            None => BodyStorage::Plain,
        };
        let mut resources = resources?;
        resources.extend(call_template.as_ref().map(template_resource));
        let mut snapshot = self.assemble(world, proxy, dataplane, resources, storage)?;
        self.set_omissions(proxy, omissions);
        if let Some(catalogue) = &generated.catalogue {
            snapshot = self.add_pages(proxy, &context, catalogue, snapshot);
        }
        let mut state = proxy.state.lock();
        // Its numbers are written with the response counters.
        if state.first_use.as_ref().map(|known| &known.obstacle)
            != first_use.as_ref().map(|new| &new.obstacle)
            || state.no_catalogue != generated.no_catalogue
        {
            state.insight_dirty = true;
            self.progress.insight_wake.notify_one();
        }
        state.assignments = assignments;
        state.first_use = first_use;
        state.no_catalogue = generated.no_catalogue;
        Ok(Some(snapshot))
    }
}
