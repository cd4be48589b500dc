//! Compares the global's `diff` of a change with the zones before and after it.

use super::{
    super::{
        control::Configurations,
        judge::{Difference, require},
        meshes::Probe,
        traffic::Seen,
    },
    layout::{Call, SLOTS, zone_and_name},
    why::{Trial, arrives},
};
use ikada_api_types::{
    explain::{Impact, Verdict},
    unreachable::UnreachableCall,
};
use ikada_envoy::{Generated, type_urls};
use serde_json::json;

/// One state of the zones, and its traffic.
pub struct Phase {
    pub configurations: Configurations,
    pub trials: Vec<Trial>,
}

fn listed(impact: &Impact) -> &[UnreachableCall] {
    &impact.unreachable.as_ref().unwrap().calls
}

/// The request that `diff` gives as its example, such as `GET /a with x-canary: yes`, on the
/// listener of one of the `known` calls.
fn example(listed: &UnreachableCall, known: &[Call]) -> Option<Call> {
    let is_on_listener = |call: &&Call| listed.listener.ends_with(&format!(":{}", call.probe.port));
    let call = known.iter().find(is_on_listener)?;
    let mut parts = listed.request.as_deref().unwrap_or("GET /").split(" with ");
    let (method, path) = parts.next()?.split_once(' ')?;
    let mut headers = vec![call.probe.headers[0].clone()];
    for header in parts {
        let (name, value) = header.split_once(": ")?;
        headers.push((name.to_owned(), value.to_owned()));
    }
    let probe = Probe {
        method: ["GET", "POST"].into_iter().find(|known| *known == method)?,
        path: path.to_owned(),
        headers,
        ..call.probe.clone()
    };
    // A route with an expression has no literal example.
    let is_literal = |c: char| c.is_ascii_alphanumeric() || "/?=".contains(c);
    path.chars()
        .all(is_literal)
        .then_some(Call { probe, ..*call })
}

/// The calls that `diff` lists as unreachable and that can be sent, each with its request.
pub fn examples<'i>(impact: &'i Impact, known: &[Call]) -> Vec<(&'i UnreachableCall, Call)> {
    let all = listed(impact).iter();
    all.filter_map(|it| Some((it, example(it, known)?)))
        .collect()
}

/// A listed call must get through before the change, and fail after it.
pub fn check_listed(listed: &UnreachableCall, [old, new]: [&Trial; 2]) -> Result<(), Difference> {
    let is_known = |trial: &Trial| trial.doubt().is_none();
    let has_failure = new
        .ends
        .iter()
        .any(|seen| matches!(seen, Seen::Stopped { status, .. } if *status == listed.status));
    // A retry or an ejection can hide the failures of a share of the calls.
    let may_fail = new.decisions().any(|it| it.verdict == Verdict::Unreachable);
    let fails = if listed.partly {
        new.ends.iter().any(arrives) && may_fail
    } else {
        !new.ends.iter().any(arrives) && (has_failure || may_fail)
    };
    require!(
        (old.ends.iter().any(arrives) || !is_known(old)) && (fails || !is_known(new)),
        "diff lists a call that does not become unreachable",
        "{listed:?}\nbefore {}\nafter {}",
        old.describe(),
        new.describe()
    );
    Ok(())
}

/// What a change does to a call.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Effect {
    Unreachable,
    PartlyUnreachable,
    Denied,
    Allowed,
}

/// The traffic shows whether requests arrive. It cannot tell a denial from a failure, so that comes
/// from `why`, which has been checked against the same traffic.
pub fn effect([old, new]: [&Trial; 2]) -> Option<Effect> {
    if old.doubt().or(new.doubt()).is_some() {
        return None;
    }
    let is_denied = |trial: &Trial| {
        let mut current = trial.decisions().filter(|it| !it.standby).peekable();
        current.peek().is_some() && current.all(|it| it.verdict == Verdict::Denied)
    };
    let has_denial = new.decisions().any(|it| it.verdict == Verdict::Denied);
    let had_failure = old.decisions().any(|it| it.verdict != Verdict::Allowed);
    match [old, new].map(|trial| trial.ends.iter().any(arrives)) {
        [true, false] if !has_denial => Some(Effect::Unreachable),
        [true, false] if is_denied(new) => Some(Effect::Denied),
        [false, true] if is_denied(old) => Some(Effect::Allowed),
        [true, true] if !had_failure && !has_denial && !new.ends.iter().all(arrives) => {
            Some(Effect::PartlyUnreachable)
        }
        _ => None,
    }
}

/// A call that stops getting through must be listed, unless `diff` says that its list has gaps.
pub fn check_effect(
    impact: &Impact,
    effect: Effect,
    [old, new]: [&Trial; 2],
    is_of_permissions: bool,
) -> Result<(), Difference> {
    let Call { zone, probe } = &old.call;
    let context = || {
        let lists = json!([impact.unreachable, impact.permissions, impact.incomplete]);
        format!(
            "before {}\nafter {}\n{lists}",
            old.describe(),
            new.describe()
        )
    };
    if matches!(effect, Effect::Denied | Effect::Allowed) {
        // A new route can lead to a server that has always denied the client.
        let is_listed = impact.permissions.iter().any(|it| it.client == "client");
        require!(
            is_listed || !is_of_permissions || !impact.incomplete.is_empty(),
            "diff misses a permission",
            "{}",
            context()
        );
        return Ok(());
    }
    let is_listed = listed(impact).iter().any(|it| {
        let destination = old.answer.as_ref().map(|answer| &answer.destination);
        it.zone == *zone && it.client_proxy == probe.client && Some(&it.destination) == destination
    });
    // The manual says that the list leaves out a service that keeps a working instance.
    let has_one_backend = new.answer.as_ref().is_some_and(|it| it.backends.len() == 1);
    let keeps_instance = effect == Effect::PartlyUnreachable && has_one_backend;
    let reasons = &impact.unreachable.as_ref().unwrap().incomplete;
    let has_gaps = reasons.iter().any(|it| !crate::is_about_reports(it));
    require!(
        is_listed || has_gaps || keeps_instance,
        "diff misses a call that becomes unreachable",
        "{}",
        context()
    );
    Ok(())
}

/// `diff` must list the proxies whose configuration changes, and no others.
pub fn check_proxies(impact: &Impact, [before, after]: [&Phase; 2]) -> Result<(), Difference> {
    // `diff` has placeholders instead of certificates.
    let public = |all: &[Generated]| {
        let public = all.iter().filter(|one| one.type_url != type_urls::SECRET);
        public.map(|one| one.version).collect::<Vec<_>>()
    };
    for (at, slot) in SLOTS.into_iter().enumerate() {
        let (zone, name) = zone_and_name(slot);
        let old = &before.configurations[at];
        let new = &after.configurations[at];
        let mut proxies = impact.proxies.iter();
        let is_listed = proxies.any(|proxy| proxy.zone == zone && proxy.id.name == name);
        let changed = || {
            let differing = new.iter().filter(|one| !old.contains(one));
            Vec::from_iter(differing.map(|one| (one.type_url, one.name.clone())))
        };
        require!(
            is_listed || public(old) == public(new) || !impact.incomplete.is_empty(),
            "diff misses a proxy",
            "{slot} gets {:?}",
            changed()
        );
        require!(
            !is_listed || old != new || !impact.incomplete.is_empty(),
            "diff lists a proxy that does not change",
            "{slot} is in {}",
            json!([impact.proxies, impact.changes])
        );
    }
    Ok(())
}
