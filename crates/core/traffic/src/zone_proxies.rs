//! The calls of a directory that pass ingresses and egresses.

use crate::{
    destinations::{Destination, stat_name},
    directory::Directory,
    meter::{Meter, Sum},
};
use ikada_api_types::service_map::{NodeKind, Traffic};
use ikada_model::kinds::zone_ingress::ZoneIngress;
use ikada_topology::{CallTarget, HostPort, Topology, ZoneHop, ZonePath, ZoneProxy, ZoneRole};
use std::collections::BTreeSet;

/// The id of a hop on the service map.
pub fn hop_id(hop: ZoneHop<'_>) -> String {
    match hop.role {
        ZoneRole::Ingress => format!("ingress/{}", hop.zone),
        ZoneRole::Egress => format!("egress/{}", hop.zone),
    }
}

/// The reverse of [`hop_id`].
pub fn parse_hop_id(id: &str) -> Option<ZoneHop<'_>> {
    match id.split_once('/')? {
        ("ingress", zone) => Some(ZoneHop::ingress(zone)),
        ("egress", zone) => Some(ZoneHop::egress(zone)),
        _ => None,
    }
}

/// Identifies a zone proxy by its zone and its name there.
pub(crate) fn zone_proxy_id(proxy: &ZoneProxy) -> String {
    format!("{}/{}", hop_id(proxy.hop()), proxy.resource.display_name())
}

/// The port of an ingress for each closed zone.
fn tunnel_ports(proxy: &ZoneProxy) -> impl Iterator<Item = (&String, &u32)> {
    let ingress = proxy.resource.view::<ZoneIngress>();
    let tunnel = ingress.and_then(|it| it.tunnel.as_ref());
    tunnel.into_iter().flat_map(|it| &it.ports)
}

/// The closed zone to which an ingress leads the clients of its own zone that dial `address`.
pub(crate) fn closed_zone_at<'p>(proxy: &'p ZoneProxy, address: &str) -> Option<&'p str> {
    let dialled: u32 = address.rsplit(':').next()?.parse().ok()?;
    let (zone, _) = tunnel_ports(proxy).find(|(_, port)| **port == dialled)?;
    let entrance = HostPort::new(proxy.listens()?.host, dialled);
    entrance.may_be_at(address).then_some(zone)
}

impl Directory {
    /// The zone proxies that a zone dials for a call: its own egress, its own ingress for a closed
    /// zone, and the ingresses of other zones. It does not know the egresses behind those.
    pub fn hops<'a>(&'a self, from: &'a str, destination: &Destination) -> BTreeSet<ZoneHop<'a>> {
        let Some(target) = self.target(destination) else {
            return BTreeSet::new();
        };
        let topology = Topology::new(&self.world, &self.mesh, self.own_zone.as_deref());
        let closed = &self.closed_zones;

        let mut paths = Vec::<ZonePath<'a>>::new();
        if let Destination::Service(_) = destination {
            for node in self.with_members(target.node) {
                let node = &self.nodes[node];
                let is_external = node.kind == NodeKind::External;
                paths.extend(topology.paths_to_tag_in(closed, from, &node.zone, is_external));
            }
        }
        for service in &target.services {
            paths.extend(topology.paths(closed, from, CallTarget::Resource(service)));
        }

        let hops = paths.into_iter().flatten();
        hops.filter(|hop| hop.role == ZoneRole::Ingress || hop.zone == from)
            .collect()
    }

    pub(crate) fn proxies_of_hop(&self, hop: ZoneHop<'_>) -> impl Iterator<Item = &ZoneProxy> {
        let all = self.zone_proxies.iter();
        all.filter(move |proxy| proxy.hop() == hop)
    }

    /// Accepts at least the endpoints that lead to a zone proxy, by their port.
    pub fn zone_proxy_filter(&self) -> impl Fn(&str) -> bool + use<> {
        let dialled = self.zone_proxies.iter().filter_map(ZoneProxy::dialled);
        let mut ports: BTreeSet<u32> = dialled.map(|it| it.port).collect();
        let entrances = self.zone_proxies.iter().flat_map(tunnel_ports);
        ports.extend(entrances.map(|(_, port)| *port));

        move |address| {
            let port = address.rsplit(':').next().and_then(|it| it.parse().ok());
            port.is_some_and(|port| ports.contains(&port))
        }
    }

    /// What a zone proxy's cluster leads to in this mesh. Such a proxy serves all meshes, and puts
    /// the mesh before the name of a `kuma.io/service`.
    pub fn destination_at_zone_proxy(&self, cluster: &str) -> Option<&Destination> {
        let is_tag = |destination: &&Destination| matches!(destination, Destination::Service(_));
        let of_resource = self.destinations(cluster).iter().find(|it| !is_tag(it));
        of_resource.or_else(|| {
            let prefix = stat_name(&format!("{}:", self.mesh));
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
