//! Compares the causes and places that a tool reports with those that were injected.

use crate::facts::{
    InjectedIncident, ReportedIncident, ReportedName, ReportedPlace, TrueCause, TruePlace,
};

/// Under a fault, only the place of this cause can be wrong.
const UNKNOWN_CAUSE: &str = "unknown";
const APPLICATION_ROLE: &str = "application";
const CLIENT_ROLE: &str = "clientSidecar";

/// Returns true if the report states something that the fault does not make true.
pub fn is_wrong(truth: &InjectedIncident, report: &ReportedIncident) -> bool {
    if is_about_callers(truth, report) {
        return true;
    }
    if report.cause == UNKNOWN_CAUSE {
        let mut applications = report
            .places
            .iter()
            .filter(|place| place.role == APPLICATION_ROLE);
        return truth.causes.is_empty() || applications.any(|place| is_elsewhere(truth, place));
    }
    !truth
        .causes
        .iter()
        .chain(&truth.consequences)
        .any(|cause| fits(cause, report))
}

/// Returns true if the report leads to an injected fault: it says where that is, and has its cause
/// or `unknown`. A mere consequence of the fault is no root.
pub fn is_root(truth: &InjectedIncident, report: &ReportedIncident) -> bool {
    if is_wrong(truth, report) {
        return false;
    }
    if report.cause != UNKNOWN_CAUSE {
        return truth
            .causes
            .iter()
            .any(|cause| fits(cause, report) && locates(cause, report));
    }

    // A client's sidecar is where the failure was seen, and need not be where it is.
    let is_misplaced = report
        .places
        .iter()
        .any(|place| place.role != CLIENT_ROLE && is_elsewhere(truth, place));
    let has_faulty_proxy = truth
        .causes
        .iter()
        .any(|cause| cause.policy.is_none() && cause.zone.is_none() && locates(cause, report));
    let has_only_faulty_services = !report.services.is_empty()
        && report
            .services
            .iter()
            .all(|service| truth.services.contains(&service.name));
    !is_misplaced && (has_faulty_proxy || has_only_faulty_services)
}

/// Returns true if the report is about healthy services that only pass a failure on.
fn is_about_callers(truth: &InjectedIncident, report: &ReportedIncident) -> bool {
    !report.services.is_empty()
        && report
            .services
            .iter()
            .all(|service| truth.callers.contains(&service.name))
}

/// Returns true if the place has a name or an address, and no fault has hit that machine.
fn is_elsewhere(truth: &InjectedIncident, place: &ReportedPlace) -> bool {
    let mut hit = truth.causes.iter().flat_map(|cause| &cause.proxies);
    !hit.any(|proxy| may_be_proxy(proxy, place))
}

/// Returns true if the report names the policy, the zone or a proxy of this cause.
fn locates(cause: &TrueCause, report: &ReportedIncident) -> bool {
    if cause.policy.is_some() {
        return !report.policies.is_empty();
    }
    if cause.zone.is_some() {
        return names_zone(cause, report);
    }
    let mut named = report.places.iter().filter_map(|place| place.name.as_ref());
    named.any(|name| cause.proxies.iter().any(|proxy| proxy.name == *name))
}

fn names_zone(cause: &TrueCause, report: &ReportedIncident) -> bool {
    (cause.service.is_none() || !report.services.is_empty())
        && report.places.iter().any(|place| place.zone == cause.zone)
}

/// Returns true if the reports of one answer name a cause of the fault, with all of its places.
pub fn names(truth: &InjectedIncident, reports: &[ReportedIncident]) -> bool {
    truth.causes.iter().any(|cause| {
        let mut fitting = reports.iter().filter(|report| fits(cause, report));
        if cause.policy.is_some() || cause.zone.is_some() {
            return fitting.any(|report| locates(cause, report));
        }

        let places: Vec<&ReportedPlace> = fitting.flat_map(|report| &report.places).collect();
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
    may_be_proxy(proxy, place) && proxy.roles.contains(&place.role)
}

fn may_be_proxy(proxy: &TruePlace, place: &ReportedPlace) -> bool {
    let is_same_proxy = match (&place.name, &place.address) {
        (Some(name), _) => *name == proxy.name,
        (None, Some(address)) => address.split(':').next() == Some(&proxy.ip),
        (None, None) => true,
    };
    is_same_proxy && may_be(&place.zone, &proxy.zone)
}

fn may_be(reported: &Option<String>, expected: &str) -> bool {
    reported.as_deref().is_none_or(|value| value == expected)
}

fn may_include(reported: &[ReportedName], expected: Option<&str>) -> bool {
    reported.is_empty() || expected.is_none_or(|name| reported.iter().any(|item| item.name == name))
}
