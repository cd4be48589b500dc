//! Decides which processes of the machine get a sidecar's identity.
//!
//! A flag replaces the earlier list of its kind, and the other lists stay. A workload that has the
//! whole machine keeps it until `--whole-machine=false`, because the scripts that were written for
//! 0.6.0 give `--application-unit` at every boot.

use super::args::Join;
use crate::{plan::describe_members, survey};
use anyhow::ensure;
use ikada_dp_firewall::{
    config::{SidecarPorts, Workload},
    membership,
};
use std::{collections::BTreeSet, path::Path};

const NSCD_SOCKET: &str = "/run/nscd/socket";

/// Returns the checked names of a flag, or the `earlier` list if it has none.
fn replace<T: Ord + Clone>(
    earlier: Option<&Vec<T>>,
    given: &[String],
    check: impl Fn(&str) -> anyhow::Result<T>,
) -> anyhow::Result<Vec<T>> {
    if given.is_empty() {
        return Ok(earlier.cloned().unwrap_or_default());
    }
    let checked: anyhow::Result<BTreeSet<T>> = given.iter().map(|name| check(name)).collect();
    Ok(Vec::from_iter(checked?))
}

/// Returns the entry of `redirect.yaml` that the flags make of the `earlier` one.
pub fn workload(
    name: &str,
    ports: SidecarPorts,
    args: &Join,
    earlier: Option<&Workload>,
    inbound_ports: &BTreeSet<u16>,
) -> anyhow::Result<Workload> {
    let had_whole_machine = earlier.is_some_and(|it| it.whole_machine);
    let mut workload = Workload {
        name: name.to_owned(),
        units: Vec::new(),
        users: Vec::new(),
        containers: Vec::new(),
        whole_machine: args.whole_machine.unwrap_or(had_whole_machine),
        ports,
    };
    if workload.whole_machine {
        ensure!(
            args.user.is_empty() && args.container.is_empty(),
            "{name} has the whole machine, with every user and container: to narrow it, give \
             --whole-machine=false and name all its processes"
        );
        return Ok(workload);
    }

    let check_unit = |unit: &str| Ok(membership::check_unit(unit)?.name);
    let check_container = |it: &str| membership::check_container(it).map(|_| it.to_owned());
    workload.units = replace(
        earlier.map(|it| &it.units),
        &args.application_unit,
        check_unit,
    )?;
    workload.users = replace(
        earlier.map(|it| &it.users),
        &args.user,
        membership::check_user,
    )?;
    workload.containers = replace(
        earlier.map(|it| &it.containers),
        &args.container,
        check_container,
    )?;

    ensure!(
        !describe_members(&workload).is_empty(),
        "say which processes are {name}, with --application-unit UNIT, --user USER or --container \
         NAME. With --whole-machine, every process of this machine calls the mesh as {name}{}",
        advice(inbound_ports)
    );
    Ok(workload)
}

fn advice(inbound_ports: &BTreeSet<u16>) -> String {
    let lines = survey::advise_selectors(&Vec::from_iter(inbound_ports.iter().copied()));
    lines.iter().map(|line| format!("\n* {line}")).collect()
}

/// Fails if the kernel cannot tell the members of this workload from other processes, or its
/// sidecar from another.
pub fn check_kernel(workload: &Workload, is_alone: bool) -> anyhow::Result<()> {
    if is_alone && workload.units.is_empty() && workload.containers.is_empty() {
        return Ok(());
    }
    membership::check_kernel()
}

/// Says which processes lose the identity of `earlier`, and what that means for their calls.
pub fn losses(earlier: Option<&Workload>, workload: &Workload, has_ports: bool) -> Vec<String> {
    let name = &workload.name;
    if workload.whole_machine {
        return Vec::new();
    }

    let mut lost = earlier.map(describe_members).unwrap_or_default();
    let kept = describe_members(workload);
    lost.retain(|member| !kept.contains(member));
    let warn = |member| format!("Warning: the {member} no longer calls the mesh as {name}.");
    let mut lines = Vec::from_iter(lost.iter().map(warn));

    if has_ports && earlier.is_none_or(|it| it.whole_machine) {
        lines.push(format!(
            "Note: this machine's other processes now call {name} as those of another machine \
             would, also on localhost. With strict mTLS, they must belong to a workload."
        ));
    }
    lines
}

/// Says who has the identity after a join, and who may lack it by mistake.
pub fn report(workload: &Workload, inbound_ports: &BTreeSet<u16>, is_alone: bool) -> Vec<String> {
    let name = &workload.name;
    if workload.whole_machine {
        let exception = if is_alone {
            ""
        } else {
            ", unless another workload has it"
        };
        return vec![format!(
            "Every process of this machine calls the mesh as {name}{exception}. To change that, \
             join with --whole-machine=false and name its processes."
        )];
    }

    let members = describe_members(workload).join(", the ");
    let mut lines = vec![format!(
        "These processes call the mesh as {name}: the {members}."
    )];
    let ports = Vec::from_iter(inbound_ports.iter().copied());
    for advice in survey::advise_missing_selectors(&ports, workload) {
        lines.push(format!(
            "Warning: the application is not among them, so it cannot call the mesh as {name}. \
             {advice}"
        ));
    }
    if Path::new(NSCD_SOCKET).exists() {
        lines.push(
            "Warning: nscd looks up host names for them, and cannot resolve those of the mesh. \
             Set `enable-cache hosts no` in /etc/nscd.conf, and restart it."
                .to_owned(),
        );
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::join::args::parse_flags;

    const PORTS: SidecarPorts = SidecarPorts {
        inbound: 1,
        outbound: 2,
        dns: 3,
    };

    fn join(flags: &str, earlier: Option<&Workload>) -> anyhow::Result<Workload> {
        workload("web", PORTS, &parse_flags(flags), earlier, &BTreeSet::new())
    }

    #[test]
    fn a_new_workload_must_name_its_processes() {
        for flags in ["", "--whole-machine=false"] {
            let error = join(flags, None).unwrap_err().to_string();

            assert!(error.starts_with("say which processes are web"), "{error}");
        }
    }

    #[test]
    fn the_flags_of_an_earlier_release_keep_the_whole_machine() {
        let whole = join("--whole-machine", None).unwrap();

        for flags in ["", "--application-unit web"] {
            assert_eq!(join(flags, Some(&whole)).unwrap(), whole);
        }
    }

    #[test]
    fn only_its_flag_narrows_the_whole_machine_or_widens_it_again() {
        let whole = join("--whole-machine", None).unwrap();

        let narrow = join("--whole-machine=false --user root --user 0", Some(&whole)).unwrap();

        assert!(!narrow.whole_machine);
        assert_eq!(narrow.users, [0]);
        assert_eq!(join("--whole-machine", Some(&narrow)).unwrap(), whole);
        assert!(join("--user root", Some(&whole)).is_err());
    }

    #[test]
    fn a_flag_replaces_only_the_list_of_its_kind() {
        let earlier = Workload {
            units: vec!["web.service".to_owned()],
            users: vec![4_000_000_123],
            ..join("--user root", None).unwrap()
        };

        let changed = join("--user root", Some(&earlier)).unwrap();

        assert_eq!(join("", Some(&earlier)).unwrap(), earlier);
        assert_eq!(changed.units, earlier.units);
        assert_eq!(changed.users, [0]);
        assert_eq!(
            losses(Some(&earlier), &changed, true),
            ["Warning: the user 4000000123 no longer calls the mesh as web."]
        );
    }
}
