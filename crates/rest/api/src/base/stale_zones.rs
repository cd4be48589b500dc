//! Adds the zones whose state is stale or missing to the answers of a global.
//!
//! The router gives each endpoint that is marked with `Endpoint::about_zones`
//! the header, which `ikadactl` prints for any command. Kuma's bodies stay as they are, and Ikada's
//! own are an [`AboutZones`].

use crate::base::{call::Call, headers::warning_value, reply::Json};
use http::HeaderValue;
use ikada_api_types::zone::{AboutZones, StaleZone};
use ikada_model::{Kind, Mode};

fn of(call: &Call) -> Vec<StaleZone> {
    // An answer about Zones themselves shows their state.
    if call.state.options.mode != Mode::Global || call.target.kind == Kind::Zone {
        return Vec::new();
    }

    ikada_health::zone::stale_zones(&call.world(), call.target.one_mesh())
}

/// The value of [`crate::base::headers::STALE_ZONES`], if there is any.
pub(crate) fn header(call: &Call) -> Option<HeaderValue> {
    let messages: Vec<String> = of(call).into_iter().map(|zone| zone.message).collect();
    warning_value(&messages)
}

/// The body of an answer about zones.
pub(crate) fn with_stale_zones<T>(call: &Call, answer: T) -> Json<AboutZones<T>> {
    Json(AboutZones {
        answer,
        stale_zones: of(call),
    })
}
