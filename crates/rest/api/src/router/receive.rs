//! Reads the body of a request, and runs its handler under the memory budget. No handler decodes
//! a byte before the limits are checked here.

use crate::{
    base::{
        call::Call,
        error::{ApiError, Parameter, title},
    },
    handlers::writes::batch::SPLIT_FOLDER,
};
use axum::{body::Body, response::Response};
use ikada_admission::limits::MAX_WRITTEN_BYTES;
use ikada_request_budget::{BodyError, Received, cost};
use tracing::Instrument;

/// A node reads a body of this size however small its budget is, in bytes.
const ALWAYS_READ_BYTES: usize = 16 << 20;

/// Besides those of [`read_body`] and the handler, the error is 400 for a resource that is too
/// large, 413 for a request that exceeds the whole budget, and 503 when memory is short.
pub async fn handle_with_body(mut call: Call, body: Body) -> Result<Response, ApiError> {
    let endpoint = call.endpoint;
    let load = call.state.load.clone();
    let received = read_body(&call, body).await?;

    let cost = cost::of_json(&received.bytes, endpoint.resource_depth.unwrap_or(0));
    if endpoint.resource_depth.is_some() {
        cost.check_resources(MAX_WRITTEN_BYTES).map_err(|error| {
            ApiError::invalid(title::PROCESS, vec![Parameter::new("", error.to_string())])
        })?;
    }

    let reserved_bytes = if endpoint.takes_batch {
        cost.bytes_as_texts
    } else {
        cost.bytes
    };
    call.reserved_bytes = reserved_bytes;

    // The body keeps its room until the handler is done.
    let handler = (endpoint.handler)(call, received.bytes.clone());
    load.work(reserved_bytes, handler.in_current_span()).await?
}

/// The whole body. The error is 413 for one that is too large, 408 for one that is late, and 503
/// when the budget is exhausted.
async fn read_body(call: &Call, body: Body) -> Result<Received, ApiError> {
    let load = &call.state.load;
    let within = call.state.options.read_timeout;
    let mut limit = call.endpoint.max_body;
    if call.endpoint.takes_batch {
        // The estimate of a longer body exceeds the budget, whatever is in it.
        limit = limit.min(cost::longest_text(load.budget()).max(ALWAYS_READ_BYTES));
    }

    let read = ikada_request_budget::read_body(load, &call.parts.headers, body, limit, within);
    read.await.map_err(|e| match e {
        BodyError::Broken => ApiError::bad_request(format!("bad request: {e}")),
        BodyError::TooLarge(_) if call.endpoint.takes_batch => {
            let mut detail = format!("{e}: {SPLIT_FOLDER}");
            if limit < call.endpoint.max_body {
                detail += ", or give the node more memory";
            }
            ApiError::new(e.status(), title::PROCESS, detail)
        }
        _ => ApiError::new(e.status(), title::PROCESS, e.to_string()),
    })
}
