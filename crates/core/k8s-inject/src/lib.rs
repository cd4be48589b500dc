//! Injects the sidecar into a Pod, as a native sidecar with Kuma's names and annotations.
//!
//! Pods are edited as JSON, so fields that this version does not know survive. A [`Plan`] follows
//! from a Pod's metadata alone. Injection applies it and records its digest in the sidecar, and
//! [`Injector::audit`] compares that digest with the plan of today.

mod annotations;
mod audit;
mod json;
mod patches;
mod probes;
mod redirect;
mod resources;
mod settings;
mod sidecar;
#[cfg(test)]
mod tests;

pub use audit::{Drift, RunningPod};
pub use settings::Settings;

use annotations::{Annotations, Strings};
use json::{fields, items, list, strings};
use probes::Probing;
use serde_json::{Value, json};
use std::collections::BTreeMap;

const SIDECAR: &str = "kuma-sidecar";
/// The path of `ikada-dp` in the image.
const PROGRAM: &str = "/usr/bin/ikada-dp";
const MESH: &str = "kuma.io/mesh";
const INJECTION: &str = "kuma.io/sidecar-injection";
const ZONE_PROXY_TYPE: &str = "k8s.kuma.io/zone-proxy-type";
const DEFAULT_CONTAINER: &str = "kubectl.kubernetes.io/default-container";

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
    /// The Pod's Namespace.
    pub namespace: Value,
    /// The `spec` of ContainerPatches by their names. It needs those of [`Injector::patch_names`].
    pub patches: BTreeMap<String, Value>,
    /// The `config.yaml` of [`Injector::config_map`].
    pub redirect_config: Option<String>,
    /// Whether the mesh of [`mesh_of`] exists.
    pub mesh_exists: bool,
}

/// What a Pod gets, before its token's mount and the patches.
struct Plan<'a> {
    mesh: String,
    annotations: Strings,
    volumes: Vec<Value>,
    /// `kuma-init` or `kuma-validation`.
    init: Option<Value>,
    sidecar: Value,
    /// The sidecar's variables that Kuma lacks. They come after the patches, which may name a
    /// variable by its position.
    own_variables: Vec<(&'static str, String)>,
    patches: Vec<(String, &'a Value)>,
    probing: Probing,
}

fn named_mesh<'a>(sources: impl IntoIterator<Item = Option<&'a str>>) -> Option<&'a str> {
    sources.into_iter().flatten().find(|mesh| !mesh.is_empty())
}

fn mesh_in(object: &Value) -> Option<&str> {
    named_mesh(["labels", "annotations"].map(|part| object["metadata"][part][MESH].as_str()))
}

/// The mesh of a Pod or a Service.
pub fn mesh_of(object: &Value, namespace: &Value) -> String {
    mesh_in(object)
        .or(mesh_in(namespace))
        .unwrap_or("default")
        .to_owned()
}

/// Whether a Pod is a zone proxy that names its mesh, and so may start before that exists. Its
/// label says so, or that of one of these Services.
pub fn may_precede_mesh(pod: &Value, namespace: &Value, services: &[Value]) -> bool {
    let is_labelled = |object: &Value| {
        object["metadata"]["labels"][ZONE_PROXY_TYPE]
            .as_str()
            .is_some_and(|kind| !kind.is_empty())
    };
    let selects = |service: &Value| {
        let selector = service["spec"]["selector"]
            .as_object()
            .filter(|selector| !selector.is_empty());
        selector.is_some_and(|selector| {
            selector
                .iter()
                .all(|(key, value)| pod["metadata"]["labels"][key] == *value)
        })
    };
    mesh_in(pod).or(mesh_in(namespace)).is_some()
        && (is_labelled(pod)
            || services
                .iter()
                .any(|service| is_labelled(service) && selects(service)))
}

fn find_sidecar(pod: &Value) -> Option<&Value> {
    list(&pod["spec"]["initContainers"])
        .iter()
        .chain(list(&pod["spec"]["containers"]))
        .find(|container| container["name"] == SIDECAR)
}

/// The Pod Security level `restricted` wants two fields on the Pod or on each container. If the Pod
/// has them on its containers, so must ours.
fn restrict_like(spec: &Value, container: &mut Value) {
    for (key, value) in [
        ("runAsNonRoot", json!(true)),
        ("seccompProfile", json!({"type": "RuntimeDefault"})),
    ] {
        let has = |owner: &Value| !owner["securityContext"][key].is_null();
        if !has(spec) && !has(container) && list(&spec["containers"]).iter().any(has) {
            *json::field(json::field(container, "securityContext"), key) = value;
        }
    }
}

impl Injector {
    /// The ContainerPatches of a Pod, in their order. A Pod that names too many is rejected without
    /// them.
    pub fn patch_names(&self, pod: &Value) -> Vec<String> {
        patches::names(
            &self.settings,
            Annotations(&strings(&pod["metadata"]["annotations"])),
        )
        .unwrap_or_default()
    }

    /// The ConfigMap of the system namespace that configures the redirection.
    pub fn config_map(&self) -> Option<&str> {
        Some(self.settings.transparent_proxy_config_map.as_str()).filter(|name| !name.is_empty())
    }

