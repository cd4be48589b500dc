//! Generates MeshServices from Dataplanes, and their status.
//!
//! [`plan`] chooses what to read. `wanted` decides which MeshServices should exist, `members`
//! counts their instances, and `operations` returns what differs from the store.

pub(crate) mod custom_selectors;
mod grouping;
mod members;
mod operations;
pub(crate) mod scope;
#[cfg(test)]
mod tests;
mod wanted;

use crate::{changes::Touched, plan::Plan, vips::Allocator};
use grouping::Grouping;
use ikada_model::{
    Key, Kind, Labels, Mesh, MeshService, Resource, Timestamp, labels, mesh::MeshServicesMode,
};
use ikada_topology::is_from_global;
use ikada_world::World;
use std::{collections::BTreeSet, sync::Arc, time::Duration};

/// Value of `kuma.io/managed-by` on what is generated here.
const MANAGED_BY: &str = "meshservice-generator";
/// Inbound port that stands for "no port".
pub const NO_PORT: u32 = 49151;

/// What the functions here need beside the world.
pub struct Context<'a> {
    /// Own zone.
    pub zone: &'a str,
    /// Now.
    pub now: Timestamp,
    /// How long an empty MeshService stays.
    pub grace: Duration,
    /// A service is the label `kuma.io/workload` of Dataplanes, not a tag of their inbounds.
    pub by_workload: bool,
    /// The MeshServices that a partial plan must read besides the touched ones.
    pub custom_selectors: &'a [Arc<str>],
}

/// The mesh whose MeshServices are planned.
struct PlannedMesh<'a> {
    world: &'a World,
    key: &'a Key,
    name: &'a str,
    spec: &'a Mesh,
    grouping: Grouping,
    /// The mesh wants no generated MeshService.
    is_disabled: bool,
    cx: &'a Context<'a>,
}

/// A stored MeshService with its parsed spec.
type StoredService<'a> = (&'a Arc<Resource>, &'a MeshService);

/// Whether a resource belongs to this zone.
pub fn is_local(r: &Resource, zone: &str) -> bool {
    (r.zone().is_empty() || r.zone() == zone) && !is_from_global(r)
}

fn is_generated(labels: &Labels) -> bool {
    labels
        .get(labels::MANAGED_BY)
        .is_some_and(|it| it == MANAGED_BY)
}

/// Whether [`plan`] has written this MeshService with its status.
pub fn is_generated_here(service: &Resource) -> bool {
    is_generated(&service.labels)
        && service.label(labels::ORIGIN) == Some("zone")
        && !service.status.is_empty()
}

/// What has to be written for the MeshServices of one mesh. It plans only the touched services,
/// unless others depend on them.
pub fn plan(
    world: &World,
    name: &str,
    touched: &Touched,
    cx: &Context<'_>,
    vips: &mut Allocator,
) -> Plan {
    let mut plan = Plan {
        whole: true,
        ..Plan::default()
    };
    let Some(resource) = world.mesh(name) else {
        return plan;
    };
    let Some(spec) = resource.view::<Mesh>() else {
        return plan;
    };
    let mesh = PlannedMesh {
        world,
        key: &resource.key,
        name,
        spec,
        grouping: Grouping::of(spec, cx.by_workload),
        is_disabled: spec.mesh_services.mode == MeshServicesMode::Disabled,
        cx,
    };
    if mesh.is_disabled && world.list_in(Kind::MeshService, name).next().is_none() {
        return plan;
    }

    let part = match touched {
        Touched::Services(services) if scope::may_stand_alone(&mesh, services) => Some(services),
        _ => None,
    };
    plan.whole = part.is_none();

    let services = affected_services(&mesh, part);
    let dataplanes = dataplanes_to_read(&mesh, part, &services);
    let mut wanted = wanted::services(&mesh, part, services, &dataplanes, &mut plan);
    if part.is_some() && (!plan.ops.is_empty() || scope::may_rename_others(&mesh, &wanted)) {
        return self::plan(world, name, &Touched::Whole, cx, vips);
    }

    // Age decides who gets a host name and the lower address.
    wanted.sort_by_key(|it| (it.creation_time(cx.now), it.name.clone()));
    operations::add(&mesh, &dataplanes, wanted, vips, &mut plan);
    plan
}

/// The MeshServices that a change of the services in `part` may affect, ordered by name.
fn services_to_read<'w>(
    world: &'w World,
    mesh: &str,
    part: Option<&BTreeSet<String>>,
    cx: &Context<'_>,
) -> Vec<&'w Arc<Resource>> {
    let Some(part) = part else {
        return world.list_in(Kind::MeshService, mesh).collect();
    };

    let mut names: BTreeSet<&str> = part.iter().map(String::as_str).collect();
    names.extend(cx.custom_selectors.iter().map(|name| &**name));
    names
        .into_iter()
        .filter_map(|name| world.find(Kind::MeshService, mesh, name))
        .collect()
}

/// Those of [`services_to_read`] that this zone maintains, and that may select a Dataplane of
/// `part`.
fn affected_services<'a>(
    mesh: &PlannedMesh<'a>,
    part: Option<&BTreeSet<String>>,
) -> Vec<StoredService<'a>> {
    let zone = mesh.cx.zone;
    // One that was made under an earlier name of the zone is taken over when its instances are
    // back.
    let is_inherited = |service: &Resource| {
        !is_from_global(service)
            && mesh
                .grouping
                .candidates(mesh.world, mesh.name, service.name())
                .any(|it| is_local(it, zone))
    };
    // A change of a Dataplane names the MeshServices of the Kubernetes Services that select it.
    let is_affected = |service: &Resource, spec: &MeshService| {
        part.is_none_or(|part| {
            let selected = mesh.grouping.touched_name(&spec.selector);
            part.contains(service.name())
                || !service.is_derived_from_kubernetes()
                    && selected.is_none_or(|it| part.contains(it))
        })
    };

    services_to_read(mesh.world, mesh.name, part, mesh.cx)
        .into_iter()
        .filter(|service| is_local(service, zone) || is_inherited(service))
        .filter_map(|service| Some((service, service.view::<MeshService>()?)))
        .filter(|(service, spec)| is_affected(service, spec))
        .collect()
}

/// The local Dataplanes that may be instances of `part` or of `services`, the oldest first.
fn dataplanes_to_read<'a>(
    mesh: &PlannedMesh<'a>,
    part: Option<&BTreeSet<String>>,
    services: &[StoredService<'a>],
) -> Vec<&'a Arc<Resource>> {
    let names_its_instances = |(service, spec): &StoredService<'_>| {
        mesh.grouping.touched_name(&spec.selector).is_some() || service.is_derived_from_kubernetes()
    };

    let mut dataplanes: Vec<_> = match part {
        Some(part) if services.iter().all(names_its_instances) => part
            .iter()
            .flat_map(|name| mesh.grouping.candidates(mesh.world, mesh.name, name))
            .collect(),
        _ => mesh.world.list_in(Kind::Dataplane, mesh.name).collect(),
    };

    dataplanes.retain(|it| is_local(it, mesh.cx.zone));
    dataplanes.sort_by_key(|it| (it.creation_time, &it.key.name));
    dataplanes.dedup_by_key(|it| &it.key);
    dataplanes
}
