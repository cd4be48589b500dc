//! The proxies that a call can pass, from its prediction and the stored resources.

use super::Counts;
use crate::stat_name;
use ikada_api_types::{
    explain::{CallEndpoint, CallPath, Why},
    send::{Hop, HopRole},
};
use ikada_model::{
    Dataplane, Kind, Resource,
    kinds::{
        mesh::Mesh, zone_egress::ZoneEgress, zone_ingress::ZoneIngress,
        zone_proxy_insight::ZoneProxyInsight,
    },
    labels::TAG_SERVICE,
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
    /// For an ingress that advertises another address, the one on which it listens.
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
    match proxy.namespace() {
        _ if !is_global => proxy.name().to_owned(),
        "" => proxy.display_name().to_owned(),
        namespace => format!("{}.{namespace}", proxy.display_name()),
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

fn address(host: &str, port: u32) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

fn known(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

struct Finder<'a> {
    world: &'a World,
    mesh: &'a str,
    service: &'a str,
    /// The client's zone.
    zone: &'a str,
    is_global: bool,
    call: &'a CallPath,
    way: Way,
}

impl Way {
    /// Finds the proxies of a predicted call to `service`.
    pub fn of(
        world: &World,
        (mesh, service): (&str, &str),
        (prediction, call): (&Why, &CallPath),
        is_global: bool,
    ) -> Way {
        let is_legacy = |external: &Arc<Resource>| {
            external.spec.value()["tags"][TAG_SERVICE] == *call.destination
        };
        let is_external = call
            .destination
            .starts_with(Kind::MeshExternalService.name())
            || world.list_in(Kind::ExternalService, mesh).any(is_legacy);
        let client = Hop {
            role: HopRole::ClientSidecar,
            name: Some(prediction.client.clone()),
            zone: known(&prediction.zone),
            address: None,
        };
        let mut finder = Finder {
            world,
            mesh,
            service,
            zone: &prediction.zone,
            is_global,
            call,
            way: Way {
                client,
                addresses: BTreeMap::new(),
                stations: Vec::new(),
                is_external,
                missing: None,
                unread: Vec::new(),
            },
        };
        finder.add_zone_proxies();
        finder.add_dataplanes();
        let endpoints = finder.endpoints();
        finder.way.add_endpoints(endpoints);
        finder.way.missing = finder.missing();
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
                way.addresses.entry(address.to_string()).or_insert(Hop {
                    role: HopRole::Application,
                    name: None,
                    zone: None,
                    address: Some(address.to_string()),
                });
            }
        }
        way
    }

    /// Adds the endpoints of the client that no stored proxy has.
    pub fn add_endpoints<'e>(&mut self, endpoints: impl IntoIterator<Item = &'e CallEndpoint>) {
        for endpoint in endpoints {
            let zone = known(&endpoint.zone);
            let role = if zone.is_some() && zone != self.client.zone {
                HopRole::Ingress
            } else if self.is_external {
                HopRole::Application
            } else {
                continue;
            };
            let hop = Hop {
                role,
                name: None,
                zone,
                address: Some(endpoint.address.clone()),
            };
            self.addresses
                .entry(endpoint.address.clone())
                .or_insert(hop);
        }
    }
}

impl<'a> Finder<'a> {
    fn endpoints(&self) -> impl Iterator<Item = &'a CallEndpoint> + use<'a> {
        let backends = self.call.backends.iter();
        backends.flat_map(|backend| &backend.endpoints)
    }

    fn zone_of<'r>(&'r self, proxy: &'r Resource) -> &'r str {
        let of_ingress = proxy
            .view::<ZoneIngress>()
            .map(|ingress| ingress.zone.as_str());
        [of_ingress.unwrap_or_default(), proxy.zone(), self.zone]
            .into_iter()
            .find(|zone| !zone.is_empty())
            .unwrap_or_default()
    }

