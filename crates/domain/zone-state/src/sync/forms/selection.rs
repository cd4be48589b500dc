//! The top-level `targetRef`. If a peer cannot select the same proxies, what a policy allows goes
//! to none of them, and what it restricts goes to all that it may mean.

use super::{
    CLOSED, Draft, NO_EFFECT, Outcome,
    draft::{is_set, objects, take},
    references::{KubernetesService, labels_for_name},
    rules::{denies_in_from, give_way, lowest_limits, nobody},
};
use ikada_model::{JsonExt, Kind, labels, own_fields};
use serde_json::{Value, json};

const WIDENED: &str =
    "it allows nothing there, and its restrictions apply to all proxies that it may select";
/// How the name of the default MeshTimeout for gateways begins. Kuma 3.0 has no such default.
const GATEWAY_DEFAULTS: &str = "mesh-gateways-timeout-all-";

/// How near a peer can come to a target.
enum Reach {
    /// This target selects the same proxies.
    Same(Value),
    /// This target selects every proxy of that name, in any zone or namespace that is not given.
    SameNames(Value),
    /// This target selects the same proxies and others.
    Wider(Value),
    /// The peer has no such proxies.
    Nothing,
}

/// The part of a policy that allows less than its absence does.
enum Restriction {
    None,
    /// A spec without a target.
    Spec(Value),
    /// It cannot be applied to other proxies, so they must be closed.
    Inseparable,
}

fn filter_patches(spec: &Value) -> impl Iterator<Item = &Value> {
    let of_patch = spec["default"]["appendModifications"].items();
    let of_template = spec["conf"]["modifications"].items();
    let all = of_patch.iter().chain(of_template);
    all.flat_map(|patch| [&patch["networkFilter"], &patch["httpFilter"]])
        .filter(|patch| patch.is_object())
}

/// A filter that a patch adds may authorize requests.
fn adds_inbound_filter(patch: &Value) -> bool {
    let operation = patch["operation"].text().to_ascii_lowercase();
    operation.starts_with("add") && matches!(patch["match"]["origin"].text(), "" | "inbound")
}

