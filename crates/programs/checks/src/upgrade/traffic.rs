//! Detects the permissions, meshes and zones that an upgrade affects.

use super::{
    AffectedItem,
    UpgradeImpact::{Changed, Unknown},
};
use ikada_model::{
    Kind, Mesh, Resource,
    kinds::{mesh_tls, mesh_traffic_permission::RuleConf},
    mesh::TlsMode,
};
use ikada_policy::PolicySpec;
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

/// The meshes and MeshTLS policies under which a call by address has passed in plain text, and will
/// get mTLS.
pub(super) fn plain_calls_by_address(world: &World) -> Vec<AffectedItem> {
    let message = "calls by address to its permissive inbounds will need a permission";

    let mut found = Vec::new();
    for mesh in world.list(Kind::Mesh) {
        if !ikada_envoy::listed::is_enabled(world, mesh.name()) {
            continue;
        }

        let backend = mesh.view::<Mesh>().and_then(Mesh::enabled_backend);
        if backend.is_some_and(|it| it.mode == TlsMode::Permissive) {
            found.push(Changed.on(&mesh.key, message));
        }
        let policies = world.list_in(Kind::MeshTLS, mesh.name());
        let permissive = policies.filter(|policy| is_permissive(policy));
        found.extend(permissive.map(|policy| Changed.on(&policy.key, message)));
    }
    found
}

fn is_permissive(policy: &Resource) -> bool {
    let Some(spec) = policy.view::<PolicySpec>() else {
        return false;
    };

    let of_rules = spec.rules.iter().map(|rule| rule.default.tree());
    let mut confs = of_rules.chain(spec.from.iter().map(|item| item.conf.clone()));
    confs.any(|conf| {
        mesh_tls::Conf::deserialize(&*conf)
            .is_ok_and(|conf| conf.mode == Some(mesh_tls::Mode::Permissive))
    })
}

pub(super) fn has_ikada_mode(world: &World) -> bool {
    let mut meshes = world.list(Kind::Mesh);
    meshes.any(|mesh| world.mesh_behaviour(mesh.name()).is_ikada())
}
