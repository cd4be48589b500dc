//! Writes a plan into a Pod's JSON.
//!
//! The Pod, and our containers after a ContainerPatch, may have fields that `k8s-openapi` lacks.
//! They therefore stay JSON here.

use crate::{
    Context, InjectError, Injector, PROGRAM, Plan,
    containers::{
        CA_DIRECTORY, CA_VARIABLE, STATE_DIRECTORY, STATE_VARIABLE, read_only_mount, state_mount,
        state_volume, variable,
    },
    json::{field, fields, list_field},
    patches, repairs,
    resources::workers,
    sidecar::{CONCURRENCY_FLAG, TOKEN_DIRECTORY},
};
use ikada_k8s_annotations::{CONCURRENCY, DEFAULT_CONTAINER, MESH, TOKEN_VOLUME};
use ikada_model::{JsonExt, Labels};
use k8s_openapi::api::core::v1::PodSpec;
use serde_json::{Value, json};

impl Injector {
    /// Returns `pod` with all that the plan adds. `spec` and `annotations` are those of `pod`.
    pub(crate) fn apply(
        &self,
        mut plan: Plan<'_>,
        spec: &PodSpec,
        annotations: &Labels,
        context: &Context,
        mut pod: Value,
    ) -> Result<Value, InjectError> {
        let spec_json = field(&mut pod, "spec");
        plan.own_variables
            .extend(plan.probing.rewrite(spec, &context.hook_key, spec_json)?);
        if let [only] = &spec.containers[..]
            && !only.name.is_empty()
            && !DEFAULT_CONTAINER.is_set(annotations)
        {
            DEFAULT_CONTAINER.set(&mut plan.annotations, &only.name);
        }

        let token_mount = token_mount(spec, spec_json, annotations)?
            .unwrap_or_else(|| repairs::add_token_volume(spec_json));
        let mut sidecar = patched_sidecar(&plan, token_mount, annotations, context)?;
        add_state_directory(spec_json, &mut sidecar);
        let mut added = Vec::new();
        if let Some(init) = &plan.init {
            let mut init = patches::apply(json!(init), &plan.patches, "initPatch")?;
            repairs::allow_root(spec, &mut init);
            if context.needs_cpu_limits {
                repairs::limit_cpu(&mut init, cpu_limit(&sidecar).as_str());
            }
            added.push(init);
        }
        added.push(sidecar);
        if self.settings.cni_enabled {
            for container in &mut added {
                keep_restricted(spec, container);
            }
        }
        list_field(spec_json, "initContainers").splice(..0, added);
        list_field(spec_json, "volumes").extend(plan.volumes.iter().map(|volume| json!(volume)));
        for name in &self.settings.image_pull_secrets {
            let secrets = list_field(spec_json, "imagePullSecrets");
            if secrets.iter().all(|secret| secret["name"] != *name) {
                secrets.push(json!({"name": name}));
            }
        }

        let metadata = field(&mut pod, "metadata");
        *field(field(metadata, "labels"), MESH.key) = plan.mesh.into();
        fields(field(metadata, "annotations")).extend(
            plan.annotations
                .into_iter()
                .map(|(key, value)| (key, value.into())),
        );
        Ok(pod)
    }
}

/// Returns the mount of the service account's token: the volume that the annotation names, or else
/// a copy of the first container's mount.
fn token_mount(
    spec: &PodSpec,
    spec_json: &Value,
    annotations: &Labels,
) -> Result<Option<Value>, InjectError> {
    if let Some(name) = TOKEN_VOLUME.text(annotations) {
        if !spec
            .volumes
            .iter()
            .flatten()
            .any(|volume| volume.name == name)
        {
            return Err(InjectError::TokenVolumeNotFound(name.to_owned()));
        }
        return Ok(Some(json!(read_only_mount(name, TOKEN_DIRECTORY))));
    }
    for (index, container) in spec.containers.iter().enumerate() {
        let mut mounts = container.volume_mounts.iter().flatten();
        if let Some(mount) = mounts.position(|mount| mount.mount_path == TOKEN_DIRECTORY) {
            let pointer = format!("/containers/{index}/volumeMounts/{mount}");
            return Ok(spec_json.pointer(&pointer).cloned());
        }
    }
    Ok(None)
}

