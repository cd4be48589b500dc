//! The gaps in a mesh's protective resources, as `_effect` and `_effects` show them.
//!
//! `ikadactl` and the GUI ask about one resource after another, so the answer for a mesh is cached.

use crate::{
    base::{caller::Caller, state::ApiState},
    handlers::inspection::explain::explainer,
};
use ikada_api_types::protection::{Gap, GapCause, Protection};
use ikada_explain::Explainer;
use ikada_model::Kind;
use ikada_world::World;
use parking_lot::Mutex;
use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

const TIME_LIMIT: Duration = Duration::from_secs(3);
/// An answer that took longer than this is reused although the world has changed.
const EXPENSIVE: Duration = Duration::from_millis(500);
/// Such an answer is reused for this many times as long as it took.
const REUSE: u32 = 10;
/// How long an answer is reused while only insights change.
const STATUS_REUSE: Duration = Duration::from_secs(5);

struct Cached {
    protection: Arc<Protection>,
    /// The index of the world that was examined.
    index: u64,
    started: Instant,
    took: Duration,
}

impl Cached {
    fn serves(&self, world: &World, min_index: u64) -> bool {
        let age = self.started.elapsed();
        let is_current =
            self.index == world.index() || (self.index >= world.revision() && age < STATUS_REUSE);
        let is_recent = self.took > EXPENSIVE && age < self.took * REUSE;
        (is_current && self.protection.unknown.is_empty()) || (is_recent && self.index >= min_index)
    }
}

/// The last answer for each mesh.
#[derive(Default)]
struct Cache(Mutex<HashMap<String, Cached>>);

/// The gaps of a mesh, in a world that has at least the index `min_index`. It blocks.
pub fn of_mesh(state: &ApiState, world: &World, mesh: &str, min_index: u64) -> Arc<Protection> {
    let cache = state.handler_state::<Cache>();
    if let Some(cached) = cache.0.lock().get(mesh)
        && cached.serves(world, min_index)
    {
        return cached.protection.clone();
    }
    let explainer = Explainer {
        time_limit: TIME_LIMIT,
        ..explainer(state)
    };
    let started = Instant::now();
    let protection = Arc::new(explainer.protection(world, mesh));
    let cached = Cached {
        protection: protection.clone(),
        index: world.index(),
        started,
        took: started.elapsed(),
    };
    let mut meshes = cache.0.lock();
    meshes.retain(|name, _| world.mesh(name).is_some());
    meshes.insert(mesh.to_owned(), cached);
    protection
}

/// A gap for a caller who may read its resource. One who may not read all Dataplanes learns neither
/// their names nor whether a selector finds any.
pub fn shown_to(caller: &Caller, mut gap: Gap) -> Option<Gap> {
    if caller.reads_all(Kind::Dataplane, Some(gap.mesh())) {
        return Some(gap);
    }
    gap.proxies.clear();
    gap.total_proxies = 0;
    (gap.cause != GapCause::SelectsNoProxy).then_some(gap)
}
