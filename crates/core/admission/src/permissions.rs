//! Finds the permissions that a Pod of any namespace can pass, by giving itself a label.

use ikada_model::{
    Key, Kind, Resource, Tags, TargetRefKind,
    labels::{ENV, MESH, NAMESPACE, TAG_SERVICE, ZONE},
};
use ikada_policy::{PolicySpec, legacy, permission::denies};
use ikada_world::World;

/// The search for a Pod ends after this many Dataplanes, because a write waits for it.
const MAX_SEARCHED: usize = 1000;

/// Returns a warning if a permission allows clients by tags that any namespace can choose. It
/// quotes only the permission, so a webhook can show it to any tenant.
pub fn unproven_tags(world: &World, permission: &Resource) -> Option<String> {
    let (field, tag) = match permission.kind() {
        Kind::MeshTrafficPermission => {
            let mut items = permission.view::<PolicySpec>()?.from.iter().enumerate();
            items.find_map(|(index, item)| {
                let tag = chosen_tag(&item.target_ref.tags)?;
                let allows_subset =
                    item.target_ref.kind == TargetRefKind::MeshSubset && !denies(&item.conf);
                allows_subset.then(|| (format!("spec.from[{index}].targetRef.tags"), tag))
            })?
        }
        Kind::TrafficPermission => {
            legacy::sources(permission)
                .enumerate()
                .find_map(|(index, tags)| {
                    Some((format!("sources[{index}].match"), chosen_tag(tags)?))
                })?
        }
        _ => return None,
    };
    may_have_pods(world, permission).then(|| {
        format!(
            "{field}: a Pod of any namespace can give itself the tag {tag:?}, and is then allowed. \
             Add the tag {NAMESPACE} or {TAG_SERVICE}"
        )
    })
}

/// Returns a tag whose value a Pod's owner chooses, unless another tag says who that owner is.
fn chosen_tag(tags: &Tags) -> Option<&str> {
    let names_owner = [NAMESPACE, TAG_SERVICE]
        .iter()
        .any(|name| tags.get(*name).is_some_and(|value| value != "*"));
    let is_chosen = |name: &&str| ![NAMESPACE, TAG_SERVICE, ZONE, MESH].contains(name);
    tags.keys()
        .map(String::as_str)
        .find(is_chosen)
        .filter(|_| !names_owner)
}

#[derive(Clone)]
struct HasPods(bool);

fn may_have_pods(world: &World, permission: &Resource) -> bool {
    let is_of_kubernetes = |resource: &Resource| {
        resource.kubernetes_uid().is_some()
            || !resource.namespace().is_empty()
            || resource.label(ENV) == Some("kubernetes")
    };
    if is_of_kubernetes(permission) {
        return true;
    }

    let mesh = permission.mesh();
    let found = world.derived(&Key::new(Kind::Mesh, "", mesh), || {
        let dataplanes = world.search(Kind::Dataplane, mesh).take(MAX_SEARCHED);
        let mut others = world.mesh(mesh).into_iter().chain(dataplanes);
        HasPods(others.any(|resource| is_of_kubernetes(resource)))
    });
    found.0
}
