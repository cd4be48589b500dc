//! Services, their instances, and how clients choose among those.

use super::{
    Draft, NO_EFFECT, Outcome,
    draft::{is_set, objects, take},
    rules::NO_IDENTITY,
};
use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_model::{JsonExt, labels};
use serde_json::{Value, json};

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

fn typed_source(source: &Value) -> Option<Value> {
    if is_set(&source["secret"]) {
        let secret = json!({"kind": "Secret", "name": source["secret"]});
        return Some(json!({"type": "Secret", "secretRef": secret}));
    }
    let text = match source["inline"].as_str() {
        Some(encoded) => String::from_utf8(STANDARD.decode(encoded).ok()?).ok()?,
        None => source["inlineString"].as_str()?.to_owned(),
    };
    Some(json!({"type": "InsecureInline", "insecureInline": {"value": text}}))
}

pub(super) fn data_sources(draft: &mut Draft<'_>) -> Outcome {
    let mut is_used = false;
    let mut is_readable = true;
    for source in objects(
        &mut draft.spec,
        "tls/verification/caCert|clientCert|clientKey",
    ) {
        is_used = true;
        match typed_source(source) {
            Some(typed) => *source = typed,
            None => is_readable = false,
        }
    }
    if !is_readable {
        draft.withhold();
        return Outcome::Differs("the service, whose certificate is no PEM, does not exist there");
    }
    Outcome::Alike.only_if(is_used)
}

/// Only the zone of a MeshService evaluates its selector, but people read the global's copy.
fn without_selector(draft: &mut Draft<'_>, field: &str) -> Outcome {
    match draft
        .spec
        .get_mut("selector")
        .and_then(|it| take(it, field))
    {
        None => Outcome::Unused,
        Some(_) if draft.is_for_zone() => Outcome::Alike,
        Some(_) => IGNORED,
    }
}

pub(super) fn dataplane_labels(draft: &mut Draft<'_>) -> Outcome {
    without_selector(draft, "dataplaneLabels")
}

pub(super) fn service_tags(draft: &mut Draft<'_>) -> Outcome {
    let of_selector = without_selector(draft, "dataplaneTags");
    let Some(Value::Array(identities)) = draft.spec.get_mut("identities") else {
        return of_selector;
    };
    let count = identities.len();
    identities.retain(|identity| identity["type"] != "ServiceTag");
    if identities.is_empty() && count > 0 {
        // A client that knows no identity of a server may accept any.
        identities.push(json!({"type": "SpiffeID", "value": NO_IDENTITY}));
        return Outcome::Differs("clients there cannot call it until it has a MeshIdentity");
    }
    match of_selector {
        Outcome::Unused => Outcome::Alike.only_if(identities.len() < count),
        used => used,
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
    Outcome::Differs(NO_EFFECT)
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

pub(super) fn removed_from_dataplane(draft: &mut Draft<'_>) -> Outcome {
    let networking = &draft.spec["networking"];
    let inbounds = networking["inbound"].items();
    let outbounds = networking["outbound"].items();
    if networking["gateway"]["type"] == "BUILTIN"
        || inbounds.iter().any(|it| it["protocol"] == "kafka")
        || outbounds.iter().any(|it| !is_set(&it["backendRef"]))
    {
        draft.withhold();
        return Outcome::Differs(NO_EFFECT);
    }
    let mut removed = inbounds.iter().map(|inbound| &inbound["tags"]).chain([
        &networking["advertisedAddress"],
        &networking["transparentProxying"]["reachableServices"],
        &draft.spec["probes"],
        &draft.spec["metrics"],
    ]);
    IGNORED.only_if(removed.any(is_set))
}

pub(super) fn panic_threshold(draft: &mut Draft<'_>) -> Outcome {
    let mut is_used = false;
    for conf in objects(&mut draft.spec, "to/*/default") {
        is_used |= take(conf, "healthyPanicThreshold").is_some();
    }
    Outcome::Differs("only that of a MeshCircuitBreaker applies there").only_if(is_used)
}

pub(super) fn hash_policies(draft: &mut Draft<'_>) -> Outcome {
    let written = draft.spec.clone();
    for conf in objects(&mut draft.spec, "to/*/default") {
        for (algorithm, field) in [("RingHash", "ringHash"), ("Maglev", "maglev")] {
            let balancer = conf.pointer_mut(&format!("/loadBalancer/{field}"));
            if let Some(nested) = balancer.and_then(|it| take(it, "hashPolicies"))
                && conf["loadBalancer"]["type"] == algorithm
                && !is_set(&conf["hashPolicies"])
            {
                conf["hashPolicies"] = nested;
            }
        }
        for policy in objects(conf, "hashPolicies/*") {
            if policy["type"] == "SourceIP" {
                policy["type"] = "Connection".into();
            }
        }
    }
    Outcome::Alike.only_if(draft.spec != written)
}
