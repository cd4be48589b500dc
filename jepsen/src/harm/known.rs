//! The harms that follow from the design of the mesh. The generator avoids them unless it is asked
//! for them, and "Known harms" in `README.md` states each.

use super::{
    fault::{HarmFault, HarmFaultKind},
    layout::{ChainLayout, InstanceSet},
    scenario::ApplicationTraits,
};
use http::StatusCode;

/// Returns the instances that a fault takes away from their callers in the mesh.
///
/// Nodes cannot tell a lost path from a lost machine. They delete either if at least half of the
/// service's instances are connected.
pub fn lost_instances(layout: &ChainLayout, fault: &HarmFault) -> InstanceSet {
    let is_deleted = fault.kind == HarmFaultKind::LostNodes
        && layout.local.iter().any(|local| {
            let absent = local.intersection(fault.instances).len();
            absent > 0 && 2 * absent <= local.len()
        });
    if is_deleted || fault.kind.breaks_instances() {
        fault.instances
    } else {
        InstanceSet::EMPTY
    }
}

/// Returns how many local instances of a service must be able to carry all its calls.
///
/// The mesh moves the calls of a broken instance to the others, and takes up to 30 s to move them
/// back. Instances that failed together do not return together, so half of them may have all calls.
pub fn carrying_instances(layout: &ChainLayout, faults: &[HarmFault], service: usize) -> usize {
    let local = layout.local[service];
    let mut count = local.len();
    let mut has_shared_fault = false;
    for fault in faults {
        let lost = lost_instances(layout, fault).intersection(local);
        if lost == local && fault.kind != HarmFaultKind::RollingRestart {
            has_shared_fault = true;
        } else if !lost.is_empty() {
            count = count.saturating_sub(1);
        }

        // With a standby, calls go to all ejected endpoints only if no other is left.
        if lost == local && !layout.standby_of(service).is_empty() {
            count = 1;
        }
        has_shared_fault |= breaks_dependency(layout, fault, service);
    }

    if has_shared_fault {
        count = count.div_ceil(2);
    }
    count.max(1)
}

/// Returns by which factor retries can multiply the work of a service. Each hop up to it repeats a
/// 503 once.
pub fn repetitions(
    layout: &ChainLayout,
    faults: &[HarmFault],
    traits: &[ApplicationTraits],
    service: usize,
) -> usize {
    let hops = (0..=service).filter(|&hop| {
        traits[hop].error_status == StatusCode::SERVICE_UNAVAILABLE
            && faults.iter().any(|it| breaks_dependency(layout, it, hop))
    });
    1 << hops.count()
}

fn breaks_dependency(layout: &ChainLayout, fault: &HarmFault, service: usize) -> bool {
    let mut dependencies = layout.local[service + 1..].iter();
    fault.kind.breaks_instances()
        && dependencies.any(|local| !local.intersection(fault.instances).is_empty())
}

/// Describes the known harm that two of these faults cause together.
pub fn find_harm(layout: &ChainLayout, faults: &[HarmFault]) -> Option<&'static str> {
    for fault in faults {
        for other in faults {
            if hides_recovery(layout, fault, other) {
                return Some("callers do not learn of a recovery while the nodes are down");
            }
            if deletes_needed_instance(layout, fault, other) {
                return Some("a deleted instance is missed when another of its service fails");
            }
            if leaves_calls_with_broken_instance(layout, fault, other) {
                return Some("calls stay with a broken instance after another has recovered");
            }
        }
    }
    None
}

/// Whether nodes may have published a fault, and are down when it ends.
fn hides_recovery(layout: &ChainLayout, nodes_down: &HarmFault, fault: &HarmFault) -> bool {
    nodes_down.kind == HarmFaultKind::NodesDown
        && !lost_instances(layout, fault).is_empty()
        && (fault.seconds.start + 1..=fault.seconds.end).contains(&nodes_down.seconds.start)
}

fn deletes_needed_instance(layout: &ChainLayout, lost_path: &HarmFault, fault: &HarmFault) -> bool {
    lost_path.kind == HarmFaultKind::LostNodes
        && fault.kind.breaks_instances()
        && hits_peer(layout, lost_instances(layout, lost_path), fault)
}

/// Whether `ending` keeps an instance ejected or at a low priority after its repair, while
/// `lasting` has broken the one that gets its calls, and the mesh may not know that.
fn leaves_calls_with_broken_instance(
    layout: &ChainLayout,
    ending: &HarmFault,
    lasting: &HarmFault,
) -> bool {
    let ends_first =
        ending.kind == HarmFaultKind::RollingRestart || ending.seconds.end < lasting.seconds.end;
    let breaks_standby_later =
        lasting.instances == layout.standby && lasting.seconds.start > ending.seconds.start;

    ends_first
        && ending.kind.breaks_instances()
        && lasting.kind.breaks_instances()
        && !lasting.kind.closes_ports()
        && (ending.kind.closes_ports() || breaks_standby_later)
        && ending
            .instances
            .iter()
            .any(|it| hits_peer(layout, InstanceSet::of(it), lasting))
}

/// Whether a fault hits another instance of the service of these instances, in either zone.
fn hits_peer(layout: &ChainLayout, instances: InstanceSet, fault: &HarmFault) -> bool {
    let Some(first) = instances.iter().next() else {
        return false;
    };
    let service = layout.instances[first].service;
    let mut others = fault.instances.without(instances).iter();
    others.any(|it| layout.instances[it].service == service)
}
