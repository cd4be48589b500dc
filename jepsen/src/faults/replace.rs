//! A node is removed from its cluster, gets an empty disk, and joins under another id.

use super::{Fault, FaultEvidence, FaultKind, Harm, Hit, Need, Repair};
use crate::{
    cluster::{Cluster, READY},
    http::Ask,
};
use anyhow::{Context, Result};
use http::Method;
use ikada_harness::Wait;
use serde_json::json;

pub struct Replace;

impl FaultKind for Replace {
    fn name(&self) -> &'static str {
        "replace"
    }

    fn needs(&self) -> &'static [Need] {
        &[Need::Nodes(3), Need::Alone]
    }

    fn describe(&self, fault: Fault) -> String {
        format!("{} removed, wiped and joined anew", fault.target)
    }

    fn harm(&self, _hit: &Hit) -> Harm {
        Harm::MaybeUnfit
    }

    fn inject(&self, cluster: &mut Cluster, hit: &Hit) -> Result<Repair> {
        let host = hit.host();
        let other = hit.site.after(host, 1);
        let id = match remove(cluster, host, other) {
            Ok(id) => id,
            Err(error) => {
                return Ok(
                    FaultEvidence::Skipped(format!("not removed: {error:#}")).without_repair()
                );
            }
        };

        cluster.nodes[host].kill();
        cluster.nodes[host].disk.wipe()?;
        cluster.join(host, other)?;
        Ok(FaultEvidence::Seen(format!("member {id} is gone")).without_repair())
    }
}

/// Asks the node `other` to remove the member on `host`, and returns that member's id.
fn remove(cluster: &Cluster, host: usize, other: usize) -> Result<u64> {
    let id = cluster.member(host, other)?.context("it is no member")?;

    // An even number of voters is left, which needs force.
    let path = format!("/cluster/members/{id}:remove");
    let answer = cluster.ask(
        other,
        &Ask::send(Method::POST, path, &json!({"force": true})),
    );

    // Whatever the answer was, a node that is still a member must not lose its disk.
    let is_rejected = answer.as_ref().is_ok_and(|a| a.status.is_client_error());
    let wait = Wait::new("the member is gone", READY);
    loop {
        match cluster.member(host, other) {
            Ok(None) => return Ok(id),
            Ok(Some(_)) if is_rejected => anyhow::bail!(answer?.error()),
            // A removal that has timed out may still be committed.
            Ok(Some(_)) => wait.retry_blocking("it is still a member")?,
            Err(error) => wait.retry_blocking(&format!("{error:#}"))?,
        }
    }
}
