//! Moves calls from tags to the new services: first policies, then routes, outbounds and DNS names.

use super::{
    Condition, effects,
    planner::{Planner, items_mut, policy_kinds, proxies, remove},
    services::{
        HOST_LABEL, MESH_LABEL, ROUTES, SERVICE_LABEL, SUBSET_LABEL, Services, tags_of_backend,
        visit_backends,
    },
};
use ikada_model::{
    JsonExt, Key, Kind, Kri, Labels, Resource, TargetRef, TargetRefKind,
    labels::{DISPLAY_NAME, ENV, MANAGED_BY, NAMESPACE, ZONE},
    mesh::MeshServicesMode,
};
use ikada_policy::{PolicySpec, TypedMatch, resolve_target_ref, spec::is_shadow};
use ikada_world::World;
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The `kuma.io/service` that an item of `to` applies to.
fn service_of(target: &TargetRef) -> Option<&str> {
    let is_by_name = target.kind == TargetRefKind::MeshService && !target.name.is_empty();
    is_by_name.then_some(target.name.as_str())
}

/// Repeats each item for a `kuma.io/service` with a reference to its successor.
fn repeat_items(planner: &mut Planner<'_>, services: &Services, kind: Kind, with_mesh: bool) {
    for policy in planner.list(kind) {
        let Some(old) = policy
            .view::<PolicySpec>()
            .filter(|spec| !spec.to.is_empty())
        else {
            continue;
        };
        let mut spec = policy.spec.parsed();
        let mut items = Vec::new();
        for (written, item) in spec["to"].items().iter().zip(&old.to) {
            items.push(written.clone());
            let mut repeated = written.clone();
            repeated["targetRef"] = match service_of(&item.target_ref) {
                Some(service) => services.with_label(SERVICE_LABEL, service),
                None if with_mesh && item.target_ref.kind == TargetRefKind::Mesh => {
                    services.with_label(MESH_LABEL, planner.mesh_name)
                }
                None => continue,
            };
            items.push(repeated);
        }
        spec["to"] = items.into();
        planner.update(&policy, &spec);
    }
}

/// Finds a proxy and a service whose successor gets another conf than the service did `before`.
fn difference(before: &World, after: &World, kind: Kind, called: Kind) -> Option<(Key, String)> {
    let mut successors: BTreeMap<&str, Vec<Kri>> = BTreeMap::new();
    for successor in after.list(called) {
        if let Some(service) = successor.label(SERVICE_LABEL) {
            successors
                .entry(service)
                .or_default()
                .push(Kri::of(successor));
        }
    }
    let services = BTreeSet::from_iter(successors.keys().copied());

    effects::first_failure(
        kind,
        [before, after],
        |old: &TypedMatch, new: &TypedMatch| {
            let rules = new.to.resource.values();
            let named = rules.filter_map(|rule| rule.resource.label(SERVICE_LABEL));
            let named = named.chain(effects::named_services(&old.to));
            let mut sample = effects::sample_services(&services, named).into_iter();
            let differing = sample.find(|service| {
                let conf = effects::for_service(&old.to, service);
                let mut kris = successors[service].iter();
                kris.any(|kri| conf != new.to.compute(kri).map(|it| it.first()))
            });
            differing.map(str::to_owned)
        },
    )
}

