//! The top-level `targetRef`. If a peer cannot select the same proxies, what a policy allows goes
//! to none of them, and what it restricts goes to all that it may mean.

use super::{
    CLOSED, Draft, Outcome,
    draft::{is_set, objects, take},
    rules::{give_way, lowest_limits, nobody},
};
use ikada_model::{JsonExt, Kind, labels, own_fields};
use serde_json::{Value, json};

const WIDENED: &str =
    "it allows nothing there, and its restrictions apply to all proxies that it may select";

/// The part of a policy that allows less than its absence does.
enum Restriction {
    None,
    /// A spec without a target.
    Spec(Value),
    /// It cannot be applied to other proxies, so they must be closed.
    Inseparable,
}

/// A filter that a patch adds may authorize requests.
fn adds_inbound_filter(patch: &Value) -> bool {
    let operation = patch["operation"].text().to_ascii_lowercase();
    operation.starts_with("add") && matches!(patch["match"]["origin"].text(), "" | "inbound")
}

/// Whether proxies may accept more traffic without this policy.
fn guards_inbounds(kind: Kind, spec: &Value) -> bool {
    let patches = spec["default"]["appendModifications"].items().iter();
    let mut filters = patches.flat_map(|patch| [&patch["networkFilter"], &patch["httpFilter"]]);
    own_fields::needs_stand_in(kind, spec) || filters.any(adds_inbound_filter)
}

fn denies_in_from(permission: &Value) -> bool {
    let mut items = permission["from"].items().iter();
    items.any(|item| item["default"]["action"] == "Deny")
}

/// Returns `None` for a kind that does not decide which calls are allowed.
fn restriction(kind: Kind, spec: &Value) -> Option<Restriction> {
    let items = spec["rules"].items().iter().chain(spec["from"].items());
    let mut confs = items.map(|item| &item["default"]);
    let restricting = match kind {
        Kind::MeshTrafficPermission if denies_in_from(spec) => {
            return Some(Restriction::Inseparable);
        }
        Kind::MeshTrafficPermission => {
            let deny: Vec<&Value> = confs.flat_map(|conf| conf["deny"].items()).collect();
            (!deny.is_empty()).then(|| json!({"rules": [{"default": {"deny": deny}}]}))
        }
        Kind::MeshTLS => confs
            .any(|conf| conf["mode"] == "Strict")
            .then(|| json!({"rules": [{"default": {"mode": "Strict"}}]})),
        Kind::MeshPassthrough => (spec["default"]["passthroughMode"] != "All")
            .then(|| json!({"default": {"passthroughMode": "None"}})),
        Kind::MeshRateLimit => lowest_limits(spec).map(|rule| json!({"rules": [rule]})),
        Kind::MeshIdentity => return Some(Restriction::Inseparable),
        _ => return guards_inbounds(kind, spec).then_some(Restriction::Inseparable),
    };
    Some(restricting.map_or(Restriction::None, Restriction::Spec))
}

/// The target of a policy, or the selector of a MeshIdentity as one.
pub(super) fn written_target(draft: &Draft<'_>) -> Value {
    match draft.kind() {
        Kind::MeshIdentity => dataplanes(&draft.spec["selector"]["dataplane"]["matchLabels"]),
        _ => draft.spec["targetRef"].clone(),
    }
}

fn dataplanes(labels: &Value) -> Value {
    match labels.entries().next() {
        Some(_) => json!({"kind": "Dataplane", "labels": labels}),
        None => json!({"kind": "Dataplane"}),
    }
}

/// A target that selects the same proxies and others, if the peer cannot select just those.
fn wider_target(draft: &Draft<'_>, target: &Value) -> Option<Value> {
    let reader = draft.reader;
    let lacks_names = draft.facts.is_v3 && !reader.knows_v3() && !reader.is_kuma_on_kubernetes;
    let mut others = target["labels"].clone();
    // Only a Pod has a namespace, and every release gives it a display name.
    if !lacks_names || !others[labels::NAMESPACE].is_null() || target["kind"] != "Dataplane" {
        return None;
    }

    take(&mut others, labels::DISPLAY_NAME)?;
    Some(dataplanes(&others))
}

/// A target with which the peer selects at least the same proxies.
pub(super) fn widen(draft: &mut Draft<'_>, target: &Value) -> Value {
    let wider = wider_target(draft, target);
    draft.is_widened |= wider.is_some();
    wider.unwrap_or_else(|| target.clone())
}

/// Whether a policy restricts, and is sent with a target that other policies may outrank.
pub(super) fn loses_precedence(draft: &Draft<'_>) -> bool {
    wider_target(draft, &draft.spec["targetRef"]).is_some()
        && matches!(
            restriction(draft.kind(), &draft.spec),
            Some(Restriction::Spec(_))
        )
}

pub(super) fn absent_target(draft: &mut Draft<'_>) -> Outcome {
    if !draft.spec["targetRef"].is_null() {
        return Outcome::Unused;
    }
    draft.spec["targetRef"] = json!({"kind": "Mesh"});
    Outcome::Alike
}

pub(super) fn display_name(draft: &mut Draft<'_>) -> Outcome {
    let written = written_target(draft);
    if wider_target(draft, &written).is_none() {
        return Outcome::Unused;
    }

    match restriction(draft.kind(), &draft.spec) {
        // An inbound that has no `rules` falls back to other permissions.
        Some(Restriction::None)
            if draft.facts.has_mtls
                && draft.kind() == Kind::MeshTrafficPermission
                && is_set(&draft.spec["rules"]) =>
        {
            let rules = json!([{"default": {"allow": [nobody()]}}]);
            draft.spec = json!({"targetRef": widen(draft, &written), "rules": rules});
            Outcome::Differs("it allows nothing there, and neither do permissions with from")
        }
        Some(Restriction::None) | None => {
            Outcome::Differs("it selects only the proxies that have set this label there")
        }
        Some(Restriction::Spec(mut spec)) => {
            spec["targetRef"] = widen(draft, &written);
            draft.spec = spec;
            if draft.kind() == Kind::MeshRateLimit {
                give_way(draft);
            }
            Outcome::Differs(WIDENED)
        }
        Some(Restriction::Inseparable) => {
            draft.close_selected();
            draft.withhold();
            Outcome::Differs(CLOSED)
        }
    }
}

/// The stronger of two policies sets the mode, so none may lift a restriction that was widened.
pub(super) fn precedence(draft: &mut Draft<'_>) -> Outcome {
    if !draft.facts.widened_kinds.contains(&draft.kind()) {
        return Outcome::Unused;
    }
    let written = draft.spec.clone();
    if draft.kind() == Kind::MeshPassthrough {
        draft.spec["default"] = json!({"passthroughMode": "None"});
    }
    for conf in objects(&mut draft.spec, "rules|from/*/default") {
        if conf["mode"] == "Permissive" {
            conf["mode"] = "Strict".into();
        }
    }
    Outcome::Differs("this one allows nothing there either, because it could override that one")
        .only_if(draft.spec != written)
}
