//! Checks settings that need other zones, and what other zones need.

use super::{Check, destinations::field, pairs};
use crate::{
    Backend, PolicySpec, resolve_backend_ref, resolve_target_ref,
    select::{labels_match, tags_match},
};
use ikada_model::{
    BackendRef, Kind, Mode, Resource, Tags, TargetRef, TargetRefKind,
    kinds::{mesh_multi_zone_service::MeshMultiZoneService, zone_ingress::ZoneIngress},
    labels::{DEFAULTS, ORIGIN, POLICY_ROLE, ZONE},
    mesh::MeshServicesMode,
};
use serde_json::Value;
use std::collections::BTreeSet;

/// The warning about a ZoneIngress that other zones cannot dial. A closed one dials them instead.
pub(super) fn ingress(resource: &Resource) -> Option<String> {
    let ingress = resource.view::<ZoneIngress>()?;
    if ingress.networking.closed {
        return None;
    }

    let (_, address, _) = ingress.advertised().unwrap_or_default();
    let why = match address.parse::<std::net::IpAddr>() {
        Ok(ip) if ip.is_unspecified() => "other zones cannot dial this address",
        _ if address.is_empty() => "without it and advertisedPort, other zones ignore this ingress",
        _ => return None,
    };
    Some(format!("networking.advertisedAddress: {why}"))
}

/// Whether a part of a route has an object with these tags beside the name of the service, or with
/// all tags.
fn names_subset(part: &Value, named: &Value, all_tags: &Value) -> bool {
    match part {
        Value::Array(items) => items.iter().any(|it| names_subset(it, named, all_tags)),
        Value::Object(fields) => {
            part == all_tags
                || (part["name"] == named["name"] && part["tags"] == named["tags"])
                || fields.values().any(|it| names_subset(it, named, all_tags))
        }
        _ => false,
    }
}

/// The warning about a zone's route to a subset that has instances in another zone. The ingress
/// there knows only the subsets that its own zone's routes name.
pub(super) fn unknown_subset(check: &Check<'_>, backend: &BackendRef) -> Option<String> {
    let route = check.resource;
    let target = &backend.target_ref;
    let stays_in_zone =
        route.label(ORIGIN) == Some("zone") && route.label(POLICY_ROLE) != Some("producer");
    if !stays_in_zone || target.tags.is_empty() || backend.weight() == 0 {
        return None;
    }
    let Backend::Legacy(tags) = resolve_backend_ref(check.world, route, backend)? else {
        return None;
    };
    let named = serde_json::json!({"name": target.name, "tags": target.tags});
    let all_tags = serde_json::json!(tags);
    let is_known_in = |zone: &str| {
        let kinds = [Kind::MeshHTTPRoute, Kind::MeshTCPRoute, Kind::TrafficRoute];
        kinds
            .into_iter()
            .flat_map(|kind| check.all(kind))
            .filter(|other| other.label(ORIGIN) != Some("zone") || other.zone() == zone)
            .any(|other| names_subset(other.spec.value(), &named, &all_tags))
    };
    let ingress = check
        .bounded(check.world.list(Kind::ZoneIngress))
        .filter_map(|r| r.view::<ZoneIngress>())
        .filter(|ingress| ingress.is_remote(route.zone()))
        .find(|ingress| {
            let mut offers = ingress.offers(check.mesh_name, &target.name);
            offers.any(|offer| tags_match(&tags, &offer.tags)) && !is_known_in(&ingress.zone)
        })?;
    Some(format!(
        "calls to the instances in zone {:?} fail, unless a route there names the subset {} too. \
         Write this route on the global",
        ingress.zone,
        pairs(&target.tags)
    ))
}

/// The warning about a reference whose labels mean the oldest service of several zones.
pub(super) fn ambiguous_labels(check: &Check<'_>, kind: &str, wanted: &Tags) -> Option<String> {
    if kind != Kind::MeshService.name()
        || wanted.is_empty()
        || wanted.contains_key(ZONE)
        || check.world.mesh_behaviour(check.mesh_name).is_ikada()
    {
        return None;
    }

    let mut zones = check
        .labelled(Kind::MeshService, wanted)
        .filter(|service| labels_match(wanted, &service.labels))
        .map(|service| service.zone());
    let first = zones.next()?;
    let second = zones.find(|zone| *zone != first)?;
    Some(format!(
        "the labels fit MeshServices of the zones {first:?} and {second:?}, and mean the oldest, \
         so calls may cross zones. Add the label {ZONE}, or give the Mesh the label \
         {DEFAULTS}: ikada"
    ))
}

/// Checks the `crossZone` settings of a MeshLoadBalancingStrategy.
pub(super) fn failover(check: &Check<'_>, spec: &PolicySpec) {
    for (i, item) in spec
        .to
        .iter()
        .enumerate()
        .filter(|(_, item)| field(&item.conf, "localityAwareness.crossZone").is_some())
    {
        if let Some(why) = why_in_one_zone(check, &item.target_ref) {
            check.warn(
                &format!("spec.to[{i}].default.localityAwareness.crossZone"),
                &format!("{why}, so traffic cannot fail over to another zone"),
            );
        }
    }
}

