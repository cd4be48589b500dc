//! Where the services and proxies of a mesh are, and how a call gets from one zone to them.
//!
//! A [`Topology`] is a view of one mesh in one `World`. It stores nothing, and answers six
//! questions:
//!
//! | Question | Start at |
//! |---|---|
//! | Which instances does a service have? | [`Topology::instances`] |
//! | Which proxies does a zone have? | [`Topology::zone_proxies`] |
//! | Which hops lead from a zone to a destination? | [`Topology::paths`] |
//! | At which addresses is an instance called with mTLS? | [`ServiceInstance::listed_addresses`] |
//! | Who owns an address and port? | [`AddressIndex`] |
//! | Which tunnels lead to a closed zone? | [`TunnelMap`] |
//!
//! Generation gives Envoy its endpoints by the same rules, so an answer about a call agrees with
//! what the call does. It takes the zone proxies as [`DialAddress`]es, which are resolved and
//! limited to those that a client of its zone uses.
//!
//! The world is that of a zone or of a global. A zone has its own Dataplanes, and knows other zones
//! by their MeshServices and ingresses. A global has the Dataplanes of all zones, under
//! other names.
//!
//! Generation caches its results until an input changes. It therefore passes a [`WorldReader`] that
//! records each lookup. The methods that generation does not use exist only for a plain `World`.

mod addresses;
mod dialling;
mod hosts;
mod instances;
mod legacy_services;
mod listing;
mod paths;
mod reader;
#[cfg(test)]
mod tests;
mod tunnels;
mod zone_proxies;

pub use addresses::{AddressIndex, AddressOwner, PortRole};
pub use dialling::{DialAddress, count_addresses, gateway_host};
pub use hosts::{HostAddresses, HostPort, MAX_ADDRESSES, ResolvedHosts};
pub use instances::{ServiceInstance, name_in_zone};
pub use listing::{ClaimedAddress, NotListed, local_ips, source_ips};
pub use paths::{CallTarget, ZoneHop, ZonePath};
pub use reader::{TopologyInput, WorldReader, ZoneReader};
pub use tunnels::{ClosedZones, TunnelEntrance, TunnelIngress, TunnelMap};
pub use zone_proxies::{ZoneProxy, ZoneRole};

use ikada_model::{
    Mesh, Resource,
    kinds::{zone_egress::ZoneEgress, zone_ingress::ZoneIngress},
    labels::ORIGIN,
};
use ikada_world::World;

/// One mesh, as a zone or a global sees it.
#[derive(Clone, Copy)]
pub struct Topology<'w, R = &'w World> {
    reader: R,
    mesh_name: &'w str,
    mesh: Option<&'w Mesh>,
    /// It is `None` on a global.
    own_zone: Option<&'w str>,
}

impl<'w> Topology<'w> {
    /// `own_zone` is the zone whose world this is, and `None` on a global.
    pub fn new(world: &'w World, mesh_name: &'w str, own_zone: Option<&'w str>) -> Self {
        Topology {
            reader: world,
            mesh_name,
            mesh: world.mesh(mesh_name).and_then(|mesh| mesh.view()),
            own_zone,
        }
    }
}

impl<'w, R: WorldReader<'w>> Topology<'w, R> {
    /// The view of a zone whose lookups `reader` records. The caller has read the Mesh.
    pub fn recorded(reader: R, mesh_name: &'w str, mesh: &'w Mesh, zone: &'w str) -> Self {
        Topology {
            reader,
            mesh_name,
            mesh: Some(mesh),
            own_zone: Some(zone),
        }
    }

    /// See [`zone_of`].
    pub fn zone_of(&self, resource: &'w Resource) -> &'w str {
        zone_of(resource, self.own_zone)
    }

    fn record(&self, input: TopologyInput<'_>) {
        self.reader.record(self.mesh_name, input);
    }

    /// Whether the mesh has an enabled mTLS backend, which a ZoneIngress or ZoneEgress needs.
    fn has_mtls(&self) -> bool {
        self.mesh.is_some_and(Mesh::mtls_enabled)
    }
}

/// The zone of a proxy or a service, in the world of `own_zone` or else of a global. A zone owns
/// what the global has not sent it, also under an earlier name of its own.
pub fn zone_of<'a>(resource: &'a Resource, own_zone: Option<&'a str>) -> &'a str {
    let of_ingress = resource.view::<ZoneIngress>().map(|it| &it.zone);
    let named = of_ingress.or_else(|| Some(&resource.view::<ZoneEgress>()?.zone));

    match (named, own_zone) {
        (Some(named), _) if !named.is_empty() => named,
        (_, Some(own)) if !is_from_global(resource) => own,
        _ => resource.zone(),
    }
}

/// Whether a zone has a resource from the global. Such a MeshService lives in another zone.
pub fn is_from_global(resource: &Resource) -> bool {
    resource.label(ORIGIN) == Some("global")
}
