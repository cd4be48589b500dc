//! Keeps the gaps in the protective resources of all meshes, for `check`, the metrics and the
//! conditions of custom resources.
//!
//! A round runs only if somebody asks and the store has changed, so an idle node does no work.
//! It generates only the proxies whose findings the world does not have.

use ikada_api_types::protection::{Protection, Unexamined};
use ikada_explain::Explainer;
use ikada_model::Kind;
use ikada_proxies::Proxies;
use ikada_world::World;
use nix::sys::{
    resource::{UsageWho, getrusage},
    time::TimeValLike,
};
use parking_lot::Mutex;
use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

/// The time for one round through all meshes.
const TIME_LIMIT: Duration = Duration::from_secs(20);
/// The time that a mesh gets at least, while the round has any left.
const MIN_SHARE: Duration = Duration::from_secs(1);
/// The next round in the background starts after this many times as long as the last one took, so
/// these rounds take at most 2% of a core.
const PAUSE: u32 = 50;
/// The least pause if no resource has changed. Insights change all the time, and rarely matter.
const STATUS_PAUSE: Duration = Duration::from_secs(60);

/// The result of examining all meshes of one world.
#[derive(Clone)]
pub struct Round {
    pub protection: Arc<Protection>,
    /// The revisions of that world.
    revision: u64,
    status_revision: u64,
    started: Instant,
    took: Duration,
}

impl Round {
    fn run(mut explainer: Explainer, world: &World) -> Round {
        let started = Instant::now();
        // Small meshes go first, and leave the rest of their shares to the large ones.
        let mut meshes: Vec<&str> = world.list(Kind::Mesh).map(|mesh| mesh.name()).collect();
        meshes.sort_by_cached_key(|mesh| world.page(Kind::Dataplane, Some(*mesh), 0, 0).0);
        let mut all = Protection::default();
        for (done, mesh) in meshes.iter().enumerate() {
            let left = TIME_LIMIT.saturating_sub(started.elapsed());
            let share = left / u32::try_from(meshes.len() - done).unwrap_or(u32::MAX);
            explainer.time_limit = share.max(MIN_SHARE).min(left);
            let found = catch_unwind(AssertUnwindSafe(|| explainer.protection(world, mesh)));
            // A round that nobody waits for any more must not be kept as one that has failed.
            ikada_policy::deadline::check();
            match found {
                Ok(found) => {
                    all.gaps.extend(found.gaps);
                    all.unknown.extend(found.unknown);
                    all.zone_overrides.extend(found.zone_overrides);
                }
                Err(_) => all.unknown.push(Unexamined {
                    mesh: (*mesh).to_owned(),
                    reason: "the examination failed".to_owned(),
                }),
            }
        }
        Round {
            protection: Arc::new(all),
            revision: world.revision(),
            status_revision: world.status_revision(),
            started,
            took: started.elapsed(),
        }
    }

    /// Whether another round could find nothing else in this world.
    pub fn is_final(&self, world: &World) -> bool {
        self.revision == world.revision()
            && self.status_revision == world.status_revision()
            && self.protection.unknown.is_empty()
    }

    fn is_next_due(&self, world: &World, now: Instant) -> bool {
        let mut pause = self.took * PAUSE;
        if self.revision == world.revision() {
            pause = pause.max(STATUS_PAUSE);
        }
        !self.is_final(world) && now >= self.started + pause
    }
}

/// Slows a round in the background down while the node is short of CPU. Under a quota, one busy
/// thread stops all others, including those of Raft.
struct Throttle {
    /// The wall clock and the thread's CPU time after the last pause.
    resumed: (Instant, Duration),
    paused: Duration,
}

