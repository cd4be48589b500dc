//! The leader's loop. It plans a mesh when its inputs change or its deadline passes, and writes
//! the result.

use crate::{
    ServiceOptions,
    changes::Dirty,
    plan::{Plan, later},
    planner::MeshPlanner,
    stages, vips,
    writing::write,
};
use ikada_metrics::Metrics;
use ikada_model::{Kind, Timestamp, now};
use ikada_net::backoff::Backoff;
use ikada_world::{ProposeError, Replicator, World};
use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::sync::broadcast::error::{RecvError, TryRecvError};
use tokio_util::sync::CancellationToken;

/// How often a mesh whose services lack virtual IPs looks for addresses that have become free.
const VIP_RETRY: Duration = Duration::from_secs(10);
/// The search for such addresses reads all services, so it runs at most this often.
const RECLAIM_INTERVAL: Duration = Duration::from_secs(1);
/// Changes within this time after a plan are worked on together. One that comes alone does not
/// wait.
const GATHER: Duration = Duration::from_millis(20);
/// A plan of a whole mesh costs as much as that is large. The next one waits for so many times as
/// long as the last one took, ...
const SHARE: u32 = 9;
/// ... but no longer than this.
pub const LONGEST_GATHER: Duration = Duration::from_secs(2);
/// Wait after a write that was not accepted; doubled with every further one up to
/// [`LONGEST_RETRY`].
pub const RETRY: Duration = Duration::from_millis(200);
const LONGEST_RETRY: Duration = Duration::from_secs(10);
/// Longest wait before a mesh that exceeded its budget is planned again.
const LONGEST_BACKOFF: Duration = Duration::from_secs(10);
/// Longest sleep without changes.
const LONGEST_SLEEP: Duration = Duration::from_secs(10);

/// How long changes are gathered after plans that took this long.
pub fn gather_time(took: Duration) -> Duration {
    (took * SHARE).clamp(GATHER, LONGEST_GATHER)
}

/// When each mesh must be planned again, even if nothing changes.
#[derive(Default)]
struct Deadlines(HashMap<Arc<str>, Timestamp>);

impl Deadlines {
    fn time_to_next(&self) -> Duration {
        self.0.values().min().map_or(LONGEST_SLEEP, |at| {
            Duration::from_nanos(u64::try_from(at.0 - now().0).unwrap_or(0)).min(LONGEST_SLEEP)
        })
    }

    fn move_passed_to(&mut self, dirty: &mut Dirty) {
        let now = now();
        for (mesh, _) in self.0.extract_if(|_, at| *at <= now) {
            dirty.whole(mesh);
        }
    }

    /// A plan of the whole mesh replaces its deadline, and a partial one can only advance it.
    fn update(&mut self, mesh: &Arc<str>, plan: &Plan) {
        let kept = self.0.remove(mesh).filter(|_| !plan.whole);
        if let Some(at) = kept.into_iter().chain(plan.next).min() {
            self.0.insert(mesh.clone(), at);
        }
    }
}

