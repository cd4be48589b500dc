//! Sets up what tells the guard that a member of a workload has started: a drop-in for each unit,
//! and a unit that follows each engine's containers.

use super::{
    PROGRAM, UNIT_DIRECTORY,
    files::{self, FileChange},
    instance::Instance,
};
use ikada_dp_firewall::{
    config::Workload,
    membership::{self, ContainerEngine},
};
use ikada_enroll::Machine;

/// `packaging/scripts/ikada-dp.purged.sh` has this name too.
const DROP_IN: &str = "ikada-identity.conf";

fn drop_in(unit: &str) -> String {
    format!("{UNIT_DIRECTORY}/{unit}.d/{DROP_IN}")
}

/// The removals of the drop-in from each unit that none of these workloads has.
pub fn drop_in_removals(machine: &Machine, workloads: &[Workload]) -> Vec<FileChange> {
    let mut units = files::units_with_drop_in(machine, DROP_IN);
    units.retain(|unit| workloads.iter().all(|it| !it.units.contains(unit)));
    Vec::from_iter(units.iter().map(|unit| FileChange::removal(drop_in(unit))))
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
