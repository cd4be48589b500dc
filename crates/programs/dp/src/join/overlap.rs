//! Refuses a container that would call as another workload in the first moments of each run.
//!
//! No engine waits for the guard. Until that knows a container, the kernel treats it like any other
//! process of its user, or like any other guest of its network.

use super::redirection::RedirectFile;
use anyhow::bail;
use ikada_dp_firewall::{
    config::Workload,
    membership::{self, CheckedContainer},
};
use ikada_enroll::Machine;

/// Checks each pair of the file's workloads that includes `own`.
pub fn refuse(machine: &Machine, file: &RedirectFile, own: &Workload) -> anyhow::Result<()> {
    let has_guests = !file.config.redirect.vnet.networks.0.is_empty();
    let others = file.listed().filter(|it| it.name != own.name);
    let pairs = others.flat_map(|other| [(own, other), (other, own)]);

    for (owner, wider) in pairs.filter(|(_, it)| it.whole_machine || !it.users.is_empty()) {
        for name in &owner.containers {
            let risk = format!(
                "after each start, the container {name} of {} could call the mesh as {} for a moment",
                owner.name, wider.name
            );
            match membership::check_container(name) {
                Ok(container) if includes(wider, &container, has_guests) => bail!(
                    "{risk}: join {} with --application-unit instead, or run the container on a \
                     bridge of its own. If it has another user than that workload, start it first",
                    wider.name
                ),
                Ok(_) => {}
                Err(e) if wider.name == own.name => bail!("{risk}, so start it for a check: {e:#}"),
                // A container of an earlier join may be gone for now.
                Err(e) => machine.say(&format!("Warning: {risk}, and cannot be checked: {e:#}")),
            }
        }
    }
    Ok(())
}

/// Most images begin as root, whichever user they have later.
fn includes(wider: &Workload, container: &CheckedContainer, has_guests: bool) -> bool {
    if container.is_on_bridge {
        return wider.whole_machine && has_guests;
    }
    let may_run_as = |user: &u32| *user == 0 || container.user.is_none_or(|it| it == *user);
    wider.whole_machine || wider.users.iter().any(may_run_as)
}
