//! Objects in the files that `ikadactl` reads.

use crate::{
    GROUP, Object, Refusal, Scope, Zone,
    convert::body,
    crds, custom_kinds,
    kinds::{has_mesh_label, secret_type},
    labels::{self, Place},
    scope,
};
use ikada_model::{
    Kind, Mode,
    labels::{DISPLAY_NAME, ENV, MESH, ORIGIN, PROXY_TYPE, ZONE},
};
use serde_json::{Value, json};

/// The system namespaces of Kuma and Kong Mesh. A control plane outside Kubernetes cannot tell
/// which one a file was written for.
const USUAL_SYSTEM_NAMESPACES: [&str; 2] = [crate::SYSTEM_NAMESPACE, "kong-mesh-system"];
/// The fields of a custom resource, of a Secret, and of their metadata.
const CUSTOM_FIELDS: &str = "apiVersion kind metadata mesh spec status";
const SECRET_FIELDS: &str = "apiVersion kind metadata mesh type data stringData immutable";
const METADATA_FIELDS: &str = "name generateName namespace labels annotations ownerReferences \
                               finalizers uid resourceVersion generation creationTimestamp \
                               deletionTimestamp deletionGracePeriodSeconds managedFields \
                               selfLink clusterName";

/// What an object in a file is to a control plane.
#[derive(Debug, PartialEq)]
pub enum FileObject {
    /// A resource in REST form, which has not been validated. It has no `mesh` unless the object
    /// names one.
    Resource(Value),
    /// An object that only Kubernetes stores, such as a Deployment.
    Other,
}

/// Whether a document has the form of a Kubernetes object.
pub fn is_object(document: &Value) -> bool {
    document["apiVersion"].is_string() && document.get("name").is_none()
}

/// YAML reads `no` and `12` as other types, and the default would then take the place of what was
/// meant. This check reads the JSON, because an [`Object`] omits such values.
fn check_strings(object: &Value) -> Result<(), Refusal> {
    let metadata = &object["metadata"];
    let labels = metadata["labels"]
        .as_object()
        .into_iter()
        .flatten()
        .map(|(name, value)| (format!("metadata.labels[{name:?}]"), value));
    let fields = [
        ("mesh", &object["mesh"]),
        ("metadata.name", &metadata["name"]),
        ("metadata.namespace", &metadata["namespace"]),
    ];
    let mut all = fields
        .into_iter()
        .map(|(field, value)| (field.to_owned(), value))
        .chain(labels);
    match all.find(|(_, value)| !value.is_string() && !value.is_null()) {
        Some((field, _)) => Err(Refusal::invalid(
            &field,
            "must be a string: put it in quotes",
        )),
        None => Ok(()),
    }
}

/// kubectl rejects unknown fields too. If they were dropped, a Mesh with a misspelt `spec` would be
/// empty, and would switch mTLS off.
fn check_fields(kind: Kind, object: &Value) -> Result<(), Refusal> {
    let fields = if secret_type(kind).is_some() {
        SECRET_FIELDS
    } else {
        CUSTOM_FIELDS
    };
    for (prefix, part, known) in [
        ("", object, fields),
        ("metadata.", &object["metadata"], METADATA_FIELDS),
    ] {
        let mut names = part
            .as_object()
            .into_iter()
            .flatten()
            .map(|(name, _)| name.as_str());
        if let Some(unknown) = names.find(|name| !known.split(' ').any(|field| field == *name)) {
            return Err(Refusal::invalid(
                &format!("{prefix}{unknown:.64}"),
                "unknown field: check its spelling and its indentation",
            ));
        }
    }
    Ok(())
}

/// Some kinds name their mesh in a label and others in a field. A name in the wrong place would
/// send the resource to another mesh.
fn check_mesh(kind: Kind, object: &Object) -> Result<(), Refusal> {
    let (unread, place) = if has_mesh_label(kind) {
        (
            object.mesh.as_str(),
            "the label kuma.io/mesh, not in this field",
        )
    } else {
        (
            object.metadata.label(MESH).unwrap_or_default(),
            "this field, not in the label kuma.io/mesh",
        )
    };
    if !kind.is_mesh_scoped() || unread.is_empty() || unread == object.named_mesh(kind) {
        return Ok(());
    }
    Err(Refusal::invalid(
        "mesh",
        format!("this kind names its mesh in {place}"),
    ))
}

