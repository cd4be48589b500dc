//! The tunnels to closed zones, as their ingresses report them.
//!
//! One fault can be on many paths, and one firewall can cut many zones. Each is reported once.

use ikada_api_types::{
    cause::Cause,
    check::{Finding, Severity},
    zone_paths::{PathState, ZonePath},
};
use ikada_health::{
    Visibility,
    tunnels::{TunnelCause, TunnelFault, TunnelHealth, TunnelState},
};
use ikada_model::{Kind, Timestamp, tunnel::LinkState};
use ikada_traffic::first_names;
use ikada_world::World;
use std::collections::{BTreeMap, BTreeSet};

/// If more faults have the same cause, they are one finding.
const MAX_OF_ONE_CAUSE: usize = 3;
/// For so long after an ingress has joined, its keys and ports may be on their way.
const JOIN_SECONDS: i64 = 60;
const MAX_NAMED_ZONES: usize = 3;

/// The closed zones that each fault affects.
type AffectedZones<'a> = BTreeMap<TunnelFault<'a>, BTreeSet<&'a str>>;

fn finding_cause(cause: TunnelCause) -> Cause {
    if cause.is_unknown() {
        Cause::TunnelUnknown
    } else if cause.is_missing() {
        Cause::TunnelMissing
    } else {
        Cause::TunnelBroken
    }
}

/// The tunnels to a closed zone of which this control plane has an end, by the calling zone.
fn states_to<'a>(
    health: &TunnelHealth<'a>,
    visibility: &Visibility,
    to: &'a str,
) -> Vec<(&'a str, TunnelState<'a>)> {
    health
        .zones()
        .filter(|from| visibility.covers(from) || (visibility.covers(to) && health.is_open(from)))
        .filter_map(|from| Some((from, health.between(from, to)?)))
        .collect()
}

/// The faults on the paths to a closed zone, each with whether it stops all calls of a path.
fn faults_to<'a>(
    health: &TunnelHealth<'a>,
    visibility: &Visibility,
    to: &'a str,
) -> BTreeMap<TunnelFault<'a>, bool> {
    if let Some(fault) = health.obstacle(to) {
        let is_intended = fault.cause == TunnelCause::ZoneDisabled;
        return BTreeMap::from_iter((!is_intended).then_some((fault, true)));
    }

    let states = states_to(health, visibility, to);
    // If no zone is set up to call it, a closed ingress serves nobody.
    let is_unreached = visibility.covers(to)
        && states.iter().all(
            |(_, state)| matches!(state, TunnelState::Broken(fault) if fault.is_about_caller(to)),
        );

    let mut faults = BTreeMap::new();
    for (_, state) in states {
        if let Some(fault) = state.fault()
            && fault.cause != TunnelCause::FarHalf
            && (is_unreached || !fault.is_about_caller(to))
        {
            *faults.entry(fault).or_default() |= matches!(state, TunnelState::Broken(_));
        }
    }
    faults
}

/// Whether every join passes through this state.
fn is_step_of_join(cause: TunnelCause) -> bool {
    matches!(
        cause,
        TunnelCause::NoKey
            | TunnelCause::KeyNotSynced
            | TunnelCause::NoPort
            | TunnelCause::NotArrived
            | TunnelCause::Link(LinkState::Absent | LinkState::Rejected)
    )
}

pub(super) fn findings(world: &World, visibility: &Visibility, now: Timestamp) -> Vec<Finding> {
    let Some(health) = TunnelHealth::of(world, visibility) else {
        return Vec::new();
    };

    // A further ingress must not hide an outage of its zone's older ones.
    let mut has_only_new = BTreeMap::new();
    for ingress in world.list(Kind::ZoneIngress) {
        let age = now
            .seconds()
            .saturating_sub(ingress.creation_time.seconds());
        let zone = visibility.zone_of(ingress);
        *has_only_new.entry(zone).or_insert(true) &= age < JOIN_SECONDS;
    }
    let is_new = |zone| has_only_new.get(zone) == Some(&true);

    let mut groups = BTreeMap::<(Severity, TunnelCause), AffectedZones<'_>>::new();
    for to in health.closed_zones() {
        for (fault, stops_calls) in faults_to(&health, visibility, to) {
            let is_joining = is_step_of_join(fault.cause)
                && (is_new(fault.place.zone) || is_new(fault.peer.zone));
            let severity = if stops_calls && !is_joining && !health.is_open(to) {
                Severity::Critical
            } else {
                Severity::Warning
            };
            let group = groups.entry((severity, fault.cause)).or_default();
            group.entry(fault).or_default().insert(to);
        }
    }

    // The fault of a closed ingress is also on the paths that leave its zone. It counts once.
    let mut seen = BTreeSet::new();
    let mut findings = Vec::new();
    for ((severity, _), mut faults) in groups.into_iter().rev() {
        faults.retain(|fault, _| seen.insert(*fault));
        let size = if faults.len() > MAX_OF_ONE_CAUSE {
            faults.len()
        } else {
            1
        };
        let faults = Vec::from_iter(faults);
        findings.extend(faults.chunks(size).map(|group| finding(severity, group)));
    }
    findings
}

