//! Detects the roles that allow less after an upgrade.

use super::{
    AffectedItem,
    UpgradeImpact::{Changed, Unknown},
};
use ikada_model::{
    Kind,
    kinds::access::{Access, AccessRole, Rule},
};
use ikada_world::World;

const WRITES: [Access; 3] = [Access::Create, Access::Update, Access::Delete];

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
