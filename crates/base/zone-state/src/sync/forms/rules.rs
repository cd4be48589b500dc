//! The lists `rules` and `from`, which configure inbounds.

use super::{
    CLOSED, Draft, Outcome,
    draft::{is_set, objects, take},
};
use ikada_model::{GoDuration, JsonExt, Kind};
use serde_json::{Value, json};

/// A SPIFFE ID that no certificate has.
pub(super) const NO_IDENTITY: &str = "spiffe://needs-ikada.invalid/nobody";
const RULES_LEFT_OUT: Outcome = Outcome::Differs("these rules are left out there");

/// A match for no client. It keeps a permission valid, and keeps its inbounds from falling back to
/// older permissions.
pub(super) fn nobody() -> Value {
    json!({"spiffeID": {"type": "Exact", "value": NO_IDENTITY}})
}

pub(super) fn allowed_sni(draft: &mut Draft<'_>) -> Outcome {
    let mut outcome = Outcome::Unused;
    for item in objects(
        &mut draft.spec,
        "rules/*/default/allow|allowWithShadowDeny/*",
    ) {
        if is_set(&item["sni"]) {
            *item = nobody();
            outcome = Outcome::Differs("these items allow nobody there");
        }
    }
    outcome
}

pub(super) fn denied_sni(draft: &mut Draft<'_>) -> Outcome {
    let mut is_used = false;
    let mut denies_everybody = false;
    for item in objects(&mut draft.spec, "rules/*/default/deny/*") {
        if take(item, "sni").is_none() {
            continue;
        }
        is_used = true;
        // Kuma ignores a match without conditions.
        if !is_set(item) {
            *item = nobody();
            denies_everybody = true;
        }
    }
    if denies_everybody {
        draft.close_selected();
        return Outcome::Differs(CLOSED);
    }
    Outcome::Differs("these items deny every call of their clients there").only_if(is_used)
}

pub(super) fn fault_sni(draft: &mut Draft<'_>) -> Outcome {
    let mut outcome = Outcome::Unused;
    for item in objects(&mut draft.spec, "rules/*/matches/*") {
        if is_set(&item["sni"]) {
            *item = nobody();
            outcome = Outcome::Differs("these items match no call there");
        }
    }
    outcome
}

pub(super) fn matches(draft: &mut Draft<'_>) -> Outcome {
    RULES_LEFT_OUT.only_if(draft.retain("rules", |rule| !is_set(&rule["matches"])))
}

fn per_second(rate: &Value) -> Option<f64> {
    let interval = GoDuration::parse(rate["interval"].text()).ok()?.to_std()?;
    Some(rate["num"].as_f64()? / interval.as_secs_f64())
}

/// The peer would give every client the last rule, which may be one client's exemption.
pub(super) fn rate_limit_matches(draft: &mut Draft<'_>) -> Outcome {
    let rules = draft.spec["rules"].items();
    if !rules.iter().any(|rule| is_set(&rule["matches"])) {
        return Outcome::Unused;
    }
    let mut local = json!({});
    for (protocol, rate) in [("http", "requestRate"), ("tcp", "connectionRate")] {
        let lowest = rules
            .iter()
            .map(|rule| &rule["default"]["local"][protocol])
            .filter(|limit| !limit["disabled"].is_true())
            .filter_map(|limit| Some((per_second(&limit[rate])?, limit)))
            .min_by(|(a, _), (b, _)| a.total_cmp(b));
        if let Some((_, limit)) = lowest {
            local[protocol] = limit.clone();
        }
    }
    if !is_set(&local) {
        return matches(draft);
    }
    draft.spec["rules"] = json!([{"default": {"local": local}}]);
    Outcome::Differs("its lowest limit applies to all clients there")
}

/// Moves `rules` into a policy of their own if this one also has `to`.
pub(super) fn split(draft: &mut Draft<'_>) -> Outcome {
    if !is_set(&draft.spec["rules"]) || !is_set(&draft.spec["to"]) {
        return Outcome::Unused;
    }
    let mut inbound = draft.spec.clone();
    take(&mut inbound, "to");
    draft.add_stand_in(draft.kind(), "inbound-rules", &inbound);
    take(&mut draft.spec, "rules");
    for target in objects(&mut draft.spec, "targetRef") {
        take(target, "sectionName");
    }
    Outcome::Alike
}

pub(super) fn denies_in_from(permission: &Value) -> bool {
    let mut items = permission["from"].items().iter();
    items.any(|item| item["default"]["action"] == "Deny")
}

/// `from` knows clients by their tags, from which no SPIFFE ID of a MeshIdentity follows.
pub(super) fn permission_from(draft: &mut Draft<'_>) -> Outcome {
    if !is_set(&draft.spec["from"]) {
        return Outcome::Unused;
    }
    draft.withhold();
    if !denies_in_from(&draft.spec) {
        return Outcome::Differs("it allows nobody there");
    }
    draft.close_selected();
    Outcome::Differs(CLOSED)
}

pub(super) fn from(draft: &mut Draft<'_>) -> Outcome {
    let has_lost_items = draft.retain("from", |item| item["targetRef"]["kind"] == "Mesh");
    let Some(items) = take(&mut draft.spec, "from") else {
        return RULES_LEFT_OUT.only_if(has_lost_items);
    };
    let rule = |item: &Value| json!({"default": item["default"]});
    draft.spec["rules"] = items.items().iter().map(rule).collect();
    if draft.kind() != Kind::MeshCircuitBreaker {
        split(draft);
    }
    if has_lost_items {
        RULES_LEFT_OUT
    } else {
        Outcome::Alike
    }
}
