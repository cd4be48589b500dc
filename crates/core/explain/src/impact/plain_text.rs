//! Which observed callers in plain text a change locks out, or allows by their addresses.
//!
//! No generated configuration says who calls, so this compares what the policies do with the
//! callers that the sidecars have reported.

use super::{ChangePreview, Detail};
use ikada_api_types::{
    adoption::{PlainTextCall, PlainTextOutcome},
    explain::{Impact, PlainTextChange, PlainTextEffect},
    unreachable::{UnreachableCall, UnreachableCalls},
};
use ikada_model::{
    Dataplane, Kind, Resource, kinds::mesh_traffic_permission::PLAIN_TEXT_FROM, mesh::TlsMode, now,
};
use ikada_policy::plain_text::PlainTextPolicies;
use ikada_traffic::plain_text::{
    PlainTextView, QUIET_SECONDS, allow_command, last_seen, still_calls,
};
use ikada_world::Change;
use std::{collections::BTreeMap, sync::Arc};

/// An answer lists this many callers.
const MAX_CALLERS: usize = 1000;
/// It names this many proxies whose reports are incomplete.
const MAX_GAPS: usize = 3;

/// What a change does to the callers in plain text.
#[derive(Default)]
pub(super) struct CallerChanges {
    callers: Vec<PlainTextChange>,
    omitted: usize,
    /// The first proxies that admit less and may have unknown callers, as sentences.
    gaps: Vec<String>,
    further_gaps: usize,
    is_cut_short: bool,
}

/// The proxies of one mesh that may admit other addresses after a change.
enum Candidates<'a> {
    All,
    Only(Vec<&'a Arc<Resource>>),
}

/// One mesh before and after the change.
struct MeshViews<'a> {
    before: PlainTextView<'a>,
    after: PlainTextView<'a>,
}

/// Whether a MeshTrafficPermission allows or denies addresses, before or after a change.
pub(super) fn names_addresses(change: &Change) -> bool {
    change.before.iter().chain(&change.after).any(|it| {
        it.kind() == Kind::MeshTrafficPermission && it.spec.text().contains(PLAIN_TEXT_FROM)
    })
}

/// By the name of their mesh.
fn candidates(changes: &[Change]) -> BTreeMap<&str, Candidates<'_>> {
    let mut all = BTreeMap::new();
    for change in changes {
        let Some(key) = change.key() else { continue };

        match (key.kind, &change.after) {
            (Kind::Mesh, _) => {
                all.insert(&*key.name, Candidates::All);
            }
            (Kind::MeshTLS | Kind::MeshIdentity, _) => {
                all.insert(&*key.mesh, Candidates::All);
            }
            (Kind::MeshTrafficPermission, _) if names_addresses(change) => {
                all.insert(&*key.mesh, Candidates::All);
            }
            (Kind::Dataplane, Some(proxy)) => {
                let known = all.entry(&*key.mesh);
                if let Candidates::Only(proxies) = known.or_insert(Candidates::Only(Vec::new())) {
                    proxies.push(proxy);
                }
            }
            _ => {}
        }
    }
    all
}

/// `call` has the outcome after the change.
fn effect(before: PlainTextOutcome, call: &PlainTextCall) -> Option<PlainTextEffect> {
    match call.outcome {
        after if after == before => None,
        PlainTextOutcome::Accepted => None,
        PlainTextOutcome::Allowed => Some(PlainTextEffect::Allowed),
        PlainTextOutcome::Rejected if still_calls(call, QUIET_SECONDS) => {
            Some(PlainTextEffect::LockedOut)
        }
        PlainTextOutcome::Rejected => {
            (call.accepted > 0).then_some(PlainTextEffect::ProbablyJoined)
        }
    }
}

/// Whether a port may reject an address that it has admitted before.
fn admits_less(before: &PlainTextPolicies<'_>, after: &PlainTextPolicies<'_>, port: u16) -> bool {
    let Some(mode) = after.mode(port) else {
        return false;
    };
    let is_strict = mode == TlsMode::Strict;
    let was_strict = before.mode(port) == Some(TlsMode::Strict);
    if is_strict && !was_strict {
        return true;
    }

    let old = before.address_rules(port);
    let new = after.address_rules(port);
    let mut allowed = old.allowed.iter();
    let allows_less = allowed.any(|(it, _)| !new.allowed.iter().any(|(net, _)| net.contains(it)));
    let mut denied = new.denied.iter();
    let denies_more = denied.any(|(it, _)| !old.denied.iter().any(|(net, _)| net.contains(it)));

    let has_admitted_any = !was_strict || !old.allowed.is_empty();
    (is_strict && allows_less) || (has_admitted_any && denies_more)
}

impl ChangePreview<'_> {
    pub(super) fn compare_plain_text(&self) -> CallerChanges {
        let explainer = self.explainer;
        let own_zone = (!explainer.is_global).then_some(explainer.settings.zone.as_str());
        let now = now();

        let mut found = CallerChanges::default();
        for (mesh, candidates) in candidates(self.changes) {
            let views = MeshViews {
                before: PlainTextView::new(self.before, mesh, own_zone, now),
                after: PlainTextView::new(self.after, mesh, own_zone, now),
            };
            let proxies = match candidates {
                Candidates::All => views.after.proxies().collect(),
                Candidates::Only(proxies) => proxies,
            };

            for new in proxies {
                ikada_policy::deadline::check();
                if !self.has_time() {
                    found.is_cut_short = true;
                    return found;
                }
                // A proxy without an insight has never connected, so nobody calls through it.
                let insight = self.before.find(Kind::DataplaneInsight, mesh, new.name());
                if let Some(old) = insight.and(self.before.get(&new.key))
                    && (self.scope.includes)(&explainer.key_in_zone(new))
                {
                    found.compare_callers(&views, old, new);
                    if self.detail == Detail::Everything {
                        found.find_gap(&views, old, new);
                    }
                }
            }
        }
        found
    }
}