/// Without a MeshTimeout, a call by tags has no request timeout, and one to a resource has 15 s.
fn keep_without_timeout(planner: &mut Planner<'_>, services: &Services) {
    let world = planner.world.clone();
    let names = BTreeSet::from_iter(
        world
            .list(services.kind)
            .filter_map(|it| it.label(SERVICE_LABEL)),
    );
    let proxy_with = |test: fn(Option<&Value>) -> bool| {
        let found = effects::first_failure(Kind::MeshTimeout, [&world; 2], |matched, _| {
            effects::sample_services(&names, effects::named_services(&matched.to))
                .iter()
                .any(|name| test(effects::for_service(&matched.to, name)))
                .then_some(())
        });
        found.map(|(proxy, ())| proxy)
    };
    if proxy_with(|conf| conf.is_none()).is_none() {
        return;
    }
    if let Some(proxy) =
        proxy_with(|conf| conf.is_some_and(|it| it["http"]["requestTimeout"].is_null()))
    {
        let what = "its MeshTimeouts set no requestTimeout, so it would lose the default of 15 s";
        planner.traffic_change(&proxy, what);
    }
    // The last name is the weakest.
    let item =
        json!({"targetRef": {"kind": "Mesh"}, "default": {"http": {"requestTimeout": "0s"}}});
    planner.create(
        Kind::MeshTimeout,
        "zz-no-request-timeout",
        &json!({"to": [item]}),
    );
    planner.note(
        "Some calls have no request timeout. The MeshTimeout zz-no-request-timeout keeps it so, \
         and takes the default of 15 s from any other call that has no MeshTimeout.",
    );
}

fn extend_policies(planner: &mut Planner<'_>, services: &Services) {
    for kind in policy_kinds() {
        if planner.world.list(kind).next().is_none() {
            continue;
        }

        let before = planner.world.clone();
        for policy in before.list(kind) {
            let is_on_route = policy.view::<PolicySpec>().is_some_and(|spec| {
                let mut all = spec
                    .to
                    .iter()
                    .map(|it| &it.target_ref)
                    .chain([&spec.target_ref]);
                all.any(|target| target.kind == TargetRefKind::MeshHTTPRoute)
            });
            if is_on_route {
                let what = "for calls to MeshServices a MeshHTTPRoute counts in `to`, and for \
                            calls by tags it counts at the top level";
                planner.traffic_change(&policy.key, what);
            }
        }
        repeat_items(planner, services, kind, false);
        if difference(&before, &planner.world, kind, services.kind).is_none() {
            continue;
        }
        // For a resource, an item of the kind Mesh is the weakest. For tags it may win.
        planner.world = before.clone();
        repeat_items(planner, services, kind, true);
        if let Some((proxy, service)) = difference(&before, &planner.world, kind, services.kind) {
            let what = format!("its calls to {service} would get other values of {kind}");
            planner.traffic_change(&proxy, what);
        }
    }
}

/// A MeshMultiZoneService prefers the client's zone. A `kuma.io/service` does so only if the Mesh
/// or a MeshLoadBalancingStrategy says so.
fn spread_over_zones(planner: &mut Planner<'_>, services: &Services) {
    const KIND: Kind = Kind::MeshLoadBalancingStrategy;
    if !planner.has_zones()
        || planner.mesh.routing.locality_aware_load_balancing
        || planner.mesh.mesh_services.mode == MeshServicesMode::Exclusive
    {
        return;
    }
    let world = planner.committed.clone();
    let created = planner.list(services.kind);
    let all: BTreeSet<&str> = created
        .iter()
        .filter_map(|it| it.label(SERVICE_LABEL))
        .collect();
    let mut spread = all.clone();
    for policy in world.list(KIND).filter(|it| !is_shadow(it)) {
        let Some(spec) = policy.view::<PolicySpec>() else {
            continue;
        };
        for target in spec.to.iter().map(|item| &item.target_ref) {
            if target.kind == TargetRefKind::Mesh {
                spread.clear();
            } else if let Some(service) = service_of(target) {
                spread.remove(service);
            }
        }
        let is_for_all = spec.target_ref.kind == TargetRefKind::Mesh
            && planner.place_of(policy) == planner.options.home;
        if !is_for_all {
            let what = "the clients that it does not select would prefer their own zone too";
            planner.traffic_change(&policy.key, what);
        }
    }
    let mut targets = Vec::from_iter(
        spread
            .iter()
            .map(|it| services.with_label(SERVICE_LABEL, it)),
    );
    if targets.is_empty() {
        return;
    }
    if spread == all {
        targets = vec![services.with_label(MESH_LABEL, planner.mesh_name)];
    }
    let conf = json!({"localityAwareness": {"disabled": true}});
    let to: Value = targets
        .iter()
        .map(|it| json!({"targetRef": it, "default": conf}))
        .collect();
    planner.create(KIND, "spread-over-zones", &json!({"to": to}));
    planner.note(
        "Another zone will get calls by the number of its ingresses, and not by the number of its \
         instances. Delete the MeshLoadBalancingStrategy spread-over-zones to prefer the own zone.",
    );
}

