//! What the controllers could not derive.

use ikada_api_types::{
    cause::Cause,
    check::{
        Finding,
        Severity::{Critical, Warning},
    },
};
use ikada_model::{Key, Kind, Mode, Resource, Timestamp};
use ikada_policy::derived::{self, Problem};
use ikada_world::World;
use serde::Deserialize;

/// Seconds after its creation by which a service must have a virtual IP.
const VIP_DELAY: i64 = 10;
/// The kinds that get virtual IPs, each with the setting of its range.
const RANGES: [(Kind, &str); 3] = [
    (Kind::MeshService, "ipam.meshService.cidr"),
    (Kind::MeshExternalService, "ipam.meshExternalService.cidr"),
    (Kind::MeshMultiZoneService, "ipam.meshMultiZoneService.cidr"),
];

fn of_problem(mesh: &str, problem: Problem) -> Finding {
    let (cause, severity) = match problem {
        Problem {
            lacks_vips: true, ..
        } => (Cause::VipsExhausted, Critical),
        Problem { stops: true, .. } => (Cause::DerivationStopped, Critical),
        _ => (Cause::DerivationIncomplete, Warning),
    };
    cause.finding(
        severity,
        Key::new(Kind::Mesh, "", mesh),
        problem.message,
        problem.fix,
    )
}

/// The virtual IPs in the status of any kind of service.
#[derive(Deserialize)]
struct VipStatus {
    vips: Option<Vec<VirtualIp>>,
    vip: Option<VirtualIp>,
}

#[derive(Deserialize)]
struct VirtualIp {
    ip: Option<String>,
}

fn has_vip(world: &World, service: &Resource) -> bool {
    let mut statuses = [Some(&service.status), world.status_overlay(&service.key)]
        .into_iter()
        .flatten()
        .filter_map(|status| serde_json::from_str::<VipStatus>(status.text()).ok());
    statuses.any(|status| {
        let first = status.vips.into_iter().flatten().take(1);
        first
            .chain(status.vip)
            .any(|vip| vip.ip.is_some_and(|ip| !ip.is_empty()))
    })
}

/// The findings, each with its mesh. Missing virtual IPs are read from the services, so they are
/// found whatever keeps the controller from assigning them.
pub fn of_controllers(world: &World, mode: Mode, now: Timestamp) -> Vec<(String, Finding)> {
    let mut all = Vec::from_iter(
        derived::problems(world)
            .map(|(mesh, problem)| (mesh.to_owned(), of_problem(mesh, problem))),
    );
    // Each zone assigns its own virtual IPs, and a global none.
    for mesh in world.list(Kind::Mesh).filter(|_| mode != Mode::Global) {
        for (kind, setting) in RANGES {
            let is_due = |service: &Resource| {
                now.seconds()
                    .saturating_sub(service.creation_time.seconds())
                    > VIP_DELAY
            };
            let mut lacking = world
                .list_in(kind, mesh.name())
                .filter(|service| is_due(service) && !has_vip(world, service));
            let Some(first) = lacking.next() else {
                continue;
            };
            let message = format!(
                "{} services have no virtual IP, such as the {kind} {:?}",
                1 + lacking.count(),
                first.name()
            );
            let fix = format!(
                "Give {setting} a wider IPv4 range that overlaps no other, on all nodes, and \
                 restart them."
            );
            all.push((
                mesh.name().to_owned(),
                Cause::VipsExhausted.finding(Critical, &mesh.key, message, fix),
            ));
        }
    }
    all
}
