//! The services of a mesh and their proxies. It depends only on resources, so it lasts until one of
//! them changes.
//!
//! A node is a service in one zone. A `kuma.io/service` and the MeshService of the same name are
//! one node. A name that leads to several nodes is a node of its own, with those as its members: a
//! client's statistics do not say which of them got a call.

mod addresses;
mod earlier;
mod find;

use crate::{
    destinations::{Destination, Destinations},
    reference::ServiceAliases,
};
use ikada_api_types::{
    batch::ResourceId,
    service_map::{MapNode, NodeKind},
};
use ikada_model::{
    Dataplane, Kind, Kri, MeshService, Resource,
    dataplane::{Inbound, Outbound},
    kinds::{external_service::ExternalService, zone_ingress::ZoneIngress},
    labels::{ADDRESS_PREFIX, DISPLAY_NAME, ORIGIN, TAG_SERVICE, WORKLOAD},
};
use ikada_policy::{
    backend::{CallSite, of_any_zone},
    deadline,
    resource::ports,
};
use ikada_topology::{ClosedZones, ServiceInstance, Topology, ZoneProxy, name_in_zone};
use ikada_world::World;
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
};

/// The kinds of resources that a client can call.
pub const DESTINATION_KINDS: [Kind; 3] = [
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
    /// The port of the inbound at this position. A placeholder has none.
    pub fn port(&self, position: usize) -> Option<u32> {
        let inbound = inbounds(&self.resource).get(position)?;
        (!inbound.is_placeholder()).then_some(inbound.port)
    }

    /// The address and port of its first inbound that belongs to a node. A placeholder has only the
    /// address.
    pub(crate) fn address(&self, node: usize) -> Option<String> {
        let position = self.inbound_nodes.iter().position(|own| *own == node)?;
        let instance = ServiceInstance::all_of(&self.resource).nth(position)?;
        if instance.inbound.is_placeholder() {
            return Some(instance.dialled().host.to_owned());
        }
        Some(instance.dialled().to_string())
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
    /// The MeshServices or the MeshExternalService that get the calls. A tag has none.
    pub(crate) services: Vec<Arc<Resource>>,
}

/// The services of a mesh.
#[derive(Default)]
pub struct Directory {
    /// The nodes, without their traffic and the state of their proxies.
    pub nodes: Vec<MapNode>,
    /// The proxies that this control plane knows.
    pub proxies: Vec<Proxy>,
    /// The ingresses and egresses that serve the mesh.
    pub zone_proxies: Vec<ZoneProxy>,
    pub(crate) closed_zones: ClosedZones,
    pub(crate) destinations: Destinations,
    /// The node for addresses outside of the mesh.
    pub(crate) passthrough: usize,
    targets: HashMap<Destination, Target>,
    by_id: HashMap<String, usize>,
    aliases: ServiceAliases,
    /// Its insights and policies may be out of date.
    pub(crate) world: World,
    pub(crate) mesh: String,
    pub(crate) own_zone: Option<String>,
}

/// A MeshService with its instances, each with the index of its proxy.
struct SelectedInstances<'w> {
    service: &'w Arc<Resource>,
    instances: Vec<(usize, ServiceInstance<'w>)>,
}

pub(crate) fn inbounds(proxy: &Resource) -> &[Inbound] {
    proxy
        .view::<Dataplane>()
        .map(|dataplane| dataplane.networking.inbound.as_slice())
        .unwrap_or_default()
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

fn destination(service: &Resource, port: u32) -> Destination {
    let kri = Kri::of(service);
    Destination::Resource { kri, port }
}

fn variant(proxy: &Resource) -> u64 {
    let mut hasher = DefaultHasher::new();
    let tags = inbounds(proxy).iter().flat_map(|inbound| &inbound.tags);
    proxy
        .labels
        .iter()
        .filter(|(key, _)| *key != DISPLAY_NAME && !key.starts_with(ADDRESS_PREFIX))
        .chain(tags)
        .for_each(|pair| pair.hash(&mut hasher));
    hasher.finish()
}

fn selections<'w>(
    topology: Topology<'w>,
    services: impl Iterator<Item = &'w Arc<Resource>>,
    proxies: &[&Arc<Resource>],
) -> Vec<SelectedInstances<'w>> {
    let names = proxies.iter().map(|proxy| proxy.name());
    let indexes: HashMap<&str, usize> = names.zip(0..).collect();

    let select = |service: &'w Arc<Resource>| {
        deadline::check();
        let instances = topology.instances(service).into_iter();
        let instances = instances.filter_map(|it| Some((*indexes.get(it.proxy.name())?, it)));
        SelectedInstances {
            service,
            instances: instances.collect(),
        }
    };
    services.map(select).collect()
}

