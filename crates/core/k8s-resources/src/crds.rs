//! The CustomResourceDefinitions. They have Kuma's names and scopes, and the schemas of Ikada's
//! kinds.

use crate::{GROUP, Scope, VERSION, custom_kinds, kinds::plural_of, scope};
use ikada_model::Kind;
use serde_json::{Map, Value, json};

/// The kinds of the group that never become resources.
pub(crate) const KUBERNETES_ONLY: [&str; 3] =
    ["ContainerPatch", "MeshGatewayInstance", "MeshGatewayConfig"];

const KEEPS_UNKNOWN: &str = "x-kubernetes-preserve-unknown-fields";

fn free_form(about: &str) -> Value {
    json!({"type": "object", KEEPS_UNKNOWN: true, "description": about})
}

/// A JSON Schema in the subset that Kubernetes calls structural.
///
/// The API server drops unknown fields before a webhook sees them, and Helm does not report that.
/// With `keeps_unknown` they stay, so that a misspelled field is refused instead of making a policy
/// more open.
fn structural(schema: &Value, keeps_unknown: bool) -> Value {
    let mut out = Map::new();
    for (keyword, value) in schema.as_object().into_iter().flatten() {
        let converted = match (keyword.as_str(), value) {
            ("examples" | "readOnly", _) => continue,
            // The API server drops it, and Helm then sees a conflict with the stored definition.
            ("properties", Value::Object(fields)) if fields.is_empty() => continue,
            ("type", Value::Array(_)) => {
                out.insert("x-kubernetes-int-or-string".to_owned(), true.into());
                continue;
            }
            ("properties", Value::Object(fields)) => fields
                .iter()
                .map(|(name, field)| (name.clone(), structural(field, keeps_unknown)))
                .collect(),
            ("items" | "additionalProperties", _) => structural(value, keeps_unknown),
            _ => value.clone(),
        };
        out.insert(keyword.clone(), converted);
    }
    if schema.get("type").is_none() || (keeps_unknown && schema.get("properties").is_some()) {
        out.insert(KEEPS_UNKNOWN.to_owned(), true.into());
    }
    out.into()
}

/// The columns of `kubectl get`, between the name and the age.
fn columns(kind: Kind) -> &'static [(&'static str, &'static str)] {
    match kind {
        _ if kind.is_target_ref_policy() => &[
            ("TargetRef Kind", ".spec.targetRef.kind"),
            ("TargetRef Name", ".spec.targetRef.name"),
        ],
        _ if kind.descriptor().is_destination() => &[("Hostname", ".status.addresses[0].hostname")],
        Kind::Dataplane => &[(
            "kuma.io/service",
            r".spec.networking.inbound[0].tags['kuma\.io/service']",
        )],
        Kind::ZoneIngress | Kind::ZoneEgress => &[("zone", ".spec.zone")],
        _ => &[],
    }
}

fn definition(kind: &str, is_namespaced: bool, about: &Value, spec: Value) -> Value {
    let plural = plural_of(kind);
    let text = json!({"type": "string"});
    let status = free_form("The state that the control plane has observed.");
    let properties = json!({
        "apiVersion": text,
        "kind": text,
        "metadata": {"type": "object"},
        "spec": spec,
        "status": status,
    });
    let schema = json!({
        "openAPIV3Schema": {"type": "object", "description": about, "properties": properties},
    });
    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.{GROUP}")},
        "spec": {
            "group": GROUP,
            "names": {
                "categories": ["kuma"],
                "kind": kind,
                "listKind": format!("{kind}List"),
                "plural": plural,
                "singular": kind.to_ascii_lowercase(),
            },
            "scope": if is_namespaced {"Namespaced"} else {"Cluster"},
            "versions": [{"name": VERSION, "served": true, "storage": true, "schema": schema}],
        },
    })
}

fn with_mesh_field(mut definition: Value) -> Value {
    let mesh = json!({
        "type": "string",
        "description": "The mesh that the resource belongs to, if its kind has one.",
    });
    definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["mesh"] = mesh;
    definition
}

