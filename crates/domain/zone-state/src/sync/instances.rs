//! Tells zones how many instances the MeshServices of other zones have.
//!
//! The global has these numbers in each status, which no zone gets. So it adds a label, which Kuma
//! ignores. Each change of a label regenerates the service's clients, so only the members
//! of a MeshMultiZoneService have it.

use ikada_model::{
    Key, Kind, Resource, kinds::mesh_multi_zone_service::MeshMultiZoneService, mesh::MeshBehaviour,
    mesh_service::InstanceCounts,
};
use ikada_world::{Change, SelectorTerm, World};
use serde::Deserialize;

#[derive(Default, Deserialize)]
#[serde(default)]
struct DataplaneProxies {
    healthy: u32,
    total: u32,
}

fn selects(multi_zone: &Resource, service: &Resource) -> bool {
    multi_zone
        .view::<MeshMultiZoneService>()
        .is_some_and(|spec| spec.selector.mesh_service.selects(&service.labels))
}

/// The value of [`ikada_model::labels::INSTANCES`] for a MeshService of the global's world.
pub(super) fn counts(world: &World, service: &Resource) -> Option<InstanceCounts> {
    let status = world.status_of(service);
    let proxies = DataplaneProxies::deserialize(status.get("dataplaneProxies")?).ok()?;

    // Any other mesh needs only to know that the zone may have a last resort.
    let is_used = proxies.total > 0
        && (proxies.healthy == 0 || world.mesh_behaviour(service.mesh()).is_ikada())
        && SelectorTerm::of_selected(service)
            .into_iter()
            .flat_map(|term| world.selecting(Kind::MeshMultiZoneService, service.mesh(), term))
            .any(|multi_zone| selects(multi_zone, service));
    is_used.then_some(InstanceCounts {
        ready: proxies.healthy,
        total: proxies.total,
    })
}

/// The MeshServices that may gain or lose the label by the change of another resource.
pub fn relabelled_by<'w>(world: &'w World, change: &Change) -> Vec<&'w Key> {
    let versions = [change.before.as_deref(), change.after.as_deref()];
    let [before, after] =
        versions.map(|version| version.is_some_and(|it| MeshBehaviour::of(&it.labels).is_ikada()));
    match change.key() {
        Some(key) if key.kind == Kind::Mesh && before != after => world
            .list_in(Kind::MeshService, &key.name)
            .map(|service| &service.key)
            .collect(),
        Some(key) if key.kind == Kind::MeshMultiZoneService => versions
            .into_iter()
            .flatten()
            .flat_map(|multi_zone| members_of(world, multi_zone))
            .collect(),
        _ => Vec::new(),
    }
}

fn members_of<'w>(world: &'w World, multi_zone: &Resource) -> Vec<&'w Key> {
    let Some(spec) = multi_zone.view::<MeshMultiZoneService>() else {
        return Vec::new();
    };

    let wanted = &spec.selector.mesh_service.match_labels;
    world
        .candidates(Kind::MeshService, multi_zone.mesh(), wanted)
        .filter(|service| selects(multi_zone, service))
        .map(|service| &service.key)
        .collect()
}