impl Directory {
    /// Reads a mesh. `own_zone` is `None` on a global.
    pub fn of(world: &World, mesh: &str, own_zone: Option<&str>) -> Directory {
        let topology = Topology::new(world, mesh, own_zone);
        let mut directory = Directory {
            zone_proxies: topology.zone_proxies(),
            closed_zones: topology.closed_zones(),
            aliases: ServiceAliases::of(world, mesh, own_zone.is_none()),
            world: world.clone(),
            mesh: mesh.to_owned(),
            own_zone: own_zone.map(str::to_owned),
            ..Directory::default()
        };

        // A Dataplane with only zone listeners forwards the calls of others.
        let is_zone_proxy =
            |d: &Dataplane| !d.networking.listeners.is_empty() && d.networking.inbound.is_empty();
        let proxies: Vec<&Arc<Resource>> = world
            .list_in(Kind::Dataplane, mesh)
            .filter(|r| r.view::<Dataplane>().is_some_and(|d| !is_zone_proxy(d)))
            .collect();
        let selections = selections(topology, world.list_in(Kind::MeshService, mesh), &proxies);

        directory.add_proxies(topology, &proxies, &selections);
        directory.add_tagged_services(world, mesh, own_zone);
        directory.add_mesh_services(topology, &selections);
        directory.add_multi_zone_services(world, mesh, topology);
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
        if world.mesh_behaviour(mesh).is_ikada() {
            directory.add_listed_addresses();
        }
        directory.add_outbounds(world, mesh, topology, &proxies);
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

    /// The same for the proxy with this index. A call by address stays in its client's zone.
    pub fn destinations_of(
        &self,
        client: usize,
        cluster: &str,
    ) -> impl Iterator<Item = &Destination> + use<'_> {
        let own_zone = &self.nodes[self.proxies[client].node].zone;
        self.destinations(cluster)
            .iter()
            .filter(move |destination| match destination {
                Destination::ByAddress { zone, .. } => zone == own_zone,
                _ => true,
            })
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
        let node = self.node(class, zone, &name_in_zone(resource), kind);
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
        topology: Topology<'w>,
        proxies: &[&'w Arc<Resource>],
        selections: &[SelectedInstances<'w>],
    ) {
        let mut selected_by: HashMap<(usize, usize), &Resource> = HashMap::new();
        for SelectedInstances { service, instances } in selections {
            for (index, instance) in instances {
                let known = selected_by
                    .entry((*index, instance.position))
                    .or_insert(service);
                if instance.proxy.label(WORKLOAD) == Some(service.display_name()) {
                    *known = service;
                }
            }
        }

        for (index, resource) in proxies.iter().copied().enumerate() {
            deadline::check();
            let zone = topology.zone_of(resource);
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
                    |service| name_in_zone(service),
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

    fn add_tagged_services(&mut self, world: &World, mesh: &str, own_zone: Option<&str>) {
        let mut all: BTreeMap<String, (BTreeSet<usize>, Vec<_>)> = BTreeMap::new();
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
        let ingresses = world
            .list(Kind::ZoneIngress)
            .filter_map(|it| it.view::<ZoneIngress>())
            .filter(|it| own_zone.is_some_and(|own| it.is_remote(own)));
        for ingress in ingresses {
            let offers = ingress.available_services.iter();
            let offers = offers.filter(|it| it.mesh == mesh && !it.external_service);
            for service in offers.filter_map(|it| it.tags.get(TAG_SERVICE)) {
                let node = self.node("service", &ingress.zone, service, NodeKind::Service);
                all.entry(service.clone()).or_default().0.insert(node);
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
                services: Vec::new(),
            };
            self.targets.insert(Destination::Service(service), target);
        }
    }

    fn add_mesh_services<'w>(
        &mut self,
        topology: Topology<'w>,
        selections: &[SelectedInstances<'w>],
    ) {
        for SelectedInstances { service, instances } in selections {
            deadline::check();
            let zone = topology.zone_of(service);
            let node = self.node_of_resource("service", zone, service, NodeKind::Service);
            let members: BTreeSet<usize> = instances
                .iter()
                .map(|(proxy, instance)| self.proxies[*proxy].inbound_nodes[instance.position])
                .collect();
            self.set_members(node, &members);

            let spec = service.view::<MeshService>();
            for port in spec.into_iter().flat_map(|spec| &spec.ports) {
                let inbounds: Vec<_> = instances
                    .iter()
                    .filter(|(_, instance)| instance.serves(port))
                    .map(|(proxy, instance)| (*proxy, instance.position))
                    .collect();
                let target = Target {
                    node,
                    servers: self.distinct(inbounds.iter().copied()),
                    inbounds,
                    services: vec![Arc::clone(service)],
                };
                self.targets.insert(destination(service, port.port), target);
            }
        }
    }

    fn add_multi_zone_services(&mut self, world: &World, mesh: &str, topology: Topology<'_>) {
        for resource in world.list_in(Kind::MeshMultiZoneService, mesh) {
            let selected = topology.member_services(resource);
            let node = self.node_of_resource("multi-zone", "", resource, NodeKind::MultiZone);

            let mut members = BTreeSet::new();
            for (port, _) in ports(resource) {
                let mut target = Target {
                    node,
                    ..Target::default()
                };
                let behind = selected.iter().map(|service| destination(service, port));
                for member in behind.filter_map(|it| self.target(&it)) {
                    members.insert(member.node);
                    target.servers.extend(&member.servers);
                    target.inbounds.extend(&member.inbounds);
                    target.services.extend_from_slice(&member.services);
                }
                self.targets.insert(destination(resource, port), target);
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
                let target = Target {
                    node,
                    services: vec![Arc::clone(resource)],
                    ..Target::default()
                };
                self.targets.insert(destination(resource, port), target);
            }
        }
    }

    fn add_outbounds<'w>(
        &mut self,
        world: &'w World,
        mesh: &str,
        topology: Topology<'w>,
        proxies: &[&'w Arc<Resource>],
    ) {
        let resolve = |outbound: &'w Outbound, zone: &str| -> Option<Destination> {
            let Some(wanted) = &outbound.backend_ref else {
                return outbound
                    .tags
                    .get(TAG_SERVICE)
                    .cloned()
                    .map(Destination::Service);
            };
            let kind = Kind::by_name(&wanted.kind).filter(|it| DESTINATION_KINDS.contains(it))?;

            let found = if wanted.labels.is_empty() {
                let named = || world.with_display_name(kind, mesh, &wanted.name);
                let is_own = |r: &'w Resource| topology.zone_of(r) == zone;
                named()
                    .filter(|r| is_own(r) || kind != Kind::MeshService)
                    .min_by_key(|r| (!is_own(r), r.name()))
                    .or_else(|| of_any_zone(named(), &wanted.name).filter(|_| world.is_v3(mesh)))?
            } else {
                let site = CallSite::of_outbound(world.mesh_behaviour(mesh), zone);
                let port = wanted.port.to_string();
                world
                    .candidates(kind, mesh, &wanted.labels)
                    .filter(|r| has_labels(r, &wanted.labels))
                    .min_by_key(|r| (site.map(|site| site.distance(r, &port)), r.creation_time))?
            };

            let port = if wanted.port == 0 {
                ports(found).first()?.0
            } else {
                wanted.port
            };
            Some(destination(found, port))
        };

        // Dataplanes with equal outbounds share one list.
        let mut seen = BTreeSet::new();
        for (proxy, stored) in self.proxies.iter_mut().zip(proxies) {
            let Some(dataplane) = stored.view::<Dataplane>() else {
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
