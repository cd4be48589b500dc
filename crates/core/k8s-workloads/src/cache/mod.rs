//! Holds the objects of a cluster and what is derived from them. A change marks the Pods and
//! Services that it affects.

mod switches;
mod updates;

pub use switches::StoredStep;
pub(crate) use switches::SwitchedService;

use crate::{
    ConversionError, Draft, Event, Present, Settings, dataplane, failure_reason,
    membership::{self, Members, Standing},
    meshes::MeshSummaries,
    objects::{EndpointSlice, Meta, Node, Owner, Pod, Service},
    services,
};
use ikada_k8s_annotations::{IGNORE, ZONE_PROXY_TYPE};
use ikada_k8s_resources::join;
use ikada_model::{Key, Kind, Labels, ProxyKind, Resource, labels};
use ikada_world::World;
use k8s_openapi::api::core::v1;
use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    sync::Arc,
};

/// What should be stored under a key.
#[derive(Debug)]
pub enum Target {
    Absent,
    /// The conversion fails, and the last good version still stands for the Pod.
    Keep,
    Present(Box<Present>),
}

/// What has changed since the last [`Cache::take_changes`].
#[derive(Debug, Default)]
pub struct Changes {
    /// The keys whose [`Target`] may differ.
    pub keys: Vec<Key>,
    /// The new warnings.
    pub events: Vec<Event>,
    /// The namespace and the name of each Service for which [`Cache::has_sidecars`] has changed.
    pub services: Vec<(String, String)>,
}

/// A namespace and a name in it.
type Name = (String, String);

/// What resources are derived from. Workloads come last, because they follow from the Dataplanes of
/// Pods.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Source {
    Pod(Name),
    Service(Name),
    Workload(Name),
}

/// The last conversion of a source.
#[derive(Default)]
struct Outcome {
    keys: Vec<Key>,
    events: Vec<Event>,
}

#[derive(Default)]
struct Namespace {
    /// The Namespace itself. Its objects can arrive before it.
    meta: Option<Meta>,
    pods: BTreeMap<String, Pod>,
    services: BTreeMap<String, Service>,
    slices: BTreeMap<String, EndpointSlice>,
    /// The owners of ReplicaSets and Jobs.
    owners: BTreeMap<Owner, Owner>,
    /// The names of the Services that are [`Standing::Bypassed`].
    bypassed: BTreeSet<String>,
    /// Whether each Service was [`Standing::Inside`] with a sidecar at its last conversion.
    is_inside: BTreeMap<String, bool>,
}

impl Namespace {
    fn is_empty(&self) -> bool {
        self.meta.is_none()
            && self.pods.is_empty()
            && self.services.is_empty()
            && self.slices.is_empty()
            && self.owners.is_empty()
    }

    fn slices_of<'a>(&'a self, service: &'a Service) -> impl Iterator<Item = &'a EndpointSlice> {
        self.slices
            .values()
            .filter(move |slice| slice.service == service.meta.name)
    }

    /// The Pods whose conversion may read the Service.
    fn pods_of(&self, service: &Service, settings: &Settings) -> Vec<Source> {
        if service.selector.is_empty() {
            let named = self.slices_of(service).flat_map(|slice| slice.pods());
            let source =
                |name: &String| Source::Pod((service.meta.namespace.clone(), name.clone()));
            return named.map(|(name, _)| source(name)).collect();
        }
        let ignored = &settings.ignored_service_selector_labels;
        let selected = self
            .pods
            .values()
            .filter(|pod| service.matches(pod, ignored));
        selected.map(pod_source).collect()
    }

    /// Whether the Pod gets inbounds for the Service.
    fn selects(&self, service: &Service, pod: &Pod, settings: &Settings) -> bool {
        let is_selected = if service.selector.is_empty() {
            self.slices_of(service)
                .flat_map(|slice| slice.pods())
                .any(|(name, uid)| *name == pod.meta.name && *uid == pod.meta.uid)
        } else {
            service.matches(pod, &settings.ignored_service_selector_labels)
        };
        is_selected && service.kind != "ExternalName" && !IGNORE.is_on(&service.meta.annotations)
    }

