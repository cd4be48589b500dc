//! The services of a mesh and their proxies. It depends only on resources, so it lasts until one of
//! them changes.
//!
//! A node is a service in one zone. A `kuma.io/service` and the MeshService of the same name are
//! one node. A name that leads to several nodes is a node of its own, with those as its members: a
//! client's statistics do not say which of them got a call.

mod earlier;
mod find;

use crate::{
    destinations::{Destination, Destinations},
    reference::ServiceAliases,
    zone_proxies::{ZoneProxies, host_port},
};
use ikada_api_types::{
    batch::ResourceId,
    service_map::{MapNode, NodeKind},
};
use ikada_model::{
    Dataplane, JsonExt, Kind, Kri, MeshService, Resource,
    dataplane::{Inbound, Outbound},
    kinds::{external_service::ExternalService, mesh_multi_zone_service::MeshMultiZoneService},
    labels::{DISPLAY_NAME, ORIGIN, TAG_SERVICE, WORKLOAD},
    mesh_service::{Port, TargetPort},
};
use ikada_policy::{
    backend::{CallSite, of_any_zone},
    resource::ports,
};
use ikada_world::World;
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
};

const DESTINATION_KINDS: [Kind; 3] = [
    Kind::MeshService,
    Kind::MeshMultiZoneService,
    Kind::MeshExternalService,
];
/// The inbounds of each node that are kept to evaluate permissions.
const MAX_SERVERS: usize = 3;

/// A Dataplane with an application, or a gateway.
pub struct Proxy {
    /// The Dataplane.
    pub resource: Arc<Resource>,
    /// The node that its calls come from.
    pub node: usize,
    /// Proxies with the same tags and labels have the same value.
    pub variant: u64,
    /// The node of each inbound.
    pub inbound_nodes: Vec<usize>,
    /// What its `networking.outbound` lists. It is empty if an earlier proxy of the node has the
    /// same list.
    pub(crate) declared: Vec<Destination>,
}

impl Proxy {
    /// The address and port of its first inbound that belongs to a node.
    pub(crate) fn address(&self, node: usize) -> Option<String> {
        let position = self.inbound_nodes.iter().position(|own| *own == node)?;
        let networking = &self.resource.view::<Dataplane>()?.networking;
        let inbound = networking.inbound.get(position)?;
        Some(host_port(networking.advertised(inbound), inbound.port))
    }
}

/// Where the calls to a destination go.
#[derive(Default)]
pub struct Target {
    /// The node that is called.
    pub node: usize,
    /// Some of the inbounds that get the calls, as the index of a proxy and of its inbound. Their
    /// tags or labels differ.
    pub servers: Vec<(usize, usize)>,
    /// All inbounds that get the calls.
    pub inbounds: Vec<(usize, usize)>,
}

/// The services of a mesh.
#[derive(Default)]
pub struct Directory {
    /// The nodes, without their traffic and the state of their proxies.
    pub nodes: Vec<MapNode>,
    /// The proxies that this control plane knows.
    pub proxies: Vec<Proxy>,
    /// The ingresses and egresses that serve the mesh.
    pub zone_proxies: ZoneProxies,
    pub(crate) destinations: Destinations,
    /// The node for addresses outside of the mesh.
    pub(crate) passthrough: usize,
    targets: HashMap<Destination, Target>,
    by_id: HashMap<String, usize>,
    aliases: ServiceAliases,
    own_zone: Option<String>,
}

/// The inbounds that a MeshService selects, as the index of a proxy and of its inbound.
type Selection = Vec<(usize, usize)>;

/// Resources by a tag or label that they have. Without it, each selector would read every resource.
#[derive(Default)]
struct Postings<'w>(HashMap<(&'w str, &'w str), Vec<usize>>);

impl<'w> Postings<'w> {
    fn add(&mut self, index: usize, pairs: impl Iterator<Item = (&'w String, &'w String)>) {
        for (key, value) in pairs {
            let list = self.0.entry((key.as_str(), value.as_str())).or_default();
            if list.last() != Some(&index) {
                list.push(index);
            }
        }
    }

