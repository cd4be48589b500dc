//! The source of Pods and Services, and of what their conversion reads.

use super::{Present, Source, Target, switches};
use crate::{
    Runtime,
    api::{CONFIG_MAPS, ENDPOINT_SLICES, JOBS, NAMESPACES, NODES, PODS, REPLICA_SETS, SERVICES},
    guard::REPLACES_CLUSTER,
    leader::Leader,
    object::{CONTAINER_PATCHES, ObjectId, Reference},
    watch::Watch,
};
use futures::future::BoxFuture;
use ikada_api_types::kubernetes::PlainTextService;
use ikada_k8s_annotations::{
    IGNORE, INJECTION, SERVICE_UPSTREAM, StringMap, gateway_kind, values::GatewayKind,
};
use ikada_k8s_workloads::{
    self as workloads, Cache, DecodeError, Object, ObjectKind, ObjectRef, StoredStep, decode,
};
use ikada_model::{Key, Labels, Resource};
use ikada_world::World;
use k8s_openapi::{api::core::v1::Service, apimachinery::pkg::apis::meta::v1::ObjectMeta};
use serde_json::{Value, json};
use std::{
    collections::{BTreeSet, HashSet},
    sync::Arc,
};
use tokio::task::JoinSet;

/// So many tasks poll the nodes for the steps of switching Services. Later steps share the next.
const MAX_STEP_WAITS: usize = 8;