    /// If the Pod is a zone proxy, all Pods of its kind.
    fn peers_of(&self, pod: &Pod, settings: &Settings) -> Vec<&Pod> {
        let kind = pod.proxy_kind();
        let is_zone_proxy = matches!(kind, Some(ProxyKind::Ingress | ProxyKind::Egress));
        if !is_zone_proxy || pod.meta.namespace != settings.zone.system_namespace {
            return Vec::new();
        }

        self.pods
            .values()
            .filter(|other| other.proxy_kind() == kind)
            .collect()
    }

    fn owner_of(&self, pod: &Pod) -> Owner {
        let Some(owner) = &pod.owner else {
            return Owner::new("Pod", &pod.meta.name);
        };
        let is_controller = |above: &&Owner| {
            matches!(
                (owner.kind.as_str(), above.kind.as_str()),
                ("ReplicaSet", "Deployment") | ("Job", "CronJob")
            )
        };
        self.owners
            .get(owner)
            .filter(is_controller)
            .unwrap_or(owner)
            .clone()
    }
}

/// Stores or removes a value. If that changes anything, it returns the earlier value.
fn update<K, V>(map: &mut BTreeMap<K::Owned, V>, key: &K, value: Option<V>) -> Option<Option<V>>
where
    K: Ord + ToOwned<Owned: Ord> + ?Sized,
    V: PartialEq,
{
    if map.get(key) == value.as_ref() {
        return None;
    }
    Some(match value {
        Some(value) => map.insert(key.to_owned(), value),
        None => map.remove(key),
    })
}

/// Adds or removes an item, and returns whether that has changed the set.
fn set_member<T: Ord + Clone>(set: &mut BTreeSet<T>, item: &T, is_member: bool) -> bool {
    if is_member {
        set.insert(item.clone())
    } else {
        set.remove(item)
    }
}

/// Lets the replicas of a workload share their labels and annotations.
#[derive(Default)]
struct SharedMaps {
    all: HashSet<Arc<Labels>>,
    /// Unused maps are dropped when there are this many.
    limit: usize,
}

impl SharedMaps {
    fn share(&mut self, map: &mut Arc<Labels>) {
        if let Some(known) = self.all.get(&*map) {
            *map = known.clone();
            return;
        }
        if self.all.len() >= self.limit {
            self.all.retain(|known| Arc::strong_count(known) > 1);
            self.limit = 64 + 2 * self.all.len();
        }
        self.all.insert(map.clone());
    }
}

/// The objects of a cluster, and the resources that follow from them.
#[derive(Default)]
pub struct Cache {
    settings: Settings,
    namespaces: BTreeMap<String, Namespace>,
    nodes: BTreeMap<String, Node>,
    meshes: BTreeMap<Arc<str>, MeshSummaries>,
    /// The Services that a strict mesh calls in plain text, each with that mesh.
    plain_text: BTreeMap<Name, String>,
    /// The same for the ignored Services of a mesh that forbids plain text.
    ignored_plain_text: BTreeMap<Name, String>,
    /// The Services of the mesh that have a Pod with a sidecar.
    with_sidecars: BTreeSet<Name>,
    /// The Services that are between two selectors.
    switches: BTreeMap<Name, switches::SelectorSwitch>,
    last_step_id: u64,
    shared: SharedMaps,
    dirty: BTreeSet<Source>,
    outcomes: BTreeMap<Source, Outcome>,
    /// A failed conversion has no draft. A Service can have the name of a headless Service's
    /// MeshService, and then the first source wins.
    drafts: BTreeMap<(Key, Source), Option<Box<Draft>>>,
    /// The number of each workload's Dataplanes in each mesh.
    workloads: BTreeMap<Name, BTreeMap<Arc<str>, usize>>,
}

