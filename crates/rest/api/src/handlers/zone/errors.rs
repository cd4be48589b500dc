//! The errors of the endpoints below `/zone`.

use crate::base::error::ApiError;
use http::StatusCode;

pub const TITLE: &str = "Could not administer the zone";

pub fn invalid(why: impl Into<String>) -> ApiError {
    ApiError::new(StatusCode::BAD_REQUEST, TITLE, why)
}

pub fn conflict(why: &str) -> ApiError {
    ApiError::new(StatusCode::CONFLICT, TITLE, why)
}
