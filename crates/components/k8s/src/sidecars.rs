//! Keeps what is needed to find the Pods that lack their sidecar, or have another one than they
//! would get now.

use crate::{
    api::{CONFIG_MAPS, NAMESPACES, PODS},
    object::{CONTAINER_PATCHES, ObjectId},
};
use ikada_api_types::kubernetes::PodProblem;
use ikada_k8s_inject::{Context, Drift, Injector, RunningPod};
use serde_json::{Value, json};
use std::{collections::BTreeMap, sync::Arc};

#[derive(Clone, Default)]
pub struct Sidecars {
    namespaces: BTreeMap<String, Arc<Value>>,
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

impl Sidecars {
    /// `object` is null if it was deleted.
    pub fn observe(&mut self, id: &ObjectId, object: &Value) {
        let object = Some(object).filter(|object| !object.is_null());
        if id.collection == PODS {
            let pods = self.pods.entry(id.namespace.clone()).or_default();
            set(
                pods,
                &id.name,
                object.and_then(RunningPod::of).map(Arc::new),
            );
            if pods.is_empty() {
                self.pods.remove(&id.namespace);
            }
        } else if id.collection == NAMESPACES {
            set(
                &mut self.namespaces,
                &id.name,
                object.map(|namespace| Arc::new(json!({"metadata": namespace["metadata"]}))),
            );
        } else if id.collection == CONTAINER_PATCHES {
            set(
                &mut self.patches,
                &id.name,
                object.map(|patch| patch["spec"].clone()),
            );
        } else if id.collection == CONFIG_MAPS {
            self.redirect_config = object
                .and_then(|map| map["data"]["config.yaml"].as_str())
                .map(str::to_owned);
        }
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
            context.namespace = Value::clone(namespace);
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