/// Whether sidecars take the calls to a Service's ClusterIP, by its stored MeshService. A mesh
/// without MeshServices has the address in a label of the Service's Dataplanes.
fn has_stored_address(world: &World, members: &Members<'_>, (namespace, name): &Name) -> bool {
    let stored = |kind, name: &str| world.find(kind, members.mesh, &join(name, namespace));
    if let Some(service) = stored(Kind::MeshService, name) {
        return service.status.parsed()["vips"][0].is_object();
    }

    let label = format!("{}{name}", labels::CLUSTER_IP_PREFIX);
    let pods = members.with_sidecar.iter();
    pods.filter_map(|pod| stored(Kind::Dataplane, &pod.meta.name))
        .any(|dataplane| dataplane.label(&label).is_some())
}

fn pod_source(pod: &Pod) -> Source {
    Source::Pod((pod.meta.namespace.clone(), pod.meta.name.clone()))
}

fn service_source(service: &Service) -> Source {
    Source::Service((service.meta.namespace.clone(), service.meta.name.clone()))
}

fn sources(namespace: &Namespace) -> impl Iterator<Item = Source> {
    namespace
        .pods
        .values()
        .map(pod_source)
        .chain(namespace.services.values().map(service_source))
}

impl Cache {
    pub fn new(settings: Settings) -> Cache {
        Cache {
            settings,
            ..Cache::default()
        }
    }

    /// The address at which other zones reach a NodePort.
    fn node_address(&self) -> Option<&str> {
        self.nodes.values().find_map(|node| node.address.as_deref())
    }

    /// Repeats the conversions that the changes of objects, and those of the Meshes in `world`,
    /// affect.
    pub fn take_changes(&mut self, world: &World) -> Changes {
        let meshes = world
            .list(Kind::Mesh)
            .filter_map(|mesh| Some((mesh.key.name.clone(), MeshSummaries::of(world, mesh)?)))
            .collect();
        let mut keys = BTreeSet::new();
        let mut events = Vec::new();
        if self.meshes != meshes {
            self.meshes = meshes;
            self.dirty
                .extend(self.namespaces.values().flat_map(sources));
            // A resource can be refused for want of its mesh, or be deleted with it, and still have
            // the same draft.
            keys.extend(self.keys().cloned());
        }
        self.end_needless_switches();
        let services = self.follow_standings(world);
        while let Some(source) = self.dirty.pop_first() {
            let mut outcome = Outcome::default();
            let mut drafts = self.convert(&source, &mut outcome.events);
            let before = self.outcomes.remove(&source).unwrap_or_default();
            events.extend(
                outcome
                    .events
                    .iter()
                    .filter(|event| !before.events.contains(event))
                    .cloned(),
            );
            outcome.keys = drafts.keys().cloned().collect();
            for key in before
                .keys
                .into_iter()
                .chain(outcome.keys.iter().cloned())
                .collect::<BTreeSet<_>>()
            {
                let draft = drafts.remove(&key);
                let place = (key, source.clone());
                let workload = draft
                    .as_ref()
                    .and_then(|draft| workload_of(draft.as_deref()?));
                // The target after a failure depends on the Pod.
                if let Some(draft) = &draft
                    && draft.as_ref().is_none_or(|draft| draft.is_partial)
                {
                    keys.insert(place.0.clone());
                }
                if let Some(earlier) = update(&mut self.drafts, &place, draft) {
                    self.move_dataplane(
                        &place.0.mesh,
                        earlier.flatten().and_then(|earlier| workload_of(&earlier)),
                        workload,
                    );
                    keys.insert(place.0);
                }
            }
            if !outcome.keys.is_empty() || !outcome.events.is_empty() {
                self.outcomes.insert(source, outcome);
            }
        }
        Changes {
            keys: keys.into_iter().collect(),
            events,
            services,
        }
    }