/// One finding for some faults with the same cause. There is at least one.
fn finding(severity: Severity, faults: &[(TunnelFault<'_>, BTreeSet<&str>)]) -> Finding {
    let (first, _) = &faults[0];
    let zones = BTreeSet::from_iter(faults.iter().flat_map(|(_, zones)| zones));
    let subject = format!("tunnels to {}", quoted_zones(zones.into_iter().copied()));

    let mut message = first.message();
    if faults.len() > 1 {
        message += &format!("; {} more faults have this cause", faults.len() - 1);
    }
    finding_cause(first.cause).finding(severity, subject, message, first.fix())
}

fn quoted_zones<'a>(zones: impl Iterator<Item = &'a str>) -> String {
    let quoted = BTreeSet::from_iter(zones.map(|zone| format!("{zone:?}")));
    let noun = if quoted.len() == 1 { "zone" } else { "zones" };
    format!("{noun} {}", first_names(&quoted, MAX_NAMED_ZONES))
}

/// A zone that is not set up for tunnels may never call a closed zone, so it is no finding until it
/// does.
pub(super) fn note(health: &TunnelHealth<'_>, visibility: &Visibility) -> Option<String> {
    let mut faults = BTreeMap::new();
    for to in health.closed_zones().filter(|to| !health.is_open(to)) {
        for (from, state) in states_to(health, visibility, to) {
            if let TunnelState::Broken(fault) = state
                && fault.is_about_caller(to)
                && fault.cause != TunnelCause::ZoneDisabled
            {
                faults.entry(from).or_insert(fault);
            }
        }
    }

    let first = faults.values().next()?;
    Some(format!(
        "Closed zones cannot be called from {}: {}. {}",
        quoted_zones(faults.keys().copied()),
        first.message(),
        first.fix()
    ))
}

/// Earlier calls do not show that a path works whose tunnels have broken since.
pub(super) fn correct_path(health: &TunnelHealth<'_>, path: &mut ZonePath) {
    let state = health.between(&path.from, &path.to);
    let Some(TunnelState::Broken(fault)) = state.filter(|_| !health.is_open(&path.to)) else {
        return;
    };
    let cause = finding_cause(fault.cause).id().to_owned();
    let detail = fault.message();

    let has_no_calls = matches!(path.state, PathState::NoTraffic | PathState::Unknown);
    if has_no_calls && fault.is_about_caller(&path.to) {
        path.detail = detail;
    } else if path.state != PathState::Failing {
        path.state = PathState::Failing;
        path.cause = Some(cause);
        path.detail = detail;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::now;
    use serde_json::{Value, json};

    fn visibility(zone: Option<&str>) -> Visibility {
        Visibility {
            zone: zone.map(str::to_owned),
            is_current: true,
            has_insights: true,
            instances: None,
        }
    }

    /// The open zone `cloud`, the zone `bare` without an ingress, and a closed zone `site-N` that
    /// reports each state. Each ingress has the name of its zone.
    fn zones(states: &[LinkState]) -> World {
        let online = json!({"subscriptions": [{"connectTime": now()}]});
        let open_key = "a".repeat(64);
        let sites = Vec::from_iter((0..states.len()).map(|number| format!("site-{number}")));

        let mut resources = Vec::<(Kind, &str, &str, Value)>::new();
        for zone in sites.iter().map(String::as_str).chain(["cloud", "bare"]) {
            resources.push((Kind::Zone, "", zone, json!({})));
            resources.push((Kind::ZoneInsight, "", zone, online.clone()));
        }
        for (site, state) in sites.iter().zip(states) {
            let others = sites.iter().filter(|it| *it != site);
            let ports = BTreeMap::from_iter(others.zip(23000..));
            let ingress = json!({
                "zone": site,
                "networking": {"address": "10.0.0.1", "closed": true},
                "tunnel": {"key": "c".repeat(64), "ports": ports},
            });
            let link = json!({"zone": "cloud", "key": open_key, "state": state, "since": now()});
            let mut insight = online.clone();
            insight["tunnels"] = json!({"links": [link]});
            resources.push((Kind::ZoneIngress, "", site, ingress));
            resources.push((Kind::ZoneIngressInsight, "", site, insight));
        }
        let ports = BTreeMap::from_iter(sites.iter().zip(23000..));
        let open = json!({
            "zone": "cloud",
            "networking": {"address": "10.0.0.1", "advertisedAddress": "a.test", "advertisedPort": 1},
            "tunnel": {"key": open_key, "ports": ports},
        });
        resources.push((Kind::ZoneIngress, "", "cloud", open));
        crate::tests::world(&resources)
    }

    fn found(world: &World, zone: Option<&str>) -> Vec<(String, Severity, String)> {
        let all = findings(world, &visibility(zone), now()).into_iter();
        all.map(|it| (it.id, it.severity, it.subject)).collect()
    }

    fn one(id: &str, severity: Severity, subject: &str) -> [(String, Severity, String); 1] {
        [(id.to_owned(), severity, subject.to_owned())]
    }

    #[test]
    fn working_tunnels_are_no_finding_although_a_closed_zone_sees_only_its_half() {
        let world = zones(&[LinkState::Up; 2]);

        assert_eq!(found(&world, None), []);
        assert_eq!(found(&world, Some("site-0")), []);
    }

    #[test]
    fn a_broken_link_is_one_finding_on_the_global_and_in_its_zone() {
        let world = zones(&[LinkState::Silent, LinkState::Up]);

        for zone in [None, Some("site-0")] {
            let subject = r#"tunnels to zones "site-0", "site-1""#;
            let expected = one("tunnel-broken", Severity::Critical, subject);
            assert_eq!(found(&world, zone), expected);
        }
    }

    #[test]
    fn a_first_attempt_is_critical_only_a_minute_after_the_join() {
        let before = now();
        let world = zones(&[LinkState::Absent]);
        let later = Timestamp(now().0 + 2 * JOIN_SECONDS * 1_000_000_000);
        let severity = |time| findings(&world, &visibility(None), time)[0].severity;

        assert_eq!(severity(before), Severity::Warning);
        assert_eq!(severity(later), Severity::Critical);
    }

    #[test]
    fn a_firewall_that_cuts_many_zones_is_one_finding() {
        let world = zones(&[LinkState::Silent; 50]);

        let all = findings(&world, &visibility(None), now());

        assert_eq!(all.len(), 1, "{all:#?}");
        assert!(all[0].subject.ends_with("and 47 more"), "{all:#?}");
    }

    #[test]
    fn a_zone_whose_ingress_has_no_report_does_not_know_its_tunnels() {
        let world = zones(&[LinkState::Up]);

        let expected = one(
            "tunnel-unknown",
            Severity::Warning,
            r#"tunnels to zone "site-0""#,
        );
        assert_eq!(found(&world, Some("cloud")), expected);
    }

    #[test]
    fn a_closed_ingress_with_nobody_to_dial_is_critical() {
        let ingress = json!({"networking": {"closed": true}});
        let world = crate::tests::world(&[(Kind::ZoneIngress, "", "in", ingress)]);

        let expected = one(
            "tunnel-missing",
            Severity::Critical,
            r#"tunnels to zone "site""#,
        );
        assert_eq!(found(&world, Some("site")), expected);
    }

    #[test]
    fn a_zone_without_an_ingress_gets_only_a_note() {
        let world = zones(&[LinkState::Up]);
        let visibility = visibility(None);
        let health = TunnelHealth::of(&world, &visibility).unwrap();

        let note = note(&health, &visibility).unwrap();

        assert!(note.starts_with(r#"Closed zones cannot be called from zone "bare""#));
    }

    #[test]
    fn a_path_with_a_broken_tunnel_fails_unless_its_zone_never_used_tunnels() {
        let world = zones(&[LinkState::Refused]);
        let visibility = visibility(None);
        let health = TunnelHealth::of(&world, &visibility).unwrap();

        for (from, before, after) in [
            ("cloud", PathState::Reached, PathState::Failing),
            ("cloud", PathState::NoTraffic, PathState::Failing),
            ("bare", PathState::NoTraffic, PathState::NoTraffic),
            ("bare", PathState::Unknown, PathState::Unknown),
        ] {
            let mut path = ZonePath {
                from: from.to_owned(),
                to: "site-0".to_owned(),
                state: before,
                cause: None,
                detail: String::new(),
            };

            correct_path(&health, &mut path);

            assert_eq!(path.state, after);
            assert!(!path.detail.is_empty());
        }
    }
}
