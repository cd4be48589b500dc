//! Compares the causes and places that a tool reports with those that were injected.

use crate::facts::{
    InjectedIncident, ReportedIncident, ReportedName, ReportedPlace, TrueCause, TruePlace,
};

/// Under a fault, this cause is neither right nor wrong.
const UNKNOWN_CAUSE: &str = "unknown";

/// Returns true if the report states something that the fault does not make true.
pub fn is_wrong(truth: &InjectedIncident, report: &ReportedIncident) -> bool {
    if report.cause == UNKNOWN_CAUSE {
        return truth.causes.is_empty();
    }
    !truth
        .causes
        .iter()
        .chain(&truth.consequences)
        .any(|cause| fits(cause, report))
}

/// Returns true if the reports of one answer name a cause of the fault, with all of its places.
pub fn names(truth: &InjectedIncident, reports: &[ReportedIncident]) -> bool {
    truth.causes.iter().any(|cause| {
        let mut fitting = reports
            .iter()
            .filter(|report| fits(cause, report))
            .filter(|report| cause.service.is_none() || !report.services.is_empty());
        if cause.policy.is_some() {
            return fitting.any(|report| !report.policies.is_empty());
        }

        let places: Vec<&ReportedPlace> = fitting.flat_map(|report| &report.places).collect();
        if cause.zone.is_some() {
            return places.iter().any(|place| place.zone == cause.zone);
        }
        cause.proxies.iter().all(|proxy| {
            places
                .iter()
                .any(|place| place.name.as_ref() == Some(&proxy.name))
        })
    })
}

/// Returns true if the report has this cause, and contradicts it nowhere. It may omit the place.
fn fits(cause: &TrueCause, report: &ReportedIncident) -> bool {
    report.cause == cause.cause
        && may_include(&report.policies, cause.policy.as_deref())
        && may_include(&report.services, cause.service.as_deref())
        && report.places.iter().all(|place| match &cause.zone {
            Some(zone) if place.name.is_none() => may_be(&place.zone, zone),
            _ => cause.proxies.iter().any(|proxy| fits_place(proxy, place)),
        })
}

fn fits_place(proxy: &TruePlace, place: &ReportedPlace) -> bool {
    let is_same_proxy = match (&place.name, &place.address) {
        (Some(name), _) => *name == proxy.name,
        (None, Some(address)) => address.split(':').next() == Some(&proxy.ip),
        (None, None) => true,
    };
    is_same_proxy && proxy.roles.contains(&place.role) && may_be(&place.zone, &proxy.zone)
}

fn may_be(reported: &Option<String>, expected: &str) -> bool {
    reported.as_deref().is_none_or(|value| value == expected)
}

fn may_include(reported: &[ReportedName], expected: Option<&str>) -> bool {
    reported.is_empty() || expected.is_none_or(|name| reported.iter().any(|item| item.name == name))
}