pub fn watches(runtime: &Runtime) -> Vec<Watch> {
    let in_system = |collection| Watch {
        namespace: runtime.settings.system_namespace.clone(),
        ..Watch::all(collection)
    };
    let config_map = runtime.injection.config_map().map(|name| Watch {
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
    /// The Services that get [`SERVICE_UPSTREAM`] when their namespace is injected, or one of their
    /// Pods has a sidecar.
    unannotated: BTreeSet<ObjectId>,
    step_waits: JoinSet<Vec<StoredStep>>,
}

/// A value that the user has set stays.
fn lacks_service_upstream(service: &Service) -> bool {
    let annotations = &service.metadata.annotations;
    let kind = service.spec.as_ref().and_then(|spec| spec.type_.as_deref());
    let is_exempt = IGNORE.is_on(annotations)
        || gateway_kind(annotations) == Some(GatewayKind::Builtin)
        || kind == Some("ExternalName");
    !is_exempt
        && !SERVICE_UPSTREAM
            .iter()
            .any(|annotation| annotation.is_set(annotations))
}

fn plain_text_service((namespace, name, mesh): (&str, &str, &str)) -> PlainTextService {
    PlainTextService {
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        mesh: mesh.to_owned(),
    }
}

fn service_upstream_patch() -> Value {
    let mut annotations = Labels::new();
    for annotation in SERVICE_UPSTREAM {
        annotation.set(&mut annotations, true);
    }
    json!({"metadata": {"annotations": annotations}})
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
        let settings = leader.runtime.settings.clone();
        let cache = Cache::new(workloads::Settings {
            zone: leader.zone.clone(),
            workload_labels: settings.workload_labels,
            node_labels_to_copy: settings.node_labels_to_copy,
            ignored_service_selector_labels: settings.ignored_service_selector_labels,
            inbound_tags_disabled: settings.inbound_tags_disabled,
            kumas_service: settings
                .takeover
                .filter(|takeover| takeover.is_url(&settings.control_plane_url))
                .map(|takeover| takeover.service),
        });
        Pods {
            leader,
            cache,
            injected_namespaces: HashSet::new(),
            unannotated: BTreeSet::new(),
            step_waits: JoinSet::new(),
        }
    }

    fn annotate(&self, service: &ObjectId) {
        let is_wanted = self.unannotated.contains(service)
            && (self.injected_namespaces.contains(&service.namespace)
                || self.cache.has_sidecars(&service.namespace, &service.name));
        let patch = is_wanted.then(service_upstream_patch);
        self.leader.mirror.patch(service, patch);
    }

    fn set_service(&mut self, id: &ObjectId, service: Option<&Service>) {
        if service.is_some_and(lacks_service_upstream) {
            self.unannotated.insert(id.clone());
        } else {
            self.unannotated.remove(id);
        }
        self.annotate(id);
    }

    fn set_namespace(&mut self, name: &str, namespace: Option<&ObjectMeta>) {
        self.leader.sidecars.lock().set_namespace(name, namespace);
        let is_changed = if namespace.is_some_and(|namespace| INJECTION.is_on(&namespace.labels)) {
            self.injected_namespaces.insert(name.to_owned())
        } else {
            self.injected_namespaces.remove(name)
        };
        if is_changed {
            self.unannotated
                .iter()
                .filter(|service| service.namespace == name)
                .for_each(|service| self.annotate(service));
        }
        if name == self.leader.zone.system_namespace {
            let replaces = namespace
                .and_then(|namespace| namespace.annotations.value(REPLACES_CLUSTER))
                .map(str::to_owned);
            self.leader
                .guard
                .send_modify(|guard| guard.replaces = replaces);
        }
    }

    fn try_apply(&mut self, id: &ObjectId, json: &Value) -> Result<(), DecodeError> {
        if let Some(kind) = ObjectKind::from_name(id.collection.kind) {
            let object = Object::decode(kind, json)?;
            match &object {
                Object::Namespace(namespace) => self.set_namespace(&id.name, Some(namespace)),
                Object::Pod(pod) => self.leader.sidecars.lock().set_pod(id, Some(pod)),
                Object::Service(service) => self.set_service(id, Some(service)),
                _ => {}
            }
            self.cache.apply(&object);
        } else if id.collection == CONTAINER_PATCHES {
            self.leader.sidecars.lock().set_patch(&id.name, Some(json));
        } else if id.collection == CONFIG_MAPS {
            let config_map = decode(json)?;
            self.leader.sidecars.lock().set_config_map(Some(config_map));
        }
        Ok(())
    }
}

impl Source for Pods {
    fn has_policies(&self) -> bool {
        false
    }

    fn apply(&mut self, id: &ObjectId, object: Value) {
        if let Err(error) = self.try_apply(id, &object) {
            tracing::warn!(
                kind = id.collection.kind,
                namespace = id.namespace,
                name = id.name,
                %error,
                "Kubernetes object cannot be decoded; its update is ignored"
            );
        }
    }

    fn delete(&mut self, id: &ObjectId) {
        match id.collection {
            NAMESPACES => self.set_namespace(&id.name, None),
            PODS => self.leader.sidecars.lock().set_pod(id, None),
            SERVICES => self.set_service(id, None),
            CONTAINER_PATCHES => self.leader.sidecars.lock().set_patch(&id.name, None),
            CONFIG_MAPS => self.leader.sidecars.lock().set_config_map(None),
            _ => {}
        }
        if let Some(kind) = ObjectKind::from_name(id.collection.kind) {
            self.cache.delete(kind, &id.namespace, &id.name);
        }
    }

    fn take_affected(&mut self, world: &World) -> Vec<Key> {
        let changes = self.cache.take_changes(world);
        let plain_text = self.cache.plain_text_services();
        *self.leader.plain_text.lock() = plain_text.map(plain_text_service).collect();
        let ignored = self.cache.ignored_plain_text_services();
        *self.leader.ignored_plain_text.lock() = ignored.map(plain_text_service).collect();

        for event in changes.events {
            self.leader
                .events
                .warn(&reference(event.object), event.reason, &event.message);
        }
        for (namespace, name) in changes.services {
            self.annotate(&ObjectId {
                collection: SERVICES,
                namespace,
                name,
            });
        }
        changes.keys
    }

    fn on_stored(&mut self) {
        if self.step_waits.len() >= MAX_STEP_WAITS {
            return;
        }
        let steps = self.cache.take_stored_steps();
        if steps.is_empty() {
            return;
        }

        let runtime = self.leader.runtime.clone();
        self.step_waits.spawn(async move {
            switches::wait_for_proxies(&*runtime.store, &runtime.rollouts, &steps).await;
            steps
        });
    }

    fn next_step(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if self.cache.has_changes() {
                return;
            }
            let Some(steps) = self.step_waits.join_next().await else {
                return std::future::pending().await;
            };
            for step in steps.unwrap_or_default() {
                tracing::debug!(service = %step.mesh_service.name, "a selector's switch goes on");
                self.cache.finish_step(&step);
            }
        })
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
