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

const WRITES: [Access; 3] = [Access::Create, Access::Update, Access::Delete];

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

fn is_administrator(role: &AccessRole) -> bool {
    let is_unlimited = |rule: &&Rule| {
        rule.types.is_empty()
            && rule.names.is_empty()
            && rule.when.is_empty()
            && rule.mesh.is_empty()
    };
    WRITES.iter().all(|action| {
        let mut unlimited = role.rules.iter().filter(is_unlimited);
        unlimited.any(|rule| rule.access.contains(action))
    })
}

/// Whether `rule` writes a kind of secret for which no rule of the role names that action.
fn loses_secrets(role: &AccessRole, rule: &Rule) -> bool {
    let is_named = |kind: Kind, action: &Access| {
        role.rules.iter().any(|other| {
            other.types.iter().any(|name| name == kind.name())
                && other.access.contains(action)
                && (matches!(other.mesh.as_str(), "" | "*") || other.mesh == rule.mesh)
        })
    };

    let mut writes = WRITES.iter().filter(|action| rule.access.contains(action));
    // No secret meets a condition.
    rule.types.is_empty()
        && rule.when.is_empty()
        && writes.any(|action| {
            !is_named(Kind::Secret, action)
                || rule.mesh.is_empty() && !is_named(Kind::GlobalSecret, action)
        })
}

/// The roles that read and write Secrets only through a rule without `types`.
pub(super) fn unnamed_secrets(world: &World) -> Vec<AffectedItem> {
    let mut found = Vec::new();
    for resource in world.list(Kind::AccessRole) {
        let Some(role) = resource.view::<AccessRole>() else {
            found.push(Unknown.on(&resource.key, "its rules cannot be read"));
            continue;
        };
        if is_administrator(role) {
            continue;
        }

        for (at, rule) in role.rules.iter().enumerate() {
            if loses_secrets(role, rule) {
                let message = format!("rules[{at}] has no `types`, so it loses Secrets");
                found.push(Changed.on(&resource.key, message));
            }
        }
    }
    found
}
