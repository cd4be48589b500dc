//! Keeps the services that a tenant writes within its namespace.
//!
//! A service that selected the Pods of others would send its clients there, with their identities.
//! The selector is narrowed and not rejected, because a rejection keeps the stored one in force.

use ikada_model::{Kind, labels::NAMESPACE};
use serde_json::{Value, json};

/// Limits the selector of a service to a namespace. Returns a warning if that changes it.
pub(crate) fn confine(kind: Kind, spec: &mut Value, namespace: &str) -> Option<String> {
    if !matches!(kind, Kind::MeshService | Kind::MeshMultiZoneService) {
        return None;
    }
    let selector = spec.get_mut("selector")?;
    let written = selector.clone();
    if let Some(tags) = selector.get_mut("dataplaneTags") {
        require_namespace(tags, namespace);
    }
    for field in ["dataplaneLabels", "meshService"] {
        if let Some(Value::Object(by_labels)) = selector.get_mut(field) {
            let labels = by_labels.entry("matchLabels").or_insert_with(|| json!({}));
            require_namespace(labels, namespace);
        }
    }
    let suffix = format!(".{namespace}");
    if let Some(Value::String(name)) = selector.pointer_mut("/dataplaneRef/name")
        && !name.ends_with(&suffix)
    {
        name.push_str(&suffix);
    }
    (*selector != written).then(|| {
        format!(
            "spec.selector: it selects only in the namespace {namespace:?}. A {kind} for other \
             namespaces or for VMs belongs in the system namespace"
        )
    })
}

fn require_namespace(labels: &mut Value, namespace: &str) {
    if let Value::Object(labels) = labels {
        labels.insert(NAMESPACE.to_owned(), namespace.into());
    }
}
