//! Reports the backends in Kuma's translation of an HTTPRoute that Ikada's may not resolve.

use super::Findings;
use crate::base::lenient;
use ikada_k8s_resources::Object;
use ikada_model::policy::target_ref::UNRESOLVED_BACKEND;
use serde::Deserialize;

/// Its value begins with the namespace of the HTTPRoute and `_`.
const GATEWAY_API_OWNER: &str = "gateways.kuma.io/gateway.networking.k8s.io-owner";

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct GeneratedRoute {
    target_ref: NamedTarget,
    to: Vec<RuleList>,
}

#[derive(Default, Deserialize)]
struct RuleList {
    rules: Vec<RouteRule>,
}

#[derive(Default, Deserialize)]
struct RouteRule {
    default: RuleBackends,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct RuleBackends {
    backend_refs: Vec<NamedTarget>,
}

#[derive(Default, Deserialize)]
struct NamedTarget {
    kind: String,
    name: String,
    port: Option<u64>,
}

pub fn report(object: &Object, subject: &str, findings: &mut Findings) {
    let owner = object.metadata.label(GATEWAY_API_OWNER);
    let Some((namespace, _)) = owner.and_then(|owner| owner.split_once('_')) else {
        return;
    };
    let route: GeneratedRoute = lenient::read(&object.spec);
    let rules = route.to.iter().flat_map(|to| &to.rules);
    for backend in rules.flat_map(|rule| &rule.default.backend_refs) {
        let is_foreign = backend.name.split('_').nth(1) != Some(namespace);
        let message = match backend.kind.as_str() {
            "MeshService" if backend.port.is_none() && backend.name != UNRESOLVED_BACKEND => {
                "An HTTPRoute's backend that is an ExternalService gets 500. Use a MeshHTTPRoute"
            }
            "MeshServiceSubset" if is_foreign && route.target_ref.kind == "Mesh" => {
                "An HTTPRoute on a Service needs a ReferenceGrant for a backend in another \
                 namespace. Without one, that backend gets 500"
            }
            _ => continue,
        };
        findings.differs(message, format!("{} in {subject}", backend.name));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn an_external_service_and_a_producers_foreign_backend_are_reported() {
        for (clients, kind, name, expected) in [
            ("Mesh", "MeshServiceSubset", "web_shop_svc_80", 0),
            ("Mesh", "MeshServiceSubset", "db_bank_svc_80", 1),
            ("MeshGateway", "MeshServiceSubset", "db_bank_svc_80", 0),
            ("MeshGateway", "MeshService", "payments", 1),
            ("MeshGateway", "MeshService", UNRESOLVED_BACKEND, 0),
        ] {
            let rule = json!({"default": {"backendRefs": [{"kind": kind, "name": name}]}});
            let route = Object::of(&json!({
                "metadata": {"labels": {GATEWAY_API_OWNER: "shop_inner-e068e68f"}},
                "spec": {"targetRef": {"kind": clients}, "to": [{"rules": [rule]}]},
            }));

            let mut findings = Findings::default();
            report(&route, "inner", &mut findings);

            assert_eq!(findings.differences.len(), expected, "{name} for {clients}");
        }
    }
}
