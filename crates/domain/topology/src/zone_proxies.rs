//! The ingresses and egresses of zones, in each of their forms.

use crate::{HostPort, Topology};
use ikada_model::{
    Dataplane, Kind, Resource,
    dataplane::ZoneListener,
    kinds::{
        mesh_zone_address::MeshZoneAddress, zone_egress::ZoneEgress, zone_ingress::ZoneIngress,
    },
};
use std::{net::IpAddr, sync::Arc};

/// What a zone proxy does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ZoneRole {
    /// It takes the calls that leave its zone or the mesh.
    Egress,
    /// It takes the calls from other zones.
    Ingress,
}

impl ZoneRole {
    pub(crate) fn of_listener(listener: &ZoneListener) -> ZoneRole {
        if listener.kind == Kind::ZoneEgress.name() {
            ZoneRole::Egress
        } else {
            ZoneRole::Ingress
        }
    }
}

/// A ZoneIngress, a ZoneEgress, a zone listener of a Dataplane, or the MeshZoneAddress at which
/// other zones reach the ingress listeners of a zone.
#[derive(Clone, Debug)]
pub struct ZoneProxy {
    pub resource: Arc<Resource>,
    pub role: ZoneRole,
    pub zone: String,
    /// The index of the listener, if the resource is a Dataplane.
    position: usize,
}

impl ZoneProxy {
    /// The address that its clients dial. There is none for an ingress listener, whose clients dial
    /// a MeshZoneAddress, or for a ZoneIngress that advertises none. The clients of a closed one
    /// dial [`crate::TunnelMap::entrances`].
    pub fn dialled(&self) -> Option<HostPort<'_>> {
        dialled_address(&self.resource, self.listener())
    }

    /// The address on which its Envoy listens. A MeshZoneAddress has none.
    pub fn listens(&self) -> Option<HostPort<'_>> {
        if let Some(ZoneIngress { networking, .. }) = self.resource.view() {
            return Some(HostPort::new(&networking.address, networking.port));
        }
        if let Some(ZoneEgress { networking, .. }) = self.resource.view() {
            return Some(HostPort::new(&networking.address, networking.port));
        }

        let listener = self.listener()?;
        let machine = &self.resource.view::<Dataplane>()?.networking.address;
        let host = first_specified([&listener.address, machine]).unwrap_or(machine);
        Some(HostPort::new(host, listener.port))
    }

    /// Whether it is a running proxy with statistics, which a MeshZoneAddress is not.
    pub fn is_envoy(&self) -> bool {
        self.resource.kind() != Kind::MeshZoneAddress
    }

    fn listener(&self) -> Option<&ZoneListener> {
        listeners(&self.resource).get(self.position)
    }
}

impl<'a> HostPort<'a> {
    /// Where clients dial a ZoneIngress, if it advertises an address.
    pub fn of_ingress(ingress: &'a ZoneIngress) -> Option<Self> {
        let (_, host, port) = ingress.advertised()?;
        Some(HostPort::new(host, port))
    }

    /// Where clients dial a ZoneEgress.
    pub fn of_egress(egress: &'a ZoneEgress) -> Self {
        HostPort::new(&egress.networking.address, egress.networking.port)
    }
}

pub(crate) fn listeners(resource: &Resource) -> &[ZoneListener] {
    let dataplane = resource.view::<Dataplane>();
    dataplane.map_or(&[], |it| &it.networking.listeners)
}

/// The one rule for the address at which clients dial a zone proxy. A Dataplane needs `listener`.
pub(crate) fn dialled_address<'r>(
    resource: &'r Resource,
    listener: Option<&'r ZoneListener>,
) -> Option<HostPort<'r>> {
    match resource.kind() {
        Kind::ZoneIngress => HostPort::of_ingress(resource.view()?),
        Kind::ZoneEgress => resource.view().map(HostPort::of_egress),
        Kind::MeshZoneAddress => {
            let spec = resource.view::<MeshZoneAddress>()?;
            Some(HostPort::new(&spec.address, spec.port))
        }
        _ => {
            let listener = listener.filter(|it| ZoneRole::of_listener(it) == ZoneRole::Egress)?;
            let networking = &resource.view::<Dataplane>()?.networking;
            let host = first_specified([
                &networking.advertised_address,
                &listener.address,
                &networking.address,
            ])?;
            Some(HostPort::new(host, listener.port))
        }
    }
}

/// The first host that is neither empty nor a wildcard such as `0.0.0.0`.
pub(crate) fn first_specified<const N: usize>(hosts: [&String; N]) -> Option<&String> {
    hosts.into_iter().find(|host| {
        !host.is_empty() && !host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified())
    })
}

impl Topology<'_> {
    /// The zone proxies of all zones that can serve the mesh, ready or not: ZoneIngresses,
    /// ZoneEgresses, MeshZoneAddresses and then listeners. It reads every Dataplane of the mesh.
    pub fn zone_proxies(&self) -> Vec<ZoneProxy> {
        let world = self.reader;
        let mut all = Vec::new();
        let mut add = |resource: &Arc<Resource>, role, position| {
            all.push(ZoneProxy {
                resource: Arc::clone(resource),
                role,
                zone: crate::zone_of(resource, self.own_zone).to_owned(),
                position,
            });
        };

        for ingress in world.list(Kind::ZoneIngress) {
            add(ingress, ZoneRole::Ingress, 0);
        }
        for egress in world.list(Kind::ZoneEgress) {
            add(egress, ZoneRole::Egress, 0);
        }
        for address in world.list_in(Kind::MeshZoneAddress, self.mesh_name) {
            add(address, ZoneRole::Ingress, 0);
        }
        for proxy in world.list_in(Kind::Dataplane, self.mesh_name) {
            for (position, listener) in listeners(proxy).iter().enumerate() {
                add(proxy, ZoneRole::of_listener(listener), position);
            }
        }
        all
    }
}
