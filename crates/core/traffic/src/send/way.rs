//! The proxies that a call can pass, from its prediction and the topology.

use super::Counts;
use crate::{
    DESTINATION_KINDS, Destination, Destinations, stat_name, zone_proxies::closed_zone_at,
};
use ikada_api_types::{
    explain::{CallEndpoint, CallPath, Why},
    send::{Hop, HopRole},
};
use ikada_model::{
    Kind, ProxyId, Resource,
    kinds::{zone_ingress::ZoneIngress, zone_proxy_insight::ZoneProxyInsight},
};
use ikada_policy::find_by_kri;
use ikada_topology::{
    CallTarget, HostPort, ServiceInstance, Topology, ZoneHop, ZoneProxy, ZoneRole,
};
use ikada_world::World;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// A proxy behind the client that the call can pass.
#[derive(Clone, Debug)]
pub struct Station {
    /// Its place on the way.
    pub hop: Hop,
    /// The proxy as this control plane stores it.
    pub proxy: Arc<Resource>,
    /// For a zone proxy that advertises another address, the one on which it listens.
    pub listens_on: Option<String>,
    /// Its clusters that carry the call, by their names in the statistics.
    pub clusters: BTreeSet<String>,
    /// What it counted during the call. It is `None` if it was not read.
    pub counts: Option<Counts>,
}

/// Where a call can go.
#[derive(Clone, Debug)]
pub struct Way {
    /// The client's sidecar.
    pub client: Hop,
    /// What is at each address that a proxy may dial.
    pub addresses: BTreeMap<String, Hop>,
    /// The ingress of the client's own zone at each address that leads into a tunnel. In
    /// `addresses`, that stands for the ingresses of the closed zone.
    pub entrances: BTreeMap<String, Hop>,
    /// The egresses, the ingresses and the servers, in this order.
    pub stations: Vec<Station>,
    /// The destination is outside the mesh, so it has no sidecar.
    pub is_external: bool,
    /// A zone proxy that the call needs, and of which its zone has none that is online.
    pub missing: Option<Hop>,
    /// Why proxies were not read, as sentences.
    pub unread: Vec<String>,
}

/// The name that a proxy has in its zone. A global stores it with a hash.
fn name_in_zone(proxy: &Resource, is_global: bool) -> String {
    if is_global {
        ikada_topology::name_in_zone(proxy)
    } else if proxy.kind() == Kind::ZoneIngress {
        // A zone stores the ingresses of other zones with a hash too.
        proxy.display_name().to_owned()
    } else {
        proxy.name().to_owned()
    }
}

fn is_named(proxy: &Resource, name: &str, is_global: bool) -> bool {
    name_in_zone(proxy, is_global) == name || is_global && proxy.display_name() == name
}

/// The stored Dataplane that a prediction has taken as the client.
pub fn find_client<'w>(
    world: &'w World,
    mesh: &str,
    prediction: &Why,
    is_global: bool,
) -> Option<&'w Arc<Resource>> {
    world
        .list_in(Kind::Dataplane, mesh)
        .filter(|proxy| !is_global || proxy.zone() == prediction.zone)
        .filter(|proxy| is_named(proxy, &prediction.client, is_global))
        .min_by_key(|proxy| name_in_zone(proxy, is_global) != prediction.client)
}

fn known(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

/// A place of which no proxy is known.
fn unnamed(role: HopRole, zone: &str, address: Option<String>) -> Hop {
    Hop {
        role,
        name: None,
        zone: known(zone),
        address,
    }
}

/// The zone proxies that the calls from a zone to a destination need.
fn needed_hops<'a>(
    world: &'a World,
    topology: Topology<'a>,
    from: &'a str,
    destination: &'a Destination,
) -> BTreeSet<ZoneHop<'a>> {
    let target = match destination {
        Destination::Service(service) => Some(CallTarget::Tag(service)),
        Destination::Resource { kri, .. } => {
            find_by_kri(world, kri).map(|it| CallTarget::Resource(it))
        }
        Destination::ByAddress { .. } => None,
    };
    let paths = target.map(|it| topology.paths(&topology.closed_zones(), from, it));
    paths.into_iter().flatten().flatten().collect()
}

