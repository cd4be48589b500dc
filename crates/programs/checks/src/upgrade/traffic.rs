//! Detects the permissions, meshes and zones that an upgrade affects.

use super::{
    AffectedItem,
    UpgradeImpact::{Changed, Unknown},
};
use ikada_model::{Kind, kinds::mesh_traffic_permission::RuleConf};
use ikada_world::World;
use ikada_zone_state::sync::reader::Reader;
use serde::Deserialize;

#[derive(Default, Deserialize)]
#[serde(default)]
struct PermissionRules {
    rules: Vec<PermissionRule>,
}

#[derive(Deserialize)]
struct PermissionRule {
    default: Option<RuleConf>,
}

/// On a global the zones that run Kuma 3, and in a zone its global if that does.
pub(super) fn refused_peers(world: &World) -> Vec<AffectedItem> {
    world
        .list(Kind::ZoneInsight)
        .filter(|insight| Reader::is_refused(insight))
        .map(|insight| Changed.on(&insight.key, "the other side runs Kuma 3"))
        .collect()
}

/// The permissions with paths that have relied on the former default of `ambiguousSlashes`.
pub(super) fn normalized_paths(world: &World) -> Vec<AffectedItem> {
    let mut found = Vec::new();
    for policy in world.list(Kind::MeshTrafficPermission) {
        let Ok(spec) = serde_json::from_str::<PermissionRules>(policy.spec.text()) else {
            found.push(Unknown.on(&policy.key, "its rules cannot be read"));
            continue;
        };

        let rules = Vec::from_iter(spec.rules.into_iter().filter_map(|rule| rule.default));
        let has_choice = rules.iter().any(|rule| rule.ambiguous_slashes.is_some());
        let lists = rules
            .iter()
            .flat_map(|rule| [&rule.allow, &rule.allow_with_shadow_deny, &rule.deny]);
        if !has_choice && lists.flatten().flatten().any(|item| item.path.is_some()) {
            let message = "a request with `//` or `%2F` in its path would be denied";
            found.push(Changed.on(&policy.key, message));
        }
    }
    found
}

pub(super) fn has_ikada_mode(world: &World) -> bool {
    let mut meshes = world.list(Kind::Mesh);
    meshes.any(|mesh| world.mesh_behaviour(mesh.name()).is_ikada())
}
