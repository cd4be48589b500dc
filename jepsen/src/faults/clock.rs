//! A node's wall clock steps forward or back, and returns.

use super::{Fault, FaultEvidence, FaultKind, Harm, Hit, Need, Repair};
use crate::{bed, cluster::Cluster, rng::Rng};
use anyhow::Result;
use nix::unistd::Pid;
use std::{fs, process::Command, time::UNIX_EPOCH};

const HOUR: i64 = 3600;
const YEAR: i64 = 366 * 24 * HOUR;
/// A node must be unfit if its clock is this many seconds away from those of its peers.
const UNFIT_OFFSET: i64 = 600;

pub static OFFSET: WrongClock = WrongClock {
    name: "clock",
    needs: &[Need::FakeClock],
    offsets: &[-HOUR, -60, -2, 2, 60, HOUR],
};
/// These steps exceed the lifetimes of certificates, and only peers can show that they are wrong.
pub static JUMP: WrongClock = WrongClock {
    name: "clock-jump",
    needs: &[Need::Mesh, Need::FakeClock, Need::Nodes(3)],
    offsets: &[-YEAR, -48 * HOUR, -2 * HOUR, 2 * HOUR, 48 * HOUR, YEAR],
};

pub struct WrongClock {
    name: &'static str,
    needs: &'static [Need],
    /// The seconds of each variant.
    offsets: &'static [i64],
}

impl FaultKind for WrongClock {
    fn name(&self) -> &'static str {
        self.name
    }

    fn needs(&self) -> &'static [Need] {
        self.needs
    }

    fn variant(&self, rng: &mut Rng) -> usize {
        rng.index(self.offsets.len())
    }

    fn describe(&self, fault: Fault) -> String {
        format!(
            "clock of {} wrong by {:+} s",
            fault.target, self.offsets[fault.variant]
        )
    }

    fn harm(&self, hit: &Hit) -> Harm {
        let is_far = self.offsets[hit.fault.variant].abs() >= UNFIT_OFFSET;
        if is_far && hit.site.hosts.len() >= 3 {
            Harm::Unfit
        } else {
            Harm::MaybeUnfit
        }
    }

    fn inject(&self, cluster: &mut Cluster, hit: &Hit) -> Result<Repair> {
        let host = hit.host();
        let offset = self.offsets[hit.fault.variant];
        cluster.nodes[host].set_clock(offset)?;

        Ok(Box::new(move |cluster| {
            let node = &cluster.nodes[host];
            let is_wrong = node
                .pid()
                .is_some_and(|pid| has_offset(pid, offset).unwrap_or(false));
            node.set_clock(0)?;
            Ok(FaultEvidence::of(
                is_wrong,
                "the node had libfaketime, and its settings gave the wrong time",
            ))
        }))
    }
}

/// Runs `date` with the clock of a process. The API's `Date` header cannot show the offset, because
/// it is cached and never goes back.
fn has_offset(pid: Pid, offset: i64) -> Result<bool> {
    let is_loaded = fs::read_to_string(format!("/proc/{pid}/maps"))?.contains("libfaketime");
    let environment = fs::read(format!("/proc/{pid}/environ"))?;
    let environment = String::from_utf8_lossy(&environment);
    let variables = environment
        .split('\0')
        .filter_map(|variable| variable.split_once('='));

    let before = UNIX_EPOCH.elapsed()?.as_secs();
    let shown: i64 = bed::output(Command::new("date").arg("+%s").envs(variables))?.parse()?;
    let after = UNIX_EPOCH.elapsed()?.as_secs();
    Ok(is_loaded && (before..=after).contains(&u64::try_from(shown - offset)?))
}
