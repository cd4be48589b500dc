//! Orders an application's unit with its sidecar: it starts after the sidecar is ready, and stops
//! between the sidecar's [drain](crate::run::drain) and its exit.

use super::{
    UNIT, UNIT_DIRECTORY,
    files::{self, FileChange},
    instance::Instance,
};
use anyhow::ensure;

pub(super) const DRAIN_UNIT: (&str, &str) = (
    "ikada-dp-drain@.service",
    include_str!("../../../../../deploy/systemd/ikada-dp-drain@.service"),
);

/// Returns the full names of the application's units, if systemd can order them after the sidecar.
pub(super) fn resolve(instance: &Instance<'_>, names: &[String]) -> anyhow::Result<Vec<String>> {
    let machine = instance.machine;
    ensure!(
        names.is_empty() || machine.has_systemd(),
        "--application-unit needs systemd: without it, run `ikada-dp wait` before the application"
    );
    let sidecar = instance.unit();
    let before_sidecar = UNIT
        .1
        .lines()
        .filter_map(|line| line.strip_prefix("After="));
    // The two targets precede network-online.target.
    let earlier: Vec<&str> = before_sidecar
        .flat_map(|units| units.split(' '))
        .chain(["network-pre.target", "network.target", sidecar.as_str()])
        .collect();

    let mut units = Vec::new();
    for name in names {
        // systemd answers only for an instance of a template.
        let is_template = name.ends_with('@') || name.ends_with("@.service");
        let asked = if is_template {
            name.replacen('@', "@any", 1)
        } else {
            name.clone()
        };
        ensure!(
            machine.unit_property(&asked, "LoadState")? == "loaded",
            "systemd has no unit {name:?}: install the application first, or leave out \
             --application-unit"
        );
        let unit = machine.unit_property(&asked, "Id")?;
        ensure!(
            !unit.starts_with("ikada-dp") && !earlier.contains(&unit.as_str()),
            "the sidecar needs {unit}, so that cannot be its application"
        );

        // systemd would break the cycle at the next boot, by leaving out one of its units.
        for later in machine.unit_property(&unit, "Before")?.split(' ') {
            ensure!(
                !earlier.contains(&later),
                "{unit} has Before={later}, so it cannot start after the sidecar: remove that \
                 line, and run `systemctl daemon-reload`"
            );
        }
        units.push(if is_template {
            unit.replacen("@any", "@", 1)
        } else {
            unit
        });
    }
    Ok(units)
}

fn drain_unit(instance: &Instance<'_>) -> String {
    format!("ikada-dp-drain@{}.service", instance.name)
}

fn drop_in_name(instance: &Instance<'_>) -> String {
    format!("ikada-dp-{}.conf", instance.name)
}

fn drop_in(instance: &Instance<'_>, unit: &str) -> String {
    format!("{UNIT_DIRECTORY}/{unit}.d/{}", drop_in_name(instance))
}

/// The application does not want the sidecar, which therefore stays off after `systemctl disable`.
fn drop_in_text(instance: &Instance<'_>) -> String {
    let sidecar = instance.unit();
    let drain = drain_unit(instance);
    format!(
        "# `ikada-dp join` wrote this file, and `ikada-dp leave` removes it.\n\
         [Unit]\nAfter={sidecar}\nWants={drain}\nBefore={drain}\n"
    )
}

/// The removals of our drop-ins from all units but these.
fn removals(instance: &Instance<'_>, kept: &[String]) -> Vec<FileChange> {
    let machine = instance.machine;

    let mut removals = Vec::new();
    for unit in &files::units_with_drop_in(machine, &drop_in_name(instance)) {
        if !kept.contains(unit)
            && let Ok(Some(text)) = machine.read(&drop_in(instance, unit))
            && text == drop_in_text(instance)
        {
            removals.push(FileChange::removal(drop_in(instance, unit)));
        }
    }
    removals
}

/// The changes that order exactly these units with the sidecar, and restart none. Without any,
/// those of an earlier join stay.
pub(super) fn files(instance: &Instance<'_>, units: &[String]) -> Vec<FileChange> {
    if units.is_empty() {
        return Vec::new();
    }

    let mut changes = removals(instance, units);
    for unit in units {
        let text = drop_in_text(instance);
        changes.push(FileChange::public(drop_in(instance, unit), &text));
    }
    changes
}

/// Starts the unit that drains the sidecar, which an application that runs already has not done.
pub(super) fn activate(instance: &Instance<'_>) -> anyhow::Result<()> {
    Ok(instance.machine.activate(&drain_unit(instance))?)
}

/// Call this when the sidecar has stopped.
pub(super) fn remove(instance: &Instance<'_>, is_last_proxy: bool) -> anyhow::Result<()> {
    let machine = instance.machine;

    machine.stop(&drain_unit(instance))?;
    files::apply_all(machine, &removals(instance, &[]))?;
    if is_last_proxy {
        machine.uninstall_unit(DRAIN_UNIT.0)?;
    }
    Ok(machine.reload_units()?)
}
