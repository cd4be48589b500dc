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
            };
            index.add(proxy.dialled().unwrap_or(listens), hosts, owner);
        }
        index
    }

    /// The owners of an address as Envoy prints it, with inbounds first. Ingresses may share a load
    /// balancer, and zones may use the same private addresses.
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
