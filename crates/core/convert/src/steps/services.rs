//! Writes a MeshService for each `kuma.io/service`, and for each subset of one that is called.
//!
//! The generated MeshServices would not do. They lack the port of `NAME.mesh`, and they know
//! no subsets. A `kuma.io/service` spans all zones, so under a global its
//! successor is a MeshMultiZoneService.

use super::{
    Condition, Place,
    labels::ServiceLabels,
    planner::{Planner, dns_label, free_name, items_mut, proxies},
};
use ikada_model::{
    BackendRef, Dataplane, Key, Kind, Labels, Mesh, Resource, Tags,
    dataplane::Inbound,
    labels::{DISPLAY_NAME, ENV, MESH, TAG_SERVICE},
    mesh::MeshServicesMode,
};
use ikada_policy::{
    select::{labels_match, tags_match},
    spec::tags_of,
};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// Every new service has its mesh in this label.
pub(super) const MESH_LABEL: &str = "converted/mesh";
/// A service and its subsets have their `kuma.io/service` in this label.
pub(super) const SERVICE_LABEL: &str = "converted/service";
/// This label says whether it is a subset.
pub(super) const SUBSET_LABEL: &str = "converted/subset";
/// A whole service has its DNS name, without the domain, in this label.
pub(super) const HOST_LABEL: &str = "converted/host";
pub(super) const ROUTES: [Kind; 2] = [Kind::MeshHTTPRoute, Kind::MeshTCPRoute];
/// The port of an inbound that stands for a workload without ports.
const NO_PORT: u32 = 49151;

/// The successor of one destination.
struct Service {
    name: String,
    port: u32,
}

pub(super) struct Services {
    /// The kind that clients call.
    pub(super) kind: Kind,
    by_tags: BTreeMap<Tags, Service>,
    /// The spec with which each MeshService selects by labels.
    finals: Vec<(Key, Value)>,
}

