//! The gaps in a mesh's protective resources, as `_effect` and `_effects` show them.

use crate::{
    base::{caller::Caller, state::ApiState},
    handlers::inspection::explain::explainer,
};
use ikada_api_types::protection::{Gap, GapCause, Protection};
use ikada_explain::Explainer;
use ikada_model::{Kind, Resource};
use ikada_world::World;
use std::{sync::Arc, time::Duration};

/// After this time the rest is unknown, and the next request continues there.
const TIME_LIMIT: Duration = Duration::from_secs(3);

fn limited_explainer(state: &ApiState) -> Explainer {
    Explainer {
        time_limit: TIME_LIMIT,
        ..explainer(state)
    }
}

/// The gaps of a mesh. It blocks.
pub fn of_mesh(state: &ApiState, world: &World, mesh: &str) -> Protection {
    limited_explainer(state).protection(world, mesh)
}

/// The gaps of one resource. It blocks.
pub fn of_resource(state: &ApiState, world: &World, resource: &Arc<Resource>) -> Protection {
    limited_explainer(state).protection_of(world, resource)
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