/// Whether an object belongs to Kubernetes or to another product. A kind of the mesh with a missing
/// or misspelt group is a mistake, after which `--prune` would delete the stored resource. Other
/// products have a Mesh, a MeshService and kinds with the names of legacy policies.
fn is_foreign(object: &Object) -> bool {
    let name = object.kind.as_str();
    let is_known = custom_kinds().any(|kind| kind.name() == name);
    let is_distinctive = !matches!(name.strip_prefix("Mesh"), None | Some("" | "Service"));
    match object.api_version.split_once('/') {
        Some((GROUP, _)) => crds::KUBERNETES_ONLY.contains(&name),
        Some((group, _)) => {
            !(is_known && (is_distinctive || group.to_ascii_lowercase().contains("kuma")))
        }
        None => object.api_version != GROUP && object.resource_kind().is_none() && !is_known,
    }
}

/// The resource that an object in a file stands for. An object without a namespace is taken to be
/// in the system namespace.
///
/// For a zone on Kubernetes, it has the name and the labels that it would get there. For any other
/// control plane, an object of the system namespace becomes a plain resource. An object of another
/// namespace keeps its namespace and role, so that it reaches no further proxies.
///
/// # Errors
/// Its kind is unknown, a field outside its spec is wrong, or it may not be written in its
/// namespace.
pub fn to_rest(zone: &Zone, is_on_kubernetes: bool, json: &Value) -> Result<FileObject, Refusal> {
    let object = &Object::of(json);
    if is_foreign(object) {
        return Ok(FileObject::Other);
    }
    let kind = object.required_kind()?;
    check_strings(json)?;
    if object.metadata.name.is_empty() {
        return Err(Refusal::invalid("metadata.name", "cannot be empty"));
    }
    check_fields(kind, json)?;
    check_mesh(kind, object)?;
    let mut place = Place {
        mesh: object.named_mesh(kind),
        ..Place::of(kind, object)
    };
    let spec = object.resource_spec(kind);
    if secret_type(kind).is_some() && object.secret_value().as_str().is_none_or(str::is_empty) {
        return Err(Refusal::invalid("data.value", "cannot be empty"));
    }
    if is_on_kubernetes {
        if scope(kind) != Scope::Cluster {
            zone.check_namespace(kind, &object.metadata.namespace)?;
        }
        if place.namespace.is_empty()
            && scope(kind) != Scope::Cluster
            && !kind.descriptor().admin_only
        {
            place.namespace = &zone.system_namespace;
        }
    } else if scope(kind) == Scope::SystemNamespace
        || USUAL_SYSTEM_NAMESPACES.contains(&place.namespace)
    {
        place.namespace = "";
    } else {
        zone.check_namespace(kind, place.namespace)?;
    }
    let given = labels::of_user(zone, object);
    let origin = given.get(ORIGIN).cloned();
    let mut all = labels::computed(zone, place, &spec, given)?;
    all.remove(MESH);
    if !is_on_kubernetes {
        all.retain(|name, _| {
            ![ENV, ZONE, PROXY_TYPE].contains(&name.as_str())
                && (name != DISPLAY_NAME || !place.namespace.is_empty())
        });
    }
    // The label guards against applying a file to the wrong control plane, so only the file may set
    // it. No namespace is meant for a global.
    let is_of_namespace = !place.namespace.is_empty() && place.namespace != zone.system_namespace;
    if !(is_of_namespace && zone.admission.mode == Mode::Zone { federated: true }) {
        all.remove(ORIGIN);
        all.extend(origin.map(|origin| (ORIGIN.to_owned(), origin)));
    }
    let mut resource =
        body(&place.key(), spec).ok_or_else(|| Refusal::invalid("spec", "must be an object"))?;
    if !all.is_empty() {
        resource["labels"] = json!(all);
    }
    Ok(FileObject::Resource(resource))
}
