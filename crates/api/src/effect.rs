//! `GET /meshes/{mesh}/{policies}/{name}/_effect`: whether a policy does nothing, and why. Not in Kuma.

use crate::{auth::User, error::ApiError, inspect::find, state::ApiState};
use ikada_model::Kind;
use ikada_policy::effect::{Idle, idle};
use ikada_world::World;
use serde_json::{Value, json};

/// Stronger policies that a message names.
const NAMED: usize = 5;

/// `{"idle": false}`, or `{"idle": true}` with a `reason` for programs and a `message` for people.
pub fn of_policy(state: &ApiState, world: &World, user: &User, key: (Kind, &str, &str)) -> Result<Value, ApiError> {
    let (reason, message) = match idle(world, find(state, world, user, key)?) {
        None => return Ok(json!({"idle": false})),
        Some(Idle::SelectsNobody) => ("SelectsNobody", "its targetRef selects no proxy that this control plane knows".to_owned()),
        Some(Idle::NoDestination) => ("NoDestination", "its `to` items name no service, port or route that this control plane knows".to_owned()),
        Some(Idle::NoMtls) => ("NoMTLS", "its mesh has neither mtls nor a MeshIdentity".to_owned()),
        Some(Idle::Overridden(by)) => {
            let more = (by.len() > NAMED).then(|| format!("{} more", by.len() - NAMED));
            let names = by.into_iter().take(NAMED).chain(more).collect::<Vec<_>>().join(", ");
            ("Overridden", format!("each of its fields is overridden by {names} (the narrower target wins, then the name that sorts first)"))
        }
    };
    Ok(json!({"idle": true, "reason": reason, "message": message}))
}
