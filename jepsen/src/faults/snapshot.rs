//! A node returns from a snapshot of its VM's disk, and has forgotten entries that it acknowledged.

use super::{Fault, FaultEvidence, FaultKind, Harm, Hit, Need, Repair};
use crate::{bed, cluster::Cluster};
use anyhow::{Context, Result};
use std::{fs, thread, time::Duration};

/// How long the node goes on after the snapshot.
const FORGOTTEN_TIME: Duration = Duration::from_secs(4);
const WRITE_TIMEOUT: Duration = Duration::from_secs(15);

pub struct VmSnapshot;

impl FaultKind for VmSnapshot {
    fn name(&self) -> &'static str {
        "vm-snapshot"
    }

    fn needs(&self) -> &'static [Need] {
        &[Need::Mesh, Need::Nodes(3)]
    }

    fn describe(&self, fault: Fault) -> String {
        format!("{} returns from a snapshot of its disk", fault.target)
    }

    fn harm(&self, _hit: &Hit) -> Harm {
        Harm::MaybeUnfit
    }

    fn inject(&self, cluster: &mut Cluster, hit: &Hit) -> Result<Repair> {
        let host = hit.host();
        if let Err(error) = write(cluster, host) {
            return Ok(FaultEvidence::Skipped(format!("{error:#}")).without_repair());
        }

        let node = &cluster.nodes[host];
        let image = node.log().with_extension("snapshot");
        node.pause()?;
        node.copy_data(&image)?;
        node.resume()?;
        thread::sleep(FORGOTTEN_TIME);
        let forgotten = write(cluster, host);

        // No protocol keeps a write if its quorum forgets it. So the others first get all of them.
        cluster.nodes[host].kill();
        let mut others = hit.site.hosts.clone().filter(|&other| other != host);
        let evidence = match others
            .try_for_each(|other| write(cluster, other).map(drop))
            .and(forgotten)
        {
            Ok(revision) => {
                let node = &cluster.nodes[host];
                node.disk.wipe()?;
                bed::run("mv", [image, node.data()])?;
                bed::run("sync", ["-f".into(), node.data()])?;
                FaultEvidence::Seen(format!(
                    "it had revision {revision}, which its disk has lost"
                ))
            }
            Err(error) => {
                fs::remove_dir_all(image)?;
                FaultEvidence::Skipped(format!("{error:#}"))
            }
        };

        cluster.start(host)?;
        Ok(evidence.without_repair())
    }
}

/// Commits a write through the node of a host, and returns its revision.
fn write(cluster: &mut Cluster, host: usize) -> Result<i64> {
    let probe = cluster.shared.probe(host);
    let answer = cluster
        .until(host, WRITE_TIMEOUT, &probe, |answer| {
            answer.status.is_success()
        })
        .ok();
    answer
        .and_then(|answer| answer.number("ikada-revision"))
        .context("not every node accepts writes")
}
