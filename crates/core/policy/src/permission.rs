//! MeshTrafficPermissions of both forms on one inbound: `rules` decide who gets in, and whom `from`
//! denies stays out.

use crate::{
    rules::{ClientRules, InboundKey, InboundRule},
    spec::{PolicySpec, is_shadow},
};
use ikada_model::{Kind, Resource};
use ikada_world::{ResourceTrait, World};
use std::{collections::BTreeSet, sync::Arc};

/// Names that a text lists before it only counts.
const NAMED: usize = 3;

/// An item of `from` keeps clients out. One without an action that is known lets nobody in.
pub fn denies(conf: &serde_json::Value) -> bool {
    !matches!(
        conf.get("action").and_then(serde_json::Value::as_str),
        Some("Allow" | "AllowWithShadowDeny")
    )
}

fn names<'a>(policies: impl Iterator<Item = &'a Arc<Resource>>) -> Option<String> {
    let all: BTreeSet<&str> = policies.map(|p| p.name()).collect();
    let named: Vec<String> = all.iter().take(NAMED).map(|n| format!("{n:?}")).collect();
    let more = all.len().saturating_sub(NAMED);
    let more = if more == 0 {
        String::new()
    } else {
        format!(" and {more} more")
    };
    (!named.is_empty()).then(|| format!("{}{more}", named.join(", ")))
}

/// What people should know of an inbound to which both forms apply.
pub(crate) fn on_inbound(
    inbound: &InboundKey,
    from: &ClientRules,
    rules: &[InboundRule],
) -> Option<String> {
    let of_rules = names(rules.iter().map(|r| &r.origin.policy))?;
    let of_from = names(
        from.policies
            .iter()
            .filter(|p| p.view::<PolicySpec>().is_some_and(|s| !s.from.is_empty())),
    )?;
    Some(format!(
        "inbound {inbound}: 'rules' of {of_rules} decide which clients are allowed. A client that \
         'from' of {of_from} denies is denied, and a client that it allows must also be allowed \
         by 'rules'"
    ))
}

/// What a MeshTrafficPermission that is written does together with those of the other form in its
/// mesh.
pub fn with_other_form(world: &World, policy: &Resource) -> Option<String> {
    let spec = policy
        .view::<PolicySpec>()
        .filter(|_| policy.kind() == Kind::MeshTrafficPermission && !is_shadow(policy))?;
    let other_form = if spec.rules.is_empty() {
        ResourceTrait::PermitsByRules
    } else {
        ResourceTrait::PermitsByFrom
    };
    if !world.has_any_with(policy.kind(), policy.mesh(), other_form) {
        return None;
    }

    let others = world
        .list_in(Kind::MeshTrafficPermission, policy.mesh())
        .filter(|p| p.key != policy.key && !is_shadow(p));
    let others = |wanted: fn(&PolicySpec) -> bool| {
        names(others.filter(|p| p.view::<PolicySpec>().is_some_and(wanted)))
    };
    if spec.rules.is_empty() {
        let rules = others(|s| !s.rules.is_empty())?;
        return Some(format!(
            "on inbounds that 'rules' of {rules} apply to as well, a client that this policy \
             allows must also be allowed by 'rules', and its denials match only certificates of \
             the mesh's CA"
        ));
    }
    let from = others(|s| !s.from.is_empty())?;
    Some(format!(
        "on inbounds that 'from' of {from} applies to as well, a client that it denies is denied, \
         and a client that it allows must also be allowed by 'rules': rewrite it as 'rules'"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::world;
    use ikada_model::{Json, Key};
    use serde_json::{Value, json};

    fn policy(name: &str, spec: &Value) -> Resource {
        Resource::new(
            Key::new(Kind::MeshTrafficPermission, "m", name),
            Json::from_value(spec),
        )
    }

    #[test]
    fn a_write_tells_what_becomes_of_the_other_form() {
        let from = policy(
            "old",
            &json!({"from": [{"targetRef": {"kind": "Mesh"}, "default": {"action": "Deny"}}]}),
        );
        let rules = policy("new", &json!({"rules": [{"default": {"allow": []}}]}));
        let both = world(vec![from.clone(), rules.clone()]);
        assert!(
            with_other_form(&both, &from)
                .unwrap()
                .contains("'rules' of \"new\"")
        );
        assert!(
            with_other_form(&both, &rules)
                .unwrap()
                .contains("'from' of \"old\"")
        );
        assert_eq!(with_other_form(&world(vec![rules.clone()]), &rules), None);
        assert_eq!(with_other_form(&world(vec![]), &from), None);
    }
}