impl Throttle {
    /// The thread pauses for this many times as long as it has had to wait for the CPU.
    const FACTOR: u32 = 4;
    /// Shorter waits are no shortage, and a longer one is a pause of the process.
    const WAITS: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(250));

    fn clocks() -> (Instant, Duration) {
        let usage = getrusage(UsageWho::RUSAGE_THREAD);
        let micros = usage.map_or(0, |it| {
            (it.user_time() + it.system_time()).num_microseconds()
        });
        (Instant::now(), Duration::from_micros(micros.unsigned_abs()))
    }

    fn pause(&mut self) {
        let (wall, cpu) = Throttle::clocks();
        let waited = (wall - self.resumed.0).saturating_sub(cpu.saturating_sub(self.resumed.1));
        if waited >= Throttle::WAITS.0 {
            thread::sleep(waited.min(Throttle::WAITS.1) * Throttle::FACTOR);
            self.paused += wall.elapsed();
        }
        self.resumed = (Instant::now(), cpu);
    }

    fn run(mut explainer: Explainer, world: &World) -> Round {
        let throttle = Arc::new(Mutex::new(Throttle {
            resumed: Throttle::clocks(),
            paused: Duration::ZERO,
        }));
        let steps = throttle.clone();
        explainer.between_steps = Some(Arc::new(move || steps.lock().pause()));

        let mut round = Round::run(explainer, world);
        round.took = round.took.saturating_sub(throttle.lock().paused);
        round
    }
}

/// Stores a round, unless one that started later has ended first.
fn keep(latest: &Mutex<Option<Round>>, round: Round) {
    let mut latest = latest.lock();
    if latest.as_ref().is_none_or(|it| it.started <= round.started) {
        *latest = Some(round);
    }
}

/// The rounds of one node.
pub struct Protections {
    proxies: Arc<Proxies>,
    is_global: bool,
    /// See [`Explainer::skip_prefixes`]. The API has the same, so both share their findings.
    skip_prefixes: Vec<String>,
    latest: Arc<Mutex<Option<Round>>>,
    background: Mutex<Option<JoinHandle<()>>>,
}

impl Protections {
    pub fn new(
        proxies: Arc<Proxies>,
        is_global: bool,
        skip_prefixes: Vec<String>,
    ) -> Arc<Protections> {
        Arc::new(Protections {
            proxies,
            is_global,
            skip_prefixes,
            latest: Arc::default(),
            background: Mutex::default(),
        })
    }

    /// An explainer with the settings of this node.
    pub fn explainer(&self) -> Explainer {
        Explainer {
            settings: self.proxies.generation_settings(),
            is_global: self.is_global,
            skip_prefixes: self.skip_prefixes.clone(),
            ..Explainer::default()
        }
    }

    /// The gaps of this very world. It blocks.
    pub fn of(&self, world: &World) -> Arc<Protection> {
        let latest = self.latest.lock().clone();
        let round = latest
            .filter(|round| round.is_final(world))
            .unwrap_or_else(|| Round::run(self.explainer(), world));
        keep(&self.latest, round.clone());
        round.protection
    }

    /// Returns the last round at once, and starts the next one if that is due.
    pub fn poll(&self, world: &Arc<World>) -> Option<Round> {
        let mut background = self.background.lock();
        let is_idle = background.as_ref().is_none_or(JoinHandle::is_finished);
        let last = self.latest.lock().clone();
        let is_due = |round: &Round| round.is_next_due(world, Instant::now());
        if is_idle && last.as_ref().is_none_or(is_due) {
            let explainer = self.explainer();
            let latest = self.latest.clone();
            let world = world.clone();
            // A node that stops would wait for a task of the blocking pool.
            *background = thread::Builder::new()
                .name("protections".to_owned())
                .spawn(move || keep(&latest, Throttle::run(explainer, &world)))
                .inspect_err(|error| tracing::warn!(%error, "protections were not examined"))
                .ok();
        }
        last
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_is_due_only_after_a_change_and_a_pause() {
        let same = World::empty().at(5, 5, 5);
        let new_policy = World::empty().at(6, 6, 5);
        let new_status = World::empty().at(6, 5, 6);
        let round = Round {
            took: Duration::from_millis(100),
            ..Round::run(Explainer::default(), &same)
        };
        for (world, seconds, is_due) in [
            (&same, 86_400, false),
            (&new_policy, 4, false),
            (&new_policy, 5, true),
            (&new_status, 59, false),
            (&new_status, 60, true),
        ] {
            let now = round.started + Duration::from_secs(seconds);
            assert_eq!(round.is_next_due(world, now), is_due, "after {seconds} s");
        }
    }
}
