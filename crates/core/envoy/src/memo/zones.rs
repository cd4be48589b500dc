//! What clients can see of a change of a ZoneIngress, a ZoneEgress or an ExternalService. An
//! ingress changes with every instance behind it, and that must not concern the clients of other
//! services.

use ikada_model::{
    kinds::{
        external_service::ExternalService, zone_egress::ZoneEgress, zone_ingress::ZoneIngress,
    },
    labels,
    resource::View,
};
use ikada_world::Change;
use std::collections::BTreeSet;

fn versions<V: View>(change: &Change) -> [Option<&V>; 2] {
    [&change.before, &change.after].map(|side| side.as_ref()?.view())
}

/// A zone proxy that clients dial came, went, or has another address or readiness.
pub fn moves_zone_proxy(change: &Change) -> bool {
    let [was, is] = versions::<ZoneIngress>(change)
        .map(|ingress| ingress?.advertised().filter(|(zone, ..)| !zone.is_empty()));
    let [before, after] = versions::<ZoneEgress>(change);
    let [was_unready, is_unready] =
        [&change.before, &change.after].map(|side| side.as_ref()?.label(labels::NOT_READY));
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
pub fn zone_proxy_addresses(resource: &ikada_model::Resource) -> impl Iterator<Item = &String> {
    let of_ingress = resource
        .view::<ZoneIngress>()
        .into_iter()
        .flat_map(|i| [&i.networking.address, &i.networking.advertised_address]);
    of_ingress
        .chain(resource.view::<ZoneEgress>().map(|e| &e.networking.address))
        .filter(|address| !address.is_empty())
}
