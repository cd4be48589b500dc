//! Stores the changes of objects, and marks the Pods and Services that each affects.

use super::{Cache, Source, pod_source, service_source, sources, update};
use crate::{
    Object, ObjectKind,
    objects::{EndpointSlice, Meta, Node, Owner, Pod, Service},
};
use ikada_model::ProxyKind;

fn slice_service(namespace: &str, slice: &EndpointSlice) -> Source {
    Source::Service((namespace.to_owned(), slice.service.clone()))
}

fn slice_pods(namespace: &str, slice: &EndpointSlice) -> impl Iterator<Item = Source> {
    slice
        .pods()
        .map(move |(name, _)| Source::Pod((namespace.to_owned(), name.clone())))
}

impl Cache {
    /// Adds or replaces an object.
    pub fn apply(&mut self, object: &Object) {
        let within = object.metadata().namespace.as_deref().unwrap_or_default();
        let name = object.metadata().name.as_deref().unwrap_or_default();
        match object {
            Object::Namespace(meta) => self.set_namespace(name, Some(Meta::read(meta))),
            Object::Node(node) => {
                let node = Node::read(node, &self.settings.node_labels_to_copy);
                self.set_node(name, Some(node));
            }
            Object::Pod(pod) => self.set_pod(within, name, Some(Pod::read(pod))),
            Object::Service(service) => {
                self.set_service(within, name, Some(Service::read(service)))
            }
            Object::EndpointSlice(slice) => {
                self.set_slice(within, name, Some(EndpointSlice::read(slice)))
            }
            Object::ReplicaSet(meta) => self.set_owner(within, "ReplicaSet", name, Owner::of(meta)),
            Object::Job(meta) => self.set_owner(within, "Job", name, Owner::of(meta)),
        }
        self.remove_if_empty(within);
    }

    /// Removes an object. `within` is its namespace, which is empty for a Node or a Namespace.
    pub fn delete(&mut self, kind: ObjectKind, within: &str, name: &str) {
        match kind {
            ObjectKind::Namespace => self.set_namespace(name, None),
            ObjectKind::Node => self.set_node(name, None),
            ObjectKind::Pod => self.set_pod(within, name, None),
            ObjectKind::Service => self.set_service(within, name, None),
            ObjectKind::EndpointSlice => self.set_slice(within, name, None),
            ObjectKind::ReplicaSet => self.set_owner(within, "ReplicaSet", name, None),
            ObjectKind::Job => self.set_owner(within, "Job", name, None),
        }
        self.remove_if_empty(within);
    }

    fn remove_if_empty(&mut self, name: &str) {
        if self
            .namespaces
            .get(name)
            .is_some_and(|namespace| namespace.is_empty())
        {
            self.namespaces.remove(name);
        }
    }

    fn set_namespace(&mut self, name: &str, meta: Option<Meta>) {
        let namespace = self.namespaces.entry(name.to_owned()).or_default();
        if namespace.meta != meta {
            namespace.meta = meta;
            self.dirty.extend(sources(namespace));
        }
        self.remove_if_empty(name);
    }

    fn set_pod(&mut self, within: &str, name: &str, mut pod: Option<Pod>) {
        if let Some(pod) = &mut pod {
            self.shared.share(&mut pod.meta.labels);
            self.shared.share(&mut pod.meta.annotations);
        }
        let namespace = self.namespaces.entry(within.to_owned()).or_default();
        let Some(before) = update(&mut namespace.pods, name, pod) else {
            return;
        };
        self.dirty
            .insert(Source::Pod((within.to_owned(), name.to_owned())));
        for pod in before.iter().chain(namespace.pods.get(name)) {
            let selecting = namespace
                .services
                .values()
                .filter(|service| !service.selector.is_empty() && service.matches(pod, &[]));
            self.dirty.extend(selecting.map(service_source));

            let peers = namespace.peers_of(pod, &self.settings);
            self.dirty.extend(peers.into_iter().map(pod_source));
        }
        for slice in namespace.slices.values() {
            if slice.pods().any(|(pod, _)| pod == name) {
                self.dirty.insert(slice_service(within, slice));
            }
        }
    }

    fn set_service(&mut self, within: &str, name: &str, service: Option<Service>) {
        let namespace = self.namespaces.entry(within.to_owned()).or_default();
        let Some(before) = update(&mut namespace.services, name, service) else {
            return;
        };
        self.dirty
            .insert(Source::Service((within.to_owned(), name.to_owned())));
        for service in before.iter().chain(namespace.services.get(name)) {
            self.dirty
                .extend(namespace.pods_of(service, &self.settings));
        }
        if let Some(before) = before {
            self.follow_selector((within.to_owned(), name.to_owned()), before);
        }
    }

    fn set_slice(&mut self, within: &str, name: &str, slice: Option<EndpointSlice>) {
        let namespace = self.namespaces.entry(within.to_owned()).or_default();
        let Some(before) = update(&mut namespace.slices, name, slice) else {
            return;
        };
        for slice in before.iter().chain(namespace.slices.get(name)) {
            self.dirty.insert(slice_service(within, slice));
            let service = namespace.services.get(&slice.service);
            if service.is_some_and(|service| service.selector.is_empty()) {
                self.dirty.extend(slice_pods(within, slice));
            }
        }
    }

    /// Records the owner of a ReplicaSet or a Job.
    fn set_owner(&mut self, within: &str, kind: &str, name: &str, owner: Option<Owner>) {
        let namespace = self.namespaces.entry(within.to_owned()).or_default();
        let owned = Owner::new(kind, name);
        if update(&mut namespace.owners, &owned, owner).is_some() {
            let pods = namespace
                .pods
                .values()
                .filter(|pod| pod.owner.as_ref() == Some(&owned));
            self.dirty.extend(pods.map(pod_source));
        }
    }

    fn set_node(&mut self, name: &str, node: Option<Node>) {
        let address = self.node_address().map(str::to_owned);
        if update(&mut self.nodes, name, node).is_none() {
            return;
        }
        let has_moved = address.as_deref() != self.node_address();
        for namespace in self.namespaces.values() {
            let pods = namespace.pods.values().filter(|pod| {
                pod.node == name || has_moved && pod.proxy_kind() == Some(ProxyKind::Ingress)
            });
            let services = namespace
                .services
                .values()
                .filter(|service| has_moved && service.zone_proxy_type().is_some());
            self.dirty
                .extend(pods.map(pod_source).chain(services.map(service_source)));
        }
    }
}
