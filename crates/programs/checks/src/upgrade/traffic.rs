//! Detects the permissions, rate limits and gateways that an upgrade affects.

use super::{
    AffectedItem,
    UpgradeImpact::{Changed, Unknown},
    opa,
};
use ikada_model::{
    Kind, TargetRefKind,
    kinds::{
        mesh_gateway::{FrontendValidationMode, MeshGateway},
        mesh_traffic_permission::RuleConf,
    },
};
use ikada_policy::PolicySpec;
use ikada_world::World;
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

pub(super) fn denied_methods(world: &World) -> Vec<AffectedItem> {
    let mut found = Vec::new();
    for policy in world.list(Kind::MeshTrafficPermission) {
        if world.mesh_behaviour(policy.mesh()).is_ikada() {
            continue;
        }
        let Ok(spec) = serde_json::from_str::<PermissionRules>(policy.spec.text()) else {
            found.push(Unknown.on(&policy.key, "its rules cannot be read"));
            continue;
        };

        let mut denials = spec
            .rules
            .into_iter()
            .filter_map(|rule| rule.default?.deny)
            .flatten();
        if denials.any(|denial| denial.method.is_some() || denial.methods.is_some()) {
            let message = "in a mesh with Kuma's mode, a method in lower case evades its `deny`";
            found.push(Changed.on(&policy.key, message));
        }
    }
    found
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

pub(super) fn unverified_principals(world: &World) -> Vec<AffectedItem> {
    let accepts_unverified = |gateway: &MeshGateway| {
        gateway
            .listeners()
            .iter()
            .filter_map(|listener| listener.frontend_validation())
            .any(|validation| validation.mode == FrontendValidationMode::AllowInsecureFallback)
    };
    let message = "it accepts unverified certificates, and Rego in its mesh may read a principal";
    world
        .list(Kind::MeshGateway)
        .filter(|gateway| {
            gateway
                .view::<MeshGateway>()
                .is_some_and(accepts_unverified)
        })
        .filter(|gateway| opa::may_read_principal(world, gateway.mesh()))
        .map(|gateway| Changed.on(&gateway.key, message))
        .collect()
}

pub(super) fn rate_limits_with_tags(world: &World) -> Vec<AffectedItem> {
    let selects_listeners = |spec: &PolicySpec| {
        spec.target_ref.kind == TargetRefKind::MeshGateway && !spec.target_ref.tags.is_empty()
    };
    world
        .list(Kind::MeshGlobalRateLimit)
        .filter(|policy| policy.view::<PolicySpec>().is_some_and(selects_listeners))
        .map(|policy| Changed.on(&policy.key, "it limits only the hosts that have its tags"))
        .collect()
}
