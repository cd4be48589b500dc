//! Decides whether some services can be planned without the rest of their mesh.

use super::{Grouping, NO_PORT, PlannedMesh, is_local, wanted::WantedService};
use crate::hostnames;
use ikada_model::{Dataplane, Kind, Labels, Resource, ident::dns1035_errors, labels};
use ikada_policy::budget;
use ikada_world::World;
use std::collections::BTreeSet;

/// Each new host name is searched in all services. With more names, a whole plan is cheaper.
const MAX_NEW_NAMES: usize = 32;

/// Whether a service has a MeshService and instances, as it had before, or gets none: then what
/// changes with its dataplanes concerns no other service.
fn is_steady(mesh: &PlannedMesh<'_>, service: &str) -> bool {
    let world = mesh.world;
    let grouping = mesh.grouping;
    let zone = mesh.cx.zone;

    let mut instances = grouping
        .candidates(world, mesh.name, service)
        .filter(|r| is_local(r, zone));
    match world
        .find(Kind::MeshService, mesh.name, service)
        .filter(|r| is_local(r, zone))
    {
        Some(stored) if stored.is_derived_from_kubernetes() => true,
        Some(stored) => stored.label(labels::GRACE_PERIOD).is_none() && instances.next().is_some(),
        None => {
            let has_port = |r: &Resource, dp: &Dataplane| {
                budget::for_kind(Kind::Dataplane, || {
                    budget::steps(dp.networking.inbound.len())
                });
                dp.networking
                    .inbound
                    .iter()
                    .any(|i| i.port != NO_PORT && grouping.service(r, i) == Some(service))
            };
            !dns1035_errors(service).is_empty()
                || !instances.any(|r| r.view::<Dataplane>().is_some_and(|dp| has_port(r, dp)))
        }
    }
}

/// Whether the others need no plan when these services gain or lose instances. MeshIdentities
/// publish the name of a new service only in a plan of the whole mesh.
pub(super) fn may_stand_alone(mesh: &PlannedMesh<'_>, services: &BTreeSet<String>) -> bool {
    if mesh.is_disabled || mesh.grouping == Grouping::Workloads {
        return false;
    }

    let world = mesh.world;
    let has_identities = world
        .list_in(Kind::MeshIdentity, mesh.name)
        .next()
        .is_some();
    let is_foreign = |service: &str| {
        world
            .find(Kind::MeshService, mesh.name, service)
            .is_some_and(|stored| !is_local(stored, mesh.cx.zone))
    };

    services
        .iter()
        .all(|service| !has_identities && !is_foreign(service) || is_steady(mesh, service))
}

/// Whether no HostnameGenerator can tell these labels of a service apart. They may differ in the
/// mark that a service has from its last instance to its next one.
pub(crate) fn keeps_host_names(world: &World, before: &Labels, after: &Labels) -> bool {
    let is_other = |(key, _): &(&String, &String)| *key != labels::GRACE_PERIOD;
    let reads_mark = |generator: &Resource| generator.spec.text().contains(labels::GRACE_PERIOD);

    before == after
        || before
            .iter()
            .filter(is_other)
            .eq(after.iter().filter(is_other))
            && !world
                .list(Kind::HostnameGenerator)
                .any(|generator| reads_mark(generator))
}

/// Whether another service may get or lose a host name when these are written.
pub(super) fn may_rename_others(mesh: &PlannedMesh<'_>, wanted: &[WantedService]) -> bool {
    let world = mesh.world;

    let mut new_names = Vec::new();
    for service in wanted {
        match &service.existing {
            Some(stored) if keeps_host_names(world, &stored.labels, &service.labels) => {}
            Some(_) => return true,
            None => {
                let request = service.name_request(mesh, &hostnames::generators(world));
                new_names.extend(request.hosts().map(|host| format!("\"{host}\"")));
                if new_names.len() > MAX_NEW_NAMES {
                    return true;
                }
            }
        }
    }
    // A service without a status has not got its names yet.
    new_names.iter().any(|quoted| {
        world
            .list_in(Kind::MeshService, mesh.name)
            .any(|other| other.status.is_empty() || other.status.text().contains(quoted))
    })
}