impl Services {
    /// A token proves the service tag. It must prove the workload only once `mtls` is gone, so
    /// until then another service's proxy could join by that label.
    pub(super) fn select_by_labels(&self, planner: &mut Planner<'_>) {
        let mesh = planner
            .world
            .mesh(planner.mesh_name)
            .and_then(|it| it.view::<Mesh>());
        if !mesh.is_some_and(Mesh::mtls_enabled) {
            planner.set_specs(&self.finals);
            planner.commit("Make the MeshServices select by labels");
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_tags.is_empty()
    }

    /// The `backendRef` that replaces these tags.
    pub(super) fn backend(&self, tags: &Tags) -> Option<Value> {
        let Service { name, port } = self.by_tags.get(tags)?;
        Some(json!({"kind": self.kind.name(), "labels": {DISPLAY_NAME: name}, "port": port}))
    }

    /// A reference to the new services with a label.
    pub(super) fn with_label(&self, label: &str, value: &str) -> Value {
        json!({"kind": self.kind.name(), "labels": {label: value}})
    }
}

/// Visits the backends and mirrors of a route.
pub(super) fn visit_backends(spec: &mut Value, mut visit: impl FnMut(&mut Value)) {
    for item in items_mut(spec, "/to") {
        for rule in items_mut(item, "/rules") {
            items_mut(rule, "/default/backendRefs")
                .iter_mut()
                .for_each(&mut visit);
            for filter in items_mut(rule, "/default/filters") {
                filter
                    .pointer_mut("/requestMirror/backendRef")
                    .into_iter()
                    .for_each(&mut visit);
            }
        }
    }
}

/// The tags of a backend, unless it is a resource.
pub(super) fn tags_of_backend(backend: &Value) -> Option<Tags> {
    let backend = BackendRef::deserialize(backend)
        .ok()
        .filter(|it| !it.is_real())?;
    tags_of(&backend.target_ref).filter(|_| !backend.target_ref.name.is_empty())
}

/// Every destination that is known by tags, with a resource that names it.
fn destinations(planner: &Planner<'_>) -> BTreeMap<Tags, Key> {
    let has_host_names = planner.mesh.mesh_services.mode != MeshServicesMode::Exclusive;
    let mut all = BTreeMap::new();
    for (proxy, spec) in proxies(&planner.world) {
        let inbounds = spec.networking.inbound.iter();
        let served = inbounds.filter(|it| has_host_names && it.port != NO_PORT);
        for service in served.filter_map(Inbound::service) {
            let tags = Tags::from([(TAG_SERVICE.to_owned(), service.to_owned())]);
            all.insert(tags, proxy.key.clone());
        }
        for outbound in spec
            .networking
            .outbound
            .iter()
            .filter(|it| it.backend_ref.is_none())
        {
            all.insert(Tags::clone(&outbound.tags), proxy.key.clone());
        }
    }
    for route in ROUTES.into_iter().flat_map(|kind| planner.world.list(kind)) {
        visit_backends(&mut route.spec.parsed(), |backend| {
            all.extend(tags_of_backend(backend).map(|tags| (tags, route.key.clone())));
        });
    }
    all
}

type Instance<'w> = (&'w Resource, &'w Inbound);

/// The `targetPort` by which labels find exactly these instances among the proxies of a zone.
fn target_port(instances: &[Instance<'_>], selected: &[&Inbound]) -> Option<Value> {
    let first = instances.first()?.1;
    let finds_all = |is_same: &dyn Fn(&Inbound) -> bool| {
        instances.iter().all(|(_, inbound)| is_same(inbound))
            && selected.iter().filter(|inbound| is_same(inbound)).count() == instances.len()
    };
    if finds_all(&|inbound| inbound.port == first.port) {
        return Some(json!(first.port));
    }
    let has_name = !first.name.is_empty() && finds_all(&|inbound| inbound.name == first.name);
    has_name.then(|| json!(first.name))
}

/// What the MeshServices of one destination have in common.
struct Draft {
    name: String,
    labels: Labels,
    ports: Vec<Value>,
}

fn draft(planner: &Planner<'_>, tags: &Tags, name: &str, port: u32, protocol: &str) -> Draft {
    let service = tags.get(TAG_SERVICE).map_or("", String::as_str);
    let is_subset = tags.len() > 1;
    let mut labels = Labels::from([
        (MESH_LABEL.to_owned(), planner.mesh_name.to_owned()),
        (SERVICE_LABEL.to_owned(), service.to_owned()),
        (SUBSET_LABEL.to_owned(), is_subset.to_string()),
    ]);
    let mut ports = BTreeSet::from([port]);
    if !is_subset {
        labels.insert(
            HOST_LABEL.to_owned(),
            service.replace('_', ".").to_lowercase(),
        );
        ports.insert(planner.options.service_port);
    }
    let ports = ports
        .iter()
        .map(|port| json!({"port": port, "appProtocol": protocol}));
    Draft {
        name: name.to_owned(),
        labels,
        ports: ports.collect(),
    }
}

/// Creates MeshServices that select by `tags`, and returns their specs with `selector`.
fn create_in_zones(
    planner: &mut Planner<'_>,
    draft: &Draft,
    tags: &Tags,
    selector: &Tags,
    instances: &[Instance<'_>],
) -> Vec<(Key, Value)> {
    let mut finals = Vec::new();
    let mut by_place: BTreeMap<Place, Vec<Instance<'_>>> = BTreeMap::new();
    for instance in instances {
        by_place
            .entry(planner.place_of(instance.0))
            .or_default()
            .push(*instance);
    }
    let world = planner.world.clone();
    for (place, instances) in by_place {
        let selected: Vec<&Inbound> = world
            .dataplanes_with_labels(planner.mesh_name, selector)
            .filter(|proxy| planner.place_of(proxy) == place)
            .filter_map(|proxy| proxy.view::<Dataplane>())
            .flat_map(|spec| &spec.networking.inbound)
            .collect();
        let have_labels = instances
            .iter()
            .all(|it| labels_match(selector, &it.0.labels));
        let Some(target) = target_port(&instances, &selected).filter(|_| have_labels) else {
            let reason = format!(
                "no labels and port select the inbounds of {} in {place}. Give those inbounds one \
                 `name`, and their proxies the labels {selector:?}",
                draft.name
            );
            planner.obstacle(&instances[0].0.key, reason);
            continue;
        };
        let mut ports = draft.ports.clone();
        for port in &mut ports {
            port["targetPort"] = target.clone();
        }
        let spec =
            json!({"selector": {"dataplaneLabels": {"matchLabels": selector}}, "ports": ports});
        let first = json!({"selector": {"dataplaneTags": tags}, "ports": ports});
        let key = planner.create_at(
            &place,
            Kind::MeshService,
            &draft.name,
            draft.labels.clone(),
            &first,
        );
        finals.push((key, spec));
    }
    finals
}

/// Commits the MeshServices, and leaves the MeshMultiZoneServices for the next step.
pub(super) fn create(planner: &mut Planner<'_>, labels: &ServiceLabels) -> Services {
    let world = planner.world.clone();
    let stored = world
        .list(Kind::MeshService)
        .chain(world.list(Kind::MeshMultiZoneService));
    let mut taken: BTreeSet<String> = stored.map(|it| it.display_name().to_owned()).collect();
    let mut destinations = Vec::from_iter(destinations(planner));
    destinations.sort_by_key(|(tags, _)| tags.len());
    let mut by_tags = BTreeMap::new();
    let mut finals = Vec::new();
    let mut drafts = Vec::new();
    for (tags, user) in destinations {
        let service = tags.get(TAG_SERVICE).cloned().unwrap_or_default();
        let mut instances: Vec<Instance<'_>> = Vec::new();
        for proxy in world.dataplanes_of_service(planner.mesh_name, &service) {
            let specs = proxy.view::<Dataplane>().into_iter();
            let inbounds = specs.flat_map(|spec| &spec.networking.inbound);
            let own = inbounds.filter(|it| it.port != NO_PORT && tags_match(&tags, &it.tags));
            instances.extend(own.map(|inbound| (&**proxy, inbound)));
        }
        let others = tags
            .iter()
            .filter(|(tag, _)| *tag != TAG_SERVICE)
            .map(|(_, value)| value);
        let name = dns_label(std::iter::once(&service).chain(others));
        let name = free_name(&name, |name| taken.contains(name));
        taken.insert(name.clone());
        let lowest = instances.iter().map(|(_, inbound)| inbound.port).min();
        let port = lowest.unwrap_or(planner.options.service_port);
        let protocols: BTreeSet<_> = instances.iter().map(|it| it.1.protocol()).collect();
        if tags.contains_key(MESH) {
            planner.obstacle(
                &user,
                "it calls a cross-mesh gateway, which has no successor",
            );
        } else if protocols.len() > 1 {
            let reason = format!("the inbounds of {service} have different protocols");
            planner.obstacle(&user, reason);
        } else if let Some(protocol) = protocols.first() {
            let draft = draft(planner, &tags, &name, port, protocol.unwrap_or("tcp"));
            let mut selector = labels.for_tags(&tags);
            // A Pod of any namespace could choose the other labels.
            if instances
                .iter()
                .all(|(proxy, _)| proxy.label(ENV) == Some("universal"))
            {
                selector.insert(ENV.to_owned(), "universal".to_owned());
            }
            finals.extend(create_in_zones(
                planner, &draft, &tags, &selector, &instances,
            ));
            drafts.push(draft);
        } else {
            let what = format!(
                "it calls {tags:?}, which has no instance now. Calls would fail until you write \
                 a service {name} with the port {port}"
            );
            planner.traffic_change(&user, what);
        }
        by_tags.insert(tags, Service { name, port });
    }
    let mut count = 0;
    for step in planner.commit("Create MeshServices") {
        step.awaits
            .push(Condition::ServicesAreReady(step.changes.len()));
        count += step.changes.len();
    }
    planner.invariants.push(Condition::ServicesAreReady(count));
    let mut kind = Kind::MeshService;
    if planner.has_zones() {
        kind = Kind::MeshMultiZoneService;
        for Draft {
            name,
            labels,
            ports,
        } in drafts
        {
            let selector =
                json!({DISPLAY_NAME: name, MESH_LABEL: planner.mesh_name, ENV: "universal"});
            let spec =
                json!({"selector": {"meshService": {"matchLabels": selector}}, "ports": ports});
            planner.create_at(&Place::Global, kind, &name, labels, &spec);
        }
    }
    Services {
        kind,
        by_tags,
        finals,
    }
}