fn of_kind(kind: Kind) -> Value {
    let descriptor = kind.descriptor();
    let schema = kind.json_schema();
    let given = &schema["properties"]["spec"];
    // Protobuf's JSON has several spellings of each field and value, which no structural schema can
    // describe.
    let mut spec = if descriptor.is_plugin() {
        structural(given, kind.is_security_policy())
    } else {
        free_form("The desired state.")
    };
    if kind == Kind::MeshExternalService {
        spec["properties"]["tls"] = structural(&given["properties"]["tls"], true);
    }
    let mut crd = definition(
        kind.name(),
        scope(kind) != Scope::Cluster,
        &schema["description"],
        spec,
    );
    if !descriptor.short.is_empty() {
        crd["spec"]["names"]["shortNames"] = json!([descriptor.short]);
    }
    if !columns(kind).is_empty() {
        let own = columns(kind)
            .iter()
            .map(|(name, path)| json!({"name": name, "type": "string", "jsonPath": path}));
        let age = json!({"name": "Age", "type": "date", "jsonPath": ".metadata.creationTimestamp"});
        crd["spec"]["versions"][0]["additionalPrinterColumns"] = own.chain([age]).collect();
    }
    if descriptor.is_plugin() {
        crd
    } else {
        with_mesh_field(crd)
    }
}

fn container_patch() -> Value {
    let text = |about: &str| json!({"type": "string", "description": about});
    let operation = json!({
        "type": "object",
        "required": ["op", "path"],
        "properties": {
            "op": {
                "type": "string",
                "enum": ["add", "remove", "replace", "move", "copy"],
                "description": "The operation of JSON Patch.",
            },
            "path": text("The JSON pointer to the field of the container."),
            "from": text("The JSON pointer to the source of `move` and `copy`."),
            "value": text("The value of `add` and `replace`, as JSON in a string."),
        },
    });
    let list = |about: &str| json!({"type": "array", "items": operation, "description": about});
    let patches = json!({
        "sidecarPatch": list("The changes to `kuma-sidecar`."),
        "initPatch": list("The changes to `kuma-init`."),
    });
    let about = json!("Changes the containers that are injected into the Pods that name it.");
    with_mesh_field(definition(
        "ContainerPatch",
        true,
        &about,
        json!({"type": "object", "properties": patches}),
    ))
}

fn gateway(kind: &str, about: &str, is_config: bool) -> Value {
    let types = ["LoadBalancer", "ClusterIP", "NodePort"];
    let mut fields = json!({
        "replicas": {
            "type": "integer",
            "format": "int32",
            "minimum": 1,
            "default": 1,
            "description": "The number of the gateway's Pods.",
        },
        "serviceType": {
            "type": "string",
            "enum": types,
            "default": types[0],
            "description": "The type of the gateway's Service.",
        },
        "tags": {
            "type": "object",
            "additionalProperties": {"type": "string"},
            "description": "The tags by which a MeshGateway selects the Pods.",
        },
        "resources": free_form("The requests and limits of the gateway's container."),
        "serviceTemplate": free_form("Further metadata and fields of the Service."),
        "podTemplate": free_form("Further metadata and fields of the Pods."),
    });
    if is_config {
        fields["crossMesh"] =
            json!({"type": "boolean", "description": "Whether the gateways serve other meshes."});
    }
    let mut crd = definition(
        kind,
        !is_config,
        &about.into(),
        json!({"type": "object", "properties": fields}),
    );
    crd["spec"]["versions"][0]["subresources"] = json!({"status": {}});
    crd
}

/// All definitions, ordered by name.
pub fn all() -> Vec<Value> {
    let others = [
        container_patch(),
        gateway(
            "MeshGatewayInstance",
            "Runs a builtin gateway as a Deployment with a Service.",
            false,
        ),
        gateway(
            "MeshGatewayConfig",
            "Configures the gateways of a GatewayClass.",
            true,
        ),
    ];
    let mut all: Vec<Value> = custom_kinds().map(of_kind).chain(others).collect();
    all.sort_by_key(|crd| crd["metadata"]["name"].to_string());
    all
}

/// All definitions as one YAML stream. The spec of each is one line, which keeps the stream at less
/// than half the size.
pub fn yaml() -> String {
    let document = |crd: Value| {
        let name = &crd["metadata"]["name"];
        let spec = &crd["spec"];
        format!(
            "---\napiVersion: apiextensions.k8s.io/v1\nkind: \
             CustomResourceDefinition\nmetadata:\n  name: {name}\nspec: {spec}\n"
        )
    };
    let header = "# Generated by `ikadactl install crds` from the description of each kind. Do \
                  not edit it.\n"
        .to_owned();
    std::iter::once(header)
        .chain(all().into_iter().map(document))
        .collect()
}
