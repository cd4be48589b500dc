//! OpenTelemetry collectors. Kuma 2.13 knows one only by its address.

use super::{
    Draft, MeshFacts, Outcome,
    draft::{is_set, objects, take},
};
use ikada_model::{JsonExt, url::join_host_port};
use serde_json::Value;

const DEFAULT_PORT: u64 = 4317;

/// Replaces each reference to a collector by its address. A backend without one is left out.
pub(super) fn backend_ref(draft: &mut Draft<'_>) -> Outcome {
    let mut is_used = false;
    let mut is_complete = true;
    for path in ["default", "to|from|rules/*/default"] {
        for conf in objects(&mut draft.spec, path) {
            let Some(Value::Array(backends)) = conf.get_mut("backends") else {
                continue;
            };
            backends.retain_mut(|backend| {
                let Some(collector) = backend.get_mut("openTelemetry") else {
                    return true;
                };
                let Some(reference) = take(collector, "backendRef") else {
                    return true;
                };

                is_used = true;
                let Some(address) = address(draft.facts, &reference["labels"]) else {
                    is_complete = false;
                    return false;
                };
                collector["endpoint"] = address.into();
                true
            });
        }
    }
    if is_complete {
        Outcome::Alike.only_if(is_used)
    } else {
        Outcome::Differs("nothing is sent to that collector there")
    }
}

/// The address of the only collector with these labels, if it takes plain gRPC.
fn address(facts: &MeshFacts, wanted: &Value) -> Option<String> {
    let mut found = facts.collectors.iter().filter(|collector| {
        let mut all = wanted.entries();
        all.all(|(name, value)| {
            collector
                .labels
                .get(name)
                .is_some_and(|it| it == value.text())
        })
    });
    let spec = found.next()?.spec.value();
    let endpoint = &spec["endpoint"];
    let port = endpoint["port"].as_u64().unwrap_or(DEFAULT_PORT);
    let is_plain = spec["protocol"] != "http" && spec["env"]["mode"] != "Required";
    if found.next().is_some() || !is_plain || !is_set(&endpoint["address"]) {
        return None;
    }
    Some(join_host_port(endpoint["address"].text(), port))
}
