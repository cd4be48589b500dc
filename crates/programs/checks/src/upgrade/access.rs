//! Detects the roles that allow less after an upgrade.

use super::{
    AffectedItem,
    UpgradeImpact::{Changed, Unknown},
};
use ikada_model::{
    Kind,
    kinds::access::{Access, AccessRole, PROXY_TYPES, Rule},
};
use ikada_world::World;

/// The field of a rule that limits an action since 0.5.0.
fn new_limit(rule: &Rule, action: Access) -> Option<&'static str> {
    let is_view = action.is_view_of_proxy();
    let is_about_proxy = is_view || action == Access::SendRequest;
    let is_token = matches!(
        action,
        Access::GenerateDataplaneToken | Access::GenerateZoneToken | Access::GenerateZoneCpToken
    );
    let proxy_types = PROXY_TYPES
        .iter()
        .filter(|kind| rule.types.iter().any(|name| name == kind.name()))
        .count();

    if (is_about_proxy || is_token) && !rule.names.is_empty() {
        Some("names")
    } else if is_about_proxy && !rule.when.is_empty() {
        Some("when")
    } else if is_view && (1..PROXY_TYPES.len()).contains(&proxy_types) {
        Some("types")
    } else {
        None
    }
}

/// Whether `other` allows the action without a limit in each mesh of `rule`.
fn keeps_unlimited(other: &Rule, rule: &Rule, action: Access) -> bool {
    other.access.contains(&action)
        && new_limit(other, action).is_none()
        && other.when.is_empty()
        && (matches!(other.mesh.as_str(), "" | "*") || other.mesh == rule.mesh)
}

pub(super) fn newly_limited_actions(world: &World) -> Vec<AffectedItem> {
    let mut found = Vec::new();
    for resource in world.list(Kind::AccessRole) {
        let Some(role) = resource.view::<AccessRole>() else {
            found.push(Unknown.on(&resource.key, "its rules cannot be read"));
            continue;
        };

        for (at, rule) in role.rules.iter().enumerate() {
            for &action in &rule.access {
                if let Some(field) = new_limit(rule, action)
                    && !role
                        .rules
                        .iter()
                        .any(|other| keeps_unlimited(other, rule, action))
                {
                    let message = format!("rules[{at}].{field} now limits {}", action.as_str());
                    found.push(Changed.on(&resource.key, message));
                }
            }
        }
    }
    found
}

/// The roles that let the owner of a service write policies for its clients.
pub(super) fn roles_for_destinations(world: &World) -> Vec<AffectedItem> {
    let has_destination = |role: &AccessRole| {
        let mut conditions = role.rules.iter().flat_map(|rule| &rule.when);
        conditions.any(|when| when.to.is_some() || when.destinations.is_some())
    };
    world
        .list(Kind::AccessRole)
        .filter(|role| role.view::<AccessRole>().is_some_and(has_destination))
        .map(|role| {
            Changed.on(
                &role.key,
                "the policies that it writes for clients have limits",
            )
        })
        .collect()
}
