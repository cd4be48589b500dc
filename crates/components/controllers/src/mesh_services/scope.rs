//! Decides whether some services can be planned without the rest of their mesh.

use super::{Dataplane, Grouping, NO_PORT, Wanted, is_dns_label, is_local};
use crate::hostnames;
use ikada_model::{Kind, Labels, Resource, Timestamp, labels};
use ikada_policy::budget;
use ikada_world::World;
use std::collections::BTreeSet;

/// Each new host name is searched in all services. With more names, a whole plan is cheaper.
const MAX_NEW_NAMES: usize = 32;

/// Whether a service has a MeshService and instances, as it had before, or gets none: then what
/// changes with its dataplanes concerns no other service.
fn is_steady(world: &World, mesh: &str, zone: &str, grouping: Grouping, service: &str) -> bool {
    let mut instances = grouping
        .candidates(world, mesh, service)
        .filter(|r| is_local(r, zone));
    match world
        .find(Kind::MeshService, mesh, service)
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
            !is_dns_label(service)
                || !instances.any(|r| r.view::<Dataplane>().is_some_and(|dp| has_port(r, dp)))
        }
    }
}

/// Whether the others need no plan when these services gain or lose instances. MeshIdentities
/// publish the name of a new service only in a plan of the whole mesh.
pub(super) fn may_stand_alone(
    world: &World,
    mesh: &str,
    zone: &str,
    grouping: Grouping,
    services: &BTreeSet<String>,
) -> bool {
    let has_identities = world.list_in(Kind::MeshIdentity, mesh).next().is_some();
    let is_foreign = |service: &str| {
        world
            .find(Kind::MeshService, mesh, service)
            .is_some_and(|stored| !is_local(stored, zone))
    };

    services.iter().all(|service| {
        !has_identities && !is_foreign(service) || is_steady(world, mesh, zone, grouping, service)
    })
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
pub(super) fn may_rename_others(
    world: &World,
    mesh: &str,
    wanted: &[Wanted],
    now: Timestamp,
) -> bool {
    let mut new_names = Vec::new();
    for service in wanted {
        match &service.existing {
            Some(stored) if keeps_host_names(world, &stored.labels, &service.labels) => {}
            Some(_) => return true,
            None => {
                let request = service.name_request(mesh, &hostnames::generators(world), now);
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
            .list_in(Kind::MeshService, mesh)
            .any(|other| other.status.is_empty() || other.status.text().contains(quoted))
    })
}