    /// Whether a Pod with these labels is to have a sidecar.
    fn is_wanted(&self, labels: &Strings, namespace: &Value) -> Result<bool, String> {
        if self.settings.exceptions.labels.iter().any(|(key, wanted)| {
            labels
                .get(key)
                .is_some_and(|value| wanted == "*" || wanted == value)
        }) {
            return Ok(false);
        }
        match Annotations(labels).switch(INJECTION)? {
            Some(is_on) => Ok(is_on),
            None => Ok(Annotations(&strings(&namespace["metadata"]["labels"]))
                .switch(INJECTION)?
                .unwrap_or(false)),
        }
    }

    /// Rejects a Pod whose traffic the rules would not lead through its sidecar alone.
    fn check_isolation(&self, spec: &Value) -> Result<(), String> {
        if spec["hostNetwork"] == true {
            return Err(format!(
                "a sidecar in a Pod with hostNetwork would redirect the node's traffic: label the \
                 Pod {INJECTION}: disabled"
            ));
        }
        let user = |of: &Value| of["securityContext"]["runAsUser"].as_u64();
        let is_exempt = |container: &&Value| {
            user(container).or(user(spec)) == Some(self.settings.sidecar_container.uid.into())
        };
        let names: Vec<String> = list(&spec["containers"])
            .iter()
            .filter(is_exempt)
            .map(|container| container["name"].to_string())
            .collect();
        if names.is_empty() {
            Ok(())
        } else {
            Err(format!(
                "containers using same UID as sidecar is unsupported: [{}]",
                names.join(" ")
            ))
        }
    }

    fn plan<'a>(
        &self,
        labels: &Strings,
        given: &Strings,
        context: &'a Context,
    ) -> Result<Plan<'a>, String> {
        let own = [labels, given].map(|source| source.get(MESH).map(String::as_str));
        let mesh = named_mesh(own)
            .or(mesh_in(&context.namespace))
            .unwrap_or("default")
            .to_owned();
        let given = Annotations(given);
        let patches = patches::find(&self.settings, given, &context.patches)?;
        let probing = Probing::read(&self.settings, given)?;
        let temporary = |name: &str| json!({"name": name, "emptyDir": {"sizeLimit": "10M"}});
        let mut plan = Plan {
            annotations: probing.annotations(),
            volumes: vec![temporary(redirect::INIT_VOLUME), temporary(sidecar::VOLUME)],
            init: None,
            sidecar: self.sidecar(&mesh, given, &context.namespace, probing.proxy_port)?,
            own_variables: Vec::new(),
            mesh,
            patches,
            probing,
        };
        plan.annotations
            .insert("kuma.io/sidecar-injected".to_owned(), "true".to_owned());
        plan.annotations.insert(
            sidecar::ADMIN_PORT.to_owned(),
            self.admin_port(given)?.to_string(),
        );
        self.plan_extras(&mut plan, given)?;
        self.plan_redirection(&mut plan, given, context)?;
        Ok(plan)
    }

    /// Returns the Pod with its sidecar, or `None` if it needs none.
    ///
    /// # Errors
    /// The Pod must be rejected.
    pub fn inject(&self, pod: &Value, context: &Context) -> Result<Option<Value>, String> {
        let [labels, given] = ["labels", "annotations"].map(|part| strings(&pod["metadata"][part]));
        if find_sidecar(pod).is_some() || !self.is_wanted(&labels, &context.namespace)? {
            return Ok(None);
        }
        if !context.mesh_exists && !may_precede_mesh(pod, &context.namespace, &[]) {
            return Err(format!(
                "Mesh.kuma.io {:?} not found",
                mesh_of(pod, &context.namespace)
            ));
        }
        self.check_isolation(&pod["spec"])?;
        let mut plan = self.plan(&labels, &given, context)?;
        plan.own_variables
            .push((audit::RECORD, audit::record(&plan, &labels, &given)));

        let mut pod = pod.clone();
        let spec = json::field(&mut pod, "spec");
        plan.own_variables.extend(plan.probing.rewrite(spec)?);
        if let [only] = list(&spec["containers"]) {
            let name = given
                .get(DEFAULT_CONTAINER)
                .map(String::as_str)
                .or(only["name"].as_str());
            plan.annotations
                .extend(name.map(|name| (DEFAULT_CONTAINER.to_owned(), name.to_owned())));
        }
        let sidecar = sidecar::finish(&plan, spec, Annotations(&given))?;
        let init = plan
            .init
            .map(|init| patches::apply(init, &plan.patches, "initPatch"))
            .transpose()?;
        let mut added = Vec::from_iter(init.into_iter().chain([sidecar]));
        if self.settings.cni_enabled {
            added
                .iter_mut()
                .for_each(|container| restrict_like(spec, container));
        }
        items(spec, "initContainers").splice(..0, added);
        items(spec, "volumes").extend(plan.volumes);

        let metadata = json::field(&mut pod, "metadata");
        fields(json::field(metadata, "labels")).insert(MESH.to_owned(), plan.mesh.into());
        fields(json::field(metadata, "annotations")).extend(
            plan.annotations
                .into_iter()
                .map(|(key, value)| (key, value.into())),
        );
        Ok(Some(pod))
    }

    /// The result of [`Injector::inject`] as a JSON Patch.
    ///
    /// # Errors
    /// The Pod must be rejected.
    pub fn patch(&self, pod: &Value, context: &Context) -> Result<Option<Value>, String> {
        Ok(self
            .inject(pod, context)?
            .map(|injected| json!(json_patch::diff(pod, &injected))))
    }
}
