//! Makes policies select proxies by labels, and gives them `rules` in place of `from`.
//!
//! Tags go on working, so a policy stays as it is if the new form would say anything else.

use super::{
    Place, effects,
    labels::ServiceLabels,
    planner::{Planner, free_name, policy_kinds, proxies, remove},
};
use ikada_model::{
    Dataplane, Key, Kind, Labels, Resource, TargetRef, TargetRefKind, policy::target_ref::ProxyType,
};
use ikada_policy::{PolicySpec, Proxy, Selection, spec::tags_of};
use ikada_world::World;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// Whether a top-level reference has a form that Kuma 3.0 keeps.
pub(super) fn is_current(target: &TargetRef) -> bool {
    matches!(target.kind, TargetRefKind::Mesh | TargetRefKind::Dataplane)
        && target.proxy_types.is_none()
        && target.name.is_empty()
}

/// The proxies that a policy would select with this reference, and what it would select of each.
fn selections(world: &World, policy: &Resource, target: &TargetRef) -> BTreeMap<Key, Selection> {
    let spec = PolicySpec {
        target_ref: target.clone(),
        ..PolicySpec::default()
    };
    let select = |proxy: &Resource| Proxy::new(world, proxy)?.select(world, policy, &spec).ok();
    world
        .candidates_of_target(policy, target)
        .filter_map(|proxy| Some((proxy.key.clone(), select(proxy)?)))
        .filter(|(_, selection)| !selection.is_empty())
        .collect()
}

/// The reference by labels that selects the same, if there is one.
fn successor(
    world: &World,
    labels: &ServiceLabels,
    policy: &Resource,
    spec: &PolicySpec,
) -> Option<TargetRef> {
    let old = &spec.target_ref;
    if is_current(old) {
        return Some(old.clone());
    }
    let tags = tags_of(old).filter(|tags| tags.values().all(|value| value != "*"))?;
    let mut new = TargetRef::of(TargetRefKind::Mesh);
    if old.kind != TargetRefKind::Mesh || policy.kind() == Kind::MeshFaultInjection {
        new.kind = TargetRefKind::Dataplane;
        new.labels = labels.for_tags(&tags);
    }
    let wanted = selections(world, policy, old);
    // Nothing shows which labels the proxies will have that it is meant for.
    if !tags.is_empty() && wanted.is_empty() {
        return None;
    }
    let found = selections(world, policy, &new);
    let is_inbound = !spec.from.is_empty() || !spec.rules.is_empty();
    let has_same_proxies = wanted.keys().eq(found.keys());
    if found == wanted || !is_inbound && has_same_proxies {
        return Some(new);
    }
    new.section_name = wanted.iter().find_map(|(key, selection)| {
        let proxy = world.get(key)?.view::<Dataplane>()?;
        let port = selection.inbounds.first()?.port;
        let inbound = proxy.networking.inbound.iter().find(|it| it.port == port)?;
        Some(inbound.section())
    })?;
    let is_same = is_inbound && spec.to.is_empty() && selections(world, policy, &new) == wanted;
    is_same.then_some(new)
}

fn rewrite(planner: &mut Planner<'_>, labels: &ServiceLabels, policy: &Resource) {
    let kind = policy.kind();
    let Some(old) = policy.view::<PolicySpec>() else {
        return;
    };
    if kind == Kind::MeshTrafficPermission && old.rules.is_empty() {
        return;
    }
    if old.target_ref.proxy_types.as_deref() == Some(&[ProxyType::Gateway][..])
        && planner.list(Kind::MeshGateway).is_empty()
        && !proxies(&planner.world).any(|(_, proxy)| proxy.is_gateway())
    {
        planner.delete(&policy.key);
        planner.note("The policies for gateways are deleted, because the mesh has no gateway.");
        return;
    }
    let Some(target) = successor(&planner.world, labels, policy, old) else {
        return;
    };
    let mut spec = policy.spec.parsed();
    if target != old.target_ref {
        spec["targetRef"] = json!(target);
    }
    // `rules` may not stand beside `to`, and kubectl cannot write two objects at one time.
    let has_room = old.to.is_empty() || policy.kubernetes_uid().is_none();
    let reads_as_rules = kind.descriptor().policy.is_some_and(|it| it.from_as_rules);
    if reads_as_rules && has_room && old.rules.is_empty() && !old.from.is_empty() {
        remove(&mut spec, "from");
        let rules: Value = old
            .from
            .iter()
            .map(|item| json!({"default": *item.conf}))
            .collect();
        if old.to.is_empty() {
            spec["rules"] = rules;
        } else {
            let name = format!("{}-inbound", policy.display_name());
            let name = free_name(&name, |name| planner.is_taken(kind, name));
            let inbound = json!({"targetRef": target, "rules": rules});
            let place = planner.place_of(policy);
            planner.create_at(&place, kind, &name, Labels::clone(&policy.labels), &inbound);
        }
    }
    planner.update(policy, &spec);
}

/// The places take their turns, and each is compared with the state that the one before has left.
pub(super) fn use_labels(planner: &mut Planner<'_>, labels: &ServiceLabels) {
    let policies = policy_kinds().flat_map(|kind| planner.list(kind));
    let mut places: BTreeSet<Place> = policies.map(|it| planner.place_of(&it)).collect();
    places.insert(planner.options.home.clone());
    for place in places {
        for kind in policy_kinds() {
            let before = planner.world.clone();
            for policy in before.list(kind) {
                if planner.place_of(policy) == place {
                    rewrite(planner, labels, policy);
                }
            }
            // The order of permissions with `rules` does not matter.
            let may_differ =
                kind != Kind::MeshTrafficPermission && before.index() != planner.world.index();
            if may_differ && !effects::are_equal(kind, [&before, &planner.world]) {
                planner.world = before;
            }
        }
        planner.commit("Replace old forms of policies, and select proxies by labels");
    }
}
