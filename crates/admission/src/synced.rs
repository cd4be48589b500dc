//! The rules for a resource that another control plane sends: those of a write that do not depend on other resources, since kinds arrive in any
//! order. The sender has computed labels and made what goes with it.
//!
//! Values that Envoy would reject ([`ikada_model::envoy_rules`]) are not refused here. Generation leaves them out, and the rest of the policy applies.

use crate::{envoy, limits::Limits, lines};
use ikada_model::{Json, Key, Kind, Labels, Violations, decode, ident, kinds, labels};
use serde_json::{Value, json};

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
    Ok(canonical)
}

/// The spec as it is stored. May take long: Envoy's types are loaded for the first resource that has some.
///
/// # Errors
/// The rules that it breaks.
pub fn check(key: &Key, labels: &Labels, spec: Value) -> Result<Value, String> {
    if key.kind.descriptor().is_plugin() {
        decode::decode(key.kind, &json!({"type": key.kind.name(), "name": "synced", "spec": spec})).map_err(|e| e.to_string())?;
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