    /// Records the standing of each changed Service, which the conversion of its Pods reads.
    /// Returns those that have got their first sidecar, or lost their last.
    fn follow_standings(&mut self, world: &World) -> Vec<Name> {
        let changed = self.dirty.iter().filter_map(|source| match source {
            Source::Service(name) => Some(name.clone()),
            _ => None,
        });
        let mut changed: Vec<Name> = changed.collect();
        changed.retain(|full| {
            let (within, name) = full;
            let mut standing = Standing::Outside;
            let mut has_sidecars = false;
            let mut is_inside = None;
            let mut plain_text = None;
            let mut ignored_plain_text = None;
            if let Some(namespace) = self.namespaces.get(within)
                && let Some(service) = namespace.services.get(name)
            {
                let mut subject = self.service_subject(namespace, service);
                let members = &mut subject.members;
                // A new leader learns it from the store.
                members.was_inside |= !namespace.is_inside.contains_key(name)
                    && has_stored_address(world, members, full);
                standing = subject.standing();
                let members = &subject.members;
                is_inside = Some(standing == Standing::Inside && !members.with_sidecar.is_empty());
                let gets_plain_text = subject.mesh.is_some_and(|it| members.gets_plain_text(it))
                    && service.zone_proxy_type().is_none();
                plain_text = gets_plain_text.then(|| members.mesh.to_owned());
                ignored_plain_text = subject
                    .mesh
                    .filter(|mesh| members.evades_forbidden_plain_text(*mesh))
                    .map(|_| members.mesh.to_owned());
                has_sidecars =
                    standing != Standing::Outside && !subject.members.with_sidecar.is_empty();
            }
            update(&mut self.plain_text, full, plain_text);
            update(&mut self.ignored_plain_text, full, ignored_plain_text);
            if let Some(namespace) = self.namespaces.get_mut(within) {
                update(&mut namespace.is_inside, name, is_inside);
            }
            if let Some(namespace) = self.namespaces.get_mut(within)
                && set_member(
                    &mut namespace.bypassed,
                    name,
                    standing == Standing::Bypassed,
                )
                && let Some(service) = namespace.services.get(name)
            {
                self.dirty
                    .extend(namespace.pods_of(service, &self.settings));
            }
            set_member(&mut self.with_sidecars, full, has_sidecars)
        });
        changed
    }

    /// The namespace, the name and the mesh of each Service that a strict mesh calls in plain text.
    pub fn plain_text_services(&self) -> impl Iterator<Item = (&str, &str, &str)> {
        let all = self.plain_text.iter();
        all.map(|((namespace, name), mesh)| (namespace.as_str(), name.as_str(), mesh.as_str()))
    }

    /// The same for each Service that `kuma.io/ignore` exempts from a mesh that forbids plain text.
    pub fn ignored_plain_text_services(&self) -> impl Iterator<Item = (&str, &str, &str)> {
        let all = self.ignored_plain_text.iter();
        all.map(|((namespace, name), mesh)| (namespace.as_str(), name.as_str(), mesh.as_str()))
    }

    /// Whether a Service is in the mesh and has a Pod with a sidecar, as of the last
    /// [`Cache::take_changes`].
    pub fn has_sidecars(&self, namespace: &str, service: &str) -> bool {
        self.with_sidecars
            .contains(&(namespace.to_owned(), service.to_owned()))
    }

    /// Counts a Dataplane for another workload.
    fn move_dataplane(&mut self, mesh: &Arc<str>, from: Option<Name>, to: Option<Name>) {
        if from == to {
            return;
        }
        for (workload, step) in [(from, -1), (to, 1)] {
            let Some(workload) = workload else { continue };
            let meshes = self.workloads.entry(workload.clone()).or_default();
            let count = meshes.entry(mesh.clone()).or_default();
            *count = count.saturating_add_signed(step);
            meshes.retain(|_, count| *count > 0);
            if meshes.is_empty() {
                self.workloads.remove(&workload);
            }
            self.dirty.insert(Source::Workload(workload));
        }
    }