    /// The resources that may have all pairs, of `count` in all.
    fn candidates(&self, wanted: &'w BTreeMap<String, String>, count: usize) -> Vec<usize> {
        let lists = wanted.iter().map(|(key, value)| {
            self.0
                .get(&(key.as_str(), value.as_str()))
                .map(Vec::as_slice)
                .unwrap_or_default()
        });
        lists
            .min_by_key(|list| list.len())
            .map_or_else(|| (0..count).collect(), <[usize]>::to_vec)
    }
}

/// Whose resources a world has: those of one zone, or on a global those of all.
#[derive(Clone, Copy)]
pub(crate) struct Place<'w>(pub(crate) Option<&'w str>);

impl<'w> Place<'w> {
    pub(crate) fn zone_of(self, resource: &'w Resource) -> &'w str {
        self.0
            .filter(|_| resource.label(ORIGIN) != Some("global"))
            .unwrap_or(resource.zone())
    }
}

pub(crate) fn inbounds(proxy: &Resource) -> &[Inbound] {
    proxy
        .view::<Dataplane>()
        .map(|dataplane| dataplane.networking.inbound.as_slice())
        .unwrap_or_default()
}

fn full_name(resource: &Resource) -> String {
    match resource.namespace() {
        "" => resource.display_name().to_owned(),
        namespace => format!("{}.{namespace}", resource.display_name()),
    }
}

/// A global adds the display name and the origin of its own resources only when it sends them to a
/// zone.
fn has_labels(resource: &Resource, wanted: &BTreeMap<String, String>) -> bool {
    wanted.iter().all(|(key, value)| match key.as_str() {
        DISPLAY_NAME => resource.display_name() == value.as_str(),
        ORIGIN => value == "global" || resource.label(ORIGIN) == Some(value.as_str()),
        _ => resource.labels.get(key) == Some(value),
    })
}

fn leads_to(port: &Port, inbound: &Inbound) -> bool {
    match &port.target_port {
        Some(TargetPort::Name(name)) => *name == inbound.name,
        Some(TargetPort::Number(number)) if *number > 0 => *number == inbound.port,
        _ => port.port == inbound.port,
    }
}

fn variant(proxy: &Resource) -> u64 {
    let mut hasher = DefaultHasher::new();
    let tags = inbounds(proxy).iter().flat_map(|inbound| &inbound.tags);
    proxy
        .labels
        .iter()
        .filter(|(key, _)| *key != DISPLAY_NAME)
        .chain(tags)
        .for_each(|pair| pair.hash(&mut hasher));
    hasher.finish()
}

fn selections<'w>(
    place: Place<'w>,
    services: &[&'w Resource],
    proxies: &[&'w Arc<Resource>],
) -> Vec<Selection> {
    let mut postings = Postings::default();
    let mut by_name = HashMap::new();
    for (index, proxy) in proxies.iter().copied().enumerate() {
        postings.add(
            index,
            proxy
                .labels
                .iter()
                .chain(inbounds(proxy).iter().flat_map(|inbound| &inbound.tags)),
        );
        by_name.insert((place.zone_of(proxy), full_name(proxy)), index);
    }
    let select = |resource: &'w Resource| -> Option<Selection> {
        let service = resource.view::<MeshService>()?;
        let zone = place.zone_of(resource);
        let selector = &service.selector;
        let candidates = match (
            &selector.dataplane_tags,
            &selector.dataplane_ref,
            &selector.dataplane_labels,
        ) {
            (Some(tags), ..) => postings.candidates(tags, proxies.len()),
            // A global has the proxy under another name, so the selector itself would not find it.
            (None, Some(named), _) => {
                let index = *by_name.get(&(zone, named.name.clone()))?;
                return Some(
                    (0..inbounds(proxies[index]).len())
                        .map(|inbound| (index, inbound))
                        .collect(),
                );
            }
            (None, None, labels) => {
                postings.candidates(&labels.as_ref()?.match_labels, proxies.len())
            }
        };
        let mut found = Vec::new();
        for index in candidates
            .into_iter()
            .filter(|index| place.zone_of(proxies[*index]) == zone)
        {
            let selected = selector.inbounds(proxies[index]).unwrap_or_default();
            let all = inbounds(proxies[index]).iter().enumerate();
            found.extend(
                all.filter(|(_, inbound)| selected.iter().any(|s| std::ptr::eq(*s, *inbound)))
                    .map(|(inbound, _)| (index, inbound)),
            );
        }
        Some(found)
    };
    services
        .iter()
        .copied()
        .map(|service| select(service).unwrap_or_default())
        .collect()
}

impl Directory {
    /// Reads a mesh. `own_zone` is `None` on a global.
    pub fn of(world: &World, mesh: &str, own_zone: Option<&str>) -> Directory {
        let mut directory = Directory {
            zone_proxies: ZoneProxies::of(world, mesh, own_zone),
            aliases: ServiceAliases::of(world, mesh, own_zone.is_none()),
            own_zone: own_zone.map(str::to_owned),
            ..Directory::default()
        };
        let place = Place(own_zone);
        // A Dataplane with only zone listeners forwards the calls of others.
        let is_zone_proxy =
            |d: &Dataplane| !d.networking.listeners.is_empty() && d.networking.inbound.is_empty();
        let proxies: Vec<&Arc<Resource>> = world
            .list_in(Kind::Dataplane, mesh)
            .filter(|r| r.view::<Dataplane>().is_some_and(|d| !is_zone_proxy(d)))
            .collect();
        let services: Vec<&Resource> = world
            .list_in(Kind::MeshService, mesh)
            .map(|r| &**r)
            .collect();
        let selections = selections(place, &services, &proxies);
        directory.add_proxies(place, &proxies, &services, &selections);
        directory.add_tagged_services(world, mesh, place);
        directory.add_mesh_services(place, &services, &selections);
        directory.add_multi_zone_services(world, mesh, &services);
        directory.add_external_services(world, mesh);
        directory.passthrough =
            directory.node("passthrough", "", "outside the mesh", NodeKind::Passthrough);
        let tagged: BTreeSet<&str> = directory
            .targets
            .keys()
            .filter_map(|d| {
                if let Destination::Service(name) = d {
                    Some(name.as_str())
                } else {
                    None
                }
            })
            .collect();
        let resources = DESTINATION_KINDS
            .into_iter()
            .flat_map(|kind| world.list_in(kind, mesh))
            .map(|r| &**r);
        directory.destinations = Destinations::new(tagged, resources);
        directory.add_outbounds(world, mesh, place);
        for node in &mut directory.nodes {
            node.remote = own_zone.is_some_and(|own| !node.zone.is_empty() && node.zone != own);
        }
        directory
    }

