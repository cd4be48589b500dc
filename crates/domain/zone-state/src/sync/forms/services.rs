//! Services, their instances, and how clients choose among those.

use super::{
    Draft, Outcome,
    draft::{is_set, take},
};
use ikada_model::{JsonExt, labels};
use serde_json::Value;

const IGNORED: Outcome = Outcome::Differs("this field is ignored there");

/// The peer would send traffic to the endpoints that are meant as a reserve.
pub(super) fn priority(draft: &mut Draft<'_>) -> Outcome {
    let Some(Value::Array(endpoints)) = draft.spec.get_mut("endpoints") else {
        return Outcome::Unused;
    };
    let count = endpoints.len();
    let first = endpoints.iter().map(|it| it["priority"].number()).min();
    endpoints.retain_mut(|it| Some(take(it, "priority").unwrap_or_default().number()) == first);
    Outcome::Differs("only the endpoints of the first priority are used there")
        .only_if(endpoints.len() < count)
}

pub(super) fn balanced_external_service(draft: &mut Draft<'_>) -> Outcome {
    let is_known = |item: &mut Value| item["targetRef"]["kind"] != "MeshExternalService";
    Outcome::Differs("these items are left out there").only_if(draft.retain("to", is_known))
}

/// Only the zone of a MeshService evaluates its selector, but people read the global's copy.
pub(super) fn dataplane_labels(draft: &mut Draft<'_>) -> Outcome {
    let selector = draft.spec.get_mut("selector");
    match selector.and_then(|selector| take(selector, "dataplaneLabels")) {
        None => Outcome::Unused,
        Some(_) if draft.is_for_zone() => Outcome::Alike,
        Some(_) => IGNORED,
    }
}

pub(super) fn without_service_tag(draft: &mut Draft<'_>) -> Outcome {
    let networking = &draft.spec["networking"];
    let inbounds = networking["inbound"].items().iter();
    let parts: Vec<&Value> = inbounds.chain(networking.get("gateway")).collect();
    let has_tag = |part: &&Value| is_set(&part["tags"][labels::TAG_SERVICE]);
    if !parts.is_empty() && parts.iter().all(has_tag) {
        return Outcome::Unused;
    }
    draft.withhold();
    Outcome::Differs("it has no effect there")
}

pub(super) fn listeners_or_protocol(draft: &mut Draft<'_>) -> Outcome {
    let networking = &draft.spec["networking"];
    let loses_protocol = |inbound: &Value| {
        let of_tag = inbound["tags"][labels::TAG_PROTOCOL].as_str();
        is_set(&inbound["protocol"]) && inbound["protocol"] != of_tag.unwrap_or("tcp")
    };
    let mut inbounds = networking["inbound"].items().iter();
    IGNORED.only_if(is_set(&networking["listeners"]) || inbounds.any(loses_protocol))
}
