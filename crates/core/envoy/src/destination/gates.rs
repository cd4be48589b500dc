//! The proxies by which traffic leaves this zone and enters others, and the legacy services behind
//! them.

use crate::{
    destination::mesh_gates,
    memo::{inputs::Input, reach::Read},
    view::MeshView,
};
use ikada_model::{
    Kind, Resource,
    kinds::{
        external_service::ExternalService,
        zone_egress::ZoneEgress,
        zone_ingress::{AvailableService, ZoneIngress},
    },
    labels,
};
use std::collections::BTreeSet;

/// Where a zone proxy is dialled. It counts as one, however many addresses its name has.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Gate<'a> {
    pub(super) ip: &'a str,
    pub(super) port: u32,
    pub(super) other_ips: &'a [String],
}

impl<'a> Gate<'a> {
    pub(super) fn at(ip: &'a str, port: u32) -> Self {
        Gate {
            ip,
            port,
            other_ips: &[],
        }
    }

    /// An ingress of another zone, at all addresses of the host that it advertises.
    pub(super) fn advertised(mesh_view: &MeshView<'a>, host: &'a str, port: u32) -> Option<Self> {
        let (ip, other_ips) = mesh_view.world.resolve_all(host)?;
        Some(Gate {
            ip,
            port,
            other_ips,
        })
    }
}

/// The number of different addresses at which a client can dial these.
pub(crate) fn count_addresses<'a>(gates: impl IntoIterator<Item = Gate<'a>>) -> usize {
    let mut addresses = BTreeSet::new();
    for gate in gates {
        addresses.insert((gate.ip, gate.port));
        addresses.extend(gate.other_ips.iter().map(|ip| (ip.as_str(), gate.port)));
    }
    addresses.len()
}

fn note_gates(mesh_view: &MeshView<'_>) {
    mesh_view.world.note(Input::ZoneProxies);
    mesh_view.world.reader.read(Read::ZoneProxies);
}

/// The ingresses of other zones that can be dialled. Of each only zone and address count as read.
pub(crate) fn remote_ingresses<'a>(mesh_view: &MeshView<'a>) -> Vec<(Gate<'a>, &'a ZoneIngress)> {
    note_gates(mesh_view);
    let world = &mesh_view.world;
    let all = world
        .unrecorded()
        .list(Kind::ZoneIngress)
        .filter_map(|r| r.view::<ZoneIngress>());
    let dialled = |ingress: &'a ZoneIngress| {
        let (_, address, port) = ingress.advertised()?;
        Some((Gate::advertised(mesh_view, address, port)?, ingress))
    };
    all.filter(|ingress| ingress.is_remote(&world.settings().zone))
        .filter_map(dialled)
        .collect()
}

/// Where MeshServices of another zone are reached. An ingress finds the way by the SNI, so without
/// certificates there is none.
pub(crate) fn ingresses<'a>(mesh_view: &MeshView<'a>, zone: &str) -> BTreeSet<Gate<'a>> {
    note_gates(mesh_view);
    if mesh_view.mtls().is_none()
        && mesh_view
            .world
            .list_in(Kind::MeshIdentity, mesh_view.mesh_name)
            .next()
            .is_none()
    {
        return BTreeSet::new();
    }
    let of_mesh = mesh_gates::addresses(mesh_view, zone);
    if !of_mesh.is_empty() {
        return of_mesh;
    }
    zone_ingresses(mesh_view, zone)
}

/// The ZoneIngresses of another zone.
pub(crate) fn zone_ingresses<'a>(mesh_view: &MeshView<'a>, zone: &str) -> BTreeSet<Gate<'a>> {
    remote_ingresses(mesh_view)
        .into_iter()
        .filter(|(_, ingress)| ingress.zone == zone)
        .map(|(gate, _)| gate)
        .collect()
}

/// The egresses of this zone. They serve meshes with mTLS.
pub(crate) fn egresses<'a>(mesh_view: &MeshView<'a>) -> BTreeSet<Gate<'a>> {
    egresses_where(mesh_view, |_| true)
}

