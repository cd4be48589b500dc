//! The list `rules`, which configures inbounds.

use super::{
    CLOSED, Draft, Outcome,
    draft::{is_set, objects, take},
};
use ikada_model::{GoDuration, JsonExt, labels};
use serde_json::{Value, json};

/// A SPIFFE ID that no certificate has.
const NO_IDENTITY: &str = "spiffe://needs-ikada.invalid/nobody";
/// The limits of a MeshRateLimit, each with the field of its rate.
const RATES: [(&str, &str); 2] = [("http", "requestRate"), ("tcp", "connectionRate")];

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
        } else if draft.facts.has_mtls && item["spiffeID"].is_object() {
            // Kuma compares all names of such a certificate as one text, so Exact never matches.
            item["spiffeID"]["type"] = "Prefix".into();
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
    let has_lost_rules = draft.retain("rules", |rule| !is_set(&rule["matches"]));
    Outcome::Differs("these rules are left out there").only_if(has_lost_rules)
}

fn per_second(rate: &Value) -> Option<f64> {
    let interval = GoDuration::parse(rate["interval"].text()).ok()?.to_std()?;
    Some(rate["num"].as_f64()? / interval.as_secs_f64())
}

/// One rule with the lowest limits of a MeshRateLimit, if it has any for inbounds.
pub(super) fn lowest_limits(spec: &Value) -> Option<Value> {
    let mut local = json!({});
    for (protocol, rate) in RATES {
        let items = spec["rules"].items().iter().chain(spec["from"].items());
        let lowest = items
            .map(|item| &item["default"]["local"][protocol])
            .filter(|limit| !limit["disabled"].is_true())
            .filter_map(|limit| Some((per_second(&limit[rate])?, limit)))
            .min_by(|(a, _), (b, _)| a.total_cmp(b));
        if let Some((_, limit)) = lowest {
            local[protocol] = limit.clone();
        }
    }
    is_set(&local).then(|| json!({"default": {"local": local}}))
}

/// Keeps a rate limit from raising the limits of those for whom it was not written. Its display
/// name then sorts after those of other policies, and after those of lower limits like it.
pub(super) fn give_way(draft: &mut Draft<'_>) {
    let local = &draft.spec["rules"][0]["default"]["local"];
    let rate = RATES
        .into_iter()
        .find_map(|(protocol, rate)| per_second(&local[protocol][rate]));
    let per_day = rate.unwrap_or_default() * 86_400.0;
    let name = draft.stand_in_name(&format!("zzzzzzzz-{per_day:020.0}"));
    draft.labels.insert(labels::DISPLAY_NAME.to_owned(), name);
}

/// The peer would give every client the last rule, which may be one client's exemption.
pub(super) fn rate_limit_matches(draft: &mut Draft<'_>) -> Outcome {
    let rules = draft.spec["rules"].items();
    let has_matches = |rule: &Value| is_set(&rule["matches"]);
    if !rules.iter().any(has_matches) {
        return Outcome::Unused;
    }
    let is_for_some_clients = rules.iter().all(has_matches);
    let Some(rule) = lowest_limits(&draft.spec) else {
        return matches(draft);
    };
    draft.spec["rules"] = json!([rule]);
    if is_for_some_clients {
        give_way(draft);
    }
    Outcome::Differs(
        "its lowest limit applies to all clients there, unless another policy outranks it",
    )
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
