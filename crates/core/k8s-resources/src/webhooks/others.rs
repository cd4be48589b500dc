//! Validates the objects that are not resources: Pods, ContainerPatches and MeshGatewayInstances.

use super::Request;
use crate::{Refusal, Zone, mesh_of, objects::label};
use ikada_model::{
    Kind, Mode, Violations,
    checks::{self, TagValues, list, text, text_map},
    labels,
    violation::Path,
};
use ikada_world::World;
use serde_json::Value;

fn verdict(found: Violations) -> Result<(), Refusal> {
    if found.is_empty() {
        Ok(())
    } else {
        Err(Refusal::Invalid(found.into_vec()))
    }
}

pub(super) fn container_patch(zone: &Zone, request: Request<'_>) -> Result<(), Refusal> {
    if request.namespace() != zone.system_namespace {
        let system = &zone.system_namespace;
        return Err(Refusal::Forbidden(format!(
            "ContainerPatch can only be placed in {system} namespace. It can be however \
             referenced by pods in all namespaces"
        )));
    }
    let mut found = Violations::new();
    for field in ["sidecarPatch", "initPatch"] {
        for (i, operation) in list(&request.object()["spec"], field).iter().enumerate() {
            if matches!(text(operation, "op"), "add" | "replace")
                && serde_json::from_str::<Value>(text(operation, "value")).is_err()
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

pub(super) fn gateway_instance(zone: &Zone, request: Request<'_>) -> Result<(), Refusal> {
    if zone.admission.mode == Mode::Global && request.is("CREATE") {
        let reason = "Operation not allowed. Kuma resources like MeshGatewayInstance can be \
                      created only from the 'zone' control plane and not from a 'global' control \
                      plane.";
        return Err(Refusal::Forbidden(reason.to_owned()));
    }
    let tags = text_map(&request.object()["spec"], "tags");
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
    namespace: Option<&Value>,
    request: Request<'_>,
) -> Result<(), Refusal> {
    if request.is("DELETE") || request.is_finalizing() {
        return Ok(());
    }
    if label(request.object(), labels::WORKLOAD).is_some() {
        return Err(Refusal::Forbidden(
            "cannot manually set kuma.io/workload label on Pod; it is automatically managed by \
             Kuma"
                .to_owned(),
        ));
    }
    let name = request.namespace();
    if !zone.disallow_multiple_meshes_per_namespace || name == zone.system_namespace {
        return Ok(());
    }
    let mesh = mesh_of(request.object(), namespace);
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
    namespace: Option<&Value>,
    request: &Value,
) -> Value {
    let request = Request(request);
    request.respond(pod(zone, world, namespace, request).map(|()| Vec::new()))
}
