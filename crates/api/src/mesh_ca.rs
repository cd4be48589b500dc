//! `/meshes/{mesh}/_ca`, not in Kuma: the CAs of a mesh, and the steps of a rotation.

use crate::{
    auth::{Action, User},
    body,
    error::{ApiError, Parameter, title},
    receive::read_body,
    state::{ApiState, now},
    write::check_writable,
};
use axum::{body::Body, response::Response};
use http::{Method, StatusCode, request::Parts};
use ikada_admission::{
    Refusal,
    rotation::{Obstacle, Request, Rotation, SecuredMesh},
};
use ikada_model::{Key, Kind};
use ikada_world::{Command, World};
use serde_json::json;

const ROTATE: &str = "Could not rotate the CA";
/// Bytes of a request: a key and a long chain.
const LARGEST_REQUEST: usize = 128 << 10;

fn error(title: &str, obstacle: Obstacle) -> ApiError {
    match obstacle {
        Obstacle::Early(why) => ApiError::new(StatusCode::CONFLICT, title, why),
        Obstacle::Refused(Refusal::Invalid(all)) => ApiError::invalid(title, all.into_iter().map(|v| Parameter::new(v.field, v.message)).collect()),
        Obstacle::Refused(e @ Refusal::Busy) => ApiError::new(StatusCode::SERVICE_UNAVAILABLE, title, e.to_string()),
        Obstacle::Refused(e) => ApiError::internal(title, e),
    }
}

fn secured<'w>(state: &ApiState, world: &'w World, mesh: &str, title: &str) -> Result<SecuredMesh<'w>, ApiError> {
    let resource = world.mesh(mesh).ok_or_else(|| ApiError::new(StatusCode::NOT_FOUND, title, format!("there is no mesh {mesh:?}")))?;
    SecuredMesh::of(world, state.options.mode, resource).map_err(|e| error(title, e))
}

/// Takes the step of a POST; tells how things are then.
pub async fn answer(state: &ApiState, parts: &Parts, body: Body, user: &User, mesh: &str) -> Result<Response, ApiError> {
    state.check(user, Action::get(Kind::Mesh, "", mesh))?;
    state.check(user, Action::list(Kind::Dataplane, Some(mesh)))?;
    if parts.method == Method::POST {
        check_writable(state, Kind::Mesh)?;
        for key in [Key::new(Kind::Mesh, "", mesh), Rotation::key(mesh)] {
            state.check(user, Action::put(&key))?;
        }
        let read = read_body(state, parts, body, LARGEST_REQUEST).await?;
        let request = serde_json::from_slice(&read.bytes).map_err(|e| ApiError::bad_request(format!("bad request: {e}")))?;
        step(state, mesh, &request).await?;
    }
    let world = state.replicator.linearizable().await.map_err(|e| ApiError::from_store(title::GET, &e))?;
    Ok(body::json(StatusCode::OK, &json!(secured(state, &world, mesh, title::GET)?.status())))
}

async fn step(state: &ApiState, mesh: &str, request: &Request) -> Result<(), ApiError> {
    let world = state.replicator.linearizable().await.map_err(|e| ApiError::from_store(ROTATE, &e))?;
    let ops = secured(state, &world, mesh, ROTATE)?.step(request, now()).await.map_err(|e| error(ROTATE, e))?;
    if !ops.is_empty() {
        state.replicator.propose(Command { id: state.replicator.new_id(), ops }).await.map_err(|e| ApiError::from_store(ROTATE, &e))?;
    }
    Ok(())
}
