//! A node's disk hangs, or syncs slowly.

use super::{Fault, FaultEvidence, FaultKind, Harm, Hit, Need, Repair};
use crate::{cluster::Cluster, rng::Rng};
use anyhow::{Context, Result};

const SLOW_SYNC_MILLIS: [u32; 3] = [150, 1000, 4000];
/// The variant of a hung disk that is like a frozen file system.
const BLOCKS_WRITES: usize = 1;

pub struct HungDisk;

impl FaultKind for HungDisk {
    fn name(&self) -> &'static str {
        "hung-disk"
    }

    fn needs(&self) -> &'static [Need] {
        &[Need::Mesh]
    }

    fn variant(&self, rng: &mut Rng) -> usize {
        rng.index(2)
    }

    fn describe(&self, fault: Fault) -> String {
        let calls = if fault.variant == BLOCKS_WRITES {
            "writes"
        } else {
            "syncs"
        };
        format!("disk of {} hangs in all {calls}", fault.target)
    }

    fn harm(&self, _hit: &Hit) -> Harm {
        Harm::Unfit
    }

    fn inject(&self, cluster: &mut Cluster, hit: &Hit) -> Result<Repair> {
        delay(
            cluster,
            hit.host(),
            u32::MAX,
            hit.fault.variant == BLOCKS_WRITES,
        )
    }
}

pub struct SlowDisk;

impl FaultKind for SlowDisk {
    fn name(&self) -> &'static str {
        "slow-disk"
    }

    fn needs(&self) -> &'static [Need] {
        &[Need::Mesh]
    }

    fn variant(&self, rng: &mut Rng) -> usize {
        rng.index(SLOW_SYNC_MILLIS.len())
    }

    fn describe(&self, fault: Fault) -> String {
        format!(
            "syncs of {} take {} ms",
            fault.target, SLOW_SYNC_MILLIS[fault.variant]
        )
    }

    fn harm(&self, _hit: &Hit) -> Harm {
        Harm::MaybeUnfit
    }

    fn inject(&self, cluster: &mut Cluster, hit: &Hit) -> Result<Repair> {
        delay(
            cluster,
            hit.host(),
            SLOW_SYNC_MILLIS[hit.fault.variant],
            false,
        )
    }
}

fn delay(cluster: &Cluster, host: usize, millis: u32, includes_writes: bool) -> Result<Repair> {
    let disk = cluster.nodes[host]
        .disk_delay
        .clone()
        .context("the disk cannot be delayed")?;
    let before = disk.read()?;
    // A hung disk stays hung if it is also made slow.
    disk.set(
        millis.max(before.millis),
        includes_writes || before.includes_writes,
    )?;

    Ok(Box::new(move |_| {
        disk.set(0, false)?;
        let count = disk.read()?.delayed_calls - before.delayed_calls;
        Ok(FaultEvidence::of(
            count > 0,
            format!("{count} calls of the node waited for its disk"),
        ))
    }))
}