/// Keeps MeshServices, and what clients of legacy services need, as they should be in all meshes,
/// while this node leads. A MeshIdentity gets no new CA until `is_store_complete`.
pub async fn run_services(
    store: Arc<dyn Replicator>,
    is_store_complete: impl Fn(&World) -> bool + Send,
    options: ServiceOptions,
    metrics: Arc<Metrics>,
    stop: CancellationToken,
) {
    let mut bus = store.subscribe();
    let mut leads = store.leadership();
    let mut faults = Vec::new();
    let mut planner = MeshPlanner::new(&options, &mut faults);
    faults.iter().for_each(|fault| tracing::error!("{fault}"));

    // A grace period ends only if the clock has been steady for all of it.
    let is_clock_steady = |grace| store.clock_steady_for() >= grace;
    let mut was_clock_steady = false;
    let without_deletions = Arc::new(ServiceOptions {
        grace: Duration::MAX,
        ..options.clone()
    });
    let options = Arc::new(options);

    let mut reclaim_at = Instant::now();
    let mut gathered = tokio::time::Instant::now();
    let mut dirty = Dirty {
        all: true,
        ..Dirty::default()
    };
    let mut deadlines = Deadlines::default();
    let mut noted: BTreeSet<String> = BTreeSet::new();
    let mut backoff = Backoff::new(RETRY, LONGEST_RETRY);
    // A stopped mesh is not planned again before this time, so that its attempts do not delay the
    // others.
    let mut backoffs: HashMap<Arc<str>, Timestamp> = HashMap::new();

    while !stop.is_cancelled() {
        // Another node may have led in between.
        dirty.all |= leads.has_changed().unwrap_or(false);
        if !*leads.borrow_and_update() {
            // What nobody takes from the bus stays in memory.
            drop(bus);
            tokio::select! {
                () = stop.cancelled() => return,
                changed = leads.changed() => if changed.is_err() { return },
            }
            bus = store.subscribe();
            dirty.all = true;
            continue;
        }

        if was_clock_steady != is_clock_steady(options.grace) {
            was_clock_steady = !was_clock_steady;
            deadlines
                .0
                .keys()
                .for_each(|mesh| dirty.whole(mesh.clone()));
        }

        if dirty.is_empty() {
            tokio::select! {
                () = stop.cancelled() => return,
                _ = leads.changed() => { dirty.all = true; continue }
                () = tokio::time::sleep(deadlines.time_to_next()) => {
                    deadlines.move_passed_to(&mut dirty);
                    continue;
                }
                change = bus.recv() => match change {
                    Ok(c) => dirty.touched(&c, &store.world()),
                    Err(RecvError::Lagged(missed)) => dirty.fell_behind(missed, &metrics),
                    Err(RecvError::Closed) => return,
                },
            }
            if dirty.is_empty() {
                continue;
            }
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep_until(gathered) => {}
            }
        }
        loop {
            match bus.try_recv() {
                Ok(c) => dirty.touched(&c, &store.world()),
                Err(TryRecvError::Lagged(missed)) => dirty.fell_behind(missed, &metrics),
                Err(_) => break,
            }
        }
        // Deadlines also pass while changes keep coming.
        deadlines.move_passed_to(&mut dirty);

        let world = store.world();
        if std::mem::take(&mut dirty.all) {
            planner.start_over(&world);
            world
                .list(Kind::Mesh)
                .for_each(|mesh| dirty.whole(mesh.key.name.clone()));
        }
        if reclaim_at <= Instant::now() {
            reclaim_at = Instant::now() + RECLAIM_INTERVAL;
            for (kind, allocator) in planner.allocators() {
                let stored = vips::stored(&world, kind).map(|(_, address)| address);
                allocator.reclaim(stored, Instant::now());
            }
        }

        let mut failed = Dirty::default();
        let mut took = Duration::ZERO;
        for (mesh, part) in std::mem::take(&mut dirty.meshes) {
            if let Some(until) = backoffs
                .remove(&mesh)
                .filter(|until| (now()..=later(now(), LONGEST_BACKOFF)).contains(until))
            {
                backoffs.insert(mesh.clone(), until);
                deadlines.0.insert(mesh, until);
                continue;
            }

            let began = Instant::now();
            let of = mesh.clone();
            was_clock_steady &= is_clock_steady(options.grace);
            let given = if was_clock_steady {
                options.clone()
            } else {
                without_deletions.clone()
            };
            planner.identities.is_store_incomplete = !is_store_complete(&world);
            let planned_in = world.clone();
            let planned = tokio::task::spawn_blocking(move || {
                (planner.plan(&planned_in, &of, &part, &given), planner)
            })
            .await;
            let Ok((mut plan, back)) = planned else {
                tracing::error!(
                    mesh = &*mesh,
                    "planning the services of a mesh panicked; this is a defect, please report it \
                     with the log. Trying again"
                );
                planner = MeshPlanner::new(&options, &mut Vec::new());
                failed.all = true;
                break;
            };
            planner = back;

            if planner.is_stopped(&mesh) {
                backoffs.insert(
                    mesh.clone(),
                    later(now(), (began.elapsed() * SHARE).min(LONGEST_BACKOFF)),
                );
            } else {
                took += began.elapsed();
            }
            plan.ops
                .extend(stages::report(&world, "services", &mesh, &plan.problems));
            if plan.effort.exhaustions > 0 {
                plan.run_again_at(later(now(), VIP_RETRY));
            }
            plan.effort.report(&mesh, &metrics);
            metrics.derived(&mesh, planner.is_stopped(&mesh));
            deadlines.update(&mesh, &plan);

            if write_plan(&*store, &mesh, plan, &mut noted).await.is_err() {
                failed.whole(mesh);
            }
        }

        gathered = tokio::time::Instant::now() + gather_time(took);
        if failed.is_empty() {
            backoff.reset();
        } else {
            dirty = failed;
            tokio::select! {
                () = stop.cancelled() => return,
                () = backoff.wait() => {}
            }
        }
    }
}

/// Writes a plan and logs its notes. `noted` has those that were logged before.
async fn write_plan(
    store: &dyn Replicator,
    mesh: &str,
    mut plan: Plan,
    noted: &mut BTreeSet<String>,
) -> Result<(), ProposeError> {
    let written = write(store, plan.ops, &mut plan.notes).await;

    for note in plan.notes {
        // The same conflict is found with every change.
        if noted.len() < 10_000 && noted.insert(note.clone()) {
            tracing::warn!(mesh, "{note}");
        }
    }

    written.inspect_err(|error| match error {
        ProposeError::Rejected(reason) => {
            tracing::debug!(mesh, %reason, "MeshServices changed meanwhile, planning again");
        }
        _ => tracing::warn!(mesh, %error, "cannot write MeshServices; retrying"),
    })
}
