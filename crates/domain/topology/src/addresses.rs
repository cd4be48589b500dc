//! Finds the proxies behind an address that a client dials.

use crate::{HostPort, ResolvedHosts, ServiceInstance, Topology, ZoneRole, zone_of};
use ikada_model::{Key, Resource};
use ikada_world::World;
use std::{
    collections::{BTreeSet, HashMap, HashSet},
    net::SocketAddr,
    sync::{Arc, Mutex, PoisonError},
};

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

/// The Dataplanes at one host, by the ports of their inbounds.
type DataplanesByPort = HashMap<u32, Vec<Key>>;

/// The inbounds and zone proxies of a mesh, by the addresses that clients dial. Its world finds the
/// inbounds.
///
/// It lasts until a Dataplane, a ZoneIngress, a ZoneEgress or a resolved name changes.
pub struct AddressIndex {
    world: World,
    mesh: String,
    own_zone: Option<String>,
    /// The DNS names that are dialled at each IP address.
    names: HashMap<String, Vec<String>>,
    resolved_names: HashSet<String>,
    of_zone_proxies: HashMap<String, Vec<AddressOwner>>,
    /// Each host is read at its first lookup, because it may have thousands of Dataplanes.
    by_host: Mutex<HashMap<String, DataplanesByPort>>,
}

impl AddressIndex {
    /// Reads the zone proxies of the mesh. A name that `hosts` lacks is found as it is written.
    pub fn new(topology: &Topology<'_>, hosts: &ResolvedHosts) -> AddressIndex {
        let mut index = AddressIndex {
            world: topology.reader.clone(),
            mesh: topology.mesh_name.to_owned(),
            own_zone: topology.own_zone.map(str::to_owned),
            names: HashMap::new(),
            resolved_names: hosts.keys().cloned().collect(),
            of_zone_proxies: HashMap::new(),
            by_host: Mutex::default(),
        };

        for (name, addresses) in hosts {
            let names = index.names.entry(addresses.first().to_owned()).or_default();
            names.push(name.clone());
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
    pub fn owners(&self, address: &str) -> Vec<AddressOwner> {
        let mut owners = self.dialled_inbounds(address).unwrap_or_default();
        owners.extend_from_slice(self.of_zone_proxies.get(address).map_or(&[], Vec::as_slice));
        owners
    }

    /// The instances of all zones that claim an address, listed or not. Each has the reason among
    /// its [`ServiceInstance::claimed_addresses`].
    pub fn claimants(&self, address: SocketAddr) -> Vec<AddressOwner> {
        let mut found = Vec::new();
        for instance in self.instances_at(&address.ip().to_string(), address.port().into()) {
            let claims = instance.claimed_addresses().into_iter();
            for claim in claims.filter(|claim| claim.address == address) {
                found.push(self.owner(instance, claim.not_listed.is_none()));
            }
        }
        found
    }

    /// It is `None` if the address has no port.
    fn dialled_inbounds(&self, address: &str) -> Option<Vec<AddressOwner>> {
        let (ip, port) = address.rsplit_once(':')?;
        let ip = ip.trim_matches(['[', ']']);
        let port = port.parse().ok()?;

        let names = self.names.get(ip).into_iter().flatten().map(String::as_str);
        let as_written = (!self.resolved_names.contains(ip)).then_some(ip);
        let mut instances = Vec::new();
        for host in names.chain(as_written) {
            let candidates = self.instances_at(host, port);
            instances.extend(candidates.filter(|it| it.dialled().host == host));
        }
        instances.sort_by_key(|it| (it.proxy.name(), it.position));

        let owners = instances.into_iter().map(|instance| {
            let mut claims = instance.claimed_addresses().into_iter();
            self.owner(
                instance,
                claims.any(|it| it.is_dialled && it.not_listed.is_none()),
            )
        });
        Some(owners.collect())
    }

    /// The inbounds with this port of at least the Dataplanes at a host.
    fn instances_at<'s>(
        &'s self,
        host: &str,
        port: u32,
    ) -> impl Iterator<Item = ServiceInstance<'s>> + use<'s> {
        let mut by_host = self.by_host.lock().unwrap_or_else(PoisonError::into_inner);
        let by_port = by_host
            .entry(host.to_owned())
            .or_insert_with(|| self.read_host(host));
        let keys = by_port.get(&port).cloned().unwrap_or_default();

        let proxies = keys.into_iter().filter_map(|key| self.world.get(&key));
        let instances = proxies.flat_map(ServiceInstance::all_of);
        instances.filter(move |instance| instance.inbound.port == port)
    }

    fn read_host(&self, host: &str) -> DataplanesByPort {
        let mut by_port = DataplanesByPort::new();
        for proxy in self.world.dataplanes_at(&self.mesh, host) {
            let ports = ServiceInstance::all_of(proxy).map(|it| it.inbound.port);
            for port in BTreeSet::from_iter(ports) {
                by_port.entry(port).or_default().push(proxy.key.clone());
            }
        }
        by_port
    }

    fn owner(&self, instance: ServiceInstance<'_>, is_listed: bool) -> AddressOwner {
        AddressOwner {
            proxy: Arc::clone(instance.proxy),
            zone: zone_of(instance.proxy, self.own_zone.as_deref()).to_owned(),
            role: PortRole::Inbound(instance.position),
            port: instance.inbound.port,
            is_listed,
            closed_zone: None,
        }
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
            self.of_zone_proxies
                .entry(HostPort::new(ip, address.port).to_string())
                .or_default()
                .push(owner.clone());
        }
    }
}