fn patched_sidecar(
    plan: &Plan<'_>,
    token_mount: Value,
    annotations: &Labels,
    context: &Context,
) -> Result<Value, InjectError> {
    let mut unpatched = json!(plan.sidecar);
    list_field(&mut unpatched, "volumeMounts").push(token_mount);
    let mut sidecar = patches::apply(unpatched.clone(), &plan.patches, "sidecarPatch")?;
    if context.needs_cpu_limits {
        repairs::limit_cpu(&mut sidecar, None);
    }
    if !CONCURRENCY.is_set(annotations) {
        follow_cpu_limit(&unpatched, &mut sidecar);
    }
    for (name, value) in &plan.own_variables {
        if !variable_names(&sidecar).any(|present| present == *name) {
            list_field(&mut sidecar, "env").push(json!(variable(name, value)));
        }
    }
    *field(&mut sidecar, "restartPolicy") = "Always".into();
    // The kubelet runs the hook when the Pod starts to terminate, and stops the sidecar only after
    // the application.
    *field(&mut sidecar, "lifecycle") =
        json!({"preStop": {"exec": {"command": [PROGRAM, "drain"]}}});
    Ok(sidecar)
}

/// Leaves a directory or a mount alone that the user has given to the sidecar. This is not part of
/// the plan, so a Pod that lacks it does not count as outdated.
fn add_state_directory(spec: &mut Value, sidecar: &mut Value) {
    if variable_names(sidecar).all(|name| name != CA_VARIABLE) {
        list_field(sidecar, "env").push(json!(variable(CA_VARIABLE, CA_DIRECTORY)));
    }

    let mount = state_mount();
    let mut mounts = sidecar["volumeMounts"].items().iter();
    if mounts.any(|present| present["mountPath"] == mount.mount_path)
        || variable_names(sidecar).any(|name| name == STATE_VARIABLE)
    {
        return;
    }

    list_field(spec, "volumes").push(json!(state_volume()));
    list_field(sidecar, "volumeMounts").push(json!(mount));
    list_field(sidecar, "env").push(json!(variable(STATE_VARIABLE, STATE_DIRECTORY)));
}

fn variable_names(container: &Value) -> impl Iterator<Item = &str> {
    container["env"]
        .items()
        .iter()
        .map(|variable| variable["name"].text())
}

fn concurrency_flags(container: &Value) -> impl Iterator<Item = &Value> {
    container["args"]
        .items()
        .iter()
        .filter(|argument| is_concurrency_flag(argument))
}

fn is_concurrency_flag(argument: &Value) -> bool {
    argument.text().starts_with(CONCURRENCY_FLAG)
}

fn cpu_limit(container: &Value) -> &Value {
    &container["resources"]["limits"]["cpu"]
}

/// Makes the number of workers follow a CPU limit that a patch has changed, unless the patch or a
/// variable sets that number.
fn follow_cpu_limit(unpatched: &Value, patched: &mut Value) {
    if cpu_limit(patched) == cpu_limit(unpatched)
        || concurrency_flags(patched).ne(concurrency_flags(unpatched))
        || variable_names(patched).any(|name| name.ends_with("_DATAPLANE_RUNTIME_CONCURRENCY"))
    {
        return;
    }
    let count = match cpu_limit(patched) {
        Value::String(quantity) => workers(quantity),
        number => workers(&number.to_string()),
    };
    let args = list_field(patched, "args");
    args.retain(|argument| !is_concurrency_flag(argument));
    args.extend(count.map(|count| format!("{CONCURRENCY_FLAG}={count}").into()));
}

/// The Pod Security level `restricted` requires two fields on the Pod or on each container. If the
/// Pod has them on its containers, so must ours.
fn keep_restricted(spec: &PodSpec, container: &mut Value) {
    let of_pod = spec.security_context.as_ref();
    let of_containers = || {
        spec.containers
            .iter()
            .filter_map(|container| container.security_context.as_ref())
    };
    let mut set_default = |name: &str, default: Value| {
        let value = field(field(container, "securityContext"), name);
        if value.is_null() {
            *value = default;
        }
    };
    if of_pod.is_none_or(|security| security.run_as_non_root.is_none())
        && of_containers().any(|security| security.run_as_non_root.is_some())
    {
        set_default("runAsNonRoot", true.into());
    }
    if of_pod.is_none_or(|security| security.seccomp_profile.is_none())
        && of_containers().any(|security| security.seccomp_profile.is_some())
    {
        set_default("seccompProfile", json!({"type": "RuntimeDefault"}));
    }
}
