//! A node's disk has no space left.

use super::{Fault, FaultEvidence, FaultKind, Harm, Hit, Repair};
use crate::cluster::Cluster;
use anyhow::Result;

pub struct FullDisk;

impl FaultKind for FullDisk {
    fn name(&self) -> &'static str {
        "full-disk"
    }

    fn describe(&self, fault: Fault) -> String {
        format!("full disk of {}", fault.target)
    }

    fn harm(&self, _hit: &Hit) -> Harm {
        // It works until the log file that it has reserved is full too.
        Harm::MaybeUnfit
    }

    fn inject(&self, cluster: &mut Cluster, hit: &Hit) -> Result<Repair> {
        let host = hit.host();
        let disk = &cluster.nodes[host].disk;
        if !disk.accepts_writes() {
            return Ok(FaultEvidence::Skipped("the disk is off".to_owned()).without_repair());
        }
        disk.fill()?;

        Ok(Box::new(move |cluster| {
            cluster.nodes[host].disk.unfill()?;
            Ok(FaultEvidence::Seen(
                "a write failed for lack of space".to_owned(),
            ))
        }))
    }
}