/// An ingress knows a subset only while some route names it, and it may get a change before the
/// clients of other zones do. This route names the subsets, and selects no proxy.
fn hold_subsets(planner: &mut Planner<'_>) -> Option<Key> {
    let mut subsets = BTreeMap::new();
    for route in ROUTES.map(|kind| planner.list(kind)).concat() {
        visit_backends(&mut route.spec.parsed(), |backend| {
            if let Some(tags) = tags_of_backend(backend).filter(|tags| tags.len() > 1) {
                backend["weight"] = 1.into();
                subsets.insert(tags, backend.clone());
            }
        });
    }
    if subsets.is_empty() || !planner.has_zones() {
        return None;
    }
    let nothing = json!({"converted/selects": "nothing"});
    let rule = json!({"default": {"backendRefs": Value::from_iter(subsets.into_values())}});
    let spec = json!({
        "targetRef": {"kind": "Dataplane", "labels": nothing},
        "to": [{"targetRef": {"kind": "MeshService", "labels": nothing}, "rules": [rule]}],
    });
    Some(planner.create(Kind::MeshTCPRoute, "hold-subsets", &spec))
}

fn move_routes(planner: &mut Planner<'_>, services: &Services, hold: Option<&Key>) {
    let routes = ROUTES.map(|kind| planner.list(kind)).concat();
    for route in routes.into_iter().filter(|route| Some(&route.key) != hold) {
        let mut spec = route.spec.parsed();
        visit_backends(&mut spec, |backend| {
            if let Some(mut new) = tags_of_backend(backend).and_then(|it| services.backend(&it)) {
                if let Some(weight) = remove(backend, "weight") {
                    new["weight"] = weight;
                }
                *backend = new;
            }
        });
        planner.update(&route, &spec);
    }
}

fn move_outbounds(planner: &mut Planner<'_>, services: &Services) {
    let world = planner.world.clone();
    for (proxy, dataplane) in proxies(&world).filter(|it| it.0.kubernetes_uid().is_none()) {
        let mut spec = proxy.spec.parsed();
        let written = items_mut(&mut spec, "/networking/outbound");
        for (written, outbound) in written.iter_mut().zip(dataplane.networking.outbound.iter()) {
            if let Some(backend) = services.backend(&outbound.tags) {
                remove(written, "tags");
                written["backendRef"] = backend;
            }
        }
        if let Some(lists) = &dataplane.networking.transparent_proxying
            && planner.mesh.mesh_services.mode != MeshServicesMode::Exclusive
            && (lists.reachable_backends.is_some() || !lists.reachable_services.is_empty())
        {
            let refs = &mut spec["networking"]["transparentProxying"]["reachableBackends"]["refs"];
            let mut all = refs.items().to_vec();
            let listed = lists.reachable_services.iter();
            all.extend(listed.map(|service| services.with_label(SERVICE_LABEL, service)));
            if lists.reachable_services.is_empty() {
                all.push(services.with_label(MESH_LABEL, planner.mesh_name));
            }
            *refs = all.into();
        }
        planner.update(proxy, &spec);
    }
}

