//! What clients can see of a change of a ZoneIngress, a ZoneEgress or an ExternalService. An
//! ingress changes with every instance behind it, and that must not concern the clients of other
//! services.

use ikada_model::{
    Resource,
    kinds::{
        external_service::ExternalService, zone_egress::ZoneEgress, zone_ingress::ZoneIngress,
    },
    labels,
    resource::View,
};
use ikada_topology::is_from_global;
use ikada_world::Change;
use std::collections::BTreeSet;

fn sides(change: &Change) -> [Option<&Resource>; 2] {
    [change.before.as_deref(), change.after.as_deref()]
}

fn versions<V: View>(change: &Change) -> [Option<&V>; 2] {
    sides(change).map(|side| side?.view())
}

/// What the clients of other zones know of an ingress. They ignore one that is neither open nor
/// closed.
fn remote_view(ingress: &ZoneIngress) -> Option<impl PartialEq> {
    let is_reachable = ingress.advertised().is_some() || ingress.networking.closed;
    (is_reachable && !ingress.zone.is_empty()).then(|| ingress.entrance())
}

/// Where the clients of its own zone dial an ingress for closed zones.
fn tunnel_entrances(resource: &Resource) -> Option<impl PartialEq> {
    let ingress = resource.view::<ZoneIngress>()?;
    let ports = &ingress.tunnel.as_ref()?.ports;
    let is_dialled = !ports.is_empty() && !is_from_global(resource);
    is_dialled.then_some((&ingress.zone, &ingress.networking.address, ports))
}

/// What the plans and tunnel chains of other ingresses have of an ingress.
fn tunnel_end(resource: &Resource) -> Option<impl PartialEq> {
    let ingress = resource.view::<ZoneIngress>()?;
    let networking = &ingress.networking;
    let key = ingress.tunnel_key();

    let is_forwarded_to = !networking.closed && !is_from_global(resource);
    let listener = is_forwarded_to.then_some((&networking.address, networking.port));
    let readiness = resource.label(labels::NOT_READY);
    (networking.closed || key.is_some()).then_some((ingress.entrance(), key, listener, readiness))
}

/// Whether a change of one ingress may change what the others get for tunnels.
pub fn changes_tunnel_plans(change: &Change) -> bool {
    let [before, after] = sides(change).map(|side| tunnel_end(side?));
    before != after
}

/// A zone proxy that clients dial came, went, or has another address or readiness.
pub fn moves_zone_proxy(change: &Change) -> bool {
    let [was, is] = sides(change).map(|side| {
        let remote = side.and_then(|it| remote_view(it.view()?));
        (remote, side.and_then(tunnel_entrances))
    });
    let [before, after] = versions::<ZoneEgress>(change);
    let [was_unready, is_unready] = sides(change).map(|side| side?.label(labels::NOT_READY));
    was != is || before != after || (after.is_some() && was_unready != is_unready)
}

/// Mesh and name of the legacy services of which there is something else now in other zones, or
/// outside of the mesh.
pub fn changed_offers(change: &Change) -> BTreeSet<(&str, &str)> {
    let mut all = ZoneIngress::changed_services(versions(change));
    let mesh = change.key().map_or("", |key| &key.mesh);
    all.extend(
        versions::<ExternalService>(change)
            .into_iter()
            .flatten()
            .map(|external| (mesh, external.service())),
    );
    all
}

/// The address of a zone proxy, and the one that it advertises, as far as it has them.
pub fn zone_proxy_addresses(resource: &Resource) -> impl Iterator<Item = &String> {
    let of_ingress = resource
        .view::<ZoneIngress>()
        .into_iter()
        .flat_map(|i| [&i.networking.address, &i.networking.advertised_address]);
    of_ingress
        .chain(resource.view::<ZoneEgress>().map(|e| &e.networking.address))
        .filter(|address| !address.is_empty())
}
