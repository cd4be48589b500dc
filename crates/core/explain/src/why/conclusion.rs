//! Sums up the ways in which a call can end, as one verdict with its reason.

use ikada_api_types::explain::{CallPath, PermissionDecision, Verdict};
use ikada_traffic::first_names;
use std::collections::BTreeSet;

/// The verdict of a call that can end in these ways. It is allowed only if each of them is known to
/// be.
pub(super) fn conclusion(decisions: &[PermissionDecision]) -> (Verdict, String) {
    let (standby, current): (Vec<_>, Vec<_>) = decisions.iter().partition(|way| way.standby);
    let (verdict, reason) = conclusion_of(&current);
    let failover = standby
        .iter()
        .filter(|way| verdict == Verdict::Allowed && way.verdict != Verdict::Allowed)
        .min_by_key(|way| way.verdict);
    match failover {
        None => (verdict, reason),
        Some(way) if way.verdict == Verdict::Unknown => (
            Verdict::Unknown,
            format!(
                "The call gets through now, but may not after a failover. {}",
                way.reason
            ),
        ),
        Some(way) => (
            Verdict::Depends,
            format!(
                "The call gets through now, but fails after a failover. {}",
                way.reason
            ),
        ),
    }
}

fn conclusion_of(decisions: &[&PermissionDecision]) -> (Verdict, String) {
    let verdicts: BTreeSet<Verdict> = decisions.iter().map(|decision| decision.verdict).collect();
    let reason_of = |verdict: Verdict| {
        decisions
            .iter()
            .find(|decision| decision.verdict == verdict)
            .map(|decision| decision.reason.clone())
    };
    match (
        verdicts.contains(&Verdict::Allowed),
        reason_of(Verdict::Unreachable),
        reason_of(Verdict::Unknown),
    ) {
        (true, Some(failure), _) => (
            Verdict::Depends,
            format!("Only some calls get through. {failure}"),
        ),
        (true, ..) if verdicts.contains(&Verdict::Denied) => (
            Verdict::Depends,
            "The instances of the service decide differently.".to_owned(),
        ),
        (.., Some(doubt)) => (Verdict::Unknown, doubt),
        _ => {
            let verdict = verdicts.first().copied().unwrap_or(Verdict::Unreachable);
            (
                verdict,
                reason_of(verdict).unwrap_or_else(|| "The route has no backend.".to_owned()),
            )
        }
    }
}

/// The sentence that follows the reason of a planned call through proxies that have never
/// connected.
pub(super) fn note_about(never_connected: &BTreeSet<String>) -> Option<String> {
    const MAX_NAMED: usize = 5;
    let names = first_names(never_connected, MAX_NAMED);
    match never_connected.len() {
        0 => None,
        1 => Some(format!(
            " NOTE: The proxy {names} has never connected, and a call through it fails until it \
             does."
        )),
        _ => Some(format!(
            " NOTE: The proxies {names} have never connected, and a call through them fails \
             until they do."
        )),
    }
}

pub(super) fn unreachable(destination: String, reason: &str) -> CallPath {
    let (listener, request, route, policies, backends, permissions) = Default::default();
    CallPath {
        destination,
        verdict: Verdict::Unreachable,
        reason: reason.to_owned(),
        listener,
        request,
        route,
        policies,
        backends,
        permissions,
    }
}
