//! The defaults in which Ikada differs from Kuma in every zone. No change of the zone removes them,
//! so the report mentions them, and they do not fail the comparison.

use ikada_model::JsonExt;
use serde_json::{Value, json};

/// Explains the difference in a field, if it is intended. An absent field is null.
pub fn explanation(field: &str, kumas: &Value, ikadas: &Value) -> Option<&'static str> {
    let is_added = kumas.is_null();
    match field {
        "listenerFiltersTimeout" | "continueOnListenerFiltersTimeout" if is_added => {
            Some("a client that sends nothing to an inspected port is treated as TCP after 1 s")
        }
        "internalAddressConfig"
            if ikadas["cidrRanges"] == json!([{"addressPrefix": "0.0.0.0", "prefixLen": 32}]) =>
        {
            Some("a gateway obeys x-envoy- headers only from a listener's internalCidrs")
        }
        "virtualHosts" if is_added && ikadas["routes"][0]["directResponse"]["status"] == 421 => {
            Some("a gateway answers 421 for the host name of another HTTPS listener")
        }
        "outlierDetection" if is_added && ejects_only_unreachable(ikadas) => Some(EJECTION),
        "healthyPanicThreshold" if is_added && ikadas["value"] == 1.0 => Some(EJECTION),
        "updateMergeWindow" if is_added && *ikadas == "0s" => Some(EJECTION),
        "commonLbConfig" if is_added && has_only_ejection_settings(ikadas) => Some(EJECTION),
        "tlsParams" if is_added && *ikadas == json!({"tlsMaximumProtocolVersion": "TLSv1_3"}) => {
            Some("external services are offered TLS 1.3 as well as 1.2")
        }
        "header" if is_namespace_tag_added(kumas, ikadas) => Some(GATEWAY_NAMESPACE),
        "sni" if repeats_namespace(kumas.text(), ikadas.text()) => {
            Some("a call within the zone has another SNI, by which no proxy routes")
        }
        "virtualDomains" if is_added && ikadas["name"].text().ends_with(LOCAL_DOMAIN) => {
            Some(LOCAL_NAMES)
        }
        _ => None,
    }
}

pub const GATEWAY_NAMESPACE: &str =
    "a builtin gateway gets the tag k8s.kuma.io/namespace, which other zones' policies may match";
pub const LOCAL_DOMAIN: &str = ".svc.mesh.local";
pub const LOCAL_NAMES: &str = "a Service also has the name NAME.NAMESPACE.svc.mesh.local";
const EJECTION: &str = "a client avoids a zone or an endpoint that it cannot reach";

fn ejects_only_unreachable(detection: &Value) -> bool {
    detection["splitExternalLocalOriginErrors"] == true && detection["enforcingConsecutive5xx"] == 0
}

fn has_only_ejection_settings(balancing: &Value) -> bool {
    let mut fields = balancing.entries();
    fields.all(|(field, value)| explanation(field, &Value::Null, value) == Some(EJECTION))
}

fn is_namespace_tag_added(kumas: &Value, ikadas: &Value) -> bool {
    let former = kumas["value"].text().split('&').filter(|it| !it.is_empty());
    let tags = ikadas["value"].text().split('&');
    let others = tags.filter(|it| !it.is_empty() && !it.starts_with("k8s.kuma.io/namespace="));
    kumas["key"] == "x-kuma-tags" && ikadas["key"] == kumas["key"] && former.eq(others)
}

/// Kuma has `HASH.NAME.NAMESPACE.PORT.MESH.ms`. Ikada repeats the namespace of a local service.
fn repeats_namespace(kumas: &str, ikadas: &str) -> bool {
    let mut labels: Vec<&str> = kumas.split('.').skip(1).collect();
    let [_, namespace, .., "ms"] = labels[..] else {
        return false;
    };
    labels.insert(1, namespace);
    ikadas.split('.').skip(1).eq(labels)
}
