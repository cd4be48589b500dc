//! The source of Pods and Services, and of what their conversion reads.

use super::{Present, Source, Target};
use crate::{
    Runtime,
    api::{CONFIG_MAPS, ENDPOINT_SLICES, JOBS, NAMESPACES, NODES, PODS, REPLICA_SETS, SERVICES},
    guard::REPLACES_CLUSTER,
    leader::Leader,
    object::{CONTAINER_PATCHES, ObjectId, Reference},
    watch::Watch,
};
use ikada_k8s_workloads::{self as workloads, Cache, ObjectRef};
use ikada_model::{Key, Resource};
use ikada_world::World;
use serde_json::{Value, json};
use std::{
    collections::{BTreeSet, HashSet},
    sync::Arc,
};

/// With these annotations an ingress controller calls a Service's ClusterIP, which its sidecar
/// knows, and not the Pods.
const SERVICE_UPSTREAM: [&str; 2] = [
    "ingress.kubernetes.io/service-upstream",
    "nginx.ingress.kubernetes.io/service-upstream",
];

pub fn watches(runtime: &Runtime) -> Vec<Watch> {
    let in_system = |collection| Watch {
        namespace: runtime.settings.system_namespace.clone(),
        ..Watch::all(collection)
    };
    let config_map =
        runtime.effective["runtime"]["kubernetes"]["injector"]["transparentProxyConfigMap"]
            .as_str()
            .filter(|name| !name.is_empty());
    let config_map = config_map.map(|name| Watch {
        fields: format!("metadata.name={name}"),
        ..in_system(CONFIG_MAPS)
    });
    [
        NAMESPACES,
        NODES,
        PODS,
        SERVICES,
        ENDPOINT_SLICES,
        REPLICA_SETS,
        JOBS,
    ]
    .map(Watch::all)
    .into_iter()
    .chain([in_system(CONTAINER_PATCHES)])
    .chain(config_map)
    .collect()
}

pub struct Pods {
    leader: Arc<Leader>,
    cache: Cache,
    injected_namespaces: HashSet<String>,
    /// The Services that get [`SERVICE_UPSTREAM`] when their namespace is injected.
    unannotated: BTreeSet<ObjectId>,
}

fn is_on(switch: &Value) -> bool {
    matches!(switch.as_str(), Some("enabled" | "true" | "yes"))
}

/// A value that the user has set stays.
fn lacks_service_upstream(service: &Value) -> bool {
    let annotations = &service["metadata"]["annotations"];
    let is_exempt = is_on(&annotations["kuma.io/ignore"])
        || annotations["kuma.io/gateway"] == "builtin"
        || service["spec"]["type"] == "ExternalName";
    !is_exempt
        && SERVICE_UPSTREAM
            .iter()
            .all(|key| annotations.get(key).is_none())
}

fn reference(
    ObjectRef {
        kind,
        namespace,
        name,
        uid,
    }: ObjectRef,
) -> Reference {
    Reference {
        id: ObjectId {
            collection: if kind == PODS.kind { PODS } else { SERVICES },
            namespace,
            name,
        },
        uid,
    }
}

impl Pods {
    pub fn new(leader: Arc<Leader>) -> Self {
        let cache = Cache::new(workloads::Settings::read(
            leader.zone.clone(),
            &leader.runtime.effective,
        ));
        Pods {
            leader,
            cache,
            injected_namespaces: HashSet::new(),
            unannotated: BTreeSet::new(),
        }
    }

    fn annotate(&self, service: &ObjectId) {
        let is_wanted = self.unannotated.contains(service)
            && self.injected_namespaces.contains(&service.namespace);
        let patch = is_wanted.then(|| json!({
            "metadata": {"annotations": {SERVICE_UPSTREAM[0]: "true", SERVICE_UPSTREAM[1]: "true"}},
        }));
        self.leader.mirror.patch(service, patch);
    }

    /// `object` is null if it was deleted.
    fn observe(&mut self, id: &ObjectId, object: &Value) {
        self.leader.sidecars.lock().observe(id, object);
        if id.collection == SERVICES {
            match !object.is_null() && lacks_service_upstream(object) {
                true => self.unannotated.insert(id.clone()),
                false => self.unannotated.remove(id),
            };
            self.annotate(id);
        } else if id.collection == NAMESPACES {
            let is_changed = match is_on(&object["metadata"]["labels"]["kuma.io/sidecar-injection"])
            {
                true => self.injected_namespaces.insert(id.name.clone()),
                false => self.injected_namespaces.remove(&id.name),
            };
            if is_changed {
                self.unannotated
                    .iter()
                    .filter(|service| service.namespace == id.name)
                    .for_each(|service| self.annotate(service));
            }
            if id.name == self.leader.zone.system_namespace {
                let replaces = object["metadata"]["annotations"][REPLACES_CLUSTER]
                    .as_str()
                    .map(str::to_owned);
                self.leader
                    .guard
                    .send_modify(|guard| guard.replaces = replaces);
            }
        }
    }
}

impl Source for Pods {
    fn has_policies(&self) -> bool {
        false
    }

    fn apply(&mut self, id: &ObjectId, object: Value) {
        self.observe(id, &object);
        self.cache.apply(id.collection.kind, &object);
    }

    fn delete(&mut self, id: &ObjectId) {
        self.observe(id, &Value::Null);
        self.cache.delete(
            id.collection.kind,
            &json!({"metadata": {"namespace": id.namespace, "name": id.name}}),
        );
    }

    fn take_affected(&mut self, world: &World) -> Vec<Key> {
        let changes = self.cache.take_changes(world);
        for event in changes.events {
            self.leader
                .events
                .warn(&reference(event.object), event.reason, &event.message);
        }
        changes.keys
    }

    fn keys(&self) -> Vec<Key> {
        self.cache.keys().cloned().collect()
    }

    fn owns(&self, stored: &Resource) -> bool {
        workloads::is_derived(stored)
    }

    fn target(&self, key: &Key, world: &World) -> Target {
        match self.cache.get(key, world) {
            workloads::Target::Absent => Target::Absent,
            workloads::Target::Keep => Target::Keep,
            workloads::Target::Present(present) => {
                let workloads::Present {
                    wanted,
                    status,
                    owner,
                    is_stale,
                } = *present;
                let reason = workloads::failure_reason(key.kind);
                Target::Present(Box::new(Present {
                    wanted,
                    status,
                    object: owner.map(reference),
                    reason,
                    is_stale,
                }))
            }
        }
    }
}