fn move_host_names(planner: &mut Planner<'_>, services: &Services) {
    let domain = planner.options.dns_domain.clone();
    for service in planner.list(services.kind) {
        if let Some((old, new)) = service.label(SERVICE_LABEL).zip(service.label(HOST_LABEL))
            && old.contains('_')
        {
            let what =
                format!("transparent clients would lose {old}.{domain}, and keep {new}.{domain}");
            planner.traffic_change(&service.key, what);
        }
    }
    let mut labels = json!({MESH_LABEL: planner.mesh_name, SUBSET_LABEL: "false"});
    let mut field = "meshMultiZoneService";
    if !planner.has_zones() {
        field = "meshService";
        // A namespace must not get host names by copying the other labels.
        labels[ENV] = "universal".into();
    }
    let spec = json!({
        "selector": {field: {"matchLabels": labels}},
        "template": format!("{{{{ label {HOST_LABEL:?} }}}}.{domain}"),
    });
    let name = format!("converted-{}", planner.mesh_name);
    planner.create(Kind::HostnameGenerator, &name, &spec);
    for step in planner.commit(&format!(
        "Lead the names SERVICE.{domain} to the new services"
    )) {
        step.awaits.push(Condition::DnsAnswersHaveExpired);
        step.undo_awaits.push(Condition::DnsAnswersHaveExpired);
    }
    planner.note(format!(
        "The names SERVICE.{domain} get other virtual IPs. Restart applications that ignore the \
         TTL of DNS answers before the mesh becomes Exclusive."
    ));
}

/// Makes a reference by name select the same generated MeshService by its labels. Other resources
/// may lack the label of their display name in their own zone.
fn refer_by_labels(world: &World, policy: &Resource, reference: &mut Value) {
    let target = TargetRef::deserialize(&*reference).unwrap_or_default();
    if service_of(&target).is_some()
        && let [found] = resolve_target_ref(world, policy, &target).as_slice()
        && found.resource.label(MANAGED_BY).is_some()
        && found.resource.display_name() == target.name
        && policy.kubernetes_uid().is_none()
    {
        let mut labels = Labels::clone(&found.resource.labels);
        labels.retain(|name, _| [DISPLAY_NAME, NAMESPACE, ZONE].contains(&name.as_str()));
        remove(reference, "name");
        remove(reference, "namespace");
        reference["labels"] = json!(labels);
    }
}

fn drop_names(planner: &mut Planner<'_>, services: &Services) {
    let original = planner.original.clone();
    for policy in Vec::from_iter(policy_kinds().flat_map(|kind| planner.list(kind))) {
        let mut spec = policy.spec.parsed();
        let Some(items) = spec.get_mut("to").and_then(Value::as_array_mut) else {
            continue;
        };
        items.retain(|item| {
            let target = TargetRef::deserialize(&item["targetRef"]).unwrap_or_default();
            let was_repeated = !services.is_empty() && service_of(&target).is_some();
            !was_repeated || !resolve_target_ref(&original, &policy, &target).is_empty()
        });
        for reference in items
            .iter_mut()
            .filter_map(|item| item.get_mut("targetRef"))
        {
            refer_by_labels(&original, &policy, reference);
        }
        visit_backends(&mut spec, |backend| {
            refer_by_labels(&original, &policy, backend)
        });
        planner.update(&policy, &spec);
    }
}

pub(super) fn move_calls(planner: &mut Planner<'_>, services: &Services) {
    let mode = planner.mesh.mesh_services.mode;
    let mut hold = None;
    if !services.is_empty() {
        keep_without_timeout(planner, services);
        extend_policies(planner, services);
        spread_over_zones(planner, services);
        hold = hold_subsets(planner);
        if mode == MeshServicesMode::ReachableBackends {
            planner.edit_mesh(|mesh| mesh["meshServices"]["mode"] = "Everywhere".into());
        }
        planner.commit("Give the new services the policies of their tags");
        move_routes(planner, services, hold.as_ref());
        planner.commit("Lead routes to the new services");
        move_outbounds(planner, services);
        planner.commit("Lead the proxies' outbounds to the new services");
        planner.invariants.push(Condition::OutboundsHaveBackends);
    }
    if mode != MeshServicesMode::Exclusive {
        if !services.is_empty() {
            move_host_names(planner, services);
        }
        planner.edit_mesh(|mesh| mesh["meshServices"]["mode"] = "Exclusive".into());
        for step in planner.commit("Make the mesh Exclusive") {
            step.undo_awaits.push(Condition::IngressesOfferTags);
        }
    }
    if let Some(key) = &hold {
        planner.delete(key);
    }
    drop_names(planner, services);
    planner.commit("Remove the names of services from policies");
}