    fn convert(
        &self,
        source: &Source,
        events: &mut Vec<Event>,
    ) -> BTreeMap<Key, Option<Box<Draft>>> {
        let (Source::Pod(full) | Source::Service(full) | Source::Workload(full)) = source;
        let Some(namespace) = self.namespaces.get(&full.0) else {
            return BTreeMap::new();
        };
        let drafts = match source {
            Source::Pod((_, name)) => {
                let Some((pod, kind)) = namespace
                    .pods
                    .get(name)
                    .and_then(|pod| Some((pod, pod.proxy_kind()?)))
                else {
                    return BTreeMap::new();
                };
                let mut subject = self.pod_subject(namespace, pod, Vec::new());
                // Sidecars must leave an egress while it still drains.
                if kind == ProxyKind::Egress
                    && pod.is_terminating
                    && !subject.ready_peers.is_empty()
                {
                    return BTreeMap::new();
                }

                for service in namespace.services.values() {
                    let published = self.published(service);
                    if let Some(switched) = self.switched(service, pod) {
                        subject.services.push(switched.service);
                        subject.switched.push(switched);
                    } else if namespace.selects(published, pod, &self.settings)
                        && !self.is_misplaced(published)
                    {
                        subject.services.push(published);
                    }
                }
                match subject.convert(kind, events) {
                    Ok(draft) => vec![draft],
                    Err(error) => {
                        events.push(Event {
                            object: pod.meta.reference("Pod"),
                            reason: failure_reason(kind.resource()),
                            message: error.to_string(),
                        });

                        subject.skips_annotations = true;
                        let mut partial = subject.convert(kind, &mut Vec::new()).ok();
                        if let Some(draft) = &mut partial {
                            draft.is_partial = true;
                        }
                        let key = Key::new(kind.resource(), subject.mesh, &join(name, &full.0));
                        return BTreeMap::from([(key, partial.map(Box::new))]);
                    }
                }
            }
            Source::Service((_, name)) => match namespace.services.get(name) {
                Some(service) if self.is_misplaced(service) => {
                    let system = &self.settings.zone.system_namespace;
                    let message = format!(
                        "the mesh ignores this Service: only one in the namespace {system} can \
                         have the label {ZONE_PROXY_TYPE}"
                    );
                    events.push(Event {
                        object: service.meta.reference("Service"),
                        reason: "ZoneProxyOutsideSystemNamespace",
                        message,
                    });
                    Vec::new()
                }
                Some(service) => self
                    .service_subject(namespace, self.published(service))
                    .convert(events),
                None => Vec::new(),
            },
            Source::Workload(workload) => {
                let meshes = self
                    .workloads
                    .get(workload)
                    .into_iter()
                    .flat_map(|meshes| meshes.keys())
                    .map(|mesh| &**mesh);
                Vec::from_iter(Draft::workload(&workload.0, &workload.1, meshes))
            }
        };
        drafts
            .into_iter()
            .map(|draft| (draft.key.clone(), Some(Box::new(draft))))
            .collect()
    }

    /// Whether it asks for a zone proxy outside the system namespace. Such a proxy would get the
    /// traffic of all namespaces.
    fn is_misplaced(&self, service: &Service) -> bool {
        service.zone_proxy_type().is_some()
            && service.meta.namespace != self.settings.zone.system_namespace
    }