    /// Where the calls to a destination go.
    pub fn target(&self, destination: &Destination) -> Option<&Target> {
        self.targets.get(destination)
    }

    /// What the cluster with this name leads to.
    pub fn destinations(&self, cluster: &str) -> &[Destination] {
        self.destinations.of_cluster(cluster)
    }

    /// The index of the node with this id.
    pub fn node_by_id(&self, id: &str) -> Option<usize> {
        self.by_id.get(id).copied()
    }

    /// A node and those to which it passes its calls.
    pub fn with_members(&self, node: usize) -> BTreeSet<usize> {
        let mut found = BTreeSet::new();
        let mut next = vec![node];
        while let Some(node) = next.pop() {
            if found.insert(node) {
                let members = self.nodes[node].members.iter();
                next.extend(members.filter_map(|id| self.node_by_id(id)));
            }
        }
        found
    }

    /// Finds or adds a node.
    fn node(&mut self, class: &str, zone: &str, name: &str, kind: NodeKind) -> usize {
        let nodes = &mut self.nodes;
        *self
            .by_id
            .entry(format!("{class}/{zone}/{name}"))
            .or_insert_with_key(|id| {
                nodes.push(MapNode {
                    id: id.clone(),
                    name: name.to_owned(),
                    zone: zone.to_owned(),
                    kind,
                    ..MapNode::default()
                });
                nodes.len() - 1
            })
    }