impl CallerChanges {
    fn compare_callers(&mut self, views: &MeshViews<'_>, old: &Resource, new: &Resource) {
        let before = views.before.calls(old).into_iter();
        let before = BTreeMap::from_iter(before.map(|it| ((it.port, it.address), it.outcome)));

        for call in views.after.evaluate(new, views.before.callers(old)) {
            let outcome = before.get(&(call.port, call.address.clone()));
            if let Some(effect) = outcome.and_then(|outcome| effect(*outcome, &call)) {
                self.callers.push(PlainTextChange {
                    mesh: new.mesh().to_owned(),
                    effect,
                    call,
                });
            }
        }
        if self.callers.len() > 2 * MAX_CALLERS {
            self.keep_most_urgent();
        }
    }

    fn keep_most_urgent(&mut self) {
        self.callers.sort_by_key(|it| it.effect);
        self.omitted += self.callers.len().saturating_sub(MAX_CALLERS);
        self.callers.truncate(MAX_CALLERS);
    }

    fn find_gap(&mut self, views: &MeshViews<'_>, old: &Resource, new: &Resource) {
        let inbounds = old.view::<Dataplane>().into_iter();
        let inbounds = inbounds.flat_map(|it| it.networking.ports());
        let ports = inbounds.filter_map(|inbound| u16::try_from(inbound.port).ok());
        let gaps = Vec::from_iter(ports.filter_map(|it| Some((it, views.before.gap(old, it)?))));
        if gaps.is_empty() {
            return;
        }

        let Some((before, after)) = views.before.policies(old).zip(views.after.policies(new))
        else {
            return;
        };
        let mut gaps = gaps.into_iter();
        match gaps.find(|(port, _)| admits_less(&before, &after, *port)) {
            Some(_) if self.gaps.len() == MAX_GAPS => self.further_gaps += 1,
            Some((_, gap)) => self.gaps.push(format!(
                "Unknown callers in plain text may be locked out: {}",
                gap.sentence(new.display_name())
            )),
            None => {}
        }
    }

    /// A caller that is locked out is also an unreachable call, so whatever acts on those acts on
    /// it too.
    pub(super) fn add_to(mut self, impact: &mut Impact) {
        self.keep_most_urgent();
        if let Some(unreachable) = &mut impact.unreachable {
            self.add_unreachable(unreachable);
        }

        impact.plain_text = self.callers;
        impact.omitted_plain_text = self.omitted;
    }

    fn add_unreachable(&mut self, unreachable: &mut UnreachableCalls) {
        let is_locked_out = |it: &&PlainTextChange| it.effect == PlainTextEffect::LockedOut;
        let locked_out = self.callers.iter().filter(is_locked_out);
        unreachable
            .calls
            .splice(..0, locked_out.map(unreachable_call));

        let reasons = &mut unreachable.incomplete;
        reasons.append(&mut self.gaps);
        if self.further_gaps > 0 {
            let count = self.further_gaps;
            reasons.push(format!(
                "Unknown callers in plain text may be locked out at {count} more proxies."
            ));
        }
        if self.omitted > 0 && self.callers.last().filter(is_locked_out).is_some() {
            reasons.push(format!(
                "Only {MAX_CALLERS} callers in plain text are listed."
            ));
        }
        if self.is_cut_short {
            unreachable.is_cut_short = true;
            reasons.push("The time ran out before all callers in plain text were compared.".into());
        }
    }
}

fn unreachable_call(PlainTextChange { mesh, call, .. }: &PlainTextChange) -> UnreachableCall {
    let command = allow_command(mesh, &call.service, &call.address, call.port);
    let rejection = match &call.permission {
        Some(permission) => format!("MeshTrafficPermission {permission} would deny its address."),
        None if call.workloads.is_empty() => format!(
            "The port would require mTLS, and no workload has that address. Before this change, \
             run `ikada-dp join` on the caller's machine, or admit the address with `{command}`."
        ),
        None if call.called_after_join && call.seconds_ago > 0 => format!(
            "The port would require mTLS. That call came after the last join on its machine, so \
             the process probably belongs to no workload. Before this change, add it to one with \
             `ikada-dp join`, or admit the address with `{command}`."
        ),
        None => format!(
            "The port would require mTLS. If the process belongs to a workload, its next \
             connection has that. If not, add it to one with `ikada-dp join` before this change, \
             or admit the address with `{command}`."
        ),
    };

    UnreachableCall {
        mesh: mesh.clone(),
        zone: call.zone.clone(),
        client: call.caller(),
        client_proxy: call.address.clone(),
        service: call.service.clone(),
        destination: format!("{}:{} at {}", call.service, call.port, call.proxy),
        reason: format!("It uses plain text, and {}. {rejection}", last_seen(call)),
        ..UnreachableCall::default()
    }
}
