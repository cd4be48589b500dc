//! `GET …/_config`: the Envoy configuration that the control plane generates for a proxy.

use crate::base::{
    auth::Action,
    awaited::while_awaited,
    backends::InspectError,
    body,
    call::Call,
    error::{ApiError, title},
    path::Target,
    reply::{Json, Prepared},
    require::require_mesh,
};
use http::StatusCode;
use ikada_api_types::inspection::ProxyConfig;
use ikada_model::{Kind, Mode};

/// It shows the same as Envoy's own dump, so it needs the same permission.
pub fn permission(target: &Target) -> Vec<Action<'_>> {
    vec![Action::ConfigDump {
        mesh: target.mesh(),
        name: target.name(),
    }]
}

pub async fn answer(call: Call) -> Result<Prepared<Json<ProxyConfig>>, ApiError> {
    if call.state.options.mode == Mode::Global {
        return Err(ApiError::new(
            StatusCode::METHOD_NOT_ALLOWED,
            "Method not allowed",
            "Not allowed on global CP",
        ));
    }
    let shadow = call.flag("shadow", false)?;
    let include = call.query.non_empty("include");
    if include.is_some_and(|parts| parts.split(',').any(|part| part != "diff")) {
        return Err(ApiError::bad_request(
            "bad request: unsupported value for query parameter 'include'",
        ));
    }
    require_mesh(&call.world(), Kind::Dataplane, call.target.mesh())?;
    let config = call
        .state
        .inspector
        .config(
            call.target.mesh(),
            call.target.name(),
            shadow,
            include.is_some(),
        )
        .await;
    let config = config.map_err(|e| match e {
        InspectError::NotFound => ApiError::not_found(title::GET),
        InspectError::Failed(e) => ApiError::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            title::GET,
            format!("the configuration cannot be generated: {e}"),
        ),
    })?;

    // In a large mesh, writing the text and freeing the tree would hold up Raft's runtime.
    let response = while_awaited(move || body::json(StatusCode::OK, &config)).await?;
    Ok(response.into())
}
