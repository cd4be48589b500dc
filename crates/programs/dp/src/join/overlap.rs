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

/// Checks each pair of the file's workloads that includes `own`.
pub fn refuse(file: &RedirectFile, own: &Workload) -> anyhow::Result<()> {
    let has_guests = !file.config.redirect.vnet.networks.0.is_empty();
    let others = file.listed().filter(|it| it.name != own.name);
    let pairs = others.flat_map(|other| [(own, other), (other, own)]);

    for (owner, wider) in pairs.filter(|(_, it)| it.whole_machine || !it.users.is_empty()) {
        for name in &owner.containers {
            // A container of an earlier join may be gone for now.
            if let Ok(container) = membership::check_container(name)
                && includes(wider, &container, has_guests)
            {
                bail!(
                    "after each start, the container {name} of {} would call the mesh as {wider} \
                     for a moment, because that has its user or the whole machine: join {wider} \
                     with --application-unit instead, or run the container on a bridge of its own",
                    owner.name,
                    wider = wider.name
                );
            }
        }
    }
    Ok(())
}

fn includes(wider: &Workload, container: &CheckedContainer, has_guests: bool) -> bool {
    if container.is_on_bridge {
        wider.whole_machine && has_guests
    } else {
        wider.whole_machine || wider.users.iter().any(|it| container.users.contains(it))
    }
}
