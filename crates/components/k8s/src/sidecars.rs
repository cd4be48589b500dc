//! Keeps what is needed to find the Pods that lack their sidecar, or have another one than they
//! would get now.

use crate::object::ObjectId;
use ikada_api_types::kubernetes::PodProblem;
use ikada_k8s_inject::{Context, Drift, Injector, RunningPod, redirect_config};
use ikada_k8s_resources::{CONTROL_PLANE_URL, PROXY_CONTAINERS};
use k8s_openapi::{
    api::core::v1::{ConfigMap, Pod},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use serde_json::Value;
use std::{collections::BTreeMap, sync::Arc};

#[derive(Clone, Default)]
pub struct Sidecars {
    namespaces: BTreeMap<String, Arc<ObjectMeta>>,
    patches: BTreeMap<String, Value>,
    redirect_config: Option<String>,
    /// By namespace and name. A report works on a copy, so that the source does not wait for it.
    pods: BTreeMap<String, BTreeMap<String, Arc<RunningPod>>>,
    /// Those of the Pods that run a proxy.
    proxies: BTreeMap<String, BTreeMap<String, Arc<Proxy>>>,
}

/// A sidecar, a gateway or a zone proxy.
pub struct Proxy {
    pub namespace: String,
    pub pod: String,
    /// The Pod's controller, such as `deployment/web`.
    pub workload: String,
    /// The URL that it dials.
    pub control_plane: String,
    pub has_address: bool,
}

impl Proxy {
    fn of(pod: &Pod, running: &RunningPod) -> Option<Proxy> {
        let spec = pod.spec.as_ref()?;
        let containers = spec.init_containers.iter().flatten();
        let url = containers
            .chain(&spec.containers)
            .filter(|container| PROXY_CONTAINERS.contains(&container.name.as_str()))
            .flat_map(|container| container.env.iter().flatten())
            .find(|variable| variable.name == CONTROL_PLANE_URL)?;
        let status = pod.status.as_ref();
        Some(Proxy {
            namespace: running.namespace.clone(),
            pod: running.name.clone(),
            workload: running.workload.clone(),
            control_plane: url.value.clone()?,
            has_address: status.is_some_and(|status| status.pod_ip.is_some()),
        })
    }
}

fn set<T>(map: &mut BTreeMap<String, T>, name: &str, value: Option<T>) {
    match value {
        Some(value) => map.insert(name.to_owned(), value),
        None => map.remove(name),
    };
}

fn set_in_namespace<T>(
    map: &mut BTreeMap<String, BTreeMap<String, T>>,
    id: &ObjectId,
    value: Option<T>,
) {
    let by_name = map.entry(id.namespace.clone()).or_default();
    set(by_name, &id.name, value);
    if by_name.is_empty() {
        map.remove(&id.namespace);
    }
}

/// Each setter takes `None` for an object that was deleted.
impl Sidecars {
    pub fn set_pod(&mut self, id: &ObjectId, pod: Option<&Pod>) {
        let running = pod.and_then(RunningPod::of);
        let proxy = pod
            .zip(running.as_ref())
            .and_then(|(pod, running)| Proxy::of(pod, running));
        set_in_namespace(&mut self.proxies, id, proxy.map(Arc::new));
        set_in_namespace(&mut self.pods, id, running.map(Arc::new));
    }

    pub fn proxies(&self) -> Vec<Arc<Proxy>> {
        let by_namespace = self.proxies.values();
        by_namespace.flat_map(BTreeMap::values).cloned().collect()
    }

    pub fn proxies_in(&self, namespace: &str) -> impl Iterator<Item = &Arc<Proxy>> {
        let of_namespace = self.proxies.get(namespace).into_iter();
        of_namespace.flat_map(BTreeMap::values)
    }

    pub fn set_namespace(&mut self, name: &str, namespace: Option<&ObjectMeta>) {
        set(&mut self.namespaces, name, namespace.cloned().map(Arc::new));
    }

    pub fn set_patch(&mut self, name: &str, patch: Option<&Value>) {
        set(
            &mut self.patches,
            name,
            patch.map(|patch| patch["spec"].clone()),
        );
    }

    pub fn set_config_map(&mut self, config_map: Option<ConfigMap>) {
        self.redirect_config = config_map.and_then(redirect_config);
    }

    pub fn problems(self, injector: &Injector) -> Vec<PodProblem> {
        let mut context = Context {
            patches: self.patches,
            redirect_config: self.redirect_config,
            ..Context::default()
        };
        let mut problems = Vec::new();
        for (name, pods) in &self.pods {
            let Some(namespace) = self.namespaces.get(name) else {
                continue;
            };
            context.namespace = ObjectMeta::clone(namespace);
            for pod in pods.values() {
                let outdated = match injector.audit(pod, &context) {
                    None => continue,
                    Some(Drift::Missing) => None,
                    Some(Drift::Outdated(why)) => Some(why),
                };
                problems.push(PodProblem {
                    namespace: name.clone(),
                    workload: pod.workload.clone(),
                    pod: pod.name.clone(),
                    outdated,
                });
            }
        }
        problems
    }
}