    fn node_of_resource(
        &mut self,
        class: &str,
        zone: &str,
        resource: &Resource,
        kind: NodeKind,
    ) -> usize {
        let node = self.node(class, zone, &full_name(resource), kind);
        self.nodes[node].resource = Some(ResourceId::from(&resource.key));
        resource
            .namespace()
            .clone_into(&mut self.nodes[node].namespace);
        node
    }

    fn set_members(&mut self, node: usize, members: &BTreeSet<usize>) {
        let ids = members
            .iter()
            .filter(|member| **member != node)
            .map(|member| self.nodes[*member].id.clone())
            .collect();
        self.nodes[node].members = ids;
    }

    /// Keeps a few inbounds of each node, which differ in their ports, tags or labels.
    fn distinct(&self, servers: impl Iterator<Item = (usize, usize)>) -> Vec<(usize, usize)> {
        let mut seen: BTreeMap<usize, BTreeSet<(u64, usize)>> = BTreeMap::new();
        let is_new = |(proxy, inbound): &(usize, usize)| {
            let proxy = &self.proxies[*proxy];
            let variants = seen.entry(proxy.inbound_nodes[*inbound]).or_default();
            variants.len() < MAX_SERVERS && variants.insert((proxy.variant, *inbound))
        };
        servers.filter(is_new).collect()
    }

    /// An inbound belongs to its `kuma.io/service`. Without that tag it belongs to the MeshService
    /// that selects it, or else to its workload.
    fn add_proxies<'w>(
        &mut self,
        place: Place<'w>,
        proxies: &[&'w Arc<Resource>],
        services: &[&Resource],
        selections: &[Selection],
    ) {
        let mut selected_by: HashMap<(usize, usize), &Resource> = HashMap::new();
        for (service, selection) in services.iter().copied().zip(selections) {
            for server in selection {
                let known = selected_by.entry(*server).or_insert(service);
                if proxies[server.0].label(WORKLOAD) == Some(service.display_name()) {
                    *known = service;
                }
            }
        }
        for (index, resource) in proxies.iter().copied().enumerate() {
            let zone = place.zone_of(resource);
            let workload = resource.label(WORKLOAD).unwrap_or(resource.display_name());
            let mut inbound_nodes = Vec::new();
            for (position, inbound) in inbounds(resource).iter().enumerate() {
                // On Kubernetes the tag also has the namespace and the port, and so is never the
                // name of the MeshService.
                let service = selected_by
                    .get(&(index, position))
                    .filter(|s| inbound.service().is_none() || !s.namespace().is_empty());
                let name = service.map_or_else(
                    || inbound.service().unwrap_or(workload).to_owned(),
                    |service| full_name(service),
                );
                inbound_nodes.push(self.node("service", zone, &name, NodeKind::Service));
            }
            let node = match resource
                .view::<Dataplane>()
                .and_then(|dataplane| dataplane.networking.gateway.as_ref())
            {
                Some(gateway) => self.node(
                    "service",
                    zone,
                    gateway
                        .tags
                        .get(TAG_SERVICE)
                        .map_or(workload, String::as_str),
                    NodeKind::Gateway,
                ),
                None => inbound_nodes
                    .first()
                    .copied()
                    .unwrap_or_else(|| self.node("service", zone, workload, NodeKind::Service)),
            };
            self.nodes[node]
                .proxy
                .get_or_insert_with(|| resource.name().to_owned());
            self.proxies.push(Proxy {
                resource: Arc::clone(resource),
                node,
                variant: variant(resource),
                inbound_nodes,
                declared: Vec::new(),
            });
        }
    }

