//! Sets up what tells the guard that a member of a workload has started: a drop-in for each unit,
//! and a unit that follows each engine's containers. The units and the sidecar also start the
//! guard.

use super::{
    PROGRAM, UNIT_DIRECTORY,
    files::{self, FileChange},
    instance::Instance,
    redirection::Redirection,
    transparent::FIREWALL,
};
use anyhow::Context;
use ikada_dp_firewall::{
    config::Workload,
    membership::{self, ContainerEngine},
};
use ikada_enroll::Machine;
use std::{fs, os::unix::fs::symlink};

/// `packaging/scripts/ikada-dp.purged.sh` has this name too.
const DROP_IN: &str = "ikada-identity.conf";

fn drop_in(unit: &str) -> String {
    format!("{UNIT_DIRECTORY}/{unit}.d/{DROP_IN}")
}

/// A unit wants the guard by this link, which `systemctl disable` removes, and not in its drop-in.
pub fn guard_link(unit: &str) -> String {
    format!("{UNIT_DIRECTORY}/{unit}.wants/{}", FIREWALL.0)
}

/// The links that a workload's sidecar and its installed units lack.
pub fn missing_guard_links(instance: &Instance<'_>, redirection: &Redirection) -> Vec<String> {
    let drop_ins = &redirection.hooks.drop_ins;
    let is_installed = |unit: &&String| drop_ins.iter().any(|it| it.path == drop_in(unit));
    let units = redirection.workload.units.iter().filter(is_installed);

    let mut links = Vec::from_iter(units.map(|unit| guard_link(unit)));
    links.push(guard_link(&instance.unit()));
    links.retain(|link| !instance.machine.path(link).is_symlink());
    links
}

/// Makes the workload's units and its sidecar start the guard. While that is stopped, the rules
/// would not know them, and would give a unit to the workload of its user or of the whole machine.
///
/// Call this when the guard is enabled, because systemd takes any such link to mean that.
pub fn link_guard(instance: &Instance<'_>, redirection: &Redirection) -> anyhow::Result<()> {
    let machine = instance.machine;
    let missing = missing_guard_links(instance, redirection);
    if missing.is_empty() {
        return Ok(());
    }

    let guard = machine.unit_property(FIREWALL.0, "FragmentPath")?;
    for link in missing {
        let path = machine.path(&link);
        fs::create_dir_all(path.with_file_name(""))
            .and_then(|()| symlink(&guard, &path))
            .with_context(|| format!("cannot create {link}"))?;
        machine.changed(&format!("Created {link}"));
    }
    Ok(machine.reload_units()?)
}

/// The removals of the drop-in and the link from each unit that none of these workloads has.
pub fn drop_in_removals(machine: &Machine, workloads: &[Workload]) -> Vec<FileChange> {
    let mut units = files::units_with_drop_in(machine, DROP_IN);
    units.retain(|unit| workloads.iter().all(|it| !it.units.contains(unit)));

    let paths = units
        .iter()
        .flat_map(|unit| [guard_link(unit), drop_in(unit)]);
    paths.map(FileChange::removal).collect()
}

/// What the members of one workload need on the machine.
pub struct MemberHooks {
    pub drop_ins: Vec<FileChange>,
    /// The engines that are known to have a container of the workload.
    pub engines: Vec<ContainerEngine>,
    pub has_bridged_container: bool,
    /// The other engines have none of its containers.
    knows_all_engines: bool,
}

impl MemberHooks {
    /// A member of an earlier join may be gone for now, and then keeps what it has.
    pub fn plan(machine: &Machine, workload: &Workload, all: &[Workload]) -> MemberHooks {
        let mut hooks = MemberHooks {
            drop_ins: drop_in_removals(machine, all),
            engines: Vec::new(),
            has_bridged_container: false,
            knows_all_engines: true,
        };

        for unit in &workload.units {
            match membership::check_unit(unit) {
                Ok(checked) => {
                    let change = FileChange::public(drop_in(unit), &checked.drop_in);
                    hooks.drop_ins.push(change);
                }
                Err(e) => machine.say(&format!("Warning: {e:#}")),
            }
        }

        for container in &workload.containers {
            match membership::check_container(container) {
                Ok(checked) => {
                    hooks.has_bridged_container |= checked.is_on_bridge;
                    if !hooks.engines.contains(&checked.engine) {
                        hooks.engines.push(checked.engine);
                    }
                }
                Err(e) => {
                    hooks.knows_all_engines = false;
                    machine.say(&format!("Warning: {e:#}"));
                }
            }
        }
        hooks
    }

    /// Returns when the kernel has the containers. The guard must have the workload.
    pub fn start_followers(&self, instance: &Instance<'_>, is_changed: bool) -> anyhow::Result<()> {
        let machine = instance.machine;

        for engine in &self.engines {
            let (file, text) = engine.unit_template();
            let unit = engine.unit(instance.name);
            machine.install_unit(file, text, PROGRAM)?;
            if is_changed {
                machine.stop(&unit)?;
            }
            machine.launch(&unit, None)?;
            machine.wait(&unit).until_active()?;
        }
        Ok(())
    }

    /// Call this when the join has succeeded.
    pub fn remove_idle_followers(&self, instance: &Instance<'_>) -> anyhow::Result<()> {
        for engine in ContainerEngine::ALL {
            if self.knows_all_engines && !self.engines.contains(&engine) {
                instance.machine.disable(&engine.unit(instance.name))?;
            }
        }
        Ok(())
    }
}

/// Their containers keep their identity meanwhile.
pub fn stop_followers(instance: &Instance<'_>) -> anyhow::Result<()> {
    for engine in ContainerEngine::ALL {
        instance.machine.stop(&engine.unit(instance.name))?;
    }
    Ok(())
}

pub fn start_enabled_followers(instance: &Instance<'_>) -> anyhow::Result<()> {
    for engine in ContainerEngine::ALL {
        let unit = engine.unit(instance.name);
        if instance.machine.is_enabled(&unit)? {
            instance.machine.launch(&unit, None)?;
        }
    }
    Ok(())
}

pub fn remove_followers(instance: &Instance<'_>) -> anyhow::Result<()> {
    for engine in ContainerEngine::ALL {
        instance.machine.disable(&engine.unit(instance.name))?;
    }
    Ok(())
}
