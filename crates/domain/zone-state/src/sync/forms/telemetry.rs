//! OpenTelemetry collectors. Kuma 2.13 knows one only by its address, and 3.0 only as a resource.

use super::{
    Draft, MeshFacts, Outcome,
    draft::{is_set, objects, take},
};
use ikada_model::{JsonExt, Kind, labels};
use serde_json::{Value, json};

const DEFAULT_PORT: u64 = 4317;
/// The most MeshOpenTelemetryBackends that are made for one policy.
const MAX_STAND_INS: usize = 8;

/// Calls `replace` with the value of `field` and the rest of each collector that has it. The
/// backend is left out if that returns `None`.
fn replace_field(
    spec: &mut Value,
    field: &str,
    mut replace: impl FnMut(&Value, &mut Value) -> Option<()>,
) -> Outcome {
    let mut is_used = false;
    let mut is_complete = true;
    for path in ["default", "to|from|rules/*/default"] {
        for conf in objects(spec, path) {
            let Some(Value::Array(backends)) = conf.get_mut("backends") else {
                continue;
            };
            backends.retain_mut(|backend| {
                let Some(collector) = backend.get_mut("openTelemetry") else {
                    return true;
                };
                let Some(value) = take(collector, field) else {
                    return true;
                };
                let is_replaced = replace(&value, collector).is_some();
                is_used = true;
                is_complete &= is_replaced;
                is_replaced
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
    Some(match endpoint["address"].text() {
        host if host.contains(':') => format!("[{host}]:{port}"),
        host => format!("{host}:{port}"),
    })
}

pub(super) fn backend_ref(draft: &mut Draft<'_>) -> Outcome {
    let facts = draft.facts;
    replace_field(&mut draft.spec, "backendRef", |reference, collector| {
        collector["endpoint"] = address(facts, &reference["labels"])?.into();
        Some(())
    })
}

fn collector_at(endpoint: &str) -> Option<Value> {
    let mut host = endpoint;
    let mut port = DEFAULT_PORT;
    if let Some((before, after)) = endpoint.rsplit_once(':')
        && (before.ends_with(']') || !before.contains(':'))
    {
        host = before;
        port = after.parse::<u16>().ok()?.into();
    }
    let endpoint = json!({"address": host.trim_matches(['[', ']']), "port": port});
    Some(json!({"endpoint": endpoint, "protocol": "grpc"}))
}

pub(super) fn endpoint(draft: &mut Draft<'_>) -> Outcome {
    let kind = Kind::MeshOpenTelemetryBackend;
    let mut spec = draft.spec.take();
    let mut known: Vec<Value> = Vec::new();
    let outcome = replace_field(&mut spec, "endpoint", |endpoint, collector| {
        let index = known.iter().take_while(|it| *it != endpoint).count();
        let purpose = format!("collector-{index}");
        if index == known.len() {
            let resource = collector_at(endpoint.text()).filter(|_| index < MAX_STAND_INS)?;
            draft.add_stand_in(kind, &purpose, &resource);
            known.push(endpoint.clone());
        }
        let wanted = json!({labels::DISPLAY_NAME: draft.stand_in_name(&purpose)});
        collector["backendRef"] = json!({"kind": kind.name(), "labels": wanted});
        Some(())
    });
    draft.spec = spec;
    outcome
}