    fn add_tagged_services(&mut self, world: &World, mesh: &str, place: Place<'_>) {
        let mut all: BTreeMap<String, (BTreeSet<usize>, Selection)> = BTreeMap::new();
        for (index, proxy) in self.proxies.iter().enumerate() {
            for (position, inbound) in inbounds(&proxy.resource).iter().enumerate() {
                let Some(service) = inbound.service() else {
                    continue;
                };
                let (nodes, servers) = all.entry(service.to_owned()).or_default();
                nodes.insert(proxy.inbound_nodes[position]);
                servers.push((index, position));
            }
        }
        // A zone knows the services of other zones only from their ingresses.
        for ingress in world.list(Kind::ZoneIngress).filter(|_| place.0.is_some()) {
            let spec = ingress.spec.value();
            let Some(zone) = spec["zone"]
                .as_str()
                .filter(|zone| !zone.is_empty() && Some(*zone) != place.0)
            else {
                continue;
            };
            let offered = spec["availableServices"]
                .items()
                .iter()
                .filter(|s| s["mesh"] == mesh && s["externalService"] != true);
            for service in offered.filter_map(|offered| offered["tags"][TAG_SERVICE].as_str()) {
                all.entry(service.to_owned())
                    .or_default()
                    .0
                    .insert(self.node("service", zone, service, NodeKind::Service));
            }
        }
        for resource in world.list_in(Kind::ExternalService, mesh) {
            let Some(service) = resource
                .view::<ExternalService>()
                .map(ExternalService::service)
            else {
                continue;
            };
            let node = self.node("external-tag", "", service, NodeKind::External);
            self.nodes[node]
                .resource
                .get_or_insert_with(|| ResourceId::from(&resource.key));
            all.entry(service.to_owned()).or_default().0.insert(node);
        }
        for (service, (nodes, servers)) in all {
            let node = match nodes.first() {
                Some(only) if nodes.len() == 1 => *only,
                _ => self.node("service", "", &service, NodeKind::MultiZone),
            };
            self.set_members(node, &nodes);
            let target = Target {
                node,
                servers: self.distinct(servers.iter().copied()),
                inbounds: servers,
            };
            self.targets.insert(Destination::Service(service), target);
        }
    }

    fn add_mesh_services<'w>(
        &mut self,
        place: Place<'w>,
        services: &[&'w Resource],
        selections: &[Selection],
    ) {
        for (resource, selection) in services.iter().copied().zip(selections) {
            let node = self.node_of_resource(
                "service",
                place.zone_of(resource),
                resource,
                NodeKind::Service,
            );
            let members: BTreeSet<usize> = selection
                .iter()
                .map(|(proxy, inbound)| self.proxies[*proxy].inbound_nodes[*inbound])
                .collect();
            self.set_members(node, &members);
            for port in resource
                .view::<MeshService>()
                .into_iter()
                .flat_map(|service| &service.ports)
            {
                let is_behind = |(proxy, inbound): &(usize, usize)| {
                    leads_to(port, &inbounds(&self.proxies[*proxy].resource)[*inbound])
                };
                let inbounds: Selection = selection.iter().copied().filter(is_behind).collect();
                let servers = self.distinct(inbounds.iter().copied());
                self.targets.insert(
                    Destination::Resource {
                        kri: Kri::of(resource),
                        port: port.port,
                    },
                    Target {
                        node,
                        servers,
                        inbounds,
                    },
                );
            }
        }
    }

    fn add_multi_zone_services<'w>(
        &mut self,
        world: &'w World,
        mesh: &str,
        services: &[&'w Resource],
    ) {
        let mut postings = Postings::default();
        services
            .iter()
            .copied()
            .enumerate()
            .for_each(|(index, service)| postings.add(index, service.labels.iter()));
        for resource in world.list_in(Kind::MeshMultiZoneService, mesh) {
            let Some(selector) = resource
                .view::<MeshMultiZoneService>()
                .map(|spec| &spec.selector.mesh_service)
            else {
                continue;
            };
            let candidates = postings
                .candidates(&selector.match_labels, services.len())
                .into_iter()
                .map(|index| services[index]);
            let selected: Vec<Kri> = candidates
                .filter(|service| selector.selects(&service.labels))
                .map(Kri::of)
                .collect();
            let node = self.node_of_resource("multi-zone", "", resource, NodeKind::MultiZone);
            let mut members = BTreeSet::new();
            for (port, _) in ports(resource) {
                let behind: Vec<&Target> = selected
                    .iter()
                    .filter_map(|kri| {
                        self.target(&Destination::Resource {
                            kri: kri.clone(),
                            port,
                        })
                    })
                    .collect();
                members.extend(behind.iter().map(|target| target.node));
                let servers = behind
                    .iter()
                    .flat_map(|target| target.servers.iter().copied())
                    .collect();
                let inbounds = behind
                    .iter()
                    .flat_map(|target| target.inbounds.iter().copied())
                    .collect();
                self.targets.insert(
                    Destination::Resource {
                        kri: Kri::of(resource),
                        port,
                    },
                    Target {
                        node,
                        servers,
                        inbounds,
                    },
                );
            }
            self.set_members(node, &members);
        }
    }