/// The other zones in which a call can end. An endpoint need not say where it leads.
fn remote_zones<'a>(
    endpoints: &[&'a CallEndpoint],
    hops: &BTreeSet<ZoneHop<'a>>,
    from: &str,
) -> BTreeSet<&'a str> {
    let mut zones: BTreeSet<&str> = endpoints.iter().map(|it| it.zone.as_str()).collect();
    if zones.is_empty() || zones.contains("") {
        zones.extend(hops.iter().map(|hop| hop.zone));
    }
    zones.retain(|zone| !zone.is_empty() && *zone != from);
    zones
}

/// The names that zone proxies may have for the clusters of a call. A ZoneIngress or ZoneEgress
/// puts the mesh before a tag. A Dataplane always uses the KRI, also if the client does not.
fn zone_proxy_clusters(
    world: &World,
    mesh: &str,
    destination: &Destination,
    call: &CallPath,
) -> BTreeSet<String> {
    let resources = DESTINATION_KINDS
        .into_iter()
        .flat_map(|kind| world.list_in(kind, mesh));
    let known = Destinations::new([], resources.map(|it| &**it));

    let mut names = BTreeSet::from([destination.name()]);
    for backend in &call.backends {
        names.insert(&backend.cluster);
        names.extend(known.names_of(&backend.cluster));
    }

    let prefixes = ["", &format!("{mesh}:"), "self_zone_"];
    let prefixed = |name: &str| prefixes.map(|prefix| stat_name(&format!("{prefix}{name}")));
    names.into_iter().flat_map(prefixed).collect()
}

/// Adds the proxies of one predicted call to its way.
struct Finder<'a> {
    world: &'a World,
    topology: Topology<'a>,
    mesh: &'a str,
    zone_proxy_clusters: BTreeSet<String>,
    /// The client's zone.
    zone: &'a str,
    remote_zones: BTreeSet<&'a str>,
    is_global: bool,
    call: &'a CallPath,
    endpoints: &'a [&'a CallEndpoint],
    way: Way,
}

impl Way {
    /// Finds the proxies of a predicted call.
    pub fn of(
        world: &World,
        (mesh, destination): (&str, &Destination),
        (prediction, call): (&Why, &CallPath),
        is_global: bool,
    ) -> Way {
        let zone = prediction.zone.as_str();
        let topology = Topology::new(world, mesh, (!is_global).then_some(zone));
        let hops = needed_hops(world, topology, zone, destination);
        let zone_proxies = topology.zone_proxies();
        let endpoints = Vec::from_iter(call.backends.iter().flat_map(|it| &it.endpoints));

        let is_external = match destination {
            Destination::Service(service) => topology.has_external_service(service),
            Destination::Resource { kri, .. } => kri.kind == Kind::MeshExternalService,
            Destination::ByAddress { .. } => false,
        };
        let client = Hop {
            name: Some(prediction.client.clone()),
            ..unnamed(HopRole::ClientSidecar, zone, None)
        };
        let mut finder = Finder {
            world,
            topology,
            mesh,
            zone_proxy_clusters: zone_proxy_clusters(world, mesh, destination, call),
            zone,
            remote_zones: remote_zones(&endpoints, &hops, zone),
            is_global,
            call,
            endpoints: &endpoints,
            way: Way {
                client,
                addresses: BTreeMap::new(),
                entrances: BTreeMap::new(),
                stations: Vec::new(),
                is_external,
                missing: None,
                unread: Vec::new(),
            },
        };

        for proxy in &zone_proxies {
            finder.add_zone_proxy(proxy);
        }
        finder.add_servers();
        finder.way.add_endpoints(endpoints.iter().copied());
        finder.way.missing = finder.missing(&hops, &zone_proxies);
        finder.way.stations.sort_by_key(|station| station.hop.role);
        finder.way
    }

    /// The prediction has the DNS name of an external endpoint, and Envoy counts by IP address. If
    /// no proxy is in between, every address that the client has dialled is the application.
    pub(super) fn with_resolved_endpoints(&self, client: &Counts) -> Way {
        let mut way = self.clone();
        let first_role = self.addresses.values().map(|hop| hop.role).min();
        if self.is_external && first_role == Some(HopRole::Application) {
            for address in client.endpoints.keys() {
                let hop = unnamed(HopRole::Application, "", Some(address.to_string()));
                way.addresses.entry(address.to_string()).or_insert(hop);
            }
        }
        way
    }

