//! Reads the body of a request and answers with Kuma's error body when that fails.

use crate::base::{
    error::{ApiError, title},
    state::ApiState,
};
use axum::body::Body;
use http::request::Parts;
use ikada_request_budget::{BodyError, Received};

/// The whole body. The error is 413 for one that is too large, 408 for one that is late, and 503
/// when the budget is exhausted.
pub async fn read_body(
    state: &ApiState,
    parts: &Parts,
    body: Body,
    limit: usize,
) -> Result<Received, ApiError> {
    let limit = limit.min(state.options.max_body);
    let within = state.options.read_timeout;
    ikada_request_budget::read_body(&state.load, &parts.headers, body, limit, within)
        .await
        .map_err(|e| match e {
            BodyError::Broken => ApiError::bad_request(format!("bad request: {e}")),
            _ => ApiError::new(e.status(), title::PROCESS, e.to_string()),
        })
}
