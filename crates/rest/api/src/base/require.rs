//! The checks of a request's target that many endpoints share.

use crate::base::{
    error::{ApiError, title},
    state::ApiState,
};
use http::StatusCode;
use ikada_model::{Kind, access};
use ikada_world::World;

/// The mesh of the path must exist.
pub fn require_mesh(world: &World, kind: Kind, mesh: &str) -> Result<(), ApiError> {
    if kind.is_mesh_scoped() && world.mesh(mesh).is_none() {
        return Err(ApiError::not_found(title::MESH));
    }
    Ok(())
}

/// 405 when the kind cannot be written here. Nothing else of the request is looked at before.
pub fn check_writable(state: &ApiState, kind: Kind) -> Result<(), ApiError> {
    let o = &state.options;
    if access::is_read_only(o.mode, kind, o.read_only) {
        return Err(ApiError::new(
            StatusCode::METHOD_NOT_ALLOWED,
            "Method not allowed",
            access::read_only_message(o.mode),
        ));
    }
    Ok(())
}
