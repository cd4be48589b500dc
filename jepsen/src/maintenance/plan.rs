//! What the operator does, and what happens to the machines meanwhile.

use crate::rng::Rng;
use anyhow::{Result, ensure};
use clap::ValueEnum;
use std::fmt;

/// The service of each machine, in the order in which they join. The first is there from the start.
pub const SERVICES: [&str; 6] = ["shop", "orders", "billing", "stock", "mail", "search"];
/// A node deletes the Dataplane of a sidecar that has stopped within this many seconds.
const DEREGISTRATION_SECONDS: u64 = 13;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Operation {
    /// A machine joins with a new service.
    Join,
    /// Take a backup.
    Backup,
    /// Replace the cluster's keys.
    RotateCluster,
    /// Replace the mesh's CA.
    RotateMesh,
    /// Lose the node's disk, and restore the newest backup.
    Restore,
    /// The same with the backup of the last restore, unless a rotation has outdated it.
    RestoreAgain,
}

impl Operation {
    pub fn is_rotation(self) -> bool {
        matches!(self, Operation::RotateCluster | Operation::RotateMesh)
    }

    pub fn is_restore(self) -> bool {
        matches!(self, Operation::Restore | Operation::RestoreAgain)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MachineFaultKind {
    /// The sidecar stops in good order.
    Reboot,
    /// The disk loses what was not synced.
    PowerLoss,
    FullDisk,
    /// It ends with a power loss, so the sidecar cannot save anything late.
    FullDiskUntilPowerLoss,
}

/// Its times are seconds of its step.
#[derive(Clone, Copy, Debug)]
pub struct MachineFault {
    pub machine: usize,
    pub kind: MachineFaultKind,
    pub from: u64,
    pub until: u64,
}

#[derive(Clone, Debug)]
pub struct MaintenanceStep {
    pub operation: Operation,
    /// The second in which the operation begins.
    pub start: u64,
    /// A machine has at most one.
    pub faults: Vec<MachineFault>,
    /// The running machines lose their power as soon as the operation has ended.
    pub ends_with_power_loss: bool,
    /// The first attempt of a restore finds the node's disk full.
    pub has_full_node_disk: bool,
}

impl MaintenanceStep {
    pub fn without_faults(operation: Operation) -> MaintenanceStep {
        MaintenanceStep {
            operation,
            start: 0,
            faults: Vec::new(),
            ends_with_power_loss: false,
            has_full_node_disk: false,
        }
    }

    fn draw(rng: &mut Rng, operation: Operation, machines: usize) -> MaintenanceStep {
        use MachineFaultKind::{FullDisk, FullDiskUntilPowerLoss, PowerLoss, Reboot};

        let mut step = MaintenanceStep::without_faults(operation);
        if !operation.is_rotation() && !operation.is_restore() {
            return step;
        }
        if operation.is_rotation() {
            step.start = DEREGISTRATION_SECONDS;
            step.ends_with_power_loss = rng.chance(50);
        } else {
            step.has_full_node_disk = rng.chance(50);
        }

        let mut hit: Vec<usize> = (0..machines).collect();
        rng.shuffle(&mut hit);
        hit.truncate(1 + rng.index(machines));
        for machine in hit {
            let kinds = [Reboot, PowerLoss, FullDisk, FullDiskUntilPowerLoss];
            let from = if rng.chance(50) {
                0
            } else {
                rng.between(0, 2 * step.start + 10)
            };
            step.faults.push(MachineFault {
                machine,
                kind: kinds[rng.index(kinds.len())],
                from,
                until: from.max(step.start) + rng.between(8, 2 * step.start + 16),
            });
        }
        step
    }
}

impl fmt::Display for MaintenanceStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(name) = self.operation.to_possible_value() {
            write!(f, "{} at {} s", name.get_name(), self.start)?;
        }
        if self.has_full_node_disk {
            write!(f, ", at first on a full disk")?;
        }
        for fault in &self.faults {
            let name = SERVICES[fault.machine];
            write!(
                f,
                "; {name}: {:?} {}-{} s",
                fault.kind, fault.from, fault.until
            )?;
        }
        if self.ends_with_power_loss {
            write!(f, "; then all lose their power")?;
        }
        Ok(())
    }
}

/// Two services are newer than the backup, and each kind of operation can follow the other.
fn draw_operations(rng: &mut Rng) -> Vec<Operation> {
    use Operation::{Backup, Join, Restore, RestoreAgain, RotateCluster, RotateMesh};

    let mut restores = vec![Backup, Join, Join, Restore];
    if rng.chance(40) {
        restores.extend([Join, RestoreAgain]);
    }
    let mut rotations = vec![RotateCluster];
    if rng.chance(50) {
        rotations.push(RotateMesh);
    }

    if rng.chance(50) {
        [restores, rotations].concat()
    } else {
        [vec![Join], rotations, restores].concat()
    }
}

/// Adds faults to these operations. If there are none, the seed chooses them too.
pub fn plan(seed: u64, operations: &[Operation]) -> Result<Vec<MaintenanceStep>> {
    let mut rng = Rng::new(seed);
    let operations = if operations.is_empty() {
        draw_operations(&mut rng)
    } else {
        operations.to_vec()
    };

    let mut machines = 1;
    let mut steps = Vec::new();
    for operation in operations {
        machines += usize::from(operation == Operation::Join);
        ensure!(
            machines <= SERVICES.len(),
            "at most {} machines can join",
            SERVICES.len() - 1
        );
        steps.push(MaintenanceStep::draw(&mut rng, operation, machines));
    }
    Ok(steps)
}
