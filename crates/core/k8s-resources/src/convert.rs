//! Converts between the names and shapes of objects and those of resources.

use crate::{
    API_VERSION, Object, Scope, Zone,
    kinds::{has_mesh_label, secret_type},
    labels::{LONG, Place},
    lenient, scope,
};
use ikada_model::{
    Key, Kind, Labels, Resource,
    decode::DEFAULT_MESH,
    labels::{self, MESH, ORIGIN},
    meta::META_KEYS,
    rest,
};
use serde::Deserialize;
use serde_json::{Map, Value, json};

/// The name of the resource for an object in a namespace.
pub fn join(name: &str, namespace: &str) -> String {
    if namespace.is_empty() {
        name.to_owned()
    } else {
        format!("{name}.{namespace}")
    }
}

/// The name and the namespace in the name of such a resource. A namespace has no dots.
pub fn split(name: &str) -> Option<(&str, &str)> {
    name.rsplit_once('.')
        .filter(|(name, namespace)| !name.is_empty() && !namespace.is_empty())
}

impl<'a> Place<'a> {
    pub(crate) fn of(kind: Kind, object: &'a Object) -> Self {
        let has_namespace = scope(kind) != Scope::Cluster && secret_type(kind).is_none();
        let mesh = match object.named_mesh(kind) {
            "" if has_mesh_label(kind) => DEFAULT_MESH,
            mesh => mesh,
        };
        Place {
            kind,
            mesh,
            name: &object.metadata.name,
            namespace: if has_namespace {
                &object.metadata.namespace
            } else {
                ""
            },
        }
    }

    pub(crate) fn key(self) -> Key {
        Key::new(self.kind, self.mesh, &join(self.name, self.namespace))
    }
}

/// The REST form of a resource, without labels. It is `None` if the spec is not a JSON object.
pub(crate) fn body(key: &Key, spec: Value) -> Option<Value> {
    let mut fields = match spec {
        Value::Object(_) if key.kind.descriptor().is_plugin() => {
            Map::from_iter([("spec".to_owned(), spec)])
        }
        Value::Object(fields) => fields,
        _ => return None,
    };
    fields.retain(|name, _| !META_KEYS.contains(&name.as_str()));
    fields.extend(
        [("type", key.kind.name()), ("name", &*key.name)]
            .map(|(field, value)| (field.to_owned(), value.into())),
    );
    fields.extend((!key.mesh.is_empty()).then(|| ("mesh".to_owned(), Value::from(&*key.mesh))));
    Some(Value::Object(fields))
}

/// Puts labels into the metadata of an object, and the long ones among its annotations.
pub(crate) fn set_labels(metadata: &mut Map<String, Value>, all: Labels) {
    let (long, short): (Labels, Labels) = all
        .into_iter()
        .partition(|(name, _)| LONG.contains(&name.as_str()));
    let mut annotations = metadata
        .get("annotations")
        .and_then(Value::as_object)
        .cloned()
        .unwrap_or_default();
    annotations.extend(long.into_iter().map(|(name, value)| (name, value.into())));
    if !annotations.is_empty() {
        metadata.insert("annotations".to_owned(), annotations.into());
    }
    if !short.is_empty() || metadata.contains_key("labels") {
        metadata.insert("labels".to_owned(), json!(short));
    }
}

/// The object for a resource in REST form. A resource whose name does not end in its namespace
/// keeps its name, and goes to `namespace`.
pub fn from_rest(kind: Kind, resource: Value, namespace: &str) -> Value {
    let mut fields = if let Value::Object(fields) = resource {
        fields
    } else {
        Map::new()
    };
    let mut take = |field: &str| fields.remove(field).unwrap_or_default();
    let name = take("name");
    let mesh = take("mesh");
    let mut all = serde_json::from_value::<Labels>(take("labels")).unwrap_or_default();
    fields.retain(|field, _| !META_KEYS.contains(&field.as_str()));

    let name = name.as_str().unwrap_or_default();
    let mesh = mesh.as_str().filter(|_| kind.is_mesh_scoped());
    let is_own = |own: &str| {
        all.get(labels::NAMESPACE).is_some_and(|label| label == own)
            && all.get(ORIGIN).is_none_or(|origin| origin != "global")
    };
    let is_named_by_namespace = scope(kind) != Scope::Cluster && secret_type(kind).is_none();
    let (name, namespace) = split(name)
        .filter(|(_, own)| is_named_by_namespace && is_own(own))
        .unwrap_or((name, namespace));
    let mut metadata = Map::from_iter([("name".to_owned(), name.into())]);
    metadata.extend(
        (scope(kind) != Scope::Cluster).then(|| ("namespace".to_owned(), namespace.into())),
    );
    // A proxy can bring labels that the API server would reject.
    let is_valid = |name: &str, value: &str| {
        labels::qualified_name_errors(name).is_empty() && labels::value_errors(value).is_empty()
    };
    all.retain(|name, value| {
        name != labels::KUBERNETES_UID && (LONG.contains(&name.as_str()) || is_valid(name, value))
    });
    all.extend(
        mesh.filter(|_| has_mesh_label(kind))
            .map(|mesh| (MESH.to_owned(), mesh.to_owned())),
    );
    set_labels(&mut metadata, all);

    let mut object = match secret_type(kind) {
        Some(secret) => {
            json!({
                "apiVersion": "v1",
                "kind": "Secret",
                "type": secret,
                "data": {"value": fields.remove("data").unwrap_or_else(|| "".into())},
            })
        }
        None => {
            let mut object = match kind {
                _ if kind.descriptor().is_plugin() => Value::Object(fields),
                Kind::DataplaneInsight => json!({"status": fields}),
                _ => json!({"spec": fields}),
            };
            object["apiVersion"] = API_VERSION.into();
            object["kind"] = kind.name().into();
            object
        }
    };
    object["metadata"] = metadata.into();
    if let Some(mesh) = mesh.filter(|_| !has_mesh_label(kind)) {
        object["mesh"] = mesh.into();
    }
    object
}

/// The object for a stored resource. What a machine or the global has written keeps its whole name,
/// in the system namespace.
pub fn write(system_namespace: &str, resource: &Resource, status: &Value) -> Value {
    from_rest(
        resource.kind(),
        rest::to_value(resource, status),
        system_namespace,
    )
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct MeshSpec {
    #[serde(deserialize_with = "lenient::items")]
    skip_creating_initial_policies: Vec<String>,
}

/// Returns the objects for the default policies of a Mesh, which the store has with `mesh_labels`.
pub fn default_policies(zone: &Zone, mesh: &Object, mesh_labels: &Labels) -> Vec<Value> {
    let name = &mesh.metadata.name;
    let skipped = lenient::read::<MeshSpec>(&mesh.spec).skip_creating_initial_policies;
    let has_routing = zone.admission.create_mesh_routing_resources;

    let all = ikada_admission::default_policies(name, mesh_labels, has_routing).into_iter();
    all.filter(|(kind, ..)| {
        !skipped
            .iter()
            .any(|skipped| skipped == "*" || skipped == kind.name())
    })
    .filter_map(|(kind, policy, spec)| {
        let mut policy = body(&Key::new(kind, name, &policy), spec)?;
        policy["labels"] = json!(ikada_admission::default_policy_labels(mesh_labels));
        Some(from_rest(kind, policy, &zone.system_namespace))
    })
    .collect()
}
