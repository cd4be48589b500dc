//! Keeps what is needed to find the Pods that lack their sidecar, or have another one than they
//! would get now.

use crate::object::ObjectId;
use ikada_api_types::kubernetes::PodProblem;
use ikada_k8s_inject::{Context, Drift, Injector, RunningPod, redirect_config};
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
}

fn set<T>(map: &mut BTreeMap<String, T>, name: &str, value: Option<T>) {
    match value {
        Some(value) => map.insert(name.to_owned(), value),
        None => map.remove(name),
    };
}

/// Each setter takes `None` for an object that was deleted.
impl Sidecars {
    pub fn set_pod(&mut self, id: &ObjectId, pod: Option<&Pod>) {
        let pods = self.pods.entry(id.namespace.clone()).or_default();
        set(pods, &id.name, pod.and_then(RunningPod::of).map(Arc::new));
        if pods.is_empty() {
            self.pods.remove(&id.namespace);
        }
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
