//! References to destinations, in `to` and in the backends of routes.

use super::{
    Draft, Outcome,
    draft::{is_set, objects, take},
};
use ikada_model::{JsonExt, labels};
use serde_json::{Value, json};

/// The fields that a reference has lost in Kuma 3.0.
const REMOVED: [&str; 5] = ["name", "namespace", "mesh", "tags", "proxyTypes"];
const ITEMS_LEFT_OUT: Outcome = Outcome::Differs("these items are left out there");

/// The parts of a service tag such as `web_shop_svc_80`.
pub(super) struct KubernetesService<'a> {
    name: &'a str,
    pub namespace: &'a str,
    port: Option<u16>,
}

impl<'a> KubernetesService<'a> {
    pub fn parse(tag: &'a str) -> Option<Self> {
        let mut parts = tag.splitn(4, '_');
        let name = parts.next()?;
        let namespace = parts.next()?;
        parts.next().filter(|part| *part == "svc")?;
        let port = parts.next().map(str::parse).transpose().ok()?;
        Some(KubernetesService {
            name,
            namespace,
            port,
        })
    }
}

/// The labels of what a reference names. A name is relative to the policy's zone and namespace.
pub(super) fn labels_for_name(draft: &Draft<'_>, reference: &Value) -> Value {
    let mut name = reference["name"].text();
    let mut namespace = reference["namespace"].text();
    if reference["kind"] == "MeshService"
        && let Some(service) = KubernetesService::parse(name)
    {
        name = service.name;
        namespace = service.namespace;
    }
    if namespace.is_empty() {
        namespace = draft.label(labels::NAMESPACE);
    }
    let all = [
        (labels::DISPLAY_NAME, name),
        (labels::NAMESPACE, namespace),
        (labels::ZONE, draft.label(labels::ZONE)),
    ];
    all.into_iter()
        .filter(|(_, value)| !value.is_empty())
        .collect()
}

fn is_subset(reference: &Value) -> bool {
    reference["kind"].text().ends_with("Subset")
}

/// Makes a reference select by labels. Returns whether it has changed.
fn select_by_labels(draft: &Draft<'_>, reference: &mut Value) -> bool {
    if is_set(&reference["name"]) && !is_set(&reference["labels"]) {
        let mut wanted = labels_for_name(draft, reference);
        // No namespace must be able to take the place of a resource that is in none.
        if wanted[labels::NAMESPACE].is_null() {
            if reference["kind"] == "MeshService" || is_set(&wanted[labels::ZONE]) {
                wanted[labels::ENV] = "universal".into();
            } else {
                wanted[labels::ORIGIN] = "global".into();
            }
        }
        reference["labels"] = wanted;
    }
    let removed = REMOVED.map(|field| take(reference, field));
    removed.iter().any(Option::is_some)
}

pub(super) fn destinations(draft: &mut Draft<'_>) -> Outcome {
    let has_lost_items = draft.retain("to", |item| !is_subset(&item["targetRef"]));
    let mut spec = draft.spec.take();
    let mut is_used = false;
    let mut has_lost_port = false;
    for target in objects(&mut spec, "to/*/targetRef") {
        let service = KubernetesService::parse(target["name"].text());
        has_lost_port |= service.is_some_and(|service| service.port.is_some());
        is_used |= select_by_labels(draft, target);
        // Kuma's global passes a producer policy on only if it names no zone.
        if !draft.is_for_zone() && draft.label(labels::POLICY_ROLE) == "producer" {
            for wanted in objects(target, "labels") {
                take(wanted, labels::ZONE);
            }
        }
    }
    draft.spec = spec;
    if has_lost_items {
        ITEMS_LEFT_OUT
    } else if has_lost_port {
        Outcome::Differs("it applies to all ports of these services there")
    } else {
        Outcome::Alike.only_if(is_used)
    }
}

/// A backend that cannot be expressed becomes one that does not exist. Without it, its share would
/// go to servers that the route keeps it from.
pub(super) fn backends(draft: &mut Draft<'_>) -> Outcome {
    let mut spec = draft.spec.take();
    let mut is_used = false;
    let mut has_lost_backend = false;
    for path in ["backendRefs/*", "filters/*/requestMirror/backendRef"] {
        for backend in objects(&mut spec, &format!("to/*/rules/*/default/{path}")) {
            let name = backend["name"].text();
            let port_of_tag = KubernetesService::parse(name).and_then(|service| service.port);
            let lacks_port = backend["kind"] == "MeshService"
                && !is_set(&backend["port"])
                && !is_set(&backend["sectionName"]);
            if is_subset(backend) || (lacks_port && port_of_tag.is_none()) {
                *backend = json!({
                    "kind": "MeshService",
                    "labels": {labels::ORIGIN: "needs-ikada.invalid"},
                    "port": 1,
                    "weight": backend["weight"].as_u64().unwrap_or(1),
                });
                has_lost_backend = true;
            } else if lacks_port {
                backend["port"] = port_of_tag.into();
            }
            is_used |= select_by_labels(draft, backend);
        }
    }
    draft.spec = spec;
    if has_lost_backend {
        Outcome::Differs("calls to a subset, or to a backend without a port, fail there")
    } else {
        Outcome::Alike.only_if(is_used)
    }
}

pub(super) fn balanced_external_service(draft: &mut Draft<'_>) -> Outcome {
    let is_known = |item: &mut Value| item["targetRef"]["kind"] != "MeshExternalService";
    ITEMS_LEFT_OUT.only_if(draft.retain("to", is_known))
}