/// Warns of a hashing load balancer whose calls may pass a zone ingress. The policy still works
/// within a zone, so only its write is warned.
pub(super) fn hash_affinity(check: &Check<'_>, spec: &PolicySpec) {
    for (i, item) in spec.to.iter().enumerate() {
        let balancer = field(&item.conf, "loadBalancer.type").and_then(Value::as_str);
        if matches!(balancer, Some("RingHash" | "Maglev"))
            && may_cross_zones(check, &item.target_ref)
        {
            check.tell(
                &format!("spec.to[{i}].default.loadBalancer"),
                "hash affinity holds only within the client's zone. For a call to another zone, \
                 the hash chooses an ingress, which then chooses any instance",
            );
        }
    }
}

fn may_cross_zones(check: &Check<'_>, target: &TargetRef) -> bool {
    let has_other_zones = match check.mode {
        Mode::Global => check.world.list(Kind::Zone).nth(1).is_some(),
        Mode::Zone { federated } => federated,
    };
    if !has_other_zones {
        return false;
    }

    // A policy of the global has no zone, so each service is remote for some of its clients.
    let own_zone = check.resource.zone();
    let is_remote = |service: &Resource| !service.zone().is_empty() && service.zone() != own_zone;
    let mut ingresses = check
        .bounded(check.world.list(Kind::ZoneIngress))
        .filter_map(|ingress| ingress.view::<ZoneIngress>())
        .filter(|ingress| ingress.is_remote(own_zone));
    match target.kind {
        TargetRefKind::MeshMultiZoneService => true,
        TargetRefKind::Mesh => {
            ingresses.next().is_some() || check.all(Kind::MeshService).any(|it| is_remote(it))
        }
        TargetRefKind::MeshService if check.pay_for_lookup(Kind::MeshService, target) => {
            let resolved = resolve_target_ref(check.world, check.resource, target);
            resolved.iter().any(|found| is_remote(&found.resource))
                || ingresses.any(|it| it.offers(check.mesh_name, &target.name).next().is_some())
        }
        _ => false,
    }
}

fn why_in_one_zone(check: &Check<'_>, target: &TargetRef) -> Option<&'static str> {
    let is_exclusive = check.mesh.mesh_services.mode == MeshServicesMode::Exclusive;
    let kind = target
        .kind
        .resource()
        .filter(|kind| *kind != Kind::Mesh && check.pay_for_lookup(*kind, target));
    let resolved = kind
        .map(|_| resolve_target_ref(check.world, check.resource, target))
        .unwrap_or_default();
    match target.kind {
        TargetRefKind::MeshExternalService if !resolved.is_empty() => {
            Some("the endpoints of a MeshExternalService are in no zone")
        }
        TargetRefKind::MeshMultiZoneService if !resolved.is_empty() => {
            let mut all = resolved
                .iter()
                .filter_map(|found| found.resource.view::<MeshMultiZoneService>());
            let spans_zones = |spec: &MeshMultiZoneService| {
                let members = check
                    .labelled(Kind::MeshService, &spec.selector.mesh_service.match_labels)
                    .filter(|service| spec.selector.mesh_service.selects(&service.labels));
                members
                    .map(|service| service.zone())
                    .collect::<BTreeSet<_>>()
                    .len()
                    > 1
            };
            (!all.any(spans_zones))
                .then_some("the MeshMultiZoneService selects the MeshServices of at most one zone")
        }
        TargetRefKind::MeshService if is_exclusive || target.name.is_empty() => (!resolved
            .is_empty())
        .then_some("a MeshService, unlike a MeshMultiZoneService, has the endpoints of one zone"),
        TargetRefKind::MeshService => {
            let ingresses = check
                .bounded(check.world.list(Kind::ZoneIngress))
                .filter_map(|r| r.view::<ZoneIngress>());
            let offering = ingresses.filter(|ingress| {
                ingress
                    .offers(check.mesh_name, &target.name)
                    .next()
                    .is_some()
            });
            // An ingress of this zone names no zone.
            let mut zones: BTreeSet<&str> = offering.map(|ingress| ingress.zone.as_str()).collect();
            check.note(Kind::Dataplane);
            let own = check
                .world
                .dataplanes_of_service(check.mesh_name, &target.name)
                .take_while(|r| check.pay_for(r));
            zones.extend(own.map(|dataplane| {
                if check.mode == Mode::Global {
                    dataplane.zone()
                } else {
                    ""
                }
            }));
            (zones.len() == 1).then_some("the service is in only one zone")
        }
        TargetRefKind::Mesh if check.mode == (Mode::Zone { federated: false }) => {
            Some("this zone has no global control plane")
        }
        TargetRefKind::Mesh
            if is_exclusive && check.all(Kind::MeshMultiZoneService).next().is_none() =>
        {
            Some("the mesh has no MeshMultiZoneService")
        }
        _ => None,
    }
}
