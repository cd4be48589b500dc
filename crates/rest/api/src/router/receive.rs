//! Reads the body of a request, and runs its handler under the memory budget. No handler decodes
//! a byte before the limits are checked here.

use crate::base::{
    call::Call,
    error::{ApiError, Parameter, title},
    state::ApiState,
};
use axum::{body::Body, response::Response};
use http::request::Parts;
use ikada_admission::limits::MAX_WRITTEN_BYTES;
use ikada_request_budget::{BodyError, Received, cost};
use tracing::Instrument;

/// Besides those of [`read_body`] and the handler, the error is 400 for a resource that is too
/// large, 413 for a request that exceeds the whole budget, and 503 when memory is short.
pub async fn handle_with_body(call: Call, body: Body) -> Result<Response, ApiError> {
    let endpoint = call.endpoint;
    let load = call.state.load.clone();
    let received = read_body(&call.state, &call.parts, body, endpoint.max_body).await?;

    let cost = cost::of_json(&received.bytes, endpoint.resource_depth.unwrap_or(0));
    if endpoint.resource_depth.is_some() {
        cost.check_resources(MAX_WRITTEN_BYTES).map_err(|error| {
            ApiError::invalid(title::PROCESS, vec![Parameter::new("", error.to_string())])
        })?;
    }

    // The body keeps its room until the handler is done.
    let handler = (endpoint.handler)(call, received.bytes.clone());
    load.work(cost.bytes, handler.in_current_span()).await?
}

/// The whole body. The error is 413 for one that is too large, 408 for one that is late, and 503
/// when the budget is exhausted.
async fn read_body(
    state: &ApiState,
    parts: &Parts,
    body: Body,
    limit: usize,
) -> Result<Received, ApiError> {
    let within = state.options.read_timeout;
    ikada_request_budget::read_body(&state.load, &parts.headers, body, limit, within)
        .await
        .map_err(|e| match e {
            BodyError::Broken => ApiError::bad_request(format!("bad request: {e}")),
            _ => ApiError::new(e.status(), title::PROCESS, e.to_string()),
        })
}
