//! The rules for a resource that another control plane sends: those of a write that do not depend on other resources, since kinds arrive in any
//! order. The sender has computed labels and made what goes with it.
//!
//! Values that Envoy would reject ([`ikada_model::envoy_rules`]) are not refused here. Generation leaves them out, and the rest of the policy applies.

use crate::{envoy, limits::Limits, lines};
use ikada_model::{Json, Key, Kind, Labels, Violations, decode, ident, kinds, labels};
use serde_json::{Map, Value, json};

/// Names are held to less than on REST: older resources, and those that control planes make, have `_` and capitals in theirs.
fn check_meta(key: &Key, all: &Labels, out: &mut Violations) {
    let plain = |b: u8| b.is_ascii_alphanumeric() || b"-_.:".contains(&b);
    if key.name.len() > ident::MAX_LEN || !key.name.bytes().all(plain) || key.name.bytes().all(|b| b == b'.') {
        ident::validate_name(&key.name, out);
    }
    if key.kind.is_mesh_scoped() {
        ident::validate_mesh(&key.mesh, out);
    }
    check_labels(Limits::SYNCED, key.kind, all, out);
}

/// What every resource that is synced must keep to, and so every one that is written.
pub(crate) fn check_labels(limits: Limits, kind: Kind, all: &Labels, out: &mut Violations) {
    if !limits.check_labels(all, out) {
        return;
    }
    for (name, value) in all {
        // Proxies bring labels that REST would not take.
        let errors = if kind.descriptor().is_proxy() { Vec::new() } else { labels::qualified_name_errors(name) };
        let control = [name, value].iter().any(|text| text.contains(char::is_control)).then(|| "must not have control characters".to_owned());
        for error in errors.into_iter().chain(control) {
            out.add("labels", format!("{name:?}: {error}"));
        }
    }
}

/// Keeps `lastError` and `warnings` of a proxy's insight, within limits. Kuma's message lacks them, but a global must be able to show them.
fn keep_problems(insight: &Value, canonical: &mut Map<String, Value>) {
    const MAX_TEXT: usize = 4096;
    const MAX_WARNINGS: usize = 20;
    let shortened = |text: &Value| text.as_str().map(|text| Value::from(&text[..text.floor_char_boundary(MAX_TEXT)]));
    if let Some(error) = shortened(&insight["lastError"]) {
        canonical.insert("lastError".to_owned(), error);
    }
    let warnings: Vec<Value> = insight["warnings"].as_array().into_iter().flatten().filter_map(shortened).take(MAX_WARNINGS).collect();
    if !warnings.is_empty() {
        canonical.insert("warnings".to_owned(), warnings.into());
    }
}

/// The form in which both sides have a spec.
///
/// # Errors
/// It cannot be read as one of this kind.
pub fn canonical(kind: Kind, spec: &Value) -> Result<Value, String> {
    let mut canonical = kinds::spec_of(kind).canonical(Some(spec).filter(|s| s.is_object()).ok_or("the spec must be an object")?)?;
    // Its zone has not looked yet: the default would say that the service is down.
    if let (Kind::MeshService, None, Some(fields)) = (kind, spec.get("state"), canonical.as_object_mut()) {
        fields.remove("state");
    }
    if let (Kind::DataplaneInsight | Kind::ZoneIngressInsight | Kind::ZoneEgressInsight, Some(fields)) = (kind, canonical.as_object_mut()) {
        keep_problems(spec, fields);
    }
    Ok(canonical)
}

/// The spec as it is stored. May take long: Envoy's types are loaded for the first resource that has some.
///
/// # Errors
/// The rules that it breaks.
pub fn check(key: &Key, labels: &Labels, spec: Value) -> Result<Value, String> {
    if key.kind.descriptor().is_plugin() {
        decode::stored(key.kind, &json!({"type": key.kind.name(), "name": "synced", "spec": spec})).map_err(|e| e.to_string())?;
    }
    let spec = canonical(key.kind, &spec)?;
    let mut out = Violations::new();
    check_meta(key, labels, &mut out);
    out.extend(decode::validate(key.kind, &key.mesh, &key.name, labels, &spec));
    if key.kind.descriptor().policy.is_some_and(|p| p.from) {
        ikada_policy::check_clients(&spec).unwrap_or_else(|e| out.add("spec.from", &*e));
    }
    if out.is_empty() {
        out.extend(envoy::check_blocking(key.kind, &Json::from_value(&spec)));
    }
    if out.is_empty() { Ok(spec) } else { Err(lines(&out.into_vec())) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_problems_of_a_proxy_reach_the_global_within_limits() {
        let sync = |insight: Value| check(&Key::new(Kind::DataplaneInsight, "m", "web"), &Labels::new(), insight).unwrap();
        let insight = json!({"lastError": "cannot bind", "warnings": ["Envoy is too old"]});
        assert_eq!(sync(insight.clone()), insight);
        assert_eq!(sync(json!({"lastError": 7, "warnings": [{}], "other": "x"})), json!({}));
        let long = sync(json!({"lastError": "€".repeat(5000), "warnings": vec!["w"; 100]}));
        assert_eq!((long["lastError"].as_str().unwrap().len(), long["warnings"].as_array().unwrap().len()), (4095, 20));
        assert_eq!(sync(long.clone()), long);
    }
}