/// The egresses that get calls: those that are ready, or else those that drain, or else all.
pub(crate) fn serving_egresses<'a>(mesh_view: &MeshView<'a>) -> BTreeSet<Gate<'a>> {
    [None, Some(labels::TERMINATING)]
        .into_iter()
        .map(|state| egresses_where(mesh_view, |egress| egress.label(labels::NOT_READY) == state))
        .find(|found| !found.is_empty())
        .unwrap_or_else(|| egresses(mesh_view))
}

fn egresses_where<'a>(
    mesh_view: &MeshView<'a>,
    is_wanted: impl Fn(&Resource) -> bool,
) -> BTreeSet<Gate<'a>> {
    note_gates(mesh_view);
    let world = &mesh_view.world;
    let all = world
        .unrecorded()
        .list(Kind::ZoneEgress)
        .filter(|egress| is_wanted(egress))
        .filter_map(|r| r.view::<ZoneEgress>());
    let own = all.filter(|egress| {
        mesh_view.mtls().is_some()
            && (egress.zone.is_empty() || egress.zone == world.settings().zone)
    });
    own.filter_map(|egress| {
        Some(Gate::at(
            world.resolve(&egress.networking.address)?,
            egress.networking.port,
        ))
    })
    .collect()
}

/// Legacy services of other zones and outside of the mesh are reached by way of the egress.
pub(crate) fn by_egress(mesh_view: &MeshView<'_>) -> bool {
    mesh_view.mesh.routing.zone_egress && mesh_view.mtls().is_some()
}

/// What other zones offer of a legacy service. Of ingresses behind one address the first that has
/// it counts.
pub(crate) fn offers<'a>(
    mesh_view: &MeshView<'a>,
    service: &str,
) -> Vec<(Gate<'a>, &'a AvailableService)> {
    let mut found: Vec<(Gate<'a>, _)> = Vec::new();
    if mesh_view.mtls().is_none() {
        return found;
    }
    mesh_view
        .world
        .note(Input::Offered(mesh_view.mesh_name.into(), service.into()));
    for (gate, ingress) in remote_ingresses(mesh_view) {
        if found.iter().all(|(known, _)| *known != gate) {
            found.extend(
                ingress
                    .offers(mesh_view.mesh_name, service)
                    .map(|offer| (gate, offer)),
            );
        }
    }
    // No other zone can make an external service of one that lives here.
    if by_egress(mesh_view)
        && found.iter().any(|(_, offer)| offer.external_service)
        && lives_here(mesh_view, service)
    {
        found.retain(|(_, offer)| !offer.external_service);
    }
    found
}

/// A Dataplane of this zone has an inbound of a legacy service.
pub(crate) fn lives_here(mesh_view: &MeshView<'_>, service: &str) -> bool {
    let dataplanes = mesh_view
        .world
        .dataplanes_of_service(mesh_view.mesh_name, service)
        .filter_map(|r| r.view::<ikada_model::Dataplane>());
    dataplanes
        .flat_map(|dp| &dp.networking.inbound)
        .any(|i| i.service() == Some(service))
}

/// The ExternalServices with this `kuma.io/service` that the egress of this zone calls.
pub(crate) fn external_services<'a>(
    mesh_view: &MeshView<'a>,
    service: &str,
) -> Vec<(&'a Resource, &'a ExternalService)> {
    let world = &mesh_view.world;
    world.note(Input::Offered(mesh_view.mesh_name.into(), service.into()));
    let all = world
        .unrecorded()
        .list_in(Kind::ExternalService, mesh_view.mesh_name)
        .filter_map(|r| Some((&**r, r.view::<ExternalService>()?)));
    all.filter(|(_, spec)| spec.service() == service && spec.is_called_from(&world.settings().zone))
        .collect()
}

/// A legacy service is outside of the mesh: an egress, of this zone or another, answers for it.
pub(crate) fn is_external(mesh_view: &MeshView<'_>, service: &str) -> bool {
    by_egress(mesh_view)
        && (!external_services(mesh_view, service).is_empty()
            || offers(mesh_view, service)
                .iter()
                .any(|(_, offer)| offer.external_service))
}
