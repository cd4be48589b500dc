//! Finds the port of the next proxy at which the connection to an endpoint arrives.

use crate::{
    reader::{EndpointView, ListenerView, ProxyConfig, listener_at},
    site::MeshSite,
};
use ikada_model::{
    Dataplane, Kind, Resource, dataplane::Inbound, kinds::zone_ingress::ZoneIngress,
    url::join_host_port,
};
use ikada_policy::gateway::cross_mesh::listeners_of;
use ikada_topology::{
    AddressIndex, AddressOwner, PortRole, ServiceInstance, ZoneHop, ZoneProxy, ZoneRole,
    gateway_host, local_ips,
};
use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

/// The names of outbound listeners begin with one of these.
const OUTBOUND_NAMES: [&str; 4] = ["outbound:", "kri_msvc_", "kri_extsvc_", "kri_mzsvc_"];
const INGRESS: PortRole = PortRole::Zone(ZoneRole::Ingress);

/// An inbound, the port of a zone proxy, or a `crossMesh` listener.
pub(super) struct ProxyPort {
    pub(super) proxy: Arc<Resource>,
    /// The port on which it listens, which may differ from the one that it advertises.
    pub(super) number: u32,
    /// It is `None` for a `crossMesh` listener.
    role: Option<PortRole>,
}

impl ProxyPort {
    pub(super) fn of_owner(owner: &AddressOwner) -> ProxyPort {
        ProxyPort {
            proxy: Arc::clone(&owner.proxy),
            number: owner.port,
            role: Some(owner.role),
        }
    }

    fn of_ingress(ingress: &ZoneProxy) -> Option<ProxyPort> {
        Some(ProxyPort {
            proxy: Arc::clone(&ingress.resource),
            number: ingress.listens()?.port,
            role: Some(INGRESS),
        })
    }

    /// `proxy` is the instance's Dataplane in its own zone.
    pub(super) fn of_instance(proxy: &Arc<Resource>, instance: &ServiceInstance<'_>) -> ProxyPort {
        ProxyPort {
            proxy: Arc::clone(proxy),
            number: instance.inbound.port,
            role: Some(PortRole::Inbound(instance.position)),
        }
    }

    /// The `crossMesh` listener of a site's gateways that clients reach at an address.
    pub(super) fn of_cross_mesh_listener(site: &MeshSite, address: &str) -> Option<ProxyPort> {
        let world = &site.zone.world;
        world
            .list_in(Kind::Dataplane, &site.mesh)
            .find_map(|proxy| {
                let host = gateway_host(proxy.view::<Dataplane>()?);
                let resolved = site.zone.settings.hosts.get(host);
                let ip = resolved.map_or(host, |it| it.first());

                let mut ports = listeners_of(world, proxy)
                    .into_iter()
                    .map(|it| it.spec.port);
                let port = ports.find(|port| join_host_port(ip, *port) == address)?;
                Some(ProxyPort {
                    proxy: Arc::clone(proxy),
                    number: port,
                    role: None,
                })
            })
    }

    pub(super) fn inbound(&self) -> Option<&Inbound> {
        let PortRole::Inbound(at) = self.role? else {
            return None;
        };
        self.proxy.view::<Dataplane>()?.networking.inbound.get(at)
    }

    /// The listener that takes the connections to this port.
    pub(super) fn listener<'c>(&self, config: &'c ProxyConfig) -> Option<&'c ListenerView> {
        let own = config.listeners(|it| {
            !OUTBOUND_NAMES
                .iter()
                .any(|start| it.name.starts_with(start))
        });
        let host = self.inbound().map_or("", |inbound| &inbound.address);
        listener_at(own, host, self.number)
    }
}

/// The topology of a site, which later answers share.
pub(crate) struct SitePorts {
    zone: String,
    addresses: AddressIndex,
    zone_proxies: Vec<ZoneProxy>,
}

impl SitePorts {
    pub(crate) fn of(site: &MeshSite) -> Arc<SitePorts> {
        let kinds = [
            Kind::Dataplane,
            Kind::ZoneIngress,
            Kind::ZoneEgress,
            Kind::MeshZoneAddress,
        ];
        site.zone.derived(&site.mesh, &kinds, || SitePorts {
            zone: site.zone.name().to_owned(),
            addresses: AddressIndex::new(&site.topology(), &site.zone.settings.hosts),
            zone_proxies: site.topology().zone_proxies(),
        })
    }