    fn add_external_services(&mut self, world: &World, mesh: &str) {
        for resource in world.list_in(Kind::MeshExternalService, mesh) {
            // Its zone keeps it apart from one of the same name in another zone, but it does not
            // run there.
            let node =
                self.node_of_resource("external", resource.zone(), resource, NodeKind::External);
            self.nodes[node].zone.clear();
            for (port, _) in ports(resource) {
                self.targets.insert(
                    Destination::Resource {
                        kri: Kri::of(resource),
                        port,
                    },
                    Target {
                        node,
                        ..Target::default()
                    },
                );
            }
        }
    }

    fn add_outbounds<'w>(&mut self, world: &'w World, mesh: &str, place: Place<'w>) {
        let all: Vec<&Resource> = DESTINATION_KINDS
            .into_iter()
            .flat_map(|kind| world.list_in(kind, mesh))
            .map(|r| &**r)
            .collect();
        let mut postings = Postings::default();
        let mut by_name = HashMap::<&str, Vec<usize>>::new();
        for (index, resource) in all.iter().copied().enumerate() {
            postings.add(index, resource.labels.iter());
            by_name
                .entry(resource.display_name())
                .or_default()
                .push(index);
        }
        let resolve = |outbound: &'w Outbound, zone: &str| -> Option<Destination> {
            let Some(wanted) = &outbound.backend_ref else {
                return outbound
                    .tags
                    .get(TAG_SERVICE)
                    .cloned()
                    .map(Destination::Service);
            };
            let name = if wanted.labels.is_empty() {
                Some(&wanted.name)
            } else {
                wanted.labels.get(DISPLAY_NAME)
            };
            let candidates = match name {
                Some(name) => by_name.get(name.as_str())?.clone(),
                None => postings.candidates(&wanted.labels, all.len()),
            };
            let of_kind = candidates
                .into_iter()
                .map(|index| all[index])
                .filter(|r| r.kind().name() == wanted.kind);
            let found = if wanted.labels.is_empty() {
                let is_own = |r: &'w Resource| place.zone_of(r) == zone;
                let elsewhere = of_any_zone(of_kind.clone(), &wanted.name);
                of_kind
                    .filter(|r| is_own(r) || r.kind() != Kind::MeshService)
                    .min_by_key(|r| !is_own(r))
                    .or(elsewhere.filter(|_| world.is_v3(mesh)))?
            } else {
                let site = CallSite::of_outbound(world.mesh_behaviour(mesh), zone);
                let port = wanted.port.to_string();
                of_kind
                    .filter(|r| has_labels(r, &wanted.labels))
                    .min_by_key(|r| (site.map(|site| site.distance(r, &port)), r.creation_time))?
            };
            let port = if wanted.port == 0 {
                ports(found).first()?.0
            } else {
                wanted.port
            };
            Some(Destination::Resource {
                kri: Kri::of(found),
                port,
            })
        };
        // Dataplanes with equal outbounds share one list.
        let mut seen = BTreeSet::new();
        for proxy in &mut self.proxies {
            let Some(dataplane) = world
                .get(&proxy.resource.key)
                .and_then(|stored| stored.view::<Dataplane>())
            else {
                continue;
            };
            let outbounds = &dataplane.networking.outbound;
            if seen.insert((proxy.node, Arc::as_ptr(outbounds))) {
                let zone = self.nodes[proxy.node].zone.as_str();
                proxy.declared = outbounds
                    .iter()
                    .filter_map(|outbound| resolve(outbound, zone))
                    .collect();
            }
        }
    }
}
