//! Why a global cannot tell all that a change does in a zone.

use super::echo;
use crate::zone::Zone;
use ikada_health::zone::stale_zones;
use ikada_model::{Key, Kind};
use ikada_world::World;
use ikada_zone_state::kuma;
use std::collections::BTreeSet;

/// The mesh that a change of a resource affects, or `None` for all.
fn mesh_of(key: &Key) -> Option<&str> {
    let mesh = if key.kind == Kind::Mesh {
        &key.name
    } else {
        &key.mesh
    };
    Some(&**mesh).filter(|mesh| !mesh.is_empty())
}

/// The first resource that a zone which runs Kuma may read differently, among the changed ones and
/// the permissions that act together with them.
fn of_kuma(zone: &Zone, changed: &[&Key], changes_permissions: bool) -> Option<String> {
    let kinds: BTreeSet<(Kind, &str)> = changed
        .iter()
        .filter_map(|key| Some((key.kind, mesh_of(key)?)))
        .flat_map(|(kind, mesh)| {
            let permissions = changes_permissions.then_some((Kind::MeshTrafficPermission, mesh));
            [(kind, mesh)].into_iter().chain(permissions)
        })
        .collect();
    let (resource, difference) = kinds
        .into_iter()
        .flat_map(|(kind, mesh)| zone.world.list_in(kind, mesh))
        .filter(|it| {
            it.kind() == Kind::MeshTrafficPermission || changed.contains(&zone.stored_key(&it.key))
        })
        .find_map(|it| Some((it, *kuma::differences(&zone.world, it).first()?)))?;
    let key = zone.shown_key(&resource.key);
    Some(format!(
        "Zone {} runs Kuma, which may read {} {} differently ({difference}).",
        zone.name(),
        key.kind,
        key.name
    ))
}

/// One sentence for each zone whose state is stale, that runs Kuma and may act differently, or that
/// would offer other legacy services.
pub(super) fn doubts(
    global: &World,
    changed: &[&Key],
    zones: &[[Zone; 2]],
    changes_permissions: bool,
) -> BTreeSet<String> {
    let meshes: BTreeSet<Option<&str>> = changed.iter().map(|key| mesh_of(key)).collect();
    let stale = meshes
        .into_iter()
        .flat_map(|mesh| stale_zones(global, mesh))
        .map(|stale| stale.message);
    let differences = zones
        .iter()
        .flatten()
        .filter(|zone| zone.runs_kuma)
        .filter_map(|zone| of_kuma(zone, changed, changes_permissions));
    let offers = zones.iter().filter_map(echo::doubt_about_offers);
    stale.chain(differences).chain(offers).collect()
}
