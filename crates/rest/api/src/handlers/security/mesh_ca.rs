//! `/meshes/{mesh}/_ca`, not in Kuma: the CAs of a mesh, and the steps of a rotation.

use crate::base::{
    admission::parameters,
    auth::{Action, Verb},
    call::Call,
    error::{ApiError, title},
    path::Target,
    reply::{Json, Unparsed},
    require::check_writable,
    state::ApiState,
};
use http::StatusCode;
use ikada_admission::{AdmissionError, Context, Origin, WriteRequest, admit_blocking};
use ikada_api_types::ca::{CaStatus, RotationRequest, RotationStep};
use ikada_ca::{
    CaError,
    rotation::{Obstacle, Rotation, SecuredMesh, mark_end_of_mesh_rotation},
};
use ikada_model::{Kind, Resource, Violation, now};
use ikada_world::{ProposeError, World};
use serde_json::json;

const ROTATE: &str = "Could not rotate the CA";
/// Bytes of a request: a key and a long chain.
pub const LARGEST_REQUEST: usize = 128 << 10;

pub(super) fn error(title: &str, obstacle: Obstacle) -> ApiError {
    match obstacle {
        Obstacle::Early(why) => ApiError::new(StatusCode::CONFLICT, title, why),
        Obstacle::Superseded(why) => ApiError::new(StatusCode::PRECONDITION_FAILED, title, why),
        Obstacle::Refused(CaError::Invalid(all)) => ApiError::invalid(title, parameters(all)),
        Obstacle::Refused(e @ CaError::Busy) => {
            ApiError::new(StatusCode::SERVICE_UNAVAILABLE, title, e.to_string())
        }
        Obstacle::Refused(e) => ApiError::internal(title, e),
    }
}

/// The preconditions of a step fail if another command has taken one since it was planned.
pub(super) fn commit_error(title: &str, error: &ProposeError) -> ApiError {
    match error {
        ProposeError::Rejected(_) => ApiError::new(
            StatusCode::CONFLICT,
            title,
            "another command has taken a step or changed the keys at the same time",
        ),
        _ => ApiError::from_store(title, error),
    }
}

fn check_mesh(mesh: &Resource, spec: &ikada_model::Json) -> Vec<Violation> {
    let admitted = admit_blocking(
        Context::offline(),
        WriteRequest::new(Origin::Stored, &mesh.key, &mesh.labels, spec),
    );
    admitted
        .err()
        .map(AdmissionError::into_violations)
        .unwrap_or_default()
}

fn secured<'w>(
    state: &ApiState,
    world: &'w World,
    mesh: &str,
    title: &str,
) -> Result<SecuredMesh<'w>, ApiError> {
    let resource = world.mesh(mesh).ok_or_else(|| {
        ApiError::new(
            StatusCode::NOT_FOUND,
            title,
            format!("there is no mesh {mesh:?}"),
        )
    })?;
    SecuredMesh::of(world, state.options.mode, resource)
        .map(|mesh| {
            mesh.with_trial(|world, external| {
                Box::pin(async move { Ok(ikada_issuers::trial(world, external).await?) })
            })
        })
        .map_err(|e| error(title, e))
}

/// The status shows the mesh and the progress of all its proxies.
pub fn reading(target: &Target) -> Vec<Action<'_>> {
    vec![
        Action::get(Kind::Mesh, "", target.mesh()),
        Action::list_all(Kind::Dataplane, Some(target.mesh())),
    ]
}

/// A step writes the mesh and the record of its rotation.
pub fn rotating(target: &Target) -> Vec<Action<'_>> {
    let mut actions = reading(target);
    actions.push(Action::Resource {
        verb: Verb::Put,
        kind: Kind::Mesh,
        mesh: Some(""),
        name: Some(target.mesh()),
    });
    actions.push(Action::Resource {
        verb: Verb::Put,
        kind: Rotation::key(target.mesh()).kind,
        mesh: Some(target.mesh()),
        name: None,
    });
    actions
}

/// `GET /meshes/{mesh}/_ca`
pub async fn status(call: Call) -> Result<Json<CaStatus>, ApiError> {
    let world = call.state.fresh_world(title::GET).await?;

    let mesh = call.target.mesh();
    let mut status = secured(&call.state, &world, mesh, title::GET)?.status();
    if let Some(holders) = &call.state.key_holders {
        status.deleted = holders.deleted_proxies(Some(mesh));
    }
    Ok(Json(status))
}

/// `POST /meshes/{mesh}/_ca`: takes a step, and gives the status after it.
pub async fn step(
    call: Call,
    body: Unparsed<Json<RotationRequest>>,
) -> Result<Json<CaStatus>, ApiError> {
    let state = &call.state;
    check_writable(state, Kind::Mesh)?;
    let request: RotationRequest = body
        .parse()
        .map_err(|e| ApiError::bad_request(format!("bad request: {e}")))?;
    let world = state.fresh_world(ROTATE).await?;
    if let Some((external, stored)) = request
        .external
        .as_ref()
        .zip(world.mesh(call.target.mesh()))
    {
        // The trial sends credentials to the CA, so the caller needs the rights to write a Mesh
        // with it.
        let mut spec = stored.spec.parsed();
        spec["mtls"] = json!({
            "enabledBackend": "new",
            "backends": [{"name": "new", "type": external.kind, "conf": external.conf}],
        });
        let new = Resource::new(stored.key.clone(), spec.into()).with_labels(stored.labels.clone());
        call.caller.require(Action::Write {
            key: &stored.key,
            stored: Some(stored),
            new: Some(&new),
        })?;
    }
    let mesh = secured(state, &world, call.target.mesh(), ROTATE)?;
    let mut ops = mesh
        .step(&request, now(), check_mesh)
        .await
        .map_err(|e| error(ROTATE, e))?;
    if !ops.is_empty() {
        call.caller.require_writes(&world, &ops)?;
        if matches!(request.step, RotationStep::Finish | RotationStep::Abort) {
            ops.push(mark_end_of_mesh_rotation());
        }
        call.caller
            .commit(state.replicator.new_id(), ops)
            .await
            .map_err(|e| commit_error(ROTATE, &e))?;
    }
    if let Some(advice) = mesh.left_to_kubectl(request.step) {
        // A client would repeat the step after a 409.
        return Err(ApiError::new(
            StatusCode::BAD_REQUEST,
            "The switch of the CA needs kubectl",
            advice,
        ));
    }
    status(call).await
}