    fn pod_subject<'a>(
        &'a self,
        namespace: &'a Namespace,
        pod: &'a Pod,
        services: Vec<&'a Service>,
    ) -> dataplane::Subject<'a> {
        let mesh = membership::mesh_of(namespace.meta.as_ref(), &pod.meta);
        let mut ready_peers = namespace.peers_of(pod, &self.settings);
        ready_peers.retain(|peer| !peer.is_unready && !peer.is_terminating);

        dataplane::Subject {
            ready_peers,
            skips_annotations: false,
            settings: &self.settings,
            pod,
            services,
            switched: Vec::new(),
            bypassed: &namespace.bypassed,
            owner: namespace.owner_of(pod),
            node_labels: self.nodes.get(&pod.node).map(|node| &node.labels),
            node_address: self.node_address(),
            mesh,
            mode: self.meshes.get(mesh).map(|mesh| mesh.general.mode),
            is_ikada: self.meshes.get(mesh).is_some_and(|it| it.general.is_ikada),
        }
    }

    fn service_subject<'a>(
        &'a self,
        namespace: &'a Namespace,
        service: &'a Service,
    ) -> services::Subject<'a> {
        let mut slices = Vec::from_iter(namespace.slices_of(service));
        slices.sort_by_key(|slice| slice.is_ipv6);
        let mut members = Members::of(service, &slices, namespace.meta.as_ref(), &namespace.pods);
        let meta = &service.meta;
        members.was_inside = namespace.is_inside.get(&meta.name) == Some(&true);
        members.is_of_system = meta.namespace == self.settings.zone.system_namespace;
        services::Subject {
            settings: &self.settings,
            service,
            slices,
            node_address: self.node_address(),
            mesh: self
                .meshes
                .get(members.mesh)
                .map(|it| it.in_namespace(&meta.namespace)),
            members,
        }
    }

    /// What should be stored under a key, as of the last [`Cache::take_changes`].
    pub fn get(&self, key: &Key, world: &World) -> Target {
        let first = self
            .drafts
            .range((key.clone(), Source::Pod(Name::default()))..)
            .next();
        let Some(((_, source), draft)) = first.filter(|((first, _), _)| first == key) else {
            return Target::Absent;
        };
        let stored = world.get(key).map(|stored| &**stored);
        let is_stale = stored.is_some_and(|stored| self.is_stale(source, stored));
        let zone = &self.settings.zone;
        let complete = draft.as_ref().filter(|draft| !draft.is_partial);
        let present = complete.map(|draft| draft.over(zone, stored));

        // A Pod with an invalid annotation still follows its readiness and its Services. Once that
        // is stored, the next call returns the failure.
        let has_failed = present.as_ref().is_none_or(|it| it.wanted.is_err());
        if has_failed
            && !is_stale
            && key.kind == Kind::Dataplane
            && let Some((draft, stored)) = draft.as_ref().zip(stored)
        {
            let kept = draft
                .with_annotated_parts_of(stored)
                .over(zone, Some(stored));
            if kept.wanted.as_ref().is_ok_and(|it| !it.is_stored(world)) {
                return Target::Present(Box::new(kept));
            }
        }

        match present {
            Some(present) => Target::Present(Box::new(Present {
                is_stale,
                ..present
            })),
            None if is_stale => Target::Absent,
            None => Target::Keep,
        }
    }

    /// Whether a stored proxy would draw traffic to a Pod that is going away, or to an address that
    /// its Pod does not have.
    fn is_stale(&self, source: &Source, stored: &Resource) -> bool {
        let Source::Pod((namespace, name)) = source else {
            return false;
        };
        self.namespaces
            .get(namespace)
            .and_then(|namespace| namespace.pods.get(name))
            .zip(stored.kubernetes_uid())
            .is_some_and(|(pod, uid)| {
                pod.is_terminating
                    || uid != pod.meta.uid
                    || stored.spec.parsed()["networking"]["address"] != pod.address.as_str()
            })
    }

    /// The keys that follow from an object.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        self.drafts.keys().map(|(key, _)| key)
    }

    /// Converts a Pod as if these were its Services, in this order.
    pub fn convert_pod(
        &self,
        kind: ProxyKind,
        pod: &v1::Pod,
        services: &[v1::Service],
    ) -> Result<Draft, ConversionError> {
        let pod = Pod::read(pod);
        let services = Vec::from_iter(services.iter().map(Service::read));
        let empty = Namespace::default();
        let subject = self.pod_subject(
            self.namespaces.get(&pod.meta.namespace).unwrap_or(&empty),
            &pod,
            services.iter().collect(),
        );
        subject.convert(kind, &mut Vec::new())
    }

    /// The kind and the name of what stands for a Pod that has no Service.
    pub fn owner_of(&self, pod: &v1::Pod) -> Owner {
        let pod = Pod::read(pod);
        self.namespaces
            .get(&pod.meta.namespace)
            .unwrap_or(&Namespace::default())
            .owner_of(&pod)
    }
}

fn workload_of(draft: &Draft) -> Option<Name> {
    draft
        .labels
        .get(labels::WORKLOAD)
        .filter(|_| draft.key.kind == Kind::Dataplane)
        .map(|name| (draft.namespace.clone(), name.clone()))
}
