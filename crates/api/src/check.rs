//! `GET /_check` and `GET /cluster/storage`.

use crate::{call::Call, error::ApiError, reply::Json};
use async_trait::async_trait;
use ikada_api_types::{check::CheckReport, common::Items, storage::NodeStorage};

/// Finds what needs an operator's attention. `cp` implements it.
#[async_trait]
pub trait Checker: Send + Sync + 'static {
    /// Runs all checks. It works without a quorum.
    async fn check(&self) -> CheckReport;
    /// The disks and backups of the members that answer.
    async fn storage(&self) -> Vec<NodeStorage>;
}

pub(crate) async fn answer(call: Call) -> Result<Json<CheckReport>, ApiError> {
    let checker = call.state.checker.clone().ok_or_else(|| ApiError::not_implemented("Could not run the checks", "checking the cluster"))?;
    Ok(Json(checker.check().await))
}

pub(crate) async fn storage(call: Call) -> Result<Json<Items<NodeStorage>>, ApiError> {
    let checker = call.state.checker.clone().ok_or_else(|| ApiError::not_implemented("Could not ask the members", "reporting storage"))?;
    Ok(Json(checker.storage().await.into()))
}
