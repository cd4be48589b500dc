//! Validates the objects that are not resources: Pods, ContainerPatches and MeshGatewayInstances.

use super::{Operation, Request, Response};
use crate::{Metadata, Refusal, Zone, lenient};
use ikada_model::{
    Kind, Mode, Violations,
    checks::{self, TagValues},
    labels,
    violation::Path,
};
use ikada_world::World;
use serde::Deserialize;
use serde_json::{Map, Value};

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ContainerPatchSpec {
    #[serde(deserialize_with = "lenient::items")]
    sidecar_patch: Vec<PatchOperation>,
    #[serde(deserialize_with = "lenient::items")]
    init_patch: Vec<PatchOperation>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PatchOperation {
    #[serde(deserialize_with = "lenient::field")]
    op: String,
    #[serde(deserialize_with = "lenient::field")]
    value: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct GatewayInstanceSpec {
    /// A value that is not a string is reported like an empty one.
    tags: Map<String, Value>,
}

fn verdict(found: Violations) -> Result<(), Refusal> {
    if found.is_empty() {
        Ok(())
    } else {
        Err(Refusal::Invalid(found.into_vec()))
    }
}

pub(super) fn container_patch(zone: &Zone, request: &Request<'_>) -> Result<(), Refusal> {
    if request.namespace != zone.system_namespace {
        let system = &zone.system_namespace;
        return Err(Refusal::Forbidden(format!(
            "ContainerPatch can only be placed in {system} namespace. It can be however \
             referenced by pods in all namespaces"
        )));
    }
    let mut found = Violations::new();
    let spec: ContainerPatchSpec = lenient::read(&request.object().spec);
    for (field, patch) in [
        ("sidecarPatch", spec.sidecar_patch),
        ("initPatch", spec.init_patch),
    ] {
        for (i, operation) in patch.iter().enumerate() {
            if matches!(operation.op.as_str(), "add" | "replace")
                && serde_json::from_str::<Value>(&operation.value).is_err()
            {
                found.add(
                    format!("spec.{field}[{i}].value"),
                    "must be JSON in a string, so a string needs quotes of its own",
                );
            }
        }
    }
    verdict(found)
}

pub(super) fn gateway_instance(zone: &Zone, request: &Request<'_>) -> Result<(), Refusal> {
    if zone.admission.mode == Mode::Global && request.is(Operation::Create) {
        let reason = "Operation not allowed. Kuma resources like MeshGatewayInstance can be \
                      created only from the 'zone' control plane and not from a 'global' control \
                      plane.";
        return Err(Refusal::Forbidden(reason.to_owned()));
    }
    let spec: GatewayInstanceSpec = lenient::read(&request.object().spec);
    let tags: Vec<(&str, &str)> = spec
        .tags
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_str().unwrap_or_default()))
        .collect();
    let mut found = Violations::new();
    if tags.iter().any(|(name, _)| *name == labels::TAG_SERVICE) {
        found.add(
            "tags",
            format!("{:?} must not be defined", labels::TAG_SERVICE),
        );
    }
    checks::tags(&Path::of("tags"), &tags, TagValues::Real, &mut found);
    verdict(found)
}

fn pod(
    zone: &Zone,
    world: &World,
    namespace: Option<&Metadata>,
    request: &Request<'_>,
) -> Result<(), Refusal> {
    if request.is(Operation::Delete) || request.is_finalizing() {
        return Ok(());
    }
    if request.object().metadata.label(labels::WORKLOAD).is_some() {
        return Err(Refusal::Forbidden(
            "cannot manually set kuma.io/workload label on Pod; it is automatically managed by \
             Kuma"
                .to_owned(),
        ));
    }
    let name = request.namespace.as_str();
    if !zone.disallow_multiple_meshes_per_namespace || name == zone.system_namespace {
        return Ok(());
    }
    let mesh = request.object().metadata.mesh(namespace);
    match world
        .list(Kind::Dataplane)
        .find(|other| other.mesh() != mesh && other.namespace() == name)
    {
        Some(other) => Err(Refusal::Forbidden(format!(
            "pod is in mesh {mesh:?} but namespace {name:?} already contains dataplanes in mesh \
             {:?}; only one mesh per namespace is allowed when \
             runtime.kubernetes.disallowMultipleMeshesPerNamespace is enabled",
            other.mesh()
        ))),
        None => Ok(()),
    }
}

/// Answers `/validate-v1-pod`. `namespace` is the Pod's Namespace, which may name its mesh.
pub fn validate_pod(
    zone: &Zone,
    world: &World,
    namespace: Option<&Metadata>,
    request: &Request<'_>,
) -> Response {
    request.respond(pod(zone, world, namespace, request).map(|()| Vec::new()))
}
