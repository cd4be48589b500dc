//! `POST /_trial-config`: what a Pod's proxy would get if it connected, for `takeover compare`.

use crate::base::{
    backends::{InspectError, TrialConfig},
    call::Call,
    error::ApiError,
    reply::Json,
};
use http::StatusCode;
use ikada_model::{Mode, ProxyId, ProxyKind};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value};

pub(crate) const TITLE: &str = "Could not generate the configuration";

/// A proxy as it would introduce itself.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct TrialConfigRequest {
    /// `dataplane`, `ingress` or `egress`.
    #[schemars(with = "String")]
    proxy_type: ProxyKind,
    /// The mesh of a Dataplane.
    #[serde(default)]
    mesh: String,
    /// The name of its resource.
    name: String,
    /// The metadata of its Envoy's node.
    metadata: Map<String, Value>,
}

pub(crate) async fn answer(
    call: Call,
    Json(request): Json<TrialConfigRequest>,
) -> Result<Json<TrialConfig>, ApiError> {
    if call.state.options.mode == Mode::Global {
        let detail = "Not allowed on global CP";
        return Err(ApiError::new(StatusCode::METHOD_NOT_ALLOWED, TITLE, detail));
    }
    let id = ProxyId {
        kind: request.proxy_type,
        mesh: request.mesh.into(),
        name: request.name.into(),
    };
    let inspector = &call.state.inspector;
    match inspector.trial_config(id, request.metadata.into()).await {
        Ok(config) => Ok(Json(config)),
        Err(InspectError::NotFound) => Err(ApiError::not_found(TITLE)),
        Err(InspectError::Failed(why)) => Err(ApiError::new(StatusCode::BAD_REQUEST, TITLE, why)),
    }
}