    fn is_dialled(&self, address: &str, zone: &str) -> bool {
        // Zones may use the same private addresses.
        self.endpoints().any(|endpoint| {
            endpoint.address == address
                && (zone == self.zone || endpoint.zone.is_empty() || endpoint.zone == zone)
        })
    }

    /// The other zones in which the call can end.
    fn remote_zones(&self) -> BTreeSet<&'a str> {
        let mut zones: BTreeSet<&str> = self.endpoints().map(|e| e.zone.as_str()).collect();
        if zones.is_empty() || zones.contains("") {
            let services = self.world.list_in(Kind::MeshService, self.mesh);
            let named = services.filter(|service| service.display_name() == self.service);
            let instances = self.world.dataplanes_of_service(self.mesh, self.service);
            zones.extend(named.map(|service| service.zone()));
            zones.extend(instances.map(|instance| instance.zone()));
        }
        if let Some((_, zone)) = self.call.destination.split_once(" in zone ") {
            zones.retain(|known| *known == zone);
        }
        zones.retain(|zone| !zone.is_empty() && *zone != self.zone);
        zones
    }

    /// A zone proxy names a cluster as the client does, or by the mesh and the service.
    fn zone_proxy_clusters(&self) -> BTreeSet<String> {
        let of_client = self.call.backends.iter().map(|b| b.cluster.as_str());
        of_client
            .chain([self.service])
            .flat_map(|name| [name.to_owned(), format!("{}:{name}", self.mesh)])
            .map(|name| stat_name(&name))
            .collect()
    }

    fn add(&mut self, role: HopRole, proxy: &Arc<Resource>, at: Vec<String>) -> &mut Station {
        let hop = Hop {
            role,
            name: Some(name_in_zone(proxy, self.is_global)),
            zone: known(self.zone_of(proxy)),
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
            clusters: self.zone_proxy_clusters(),
            counts: None,
        });
        &mut self.way.stations[place]
    }

    fn add_zone_proxies(&mut self) {
        for proxy in self.world.list(Kind::ZoneEgress) {
            let Some(egress) = proxy.view::<ZoneEgress>() else {
                continue;
            };
            let at = address(&egress.networking.address, egress.networking.port);
            if self.zone_of(proxy) == self.zone && self.is_dialled(&at, self.zone) {
                self.add(HopRole::Egress, proxy, vec![at]);
            }
        }
        let remote = self.remote_zones();
        for proxy in self.world.list(Kind::ZoneIngress) {
            let Some(ZoneIngress { networking, .. }) = proxy.view() else {
                continue;
            };
            if remote.contains(self.zone_of(proxy)) && networking.advertised_port != 0 {
                let at = address(&networking.advertised_address, networking.advertised_port);
                let own = address(&networking.address, networking.port);
                let listens_on = (own != at).then_some(own);
                let shown = Some(proxy.display_name().to_owned()).filter(|_| !self.is_global);
                let station = self.add(HopRole::Ingress, proxy, vec![at.clone()]);
                station.listens_on = listens_on;
                // A zone stores the ingresses of other zones with a hash too.
                if let Some(name) = shown {
                    station.hop.name = Some(name.clone());
                    let dialled = self.way.addresses.get_mut(&at);
                    if let Some(hop) = dialled.filter(|hop| hop.name.is_some()) {
                        hop.name = Some(name);
                    }
                }
            }
        }
    }

    /// Adds the servers, and the Dataplanes that are the zone proxies of one mesh.
    fn add_dataplanes(&mut self) {
        let remote = self.remote_zones();
        let decisions = self.call.permissions.iter();
        let deciding: BTreeSet<&str> = decisions
            .flat_map(|decision| &decision.proxies)
            .map(String::as_str)
            .collect();
        for proxy in self.world.list_in(Kind::Dataplane, self.mesh) {
            let Some(Dataplane { networking, .. }) = proxy.view() else {
                continue;
            };
            let zone = self.zone_of(proxy).to_owned();
            let is_remote = remote.contains(zone.as_str());
            if !is_remote && zone != self.zone {
                continue;
            }
            for listener in &networking.listeners {
                let at = address(&listener.address, listener.port);
                if is_remote && listener.kind == "ZoneIngress" {
                    self.add(HopRole::Ingress, proxy, vec![at]);
                } else if !is_remote && self.is_dialled(&at, &zone) {
                    self.add(HopRole::Egress, proxy, vec![at]);
                }
            }
            let inbounds = networking.inbound.iter();
            let at = |inbound| address(networking.advertised(inbound), inbound.port);
            let is_deciding = || {
                deciding.contains(name_in_zone(proxy, self.is_global).as_str())
                    || deciding.contains(proxy.display_name())
            };
            let serving: Vec<_> = if is_remote {
                let is_server = is_deciding() && !self.way.is_external;
                inbounds.filter(|_| is_server).collect()
            } else {
                inbounds
                    .filter(|i| self.is_dialled(&at(*i), &zone))
                    .collect()
            };
            if serving.is_empty() {
                continue;
            }
            let clusters = serving.iter().flat_map(|inbound| {
                [
                    format!("localhost_{}", inbound.workload_port()),
                    stat_name(&format!("self_inbound_dp_{}", inbound.section())),
                ]
            });
            let addresses = serving.iter().map(|inbound| at(*inbound)).collect();
            self.add(HopRole::ServerSidecar, proxy, addresses).clusters = clusters.collect();
        }
    }

    /// Whether a zone has such a zone proxy that is not known to be offline.
    fn has(&self, kind: Kind, zone: &str) -> bool {
        let insights = match kind {
            Kind::ZoneIngress => Kind::ZoneIngressInsight,
            _ => Kind::ZoneEgressInsight,
        };
        let may_run = |proxy: &&Arc<Resource>| {
            let insight = self.world.find(insights, "", proxy.name());
            let insight = insight.and_then(|insight| insight.view::<ZoneProxyInsight>());
            insight.is_none_or(ZoneProxyInsight::is_online)
        };
        let of_mesh = self
            .world
            .list_in(Kind::Dataplane, self.mesh)
            .filter(|proxy| {
                let all = proxy.view::<Dataplane>().map(|d| &d.networking.listeners);
                all.is_some_and(|all| all.iter().any(|listener| listener.kind == kind.name()))
            });
        let mut all = self.world.list(kind).filter(may_run).chain(of_mesh);
        all.any(|proxy| self.zone_of(proxy) == zone)
    }

    fn missing(&self) -> Option<Hop> {
        let is_direct = |endpoint: &CallEndpoint| {
            let hop = self.way.addresses.get(&endpoint.address);
            hop.is_none_or(|hop| hop.role > HopRole::Ingress)
        };
        if self.endpoints().any(is_direct) {
            return None;
        }
        let absent = |role, zone: &str| Hop {
            role,
            name: None,
            zone: known(zone),
            address: None,
        };
        let remote = self.remote_zones();
        let mesh = self.world.mesh(self.mesh)?.view::<Mesh>()?;
        // A MeshService is reached without the egress.
        let uses_egress = mesh.routing.zone_egress && self.call.destination == self.service;
        let needs_egress = self
            .call
            .destination
            .starts_with(Kind::MeshExternalService.name())
            || uses_egress && (self.way.is_external || !remote.is_empty());
        if needs_egress && !self.has(Kind::ZoneEgress, self.zone) {
            return Some(absent(HopRole::Egress, self.zone));
        }
        // A zone knows the ingress that another zone has for one mesh only by its address.
        let mut addresses = self.world.list_in(Kind::MeshZoneAddress, self.mesh);
        let is_closed = !addresses.any(|address| remote.contains(address.zone()))
            && !remote.iter().any(|zone| self.has(Kind::ZoneIngress, zone));
        let zone = remote.first().filter(|_| is_closed)?;
        Some(absent(HopRole::Ingress, zone))
    }
}
