//! What each release of Kuma stores of a resource: it drops unknown fields, and then validates.
//! This shares no code and no table with the translations that it judges.

use ikada_model::{JsonExt, release::Release};
use serde_json::Value;

/// `parent.field`, where the parent of a spec's own fields is the kind.
const UNKNOWN_IN_2_13: &str = "\
    allow.sni allowWithShadowDeny.sni deny.sni matches.sni openTelemetry.backendRef \
    endpoints.priority provider.extension selector.dataplaneLabels networking.listeners \
    inbound.protocol";
const UNKNOWN_IN_3_0: &str = "\
    Mesh.mtls Mesh.constraints Mesh.routing Mesh.networking Mesh.metrics Mesh.logging Mesh.tracing \
    Mesh.meshServices inbound.tags selector.dataplaneTags openTelemetry.endpoint MeshTrust.origin \
    default.healthyPanicThreshold ringHash.hashPolicies maglev.hashPolicies";

fn is_reference(parent: &str) -> bool {
    matches!(parent, "targetRef" | "backendRefs" | "backendRef")
}

fn is_unknown(release: Release, kind: &str, parent: &str, field: &str) -> bool {
    let is_in = |list: &str| {
        list.split(' ')
            .any(|it| it.split_once('.') == Some((parent, field)))
    };
    match release {
        Release::V2_13 => {
            let lacks_matches = matches!(kind, "MeshTimeout" | "MeshRateLimit" | "MeshAccessLog");
            is_in(UNKNOWN_IN_2_13) || (lacks_matches && field == "matches")
        }
        Release::V2_14 => false,
        Release::V3_0 => {
            let is_removed = matches!(field, "name" | "namespace" | "mesh" | "tags" | "proxyTypes");
            is_in(UNKNOWN_IN_3_0)
                || (parent == kind && field == "from")
                || (kind != "Dataplane" && is_reference(parent) && is_removed)
        }
    }
}

/// Calls `visit` with each object and the name of its field, the innermost first.
fn walk(value: &mut Value, name: &str, visit: &mut dyn FnMut(&str, &mut Value)) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| walk(item, name, visit)),
        Value::Object(fields) => {
            fields
                .iter_mut()
                .for_each(|(name, field)| walk(field, name, visit));
            visit(name, value);
        }
        _ => {}
    }
}

fn is_invalid(release: Release, kind: &str, name: &str, object: &Value) -> bool {
    let has = |list: &str| !object[list].items().is_empty();
    let target = object["targetRef"]["kind"].text();
    let is_v3 = release == Release::V3_0;
    if name == kind {
        let is_external = |to: &Value| to["targetRef"]["kind"] == "MeshExternalService";
        return (is_v3 && !matches!(target, "" | "Mesh" | "Dataplane"))
            || match kind {
                "MeshTrafficPermission" => !has("rules") && !has("from"),
                "MeshCircuitBreaker" if is_v3 => false,
                "MeshLoadBalancingStrategy" if !is_v3 => {
                    object["to"].items().iter().any(is_external)
                }
                _ => has("rules") && has("to"),
            };
    }
    match (release, name) {
        (_, "openTelemetry") => {
            object["endpoint"].text().is_empty() && object["backendRef"].is_null()
        }
        (Release::V2_13, "provider") => object["type"] == "Extension",
        (Release::V2_13, "networking") => {
            kind == "Dataplane" && !has("inbound") && object["gateway"].is_null()
        }
        (Release::V2_13, "inbound" | "gateway") => object["tags"]["kuma.io/service"].is_null(),
        (Release::V3_0, "caCert" | "clientCert" | "clientKey") => object["type"].is_null(),
        (Release::V3_0, _) if is_reference(name) => {
            !matches!(object["kind"].text(), "Mesh" | "Dataplane") && object["labels"].is_null()
        }
        (Release::V3_0, _) => {
            matches!(object["type"].text(), "ServiceTag" | "SourceIP" | "BUILTIN")
        }
        _ => false,
    }
}

fn knows_kind(release: Release, kind: &str) -> bool {
    match kind {
        "MeshOPA" | "OPAPolicy" => false,
        "MeshZoneAddress" | "MeshOpenTelemetryBackend" => release != Release::V2_13,
        "ProxyTemplate" | "TrafficPermission" => release != Release::V3_0,
        _ => true,
    }
}

/// The resource as a release stores it, unless it rejects it.
pub fn stored(release: Release, resource: &Value) -> Option<Value> {
    let kind = resource["type"].text();
    let mut stored = resource.clone();
    let mut is_valid = knows_kind(release, kind);
    walk(&mut stored["spec"], kind, &mut |name, object| {
        let fields = object.as_object_mut().unwrap();
        fields.retain(|field, _| !is_unknown(release, kind, name, field));
        is_valid &= !is_invalid(release, kind, name, object);
    });
    is_valid.then_some(stored)
}
