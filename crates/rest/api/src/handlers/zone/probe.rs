//! `POST /zone/probe`: the zone tests its way to a global before it joins. Not in Kuma.

use crate::base::{error::ApiError, state::ApiState};
use http::StatusCode;
use ikada_api_types::zone::{ProbeRequest, ProbeResults};

const TITLE: &str = "Could not test the connection to the global";

pub(crate) async fn answer(
    state: &ApiState,
    request: ProbeRequest,
) -> Result<ProbeResults, ApiError> {
    let prober = state.prober.as_ref().ok_or_else(|| {
        ApiError::new(
            StatusCode::NOT_IMPLEMENTED,
            TITLE,
            "this control plane has no KDS client",
        )
    })?;
    let items = prober
        .probe(request.global, request.may_register)
        .await
        .map_err(|e| ApiError::new(StatusCode::BAD_REQUEST, TITLE, e.to_string()))?;
    Ok(ProbeResults { items })
}
