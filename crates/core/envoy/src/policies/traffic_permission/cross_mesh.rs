//! Permissions on the `crossMesh` listeners of a builtin gateway.
//!
//! `rules` name the clients of any mesh by their SPIFFE IDs. `from` names only clients of the
//! gateway's own mesh, because every other mesh can give its proxies any tag.

use super::{
    Access, access,
    clients::{MAX_PRINCIPALS, with_tags},
    control,
    matches::by_matches,
};
use crate::{view::ProxyView, wire::resources::ListenerItem};
use envoy_types::pb::envoy::config::rbac::v3::{Rbac as Rules, rbac::Action};
use ikada_model::{Kind, Resource};
use ikada_policy::{
    MatchOptions, Matched, PolicySpec, Proxy, budget, gateway::Port, inbound::inbound_rules,
    matching::from_rules,
};
use serde_json::Value;
use std::{collections::BTreeSet, sync::Arc};

/// In place of a mesh's name, for a listener that takes the certificates of all meshes.
pub(super) const EVERY_MESH: &str = "*";

/// Denies the clients that no permission allows. The listeners of a port share one filter chain,
/// so a client must pass the permissions of each.
pub(crate) fn control_port(
    proxy: &ProxyView<'_>,
    item: &mut ListenerItem,
    (gateway, port): (&Arc<Resource>, &Port<'_>),
    matched: &Matched,
) {
    let world = proxy.world.unrecorded();
    let selectable = Proxy::served_by(proxy.context.dataplane, Some(gateway));
    let policies = &matched.of(Kind::MeshTrafficPermission).policies;
    let select = |policy: &Arc<Resource>| {
        let spec = policy.view::<PolicySpec>()?;
        let selection = selectable.as_ref()?.select(world, policy, spec).ok()?;
        Some(BTreeSet::from_iter(selection.gateway_listeners))
    };
    let selected: Vec<_> = policies
        .iter()
        .map(|it| select(it).unwrap_or_default())
        .collect();

    budget::steps(port.listeners.len() * policies.len());
    let distinct: BTreeSet<Vec<usize>> = port
        .listeners
        .iter()
        .map(|listener| {
            let positions = 0..policies.len();
            positions
                .filter(|at| selected[*at].contains(&listener.key))
                .collect()
        })
        .collect();

    let room = MAX_PRINCIPALS / distinct.len().max(1);
    for positions in distinct {
        let own: Vec<_> = positions.into_iter().map(|at| &policies[at]).collect();
        control(item, &of_policies(proxy, &own, room));
    }
}

/// An item of `allow`, in which the prefix `spiffe://shop` no longer matches the mesh `shop2`. A
/// user cannot write the slash, because a SPIFFE ID must not end with one.
pub(super) fn with_whole_mesh_name(item: &Value) -> Value {
    let id = &item["spiffeID"];
    let domain = id["value"]
        .as_str()
        .and_then(|it| it.strip_prefix("spiffe://"));

    let mut item = item.clone();
    if let Some(mesh) = domain.filter(|it| id["type"] == "Prefix" && !it.contains('/')) {
        item["spiffeID"]["value"] = format!("spiffe://{mesh}/").into();
    }
    item
}

/// `policies` has the weakest first.
fn of_policies(proxy: &ProxyView<'_>, policies: &[&Arc<Resource>], room: usize) -> Access {
    let rules = inbound_rules(policies.iter().copied());
    let (from, _) = from_rules(proxy.world.unrecorded(), policies, &MatchOptions::default());
    let of_own_mesh = |rules: Rules| with_tags(proxy.mesh_name, false, rules);

    let of_inbound = access(proxy, &rules, &from, room, true);
    let Some(allowed) = of_inbound.rules else {
        return Access {
            denied: of_inbound.denied.map(of_own_mesh),
            ..by_matches(EVERY_MESH, &rules, true, proxy.behaviour())
        };
    };

    // With too many clients, these rules deny everybody.
    let is_allow_list = allowed.action == Action::Allow as i32;
    Access {
        rules: Some(if is_allow_list {
            of_own_mesh(allowed)
        } else {
            allowed
        }),
        shadow_rules: of_inbound.shadow_rules.map(of_own_mesh),
        ..Access::default()
    }
}
