//! What each release of Kuma stores of a resource: it drops unknown fields, and then validates.
//! This shares no code and no table with the translations that it judges.

use ikada_model::{JsonExt, release::Release};
use serde_json::Value;

/// `parent.field`, where the parent of a spec's own fields is the kind.
const UNKNOWN_IN_2_13: &str = "\
    allow.sni allowWithShadowDeny.sni deny.sni matches.sni openTelemetry.backendRef \
    endpoints.priority provider.extension selector.dataplaneLabels networking.listeners \
    inbound.protocol";

fn is_unknown_in_2_13(kind: &str, parent: &str, field: &str) -> bool {
    let mut listed = UNKNOWN_IN_2_13.split(' ');
    let lacks_matches = matches!(kind, "MeshTimeout" | "MeshRateLimit" | "MeshAccessLog");
    listed.any(|it| it.split_once('.') == Some((parent, field)))
        || (lacks_matches && field == "matches")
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
    if name == kind {
        let is_external = |to: &Value| to["targetRef"]["kind"] == "MeshExternalService";
        return match kind {
            "MeshTrafficPermission" => !has("rules") && !has("from"),
            "MeshLoadBalancingStrategy" => object["to"].items().iter().any(is_external),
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
        _ => false,
    }
}

fn knows_kind(release: Release, kind: &str) -> bool {
    match kind {
        "MeshOPA" | "OPAPolicy" => false,
        "MeshZoneAddress" | "MeshOpenTelemetryBackend" => release != Release::V2_13,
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
        fields
            .retain(|field, _| release != Release::V2_13 || !is_unknown_in_2_13(kind, name, field));
        is_valid &= !is_invalid(release, kind, name, object);
    });
    is_valid.then_some(stored)
}
