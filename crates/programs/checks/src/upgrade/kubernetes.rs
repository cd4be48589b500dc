//! Detects the resources of Kubernetes namespaces that an upgrade affects.

use super::{
    AffectedItem,
    UpgradeImpact::{Broken, Changed},
    access,
};
use ikada_model::{
    Kind, Mesh, MeshService, Resource,
    kinds::mesh_multi_zone_service::MeshMultiZoneService,
    labels,
    policy::reach::{self, Owned},
};
use ikada_world::World;

pub(super) fn is_from_kubernetes(resource: &Resource) -> bool {
    resource.kubernetes_uid().is_some() || resource.label(labels::ENV) == Some("kubernetes")
}

pub(super) fn is_used(world: &World) -> bool {
    world
        .iter()
        .any(|(_, resource)| is_from_kubernetes(resource))
}

pub(super) fn producer_limits(world: &World) -> Vec<AffectedItem> {
    let mut found = access::roles_for_destinations(world);
    for policy in Kind::all().flat_map(|kind| world.list(kind)) {
        if let Some(owned) = Owned::by_producer(policy.kind(), &policy.labels) {
            let violations = reach::violations(policy.kind(), policy.spec.value(), owned);
            found.extend(
                violations
                    .iter()
                    .map(|violation| Broken.on(&policy.key, violation)),
            );
        }
    }

    let message = "it selects only within its namespace, unless that is the system namespace";
    for service in world
        .list(Kind::MeshService)
        .chain(world.list(Kind::MeshMultiZoneService))
    {
        if selects_other_namespace(world, service) {
            found.push(Changed.on(&service.key, message));
        }
    }
    found
}

fn selects_other_namespace(world: &World, service: &Resource) -> bool {
    if service.namespace().is_empty() || service.label(labels::MANAGED_BY).is_some() {
        return false;
    }

    let foreign = |kind| {
        world
            .list_in(kind, service.mesh())
            .filter(|other| other.namespace() != service.namespace())
    };
    if let Some(spec) = service.view::<MeshService>() {
        return foreign(Kind::Dataplane).any(|proxy| spec.selector.inbounds(proxy).is_some());
    }
    service.view::<MeshMultiZoneService>().is_some_and(|spec| {
        foreign(Kind::MeshService).any(|other| spec.selector.mesh_service.selects(&other.labels))
    })
}

pub(super) fn permissions_by_tags(world: &World) -> Vec<AffectedItem> {
    world
        .list(Kind::MeshTrafficPermission)
        .chain(world.list(Kind::TrafficPermission))
        .filter_map(|policy| {
            Some(Changed.on(&policy.key, ikada_admission::unproven_tags(world, policy)?))
        })
        .collect()
}

pub(super) fn disabled_sync(world: &World) -> Vec<AffectedItem> {
    let message = "it loses kuma.io/kds-sync if it registers itself, or is in a team's namespace";
    Kind::all()
        .flat_map(|kind| world.list(kind))
        .filter(|resource| resource.label(labels::KDS_SYNC) == Some("disabled"))
        .filter(|resource| {
            resource.kind().descriptor().is_proxy() || !resource.namespace().is_empty()
        })
        .map(|resource| Changed.on(&resource.key, message))
        .collect()
}

/// The meshes whose calls through an egress Pod have no retries.
pub(super) fn egress_without_retries(world: &World) -> Vec<AffectedItem> {
    if !world
        .list(Kind::ZoneEgress)
        .any(|egress| is_from_kubernetes(egress))
    {
        return Vec::new();
    }

    world
        .list(Kind::Mesh)
        .filter(|mesh| {
            mesh.view::<Mesh>().is_some_and(Mesh::mtls_enabled)
                || world
                    .list_in(Kind::MeshIdentity, mesh.name())
                    .next()
                    .is_some()
        })
        .filter(|mesh| world.list_in(Kind::MeshRetry, mesh.name()).next().is_none())
        .map(|mesh| Changed.on(&mesh.key, "it has no MeshRetry, and the zone has an egress"))
        .collect()
}
