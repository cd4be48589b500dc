//! Rewrites an Envoy resource, so that two with the same effect on calls are equal. It removes
//! every secret, so that the rest may be printed.

use super::{identities, permissions};
use ikada_model::{JsonExt, hidden};
use serde_json::{Map, Value, json};

/// The fields for statistics, logs, traces and the upkeep of connections.
const WITHOUT_EFFECT: [&str; 15] = [
    "@type",
    "accessLog",
    "altStatName",
    "connectionKeepalive",
    "maxRequestsPerConnection",
    "metadata",
    "privateKey",
    "sdsConfig",
    "statPrefix",
    "totalWeight",
    "tracing",
    "trackRemaining",
    "upstreamBindConfig",
    "upstreamConnectionOptions",
    "validateClusters",
];
/// The fields whose items have a `name` that nothing refers to.
const FREELY_NAMED: [&str; 4] = ["filterChains", "routeConfig", "routes", "virtualHosts"];
/// The fields that mean the same if they are empty or absent.
const OPTIONAL: [&str; 4] = [
    "circuitBreakers",
    "commonHttpProtocolOptions",
    "filterChainMatch",
    "thresholds",
];
const UNORDERED: [&str; 8] = [
    "additionalAddresses",
    "address",
    "cidrRanges",
    "domains",
    "headers",
    "keys",
    "serverNames",
    "subsetSelectors",
];
const CREDENTIAL_HEADERS: [&str; 4] = [
    "authorization",
    "proxy-authorization",
    "cookie",
    "x-api-key",
];
/// Envoy's defaults for a circuit breaker.
const DEFAULT_THRESHOLDS: [(&str, u64); 4] = [
    ("maxConnections", 1024),
    ("maxPendingRequests", 1024),
    ("maxRequests", 1024),
    ("maxRetries", 3),
];
const REDACTED: &str = "[redacted]";

/// Removes a field, and returns it or null.
pub fn take(object: &mut Value, field: &str) -> Value {
    let removed = object.as_object_mut().and_then(|it| it.remove(field));
    removed.unwrap_or_default()
}

pub fn take_items(object: &mut Value, field: &str) -> Vec<Value> {
    match take(object, field) {
        Value::Array(items) => items,
        _ => Vec::new(),
    }
}

/// A dump has `snake_case`. The keys of maps change too, and do so on both sides.
pub fn to_camel_case(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(to_camel_case),
        Value::Object(fields) => {
            for (key, mut child) in std::mem::take(fields) {
                let mut words = key.split('_');
                let mut name = words.next().unwrap_or_default().to_owned();
                for mut letters in words.map(str::chars) {
                    name.extend(letters.next().map(|first| first.to_ascii_uppercase()));
                    name.extend(letters);
                }
                to_camel_case(&mut child);
                fields.insert(name, child);
            }
        }
        _ => {}
    }
}

pub fn canonicalize(resource: &mut Value) {
    hidden::visit(resource, &mut |_, text, _| *text = REDACTED.to_owned());
    rewrite("", resource);
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Array(items) => items.iter().all(is_empty),
        other => other.as_object().is_some_and(Map::is_empty),
    }
}

fn rewrite(field: &str, value: &mut Value) {
    if value["@type"].text().ends_with(".RBAC") {
        *value = json!({"permissions": permissions::describe(value)});
        return;
    }
    match field {
        "trustedCa" | "trustBundle" | "certificateChain" if value.get("filename").is_none() => {
            *value = identities::fingerprints(value);
            return;
        }
        "matchTypedSubjectAltNames" => {
            let names = value.items().iter().map(|it| {
                format!(
                    "{} {}",
                    it["sanType"].text(),
                    permissions::pattern(&it["matcher"])
                )
            });
            *value = names.map(|name| (name, true)).collect();
            return;
        }
        _ => {}
    }

    match value {
        Value::Array(items) => {
            items.iter_mut().for_each(|item| rewrite(field, item));
            // Kuma gives an egress the same RBAC filter twice.
            items.dedup_by(|next, first| permissions::is_filter(next) && next == first);
            if UNORDERED.contains(&field) {
                items.sort_by_cached_key(Value::to_string);
            }
        }
        Value::Object(fields) => rewrite_object(field, fields),
        _ => {}
    }
}

fn rewrite_object(field: &str, fields: &mut Map<String, Value>) {
    fields.retain(|key, child| {
        if WITHOUT_EFFECT.contains(&key.as_str()) {
            return false;
        }
        rewrite(key, child);
        !(OPTIONAL.contains(&key.as_str()) && is_empty(child))
    });
    if field == "thresholds" {
        fields.retain(|key, limit| !DEFAULT_THRESHOLDS.contains(&(key.as_str(), limit.number())));
    }
    if FREELY_NAMED.contains(&field) {
        fields.remove("name");
    }

    if field == "clusters"
        && let Some(name) = fields.remove("name")
    {
        fields.insert("cluster".to_owned(), name);
    }
    if field == "weightedClusters"
        && let Some(Value::Array(backends)) = fields.get_mut("clusters")
    {
        let total: f64 = backends.iter().map(|it| it["weight"].number() as f64).sum();
        for backend in backends.iter_mut().filter(|it| it.is_object()) {
            let share = 100.0 * backend["weight"].number() as f64 / total.max(1.0);
            backend["weight"] = format!("{share:.3}%").into();
        }
        backends.sort_by_cached_key(|it| it["cluster"].to_string());
    }

    if let Some(Value::String(header)) = fields.get("key")
        && CREDENTIAL_HEADERS.contains(&header.to_ascii_lowercase().as_str())
    {
        fields.insert("value".to_owned(), REDACTED.into());
    }
}
