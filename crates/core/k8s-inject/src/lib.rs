//! Injects the sidecar into a Pod, as a native sidecar with Kuma's names and annotations.
//!
//! A [`Plan`] follows from a Pod's metadata alone. Injection applies it and records its digest in
//! the sidecar, and [`Injector::audit`] compares that digest with the plan of today.
//!
//! The Pod is read, and the containers are built, with the structs of `k8s-openapi`. The result is
//! written into the Pod's JSON (`apply.rs`), so that fields which those structs lack survive.

mod apply;
mod audit;
mod containers;
mod error;
mod json;
mod patches;
mod probes;
mod redirect;
mod repairs;
mod resources;
mod settings;
mod sidecar;
#[cfg(test)]
mod tests;

pub use audit::{Drift, RunningPod};
pub use containers::STATE_VOLUME;
pub use error::{ConfigMapError, InjectError, PatchError, SettingsError};
pub use repairs::{OWN_TOKEN_VOLUME, demands_cpu_limits, has_cpu_limits, supplies_cpu_limits};
pub use settings::Settings;

use containers::tmp_volume;
use ikada_k8s_annotations::{
    ADMIN_PORT, INJECTED, INJECTION, INJECTION_RECORD, StringMap, ZONE_PROXY_TYPE,
};
use ikada_model::Labels;
use k8s_openapi::{
    api::core::v1::{ConfigMap, Container, Pod, PodSpec, Service, Volume},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use probes::Probing;
use serde_json::{Value, json};
use std::collections::BTreeMap;

const SIDECAR: &str = "kuma-sidecar";
/// The path of `ikada-dp` in the image.
const PROGRAM: &str = "/usr/bin/ikada-dp";
const DEFAULT_MESH: &str = "default";

/// What all Pods of a zone are injected with.
#[derive(Clone)]
pub struct Injector {
    pub settings: Settings,
    pub system_namespace: String,
    pub control_plane_url: String,
    /// The CA with which sidecars verify the control plane.
    pub ca_pem: String,
}

/// What injection reads of the cluster.
#[derive(Clone, Default)]
pub struct Context {
    /// The metadata of the Pod's Namespace.
    pub namespace: ObjectMeta,
    /// The `spec` of ContainerPatches by their names. It needs those of [`Injector::patch_names`].
    pub patches: BTreeMap<String, Value>,
    /// The [`redirect_config`] of [`Settings::config_map`].
    pub redirect_config: Option<String>,
    /// Whether the mesh of [`mesh_of`] exists.
    pub mesh_exists: bool,
    /// Whether a ResourceQuota of the Namespace [`demands_cpu_limits`], and no LimitRange
    /// [`supplies_cpu_limits`].
    pub needs_cpu_limits: bool,
    /// Random letters, digits and hyphens. Only who knows them can call the Pod's HTTP hooks
    /// through its sidecar.
    pub hook_key: String,
}

/// What a Pod gets, before its token's mount and the patches.
struct Plan<'a> {
    mesh: String,
    annotations: Labels,
    volumes: Vec<Volume>,
    /// `kuma-init` or `kuma-validation`.
    init: Option<Container>,
    sidecar: Container,
    /// The sidecar's variables that Kuma lacks. They come after the patches, which may name a
    /// variable by its position.
    own_variables: Vec<(&'static str, String)>,
    patches: Vec<(String, &'a Value)>,
    probing: Probing,
}

/// Returns the transparent proxy's configuration in a ConfigMap.
pub fn redirect_config(config_map: ConfigMap) -> Option<String> {
    config_map.data?.remove(redirect::CONFIG_FILE)
}

fn named_mesh(object: &ObjectMeta) -> Option<&str> {
    ikada_k8s_annotations::mesh(&object.labels, &object.annotations)
}

/// Returns the mesh that a Pod names, or else that of its Namespace.
pub fn mesh_of<'a>(pod: &'a Pod, namespace: &'a ObjectMeta) -> &'a str {
    named_mesh(&pod.metadata)
        .or(named_mesh(namespace))
        .unwrap_or(DEFAULT_MESH)
}

/// Whether a Pod is a zone proxy that names its mesh, and so may start before that exists. Its
/// label says so, or that of one of these Services.
pub fn may_precede_mesh(pod: &Pod, namespace: &ObjectMeta, services: &[Service]) -> bool {
    let has_label = |object: &ObjectMeta| ZONE_PROXY_TYPE.non_empty(&object.labels).is_some();
    let is_zone_proxy = has_label(&pod.metadata)
        || services
            .iter()
            .any(|service| has_label(&service.metadata) && selects(service, pod));
    is_zone_proxy
        && named_mesh(&pod.metadata)
            .or(named_mesh(namespace))
            .is_some()
}

fn selects(service: &Service, pod: &Pod) -> bool {
    let Some(selector) = service
        .spec
        .as_ref()
        .and_then(|spec| spec.selector.as_ref())
    else {
        return false;
    };
    !selector.is_empty()
        && selector
            .iter()
            .all(|(key, value)| pod.metadata.labels.value(key) == Some(value.as_str()))
}

fn find_sidecar(pod: &Pod) -> Option<&Container> {
    let spec = pod.spec.as_ref()?;
    spec.init_containers
        .iter()
        .flatten()
        .chain(&spec.containers)
        .find(|container| container.name == SIDECAR)
}

/// Whether a Pod was injected already.
pub fn has_sidecar(pod: &Pod) -> bool {
    find_sidecar(pod).is_some()
}

impl Injector {
    /// The ContainerPatches of a Pod, in their order. A Pod that names too many is rejected without
    /// them.
    pub fn patch_names(&self, pod: &Pod) -> Vec<String> {
        patches::names(&self.settings, &pod.metadata.annotations).unwrap_or_default()
    }

    /// Whether a Pod with these labels is to have a sidecar.
    fn is_wanted(&self, labels: &Labels, namespace: &ObjectMeta) -> Result<bool, InjectError> {
        let is_exception = self.settings.exceptions.labels.iter().any(|(key, wanted)| {
            labels
                .get(key)
                .is_some_and(|value| wanted == "*" || wanted == value)
        });
        if is_exception {
            return Ok(false);
        }
        match INJECTION.get(labels)? {
            Some(is_on) => Ok(is_on),
            None => Ok(INJECTION.get(&namespace.labels)?.unwrap_or(false)),
        }
    }

    /// Rejects a Pod whose traffic the rules would not lead through its sidecar alone.
    fn check_isolation(&self, spec: &PodSpec) -> Result<(), InjectError> {
        if spec.host_network == Some(true) {
            return Err(InjectError::HostNetwork);
        }
        let sidecar_user = i64::from(self.settings.sidecar_container.uid);
        let pod_user = spec
            .security_context
            .as_ref()
            .and_then(|security| security.run_as_user);
        let own_user = |container: &Container| container.security_context.as_ref()?.run_as_user;
        let names: Vec<String> = spec
            .containers
            .iter()
            .filter(|container| own_user(container).or(pod_user) == Some(sidecar_user))
            .map(|container| container.name.clone())
            .collect();
        if names.is_empty() {
            Ok(())
        } else {
            Err(InjectError::SameUid(names))
        }
    }

    fn plan<'a>(
        &self,
        labels: &Labels,
        annotations: &Labels,
        context: &'a Context,
    ) -> Result<Plan<'a>, InjectError> {
        let mesh = ikada_k8s_annotations::mesh(labels, annotations)
            .or(named_mesh(&context.namespace))
            .unwrap_or(DEFAULT_MESH);
        let patches = patches::find(&self.settings, annotations, &context.patches)?;
        let probing = Probing::read(&self.settings, annotations)?;
        let mut plan = Plan {
            mesh: mesh.to_owned(),
            annotations: probing.annotations(),
            volumes: vec![
                tmp_volume(redirect::INIT_VOLUME),
                tmp_volume(sidecar::VOLUME),
            ],
            init: None,
            sidecar: self.sidecar(mesh, annotations, &context.namespace, probing.proxy_port)?,
            own_variables: vec![("IKADA_DP_LOAD_SERVICES", "on-first-use".to_owned())],
            patches,
            probing,
        };
        INJECTED.set(&mut plan.annotations, true);
        ADMIN_PORT.set(&mut plan.annotations, self.admin_port(annotations)?);
        self.plan_spire(&mut plan, annotations)?;
        self.plan_redirection(&mut plan, annotations, context)?;
        Ok(plan)
    }

    /// Returns the Pod with its sidecar, or `None` if it needs none. `original` is the JSON from
    /// which `pod` was decoded.
    ///
    /// # Errors
    /// The Pod must be rejected.
    pub fn inject(
        &self,
        pod: &Pod,
        original: &Value,
        context: &Context,
    ) -> Result<Option<Value>, InjectError> {
        let labels = pod.metadata.labels.clone().unwrap_or_default();
        let mut annotations = pod.metadata.annotations.clone().unwrap_or_default();
        if has_sidecar(pod) || !self.is_wanted(&labels, &context.namespace)? {
            return Ok(None);
        }
        let mesh = mesh_of(pod, &context.namespace);
        if mesh.contains('.') {
            return Err(InjectError::MeshWithDot(mesh.to_owned()));
        }
        if !context.mesh_exists && !may_precede_mesh(pod, &context.namespace, &[]) {
            return Err(InjectError::MeshNotFound(mesh.to_owned()));
        }
        let no_spec = PodSpec::default();
        let spec = pod.spec.as_ref().unwrap_or(&no_spec);
        self.check_isolation(spec)?;
        self.check_can_start(spec, &annotations)?;
        self.move_probe_proxy(spec, &mut annotations);
        let mut plan = self.plan(&labels, &annotations, context)?;
        let record = audit::record(&plan, &labels, &annotations);
        plan.own_variables.push((INJECTION_RECORD, record));
        self.apply(plan, spec, &annotations, context, original.clone())
            .map(Some)
    }

    /// The result of [`Injector::inject`] as a JSON Patch.
    ///
    /// # Errors
    /// The Pod must be rejected.
    pub fn patch(
        &self,
        pod: &Pod,
        original: &Value,
        context: &Context,
    ) -> Result<Option<Value>, InjectError> {
        let injected = self.inject(pod, original, context)?;
        Ok(injected.map(|injected| json!(json_patch::diff(original, &injected))))
    }
}