    /// Adds the endpoints of the client that no stored proxy has, such as the IP address of an
    /// egress that advertises a DNS name.
    pub fn add_endpoints<'e>(&mut self, endpoints: impl IntoIterator<Item = &'e CallEndpoint>) {
        for endpoint in endpoints {
            let address = Some(endpoint.address.clone());
            let owner = endpoint.proxy.as_ref().map(|it| &it.name);
            let mut hops = self.stations.iter().map(|station| &station.hop);
            let egress = hops.find(|hop| hop.role == HopRole::Egress && hop.name.as_ref() == owner);

            let hop = if let Some(egress) = egress {
                Hop {
                    address,
                    ..egress.clone()
                }
            } else if !endpoint.zone.is_empty() && known(&endpoint.zone) != self.client.zone {
                unnamed(HopRole::Ingress, &endpoint.zone, address)
            } else if self.is_external {
                unnamed(HopRole::Application, &endpoint.zone, address)
            } else {
                continue;
            };
            self.addresses
                .entry(endpoint.address.clone())
                .or_insert(hop);
        }
    }
}

impl Finder<'_> {
    fn is_dialled(&self, at: HostPort<'_>) -> bool {
        let address = at.to_string();
        self.endpoints.iter().any(|it| it.address == address)
    }

    /// The address at which the client dials an instance of its zone, if it does.
    fn dialled_address(&self, instance: &ServiceInstance<'_>) -> Option<String> {
        let listed = instance.listed_addresses().map(|it| it.to_string());
        std::iter::once(instance.dialled().to_string())
            .chain(listed)
            .find(|address| self.endpoints.iter().any(|it| it.address == *address))
    }

    /// A zone resolves the DNS name of an egress. The prediction then says whose address that is.
    fn dials_egress(&self, egress: &Resource, at: HostPort<'_>) -> bool {
        let is_resolved = |endpoint: &&CallEndpoint| {
            let owner = endpoint.proxy.as_ref();
            owner.is_some_and(|it| it.name == egress.name()) && at.may_be_at(&endpoint.address)
        };
        self.is_dialled(at) || self.endpoints.iter().any(is_resolved)
    }

    fn add(&mut self, role: HopRole, proxy: &Arc<Resource>, at: Vec<String>) -> &mut Station {
        let hop = Hop {
            role,
            name: Some(name_in_zone(proxy, self.is_global)),
            zone: known(self.topology.zone_of(proxy)),
            address: at.first().filter(|_| at.len() == 1).cloned(),
        };
        for address in at {
            let dialled = Hop {
                address: Some(address.clone()),
                ..hop.clone()
            };
            self.way
                .addresses
                .entry(address)
                // Several ingresses may advertise one load balancer.
                .and_modify(|shared| shared.name = None)
                .or_insert(dialled);
        }
        let place = self.way.stations.len();
        self.way.stations.push(Station {
            hop,
            proxy: proxy.clone(),
            listens_on: None,
            clusters: self.zone_proxy_clusters.clone(),
            counts: None,
        });
        &mut self.way.stations[place]
    }

    /// Adds an egress that the client dials, or an ingress of a zone in which the call can end.
    fn add_zone_proxy(&mut self, proxy: &ZoneProxy) {
        let resource = &proxy.resource;
        let Some(listens) = proxy.listens() else {
            return;
        };
        let is_remote = self.remote_zones.contains(proxy.zone.as_str());

        if proxy.hop() == ZoneHop::ingress(self.zone) {
            self.add_entrances(proxy);
        }
        let ingress = resource.view::<ZoneIngress>();
        if is_remote && ingress.is_some_and(|it| it.networking.closed) {
            self.add(HopRole::Ingress, resource, Vec::new());
            return;
        }

        let (role, at) = match (proxy.role, proxy.dialled()) {
            (ZoneRole::Egress, Some(at))
                if proxy.zone == self.zone && self.dials_egress(resource, at) =>
            {
                (HopRole::Egress, at)
            }
            (ZoneRole::Ingress, Some(at)) if is_remote => (HopRole::Ingress, at),
            // Clients dial the MeshZoneAddress in front of such a listener.
            (ZoneRole::Ingress, None) if is_remote && resource.kind() == Kind::Dataplane => {
                (HopRole::Ingress, listens)
            }
            _ => return,
        };

        let station = self.add(role, resource, vec![at.to_string()]);
        station.listens_on = (listens != at).then(|| listens.to_string());
    }

    fn add_entrances(&mut self, own_ingress: &ZoneProxy) {
        for CallEndpoint { address, .. } in self.endpoints {
            if closed_zone_at(own_ingress, address).is_some() {
                let hop = Hop {
                    name: Some(name_in_zone(&own_ingress.resource, self.is_global)),
                    ..unnamed(HopRole::Ingress, self.zone, Some(address.clone()))
                };
                self.way.entrances.insert(address.clone(), hop);
            }
        }
    }

    /// Adds the sidecars that the client dials, and those in other zones that decide about it.
    fn add_servers(&mut self) {
        let decisions = self.call.permissions.iter();
        let deciding: BTreeSet<&str> = decisions
            .flat_map(|decision| &decision.proxies)
            .map(String::as_str)
            .collect();

        for proxy in self.world.list_in(Kind::Dataplane, self.mesh) {
            let zone = self.topology.zone_of(proxy);
            let is_remote_server = self.remote_zones.contains(zone)
                && !self.way.is_external
                && (deciding.contains(name_in_zone(proxy, self.is_global).as_str())
                    || deciding.contains(proxy.display_name()));
            if !is_remote_server && zone != self.zone {
                continue;
            }

            let (serving, addresses): (Vec<_>, Vec<_>) = ServiceInstance::all_of(proxy)
                .filter_map(|instance| {
                    let address = if is_remote_server {
                        instance.dialled().to_string()
                    } else {
                        self.dialled_address(&instance)?
                    };
                    Some((instance, address))
                })
                .unzip();
            if serving.is_empty() {
                continue;
            }

            let clusters = serving.iter().flat_map(|ServiceInstance { inbound, .. }| {
                [
                    format!("localhost_{}", inbound.workload_port()),
                    stat_name(&format!("self_inbound_dp_{}", inbound.section())),
                ]
            });
            self.add(HopRole::ServerSidecar, proxy, addresses).clusters = clusters.collect();
        }
    }

    /// Whether a zone proxy is not known to be offline.
    fn may_run(&self, proxy: &ZoneProxy) -> bool {
        let id = ProxyId::of(&proxy.resource.key);
        let insight = id.and_then(|id| self.world.get(&id.insight()));
        let insight = insight.and_then(|insight| insight.view::<ZoneProxyInsight>());
        insight.is_none_or(ZoneProxyInsight::is_online)
    }

    fn missing(&self, hops: &BTreeSet<ZoneHop<'_>>, zone_proxies: &[ZoneProxy]) -> Option<Hop> {
        let is_direct = |endpoint: &&CallEndpoint| {
            let hop = self.way.addresses.get(&endpoint.address);
            hop.is_none_or(|hop| hop.role > HopRole::Ingress)
        };
        if self.endpoints.iter().any(is_direct) {
            return None;
        }

        let running = zone_proxies.iter().filter(|proxy| self.may_run(proxy));
        let served: BTreeSet<ZoneHop<'_>> = running.map(ZoneProxy::hop).collect();
        for (own, role) in [
            (ZoneHop::egress(self.zone), HopRole::Egress),
            (ZoneHop::ingress(self.zone), HopRole::Ingress),
        ] {
            if hops.contains(&own) && !served.contains(&own) {
                return Some(unnamed(role, self.zone, None));
            }
        }

        let mut ingresses = self.remote_zones.iter().map(|zone| ZoneHop::ingress(zone));
        if ingresses.any(|ingress| served.contains(&ingress)) {
            return None;
        }
        Some(unnamed(HopRole::Ingress, self.remote_zones.first()?, None))
    }
}