    /// The owner of an endpoint of this zone's proxies. Zones may use the same private addresses,
    /// so one that the endpoint cannot mean comes last.
    pub(super) fn owner(&self, endpoint: &EndpointView) -> Option<AddressOwner> {
        let owners = self.addresses.owners(&endpoint.address());
        owners.into_iter().max_by_key(|owner| {
            if let Some(closed_zone) = &owner.closed_zone {
                endpoint.zone.is_empty() || endpoint.zone == **closed_zone
            } else if owner.zone == self.zone {
                owner.role != INGRESS
            } else {
                endpoint.zone.is_empty() || endpoint.zone == owner.zone
            }
        })
    }

    /// The inbounds of this zone at which a connection to an address can arrive, listed or not.
    fn instances_at(&self, address: SocketAddr) -> Vec<AddressOwner> {
        let mut owners = self.addresses.claimants(address);
        // No instance claims a loopback address, or one that its name resolves to.
        if owners.is_empty() {
            owners = self.addresses.owners(&address.to_string());
        }
        owners.retain(|owner| owner.zone == self.zone && owner.instance().is_some());
        owners
    }

    /// The same for the connections of one client. At a local address of its machine, those are
    /// also the inbounds that have the port at another one.
    pub(crate) fn instances_for(
        &self,
        client: &Resource,
        address: SocketAddr,
    ) -> Vec<AddressOwner> {
        let direct = self.instances_at(address);
        let local_ips = local_ips(client);
        if !local_ips.contains(&address.ip()) || direct.iter().any(|owner| owner.is_listed) {
            return direct;
        }

        let mut found = Vec::new();
        for ip in &local_ips {
            for owner in self.instances_at(SocketAddr::new(*ip, address.port())) {
                let Some(instance) = owner.instance() else {
                    continue;
                };
                // Other machines can claim the same second address.
                let main = instance.dataplane.networking.address.parse::<IpAddr>();
                let is_here = main.is_ok_and(|main| local_ips.contains(&main));
                if is_here && (*ip == address.ip() || instance.is_on_local_ips()) {
                    found.push(owner);
                }
            }
        }

        found.sort_by_key(|owner| (owner.proxy.key.clone(), !owner.is_listed));
        found.dedup_by(|a, b| a.proxy.key == b.proxy.key);
        found
    }

    pub(super) fn has_proxy(&self, hop: &ZoneHop<'_>) -> bool {
        self.zone_proxies.iter().any(|proxy| proxy.hop() == *hop)
    }

    pub(super) fn can_dial(&self, hop: &ZoneHop<'_>) -> bool {
        let mut all = self.zone_proxies.iter();
        all.any(|proxy| proxy.hop() == *hop && proxy.dialled().is_some())
    }

    /// A closed ingress of the zone, and the one with this name if there is one.
    pub(super) fn closed_ingress(&self, name: Option<&str>) -> Option<ProxyPort> {
        let is_closed = |proxy: &&ZoneProxy| {
            let ingress = proxy.resource.view::<ZoneIngress>();
            proxy.zone == self.zone && ingress.is_some_and(|it| it.networking.closed)
        };
        let closed = self.zone_proxies.iter().filter(is_closed);
        ProxyPort::of_ingress(closed.min_by_key(|it| Some(it.resource.display_name()) != name)?)
    }

    /// The zone's ingress with this address. Any other address is taken for a MeshZoneAddress,
    /// which leads to the listener of a Dataplane.
    pub(super) fn ingress(&self, address: &str) -> Option<ProxyPort> {
        let mut owners = self.addresses.owners(address).into_iter();
        if let Some(owner) = owners.rfind(|it| it.role == INGRESS && it.zone == self.zone) {
            return Some(ProxyPort::of_owner(&owner));
        }

        let own = self.zone_proxies.iter();
        let proxy = own
            .filter(|it| it.hop() == ZoneHop::ingress(&self.zone) && it.is_envoy())
            .min_by_key(|it| it.resource.kind() != Kind::Dataplane)?;
        ProxyPort::of_ingress(proxy)
    }
}
