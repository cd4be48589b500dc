//! Finds the members that another workload would have, if the guard did not know them.
//!
//! The guard learns of a container only after its start, and of no unit while it is stopped. Until
//! then the kernel gives their processes to the workload of their user, or of the whole machine.

use super::redirection::Redirection;
use ikada_dp_firewall::{config::Workload, membership};
use ikada_enroll::Machine;

/// Returns `None` for a template, and for a user that no workload can have.
fn user_of(machine: &Machine, unit: &str) -> Option<u32> {
    let user = machine.unit_property(unit, "User").ok()?;
    membership::check_user(if user.is_empty() { "0" } else { &user }).ok()
}

/// Returns a note for each such pair that includes the workload of this join.
pub fn notes(machine: &Machine, redirection: &Redirection) -> Vec<String> {
    let own = &redirection.workload;
    let others = redirection.file.listed().filter(|it| it.name != own.name);
    let pairs = others.flat_map(|other| [(own, other), (other, own)]);

    let mut notes = Vec::new();
    for (narrow, wide) in pairs.filter(|(_, wide)| wide.whole_machine || !wide.users.is_empty()) {
        if let Some(unit) = narrow.units.iter().find(|it| includes(machine, wide, it)) {
            notes.push(format!(
                "Note: if {unit} starts while ikada-dp-firewall is stopped, it calls the mesh as {}.",
                wide.name
            ));
        }

        // The network of another workload's containers is not known here.
        let may_share_network = narrow.name != own.name || redirection.hooks.has_host_container;
        if !narrow.containers.is_empty() && may_share_network {
            notes.push(format!(
                "Note: in the first moments after its start, a container of {} with the host's \
                 network may call the mesh as {}.",
                narrow.name, wide.name
            ));
        }
    }
    notes
}

fn includes(machine: &Machine, wide: &Workload, unit: &str) -> bool {
    wide.whole_machine || user_of(machine, unit).is_some_and(|uid| wide.users.contains(&uid))
}
