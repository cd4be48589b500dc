//! The ingresses and egresses that serve a mesh, and the calls that pass them.

use crate::{
    destinations::{Destination, stat_name},
    directory::{Directory, Place},
    meter::{Meter, Sum},
};
use ikada_api_types::service_map::{NodeKind, Traffic, ZoneProxyRole};
use ikada_model::{
    Dataplane, Kind, Resource,
    kinds::{
        mesh::Mesh, mesh_external_service::MeshExternalService, mesh_zone_address::MeshZoneAddress,
        zone_egress::ZoneEgress, zone_ingress::ZoneIngress,
    },
};
use ikada_world::World;
use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

/// A ZoneIngress, a ZoneEgress, a zone listener of a Dataplane, or the MeshZoneAddress at which
/// other zones reach such listeners.
#[derive(Clone)]
pub struct ZoneProxy {
    /// Its resource.
    pub resource: Arc<Resource>,
    /// What it does.
    pub role: ZoneProxyRole,
    /// Its zone.
    pub zone: String,
    /// The address and port on which it listens. A MeshZoneAddress has none.
    pub listens: Option<(String, u32)>,
    /// The address or DNS name, and the port, that its clients connect to.
    pub dialled: Option<(String, u32)>,
}

/// The zone proxies of a mesh.
#[derive(Default)]
pub struct ZoneProxies {
    /// All that this control plane knows.
    pub all: Vec<ZoneProxy>,
    mesh: String,
    /// Calls to a `kuma.io/service` of another zone or outside of the mesh take the egress.
    has_egress_routing: bool,
    /// The names of the MeshExternalServices that sidecars call without an egress.
    direct: BTreeSet<String>,
}

/// The ingresses or the egresses of one zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Hop<'a> {
    /// What they do.
    pub role: ZoneProxyRole,
    /// Their zone.
    pub zone: &'a str,
}

impl<'a> Hop<'a> {
    /// Its id on the service map.
    pub fn id(&self) -> String {
        match self.role {
            ZoneProxyRole::Ingress => format!("ingress/{}", self.zone),
            ZoneProxyRole::Egress => format!("egress/{}", self.zone),
        }
    }

    /// The reverse of [`Hop::id`].
    pub fn parse(id: &'a str) -> Option<Hop<'a>> {
        let (role, zone) = match id.split_once('/')? {
            ("ingress", zone) => (ZoneProxyRole::Ingress, zone),
            ("egress", zone) => (ZoneProxyRole::Egress, zone),
            _ => return None,
        };
        Some(Hop { role, zone })
    }
}

/// An address as Envoy prints it.
pub(crate) fn host_port(host: &str, port: u32) -> String {
    match host.parse::<IpAddr>() {
        Ok(IpAddr::V6(address)) => format!("[{address}]:{port}"),
        _ => format!("{host}:{port}"),
    }
}

impl ZoneProxy {
    /// The group that it belongs to.
    pub fn hop(&self) -> Hop<'_> {
        Hop {
            role: self.role,
            zone: &self.zone,
        }
    }

    /// Identifies it by its zone and its name there.
    pub(crate) fn id(&self) -> String {
        format!("{}/{}", self.hop().id(), self.resource.display_name())
    }

    /// Whether it has statistics.
    pub fn is_envoy(&self) -> bool {
        self.resource.kind() != Kind::MeshZoneAddress
    }

    /// The address and port that its clients connect to.
    pub fn address(&self) -> Option<String> {
        let (host, port) = self.dialled.as_ref()?;
        Some(host_port(host, *port))
    }

    /// Whether an endpoint of Envoy leads to it. Each zone resolves a DNS name by itself, so only
    /// the port of such a name is compared.
    pub fn is_at(&self, address: &str) -> bool {
        self.dialled.as_ref().is_some_and(|(host, port)| {
            if host.parse::<IpAddr>().is_ok() {
                host_port(host, *port) == address
            } else {
                address.ends_with(&format!(":{port}"))
            }
        })
    }
}

