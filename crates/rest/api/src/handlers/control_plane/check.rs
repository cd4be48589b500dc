//! `GET /_check` and `GET /cluster/storage`.

use crate::base::{call::Call, error::ApiError, reply::Json};
use http::StatusCode;
use ikada_api_types::{
    cause::Cause,
    check::{CheckReport, Severity},
    common::Items,
    storage::NodeStorage,
};
use ikada_model::{Kind, Mode, now};

const TITLE: &str = "Could not run the checks";

/// The checks of a zone of this global. If the zone gives none, that is the only finding.
async fn of_zone(call: &Call, zone: &str) -> Result<CheckReport, ApiError> {
    let is_known = call.state.options.mode == Mode::Global
        && call.world().find(Kind::Zone, "", zone).is_some();
    let zones = call.state.rollouts.clone().filter(|_| is_known);
    let zones = zones.ok_or_else(|| {
        let detail = format!("this is not the global of a zone {zone:?}");
        ApiError::new(StatusCode::NOT_FOUND, TITLE, detail)
    })?;
    let report = zones.zone_check(zone).await;
    Ok(report.unwrap_or_else(|why| {
        let finding = Cause::StateUnknown.finding(
            Severity::Warning,
            format!("zone {zone:?}"),
            format!("it was not checked: {why}"),
            "Run `ikadactl check` in the zone. Kuma and Ikada 0.3 send no checks to a global.",
        );
        let topic = finding.topic;
        let mut report = CheckReport::new(now().to_string(), false);
        report.add(topic, &[finding]);
        report
    }))
}

pub(crate) async fn answer(call: Call) -> Result<Json<CheckReport>, ApiError> {
    if let Some(zone) = call.query.non_empty("zone") {
        return of_zone(&call, zone).await.map(Json);
    }
    let checker = call
        .state
        .checker
        .clone()
        .ok_or_else(|| ApiError::not_implemented(TITLE, "checking the cluster"))?;

    let report = checker.check().await;
    crate::handlers::inspection::outages::follow(&call.state, &report.incidents);
    Ok(Json(report))
}

pub(crate) async fn storage(call: Call) -> Result<Json<Items<NodeStorage>>, ApiError> {
    let checker = call.state.checker.clone().ok_or_else(|| {
        ApiError::not_implemented("Could not ask the members", "reporting storage")
    })?;
    Ok(Json(checker.storage().await.into()))
}
