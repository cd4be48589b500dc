//! Finds the proxies behind an address that a client dials.

use crate::{HostPort, ResolvedHosts, ServiceInstance, Topology, ZoneRole};
use ikada_model::{Kind, Resource};
use std::{collections::HashMap, net::SocketAddr, sync::Arc};

/// What a port of a proxy is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortRole {
    /// The inbound at this position of a Dataplane.
    Inbound(usize),
    Zone(ZoneRole),
    /// The port of an ingress at which the clients of its own zone reach
    /// [`AddressOwner::closed_zone`]. Its tunnel process listens there, and not its Envoy.
    Tunnel,
}

/// The port of a proxy at which the connections to an address arrive.
#[derive(Clone, Debug)]
pub struct AddressOwner {
    pub proxy: Arc<Resource>,
    pub zone: String,
    pub role: PortRole,
    /// The port on which it listens, which may differ from the one that clients dial.
    pub port: u32,
    /// The address is one of the inbound's [`ServiceInstance::listed_addresses`].
    pub is_listed: bool,
    /// The zone to which a [`PortRole::Tunnel`] leads.
    pub closed_zone: Option<Arc<str>>,
}

impl AddressOwner {
    /// It is `None` for the port of a zone proxy.
    pub fn instance(&self) -> Option<ServiceInstance<'_>> {
        let PortRole::Inbound(position) = self.role else {
            return None;
        };
        ServiceInstance::all_of(&self.proxy).nth(position)
    }
}

/// The inbounds and zone proxies of a mesh, by the addresses that clients dial.
///
/// It lasts until a Dataplane, a ZoneIngress, a ZoneEgress or a resolved name changes.
#[derive(Default)]
pub struct AddressIndex {
    /// By the endpoints of calls by name.
    owners: HashMap<String, Vec<AddressOwner>>,
    /// By the destinations of calls by address.
    claimants: HashMap<SocketAddr, Vec<AddressOwner>>,
}

impl AddressIndex {
    /// Reads every proxy of the mesh. A name that `hosts` lacks is indexed as it is written.
    pub fn new(topology: &Topology<'_>, hosts: &ResolvedHosts) -> AddressIndex {
        let mut index = AddressIndex::default();

        let dataplanes = topology.reader.list_in(Kind::Dataplane, topology.mesh_name);
        for instance in dataplanes.flat_map(ServiceInstance::all_of) {
            index.add_instance(instance, topology.zone_of(instance.proxy), hosts);
        }

        for proxy in topology.zone_proxies() {
            let Some(listens) = proxy.listens() else {
                continue;
            };
            let owner = AddressOwner {
                proxy: Arc::clone(&proxy.resource),
                zone: proxy.zone.clone(),
                role: PortRole::Zone(proxy.role),
                port: listens.port,
                is_listed: false,
                closed_zone: None,
            };
            index.add(proxy.dialled().unwrap_or(listens), hosts, owner);
        }

        index.add_entrances(topology, hosts);
        index
    }

    /// The owners of an address as Envoy prints it, with inbounds first and tunnels last.
    /// Ingresses may share a load balancer, and zones may use the same private addresses.
    ///
    /// An ingress that advertises nothing is found where it listens. A MeshZoneAddress is no owner.
    pub fn owners(&self, address: &str) -> &[AddressOwner] {
        self.owners.get(address).map_or(&[], Vec::as_slice)
    }

    /// The instances of all zones that claim an address, listed or not. Each has the reason among
    /// its [`ServiceInstance::claimed_addresses`].
    pub fn claimants(&self, address: SocketAddr) -> &[AddressOwner] {
        self.claimants.get(&address).map_or(&[], Vec::as_slice)
    }

    fn add_instance(&mut self, instance: ServiceInstance<'_>, zone: &str, hosts: &ResolvedHosts) {
        let owner = |is_listed| AddressOwner {
            proxy: Arc::clone(instance.proxy),
            zone: zone.to_owned(),
            role: PortRole::Inbound(instance.position),
            port: instance.inbound.port,
            is_listed,
            closed_zone: None,
        };

        let mut is_dialled_listed = false;
        for claim in instance.claimed_addresses() {
            let is_listed = claim.not_listed.is_none();
            is_dialled_listed |= is_listed && claim.is_dialled;
            self.claimants
                .entry(claim.address)
                .or_insert_with(|| Vec::with_capacity(1))
                .push(owner(is_listed));
        }
        self.add(instance.dialled(), hosts, owner(is_dialled_listed));
    }

    /// A zone leaves out the entrances of other zones, which none of its clients dials.
    fn add_entrances(&mut self, topology: &Topology<'_>, hosts: &ResolvedHosts) {
        let tunnels = topology.tunnels();
        let client_zones: Vec<&str> = match topology.own_zone {
            Some(zone) => vec![zone],
            None => tunnels.zones().collect(),
        };

        for closed_zone in tunnels.closed_zones().map(Arc::<str>::from) {
            let of_zone = |zone: &&str| tunnels.entrances(zone, &closed_zone);
            for entrance in client_zones.iter().flat_map(of_zone) {
                let owner = AddressOwner {
                    proxy: Arc::clone(entrance.ingress.resource),
                    zone: entrance.ingress.zone.to_owned(),
                    role: PortRole::Tunnel,
                    port: entrance.address.port,
                    is_listed: false,
                    closed_zone: Some(Arc::clone(&closed_zone)),
                };
                self.add(entrance.address, hosts, owner);
            }
        }
    }

    fn add(&mut self, address: HostPort<'_>, hosts: &ResolvedHosts, owner: AddressOwner) {
        let resolved = hosts.get(address.host);
        let mut ips = vec![resolved.map_or(address.host, |it| it.first())];
        if let Some(resolved) = resolved
            && owner.role == PortRole::Zone(ZoneRole::Ingress)
        {
            ips.extend(resolved.others().iter().map(String::as_str));
        }

        for ip in ips {
            // Nearly every address has one owner.
            self.owners
                .entry(HostPort::new(ip, address.port).to_string())
                .or_insert_with(|| Vec::with_capacity(1))
                .push(owner.clone());
        }
    }
}
