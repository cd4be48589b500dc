//! Objects in the files that `ikadactl` reads.

use crate::{
    GROUP, Refusal, Scope, Zone, crds, kind_of,
    labels::{self, Place},
    objects::{body, named_mesh, spec_of},
    scope,
    wanted::required_kind,
};
use ikada_model::{
    Mode,
    checks::text,
    labels::{DISPLAY_NAME, ENV, MESH, ORIGIN, PROXY_TYPE, ZONE},
};
use serde_json::{Value, json};

/// The system namespaces of Kuma and Kong Mesh. A control plane outside Kubernetes cannot tell which one a file was written for.
const USUAL_SYSTEM_NAMESPACES: [&str; 2] = [crate::SYSTEM_NAMESPACE, "kong-mesh-system"];

/// What an object in a file is to a control plane.
#[derive(Debug, PartialEq)]
pub enum FileObject {
    /// A resource in REST form, which has not been validated. It has no `mesh` unless the object names one.
    Resource(Value),
    /// An object that only Kubernetes stores, such as a Deployment.
    Other,
}

/// Whether a document has the form of a Kubernetes object.
pub fn is_object(document: &Value) -> bool {
    document["apiVersion"].is_string() && document.get("name").is_none()
}

/// YAML reads `no` and `12` as other types, and the default would then take the place of what was meant.
fn check_strings(object: &Value) -> Result<(), Refusal> {
    let metadata = &object["metadata"];
    let labels = metadata["labels"].as_object().into_iter().flatten().map(|(name, value)| (format!("metadata.labels[{name:?}]"), value));
    let fields = [("mesh", &object["mesh"]), ("metadata.name", &metadata["name"]), ("metadata.namespace", &metadata["namespace"])];
    let mut all = fields.into_iter().map(|(field, value)| (field.to_owned(), value)).chain(labels);
    match all.find(|(_, value)| !value.is_string() && !value.is_null()) {
        Some((field, _)) => Err(Refusal::invalid(&field, "must be a string: put it in quotes")),
        None if text(metadata, "name").is_empty() => Err(Refusal::invalid("metadata.name", "cannot be empty")),
        None => Ok(()),
    }
}

/// The resource that an object in a file stands for. An object without a namespace is taken to be in the system namespace.
///
/// For a zone on Kubernetes, it has the name and the labels that it would get there. For any other control plane, an object of the system
/// namespace becomes a plain resource. An object of another namespace keeps its namespace and role, so that it reaches no further proxies.
///
/// # Errors
/// Its kind is unknown, or it may not be written in its namespace.
pub fn to_rest(zone: &Zone, is_on_kubernetes: bool, object: &Value) -> Result<FileObject, Refusal> {
    let is_of_group = text(object, "apiVersion").split('/').next() == Some(GROUP);
    if kind_of(object).is_none() && (!is_of_group || crds::KUBERNETES_ONLY.contains(&text(object, "kind"))) {
        return Ok(FileObject::Other);
    }
    let kind = required_kind(object)?;
    check_strings(object)?;
    let (mut place, spec) = (Place { mesh: named_mesh(kind, object), ..Place::of(kind, object) }, spec_of(kind, object));
    if is_on_kubernetes {
        if scope(kind) != Scope::Cluster {
            zone.check_namespace(kind, text(&object["metadata"], "namespace"))?;
        }
        if place.namespace.is_empty() && scope(kind) != Scope::Cluster && !kind.descriptor().admin_only {
            place.namespace = &zone.system_namespace;
        }
    } else if scope(kind) == Scope::SystemNamespace || USUAL_SYSTEM_NAMESPACES.contains(&place.namespace) {
        place.namespace = "";
    } else {
        zone.check_namespace(kind, place.namespace)?;
    }
    let given = labels::of_user(object);
    let origin = given.get(ORIGIN).cloned();
    let mut all = labels::computed(zone, place, &spec, given)?;
    all.remove(MESH);
    if !is_on_kubernetes {
        all.retain(|name, _| ![ENV, ZONE, PROXY_TYPE].contains(&name.as_str()) && (name != DISPLAY_NAME || !place.namespace.is_empty()));
    }
    // The label guards against applying a file to the wrong control plane, so only the file may set it. No namespace is meant for a global.
    let is_of_namespace = !place.namespace.is_empty() && place.namespace != zone.system_namespace;
    if !(is_of_namespace && zone.admission.mode == Mode::Zone { federated: true }) {
        all.remove(ORIGIN);
        all.extend(origin.map(|origin| (ORIGIN.to_owned(), origin)));
    }
    let mut resource = body(&place.key(), spec).ok_or_else(|| Refusal::invalid("spec", "must be an object"))?;
    if !all.is_empty() {
        resource["labels"] = json!(all);
    }
    Ok(FileObject::Resource(resource))
}
