//! Finds the proxy that has an address.

use crate::{
    reader::{ListenerView, ProxyConfig, host_and_port, listener_at},
    site::MeshSite,
};
use ikada_model::{
    Dataplane, Kind, Resource,
    dataplane::Inbound,
    kinds::{zone_egress::ZoneEgress, zone_ingress::ZoneIngress},
};
use ikada_policy::gateway::cross_mesh::listeners_of;
use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

/// The names of outbound listeners begin with one of these.
const OUTBOUND_NAMES: [&str; 4] = ["outbound:", "kri_msvc_", "kri_extsvc_", "kri_mzsvc_"];

#[derive(Clone, Copy, PartialEq)]
enum PortRole {
    /// The inbound at this position of a Dataplane.
    Inbound(usize),
    Ingress,
    Egress,
    CrossMeshListener,
}

/// An inbound of a Dataplane, or the port of a zone proxy.
#[derive(Clone)]
pub(super) struct ProxyPort {
    pub(super) proxy: Arc<Resource>,
    /// The port on which it listens, which may differ from the one that it advertises.
    pub(super) number: u32,
    role: PortRole,
}

impl ProxyPort {
    fn new(proxy: &Arc<Resource>, number: u32, role: PortRole) -> ProxyPort {
        ProxyPort {
            proxy: Arc::clone(proxy),
            number,
            role,
        }
    }

    /// The `crossMesh` listener of a site's gateways that clients reach at an address.
    pub(super) fn of_cross_mesh_listener(site: &MeshSite, address: &str) -> Option<ProxyPort> {
        let world = &site.zone.world;
        world
            .list_in(Kind::Dataplane, &site.mesh)
            .find_map(|proxy| {
                let networking = &proxy.view::<Dataplane>()?.networking;
                let advertised = Some(&networking.advertised_address).filter(|it| !it.is_empty());
                let host = advertised.unwrap_or(&networking.address);
                let resolved = site.zone.settings.hosts.get(host);
                let ip = resolved.map_or(host.as_str(), |it| it.first());

                let mut ports = listeners_of(world, proxy)
                    .into_iter()
                    .map(|it| it.spec.port);
                let port = ports.find(|port| host_and_port(ip, *port) == address)?;
                Some(ProxyPort::new(proxy, port, PortRole::CrossMeshListener))
            })
    }

    pub(super) fn inbound(&self) -> Option<&Inbound> {
        let PortRole::Inbound(at) = self.role else {
            return None;
        };
        self.proxy.view::<Dataplane>()?.networking.inbound.get(at)
    }

    /// The zone of a zone proxy that was synced from another one.
    pub(super) fn other_zone(&self, own: &str) -> Option<&str> {
        let zone = match self.proxy.kind() {
            Kind::ZoneIngress => &self.proxy.view::<ZoneIngress>()?.zone,
            Kind::ZoneEgress => &self.proxy.view::<ZoneEgress>()?.zone,
            _ => return None,
        };
        (!zone.is_empty() && zone != own).then_some(zone.as_str())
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

/// The ports of a mesh's Dataplanes and of zone proxies, by the address that clients use.
#[derive(Default)]
pub(super) struct PortIndex {
    pub(super) by_address: HashMap<String, ProxyPort>,
    /// The ingresses of the zone itself.
    ingresses: BTreeMap<String, ProxyPort>,
    pub(super) has_egress: bool,
}

impl PortIndex {
    pub(super) fn of(site: &MeshSite) -> Arc<PortIndex> {
        let kinds = [Kind::Dataplane, Kind::ZoneIngress, Kind::ZoneEgress];
        site.zone
            .derived(&site.mesh, &kinds, || PortIndex::build(site))
    }

    fn build(site: &MeshSite) -> PortIndex {
        let world = &site.zone.world;
        let mut index = PortIndex::default();

        for proxy in world.list_in(Kind::Dataplane, &site.mesh) {
            index.add_dataplane(site, proxy);
        }
        for proxy in world.list(Kind::ZoneIngress) {
            if let Some(at) = proxy.view::<ZoneIngress>().map(|it| &it.networking) {
                let port = ProxyPort::new(proxy, at.port, PortRole::Ingress);
                index.add(site, &at.advertised_address, at.advertised_port, port);
            }
        }
        for proxy in world.list(Kind::ZoneEgress) {
            if let Some(at) = proxy.view::<ZoneEgress>().map(|it| &it.networking) {
                let port = ProxyPort::new(proxy, at.port, PortRole::Egress);
                index.add(site, &at.address, at.port, port);
            }
        }
        index
    }

    fn add_dataplane(&mut self, site: &MeshSite, proxy: &Arc<Resource>) {
        let Some(networking) = proxy.view::<Dataplane>().map(|it| &it.networking) else {
            return;
        };

        for (at, inbound) in networking.inbound.iter().enumerate() {
            let port = ProxyPort::new(proxy, inbound.port, PortRole::Inbound(at));
            self.add(site, networking.advertised(inbound), inbound.port, port);
        }

        for listener in &networking.listeners {
            let host = if listener.address.is_empty() {
                &networking.address
            } else {
                &listener.address
            };
            let role = if listener.kind == Kind::ZoneIngress.name() {
                PortRole::Ingress
            } else {
                PortRole::Egress
            };
            let port = ProxyPort::new(proxy, listener.port, role);
            self.add(site, host, listener.port, port);
        }
    }

    fn add(&mut self, site: &MeshSite, host: &str, advertised: u32, port: ProxyPort) {
        let resolved = site.zone.settings.hosts.get(host);
        let mut ips = vec![resolved.map_or(host, |it| it.first())];
        if let Some(resolved) = resolved
            && port.role == PortRole::Ingress
        {
            ips.extend(resolved.others().iter().map(String::as_str));
        }

        self.has_egress |= port.role == PortRole::Egress;
        for ip in ips {
            let address = host_and_port(ip, advertised);
            if port.role == PortRole::Ingress && port.other_zone(site.zone.name()).is_none() {
                self.ingresses.insert(address.clone(), port.clone());
            }
            self.by_address.insert(address, port.clone());
        }
    }

    /// The zone's ingress with this address, or else its first one.
    pub(super) fn ingress(&self, address: &str) -> Option<&ProxyPort> {
        let first = self.ingresses.values().next();
        self.ingresses.get(address).or(first)
    }
}
