//! `GET /_check` and `GET /cluster/storage`.

use crate::base::{call::Call, error::ApiError, reply::Json};
use ikada_api_types::{check::CheckReport, common::Items, storage::NodeStorage};

pub(crate) async fn answer(call: Call) -> Result<Json<CheckReport>, ApiError> {
    let checker = call.state.checker.clone().ok_or_else(|| {
        ApiError::not_implemented("Could not run the checks", "checking the cluster")
    })?;
    Ok(Json(checker.check().await))
}

pub(crate) async fn storage(call: Call) -> Result<Json<Items<NodeStorage>>, ApiError> {
    let checker = call.state.checker.clone().ok_or_else(|| {
        ApiError::not_implemented("Could not ask the members", "reporting storage")
    })?;
    Ok(Json(checker.storage().await.into()))
}