impl ZoneProxies {
    pub(crate) fn of(world: &World, mesh: &str, own_zone: Option<&str>) -> ZoneProxies {
        let mut all = Vec::new();
        let mut add = |resource: &Arc<Resource>, role, zone: &str, listens, dialled| {
            let zone = match zone {
                "" => Place(own_zone).zone_of(resource),
                named => named,
            };
            all.push(ZoneProxy {
                resource: Arc::clone(resource),
                role,
                zone: zone.to_owned(),
                listens,
                dialled,
            });
        };
        for resource in world.list(Kind::ZoneIngress) {
            if let Some(ingress) = resource.view::<ZoneIngress>() {
                let listens = (ingress.networking.address.clone(), ingress.networking.port);
                let dialled = ingress.advertised();
                let dialled = dialled.map(|(_, host, port)| (host.to_owned(), port));
                let role = ZoneProxyRole::Ingress;
                add(resource, role, &ingress.zone, Some(listens), dialled);
            }
        }
        for resource in world.list(Kind::ZoneEgress) {
            if let Some(egress) = resource.view::<ZoneEgress>() {
                let at = Some((egress.networking.address.clone(), egress.networking.port));
                add(
                    resource,
                    ZoneProxyRole::Egress,
                    &egress.zone,
                    at.clone(),
                    at,
                );
            }
        }
        for resource in world.list_in(Kind::MeshZoneAddress, mesh) {
            if let Some(address) = resource.view::<MeshZoneAddress>() {
                let dialled = Some((address.address.clone(), address.port));
                add(resource, ZoneProxyRole::Ingress, "", None, dialled);
            }
        }
        for resource in world.list_in(Kind::Dataplane, mesh) {
            let Some(Dataplane { networking, .. }) = resource.view() else {
                continue;
            };
            for listener in &networking.listeners {
                let at = Some((networking.address.clone(), listener.port));
                if listener.kind == Kind::ZoneEgress.name() {
                    add(resource, ZoneProxyRole::Egress, "", at.clone(), at);
                } else {
                    add(resource, ZoneProxyRole::Ingress, "", at, None);
                }
            }
        }
        let spec = world.find(Kind::Mesh, "", mesh);
        let spec = spec.and_then(|resource| resource.view::<Mesh>());
        let mut direct = BTreeSet::new();
        for resource in world.list_in(Kind::MeshExternalService, mesh) {
            let service = resource.view::<MeshExternalService>();
            if service.is_some_and(|it| it.direct == Some(true)) {
                direct.insert(resource.name().to_owned());
            }
        }
        ZoneProxies {
            all,
            direct,
            mesh: mesh.to_owned(),
            has_egress_routing: spec.is_some_and(|it| it.routing.zone_egress && it.mtls_enabled()),
        }
    }

    /// Accepts at least the endpoints that lead to one of them, by their port.
    pub fn address_filter(&self) -> impl Fn(&str) -> bool + use<> {
        let ports: BTreeSet<u32> = self
            .all
            .iter()
            .filter_map(|it| Some(it.dialled.as_ref()?.1))
            .collect();

        move |address| {
            let port = address.rsplit(':').next().and_then(|it| it.parse().ok());
            port.is_some_and(|port| ports.contains(&port))
        }
    }

    /// The members of a group.
    pub fn of_hop<'a>(&'a self, hop: Hop<'a>) -> impl Iterator<Item = &'a ZoneProxy> {
        self.all.iter().filter(move |proxy| proxy.hop() == hop)
    }
}

impl Directory {
    /// The zone proxies that a call from a zone can pass, egresses first.
    pub fn hops<'a>(&'a self, from: &'a str, destination: &Destination) -> BTreeSet<Hop<'a>> {
        let Some(target) = self.target(destination) else {
            return BTreeSet::new();
        };
        let called = self.nodes[target.node].resource.as_ref();
        let is_direct = called.is_some_and(|id| self.zone_proxies.direct.contains(&id.name));
        let by_egress = match destination {
            Destination::Service(_) => self.zone_proxies.has_egress_routing,
            Destination::Resource { kri, .. } => {
                kri.kind == Kind::MeshExternalService && !is_direct
            }
        };
        let mut hops = BTreeSet::new();
        for node in self.with_members(target.node) {
            let node = &self.nodes[node];
            let is_remote = !node.zone.is_empty() && node.zone != from;
            if is_remote {
                hops.insert(Hop {
                    role: ZoneProxyRole::Ingress,
                    zone: &node.zone,
                });
            }
            if by_egress && (is_remote || node.kind == NodeKind::External) {
                hops.insert(Hop {
                    role: ZoneProxyRole::Egress,
                    zone: from,
                });
            }
        }
        hops
    }

    /// What a zone proxy's cluster leads to in this mesh. Such a proxy serves all meshes, and puts
    /// the mesh before the name of a `kuma.io/service`.
    pub fn destination_at_zone_proxy(&self, cluster: &str) -> Option<&Destination> {
        let is_tag = |destination: &&Destination| matches!(destination, Destination::Service(_));
        let of_resource = self.destinations(cluster).iter().find(|it| !is_tag(it));
        of_resource.or_else(|| {
            let prefix = stat_name(&format!("{}:", self.zone_proxies.mesh));
            let name = stat_name(cluster);
            let service = name.strip_prefix(&prefix)?;
            self.destinations(service).iter().find(is_tag)
        })
    }

    /// What a zone proxy passes on for this mesh.
    pub fn forwarded(&self, meter: &Meter) -> Option<Traffic> {
        let mut sum = Sum::default();
        if meter.has_rates() {
            sum.mark_measured();
        }
        for (cluster, _) in meter.clusters() {
            if self.destination_at_zone_proxy(cluster).is_some() {
                sum.add(meter, cluster, 1.0);
            }
        }
        sum.traffic()
    }
}