/// Whether proxies may accept more traffic without this policy.
pub(in crate::sync) fn guards_inbounds(kind: Kind, spec: &Value) -> bool {
    own_fields::needs_stand_in(kind, spec) || filter_patches(spec).any(adds_inbound_filter)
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

/// The labels that a proxy with the tags of a target is sure to have.
fn labels_for_tags(target: &Value) -> Value {
    let tags = &target["tags"];
    let service = match target["kind"].text() {
        "MeshService" | "MeshServiceSubset" => &target["name"],
        _ => &tags[labels::TAG_SERVICE],
    };
    let namespace = KubernetesService::parse(service.text())
        .map_or(tags[labels::NAMESPACE].text(), |service| service.namespace);
    [
        (labels::NAMESPACE, namespace),
        (labels::ZONE, tags[labels::ZONE].text()),
    ]
    .into_iter()
    .filter(|(_, value)| !matches!(*value, "" | "*"))
    .collect()
}

fn reach_by_labels(draft: &Draft<'_>, target: &Value) -> Reach {
    let types = &target["proxyTypes"];
    let has_type = |name: &str| !is_set(types) || types.texts().any(|listed| listed == name);
    // The only gateways are delegated ones. They have no inbounds, but do pass traffic through.
    let guards_gateways = draft.kind() == Kind::MeshPassthrough;
    let is_by_name = is_set(&target["name"]);
    match target["kind"].text() {
        "" => Reach::Same(target.clone()),
        "MeshGateway" => Reach::Nothing,
        "Dataplane" if is_by_name => {
            let mut named = dataplanes(&labels_for_name(draft, target));
            if is_set(&target["sectionName"]) {
                named["sectionName"] = target["sectionName"].clone();
            }
            Reach::SameNames(named)
        }
        "Dataplane" if is_set(&target["namespace"]) => Reach::Nothing,
        "Dataplane" => Reach::Same(target.clone()),
        _ if !has_type("Sidecar") && !guards_gateways => Reach::Nothing,
        "Mesh" if has_type("Sidecar") && has_type("Gateway") => {
            Reach::Same(json!({"kind": "Mesh"}))
        }
        // A rate limit for the whole mesh cannot have `rules`.
        "Mesh" if draft.kind() == Kind::MeshRateLimit => Reach::Same(dataplanes(&Value::Null)),
        "Mesh" if !guards_gateways => Reach::Same(json!({"kind": "Mesh"})),
        _ => Reach::Wider(dataplanes(&labels_for_tags(target))),
    }
}

fn reach(draft: &Draft<'_>, target: &Value) -> Reach {
    let reader = draft.reader;
    if reader.release.traits().has_workloads_only {
        return reach_by_labels(draft, target);
    }
    let lacks_names = draft.facts.is_v3 && !reader.knows_v3() && !reader.is_kuma_on_kubernetes;
    let mut others = target["labels"].clone();
    // Only a Pod has a namespace, and every release gives it a display name.
    if lacks_names
        && others[labels::NAMESPACE].is_null()
        && target["kind"] == "Dataplane"
        && take(&mut others, labels::DISPLAY_NAME).is_some()
    {
        Reach::Wider(dataplanes(&others))
    } else {
        Reach::Same(target.clone())
    }
}

/// A target with which the peer selects at least the same proxies, if it can have any.
pub(super) fn widen(draft: &mut Draft<'_>, target: &Value) -> Option<Value> {
    match reach(draft, target) {
        Reach::Same(target) => Some(target),
        Reach::SameNames(target) | Reach::Wider(target) => {
            draft.is_widened = true;
            Some(target)
        }
        Reach::Nothing => None,
    }
}

/// Whether a policy restricts, and is sent with a target that other policies may outrank.
pub(super) fn loses_precedence(draft: &Draft<'_>) -> bool {
    let reach = reach(draft, &draft.spec["targetRef"]);
    matches!(reach, Reach::SameNames(_) | Reach::Wider(_))
        && matches!(
            restriction(draft.kind(), &draft.spec),
            Some(Restriction::Spec(_))
        )
}

/// Replaces a policy by its restriction, for all proxies that it may select.
fn restrict(draft: &mut Draft<'_>) -> Outcome {
    match restriction(draft.kind(), &draft.spec) {
        Some(Restriction::Spec(mut spec)) => {
            let written = written_target(draft);
            spec["targetRef"] = widen(draft, &written).unwrap_or_default();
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
        Some(Restriction::None) | None => {
            draft.withhold();
            Outcome::Differs(NO_EFFECT)
        }
    }
}

pub(super) fn absent_target(draft: &mut Draft<'_>) -> Outcome {
    if !draft.spec["targetRef"].is_null() {
        return Outcome::Unused;
    }
    draft.spec["targetRef"] = json!({"kind": "Mesh"});
    Outcome::Alike
}

pub(super) fn target(draft: &mut Draft<'_>) -> Outcome {
    let written = written_target(draft);
    // A patch can remove a filter that authorizes requests.
    let may_allow =
        draft.kind() == Kind::MeshProxyPatch || restriction(draft.kind(), &draft.spec).is_some();
    match reach(draft, &written) {
        Reach::Same(target) if target == written => Outcome::Unused,
        Reach::Same(target) => {
            draft.spec["targetRef"] = target;
            Outcome::Alike
        }
        Reach::SameNames(target) if !may_allow => {
            draft.spec["targetRef"] = target;
            Outcome::Differs("it applies to the proxies with that display name there")
        }
        Reach::Nothing => {
            draft.withhold();
            if draft
                .label(labels::DISPLAY_NAME)
                .starts_with(GATEWAY_DEFAULTS)
            {
                Outcome::Alike
            } else {
                Outcome::Differs(NO_EFFECT)
            }
        }
        Reach::SameNames(_) | Reach::Wider(_) => restrict(draft),
    }
}

pub(super) fn display_name(draft: &mut Draft<'_>) -> Outcome {
    if !matches!(reach(draft, &written_target(draft)), Reach::Wider(_)) {
        return Outcome::Unused;
    }
    match restriction(draft.kind(), &draft.spec) {
        // An inbound that has no `rules` falls back to other permissions.
        Some(Restriction::None)
            if draft.facts.has_mtls
                && draft.kind() == Kind::MeshTrafficPermission
                && is_set(&draft.spec["rules"]) =>
        {
            let written = written_target(draft);
            let rules = json!([{"default": {"allow": [nobody()]}}]);
            draft.spec = json!({"targetRef": widen(draft, &written), "rules": rules});
            Outcome::Differs("it allows nothing there, and neither do permissions with from")
        }
        Some(Restriction::None) | None => {
            Outcome::Differs("it selects only the proxies that have set this label there")
        }
        Some(_) => restrict(draft),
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

pub(super) fn listener_tags(draft: &mut Draft<'_>) -> Outcome {
    let has_tags = |patch: &&Value| is_set(&patch["match"]["listenerTags"]);
    if filter_patches(&draft.spec)
        .filter(has_tags)
        .any(adds_inbound_filter)
    {
        draft.close_selected();
        return Outcome::Differs(CLOSED);
    }
    let is_used = filter_patches(&draft.spec).any(|patch| has_tags(&patch));
    Outcome::Differs("these modifications may match nothing there").only_if(is_used)
}
