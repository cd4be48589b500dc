//! Recovers one node while the others are away, and lets them return. That can lose acknowledged
//! writes, so it runs after the other workloads.
//!
//! It checks that the old nodes stop for good, and that no node or zone ends up with a policy that
//! the recovered cluster has deleted.

use super::{Cluster, READY};
use crate::{
    bed,
    http::{Answer, Ask},
    run::Testbed,
    workload::{display_name, put, register::MESH},
};
use anyhow::{Context, Result, ensure};
use http::Method;
use ikada_harness::Wait;
use serde_json::{Value, json};
use std::path::Path;

/// The policy that the recovered cluster deletes.
const NAME: &str = "withdrawn";
/// The exit status after which systemd does not restart a node.
const STOPPED_FOR_GOOD: i32 = 3;

impl Cluster {
    /// Waits until all these hosts have the policy, or until none has.
    fn shows_policy(&mut self, hosts: &[usize], is_wanted: bool) -> Result<()> {
        let is_as_wanted = |answer: &Answer| {
            let list: Value = serde_json::from_slice(&answer.body).unwrap_or_default();
            list["items"].as_array().is_some_and(|items| {
                items.iter().any(|item| display_name(item) == Some(NAME)) == is_wanted
            })
        };
        let list = Ask::get(format!("/meshes/{MESH}/meshcircuitbreakers?name={NAME}"));
        hosts
            .iter()
            .try_for_each(|host| self.until(*host, READY, &list, is_as_wanted).map(drop))
    }

    fn wait_for_stop(&mut self, host: usize) -> Result<()> {
        let node = &mut self.nodes[host];
        let what = format!("{} of the replaced cluster stops", node.name());
        let wait = Wait::new(&what, READY);
        loop {
            if let Some(status) = node.ended() {
                node.wanted = false;
                ensure!(
                    status.code() == Some(STOPPED_FOR_GOOD),
                    "{} ended with {status}: {}",
                    node.name(),
                    node.last_lines(1)
                );
                return Ok(());
            }
            wait.retry_blocking("")?;
        }
    }

    /// The seed chooses the survivor, and whether the others are down or run behind a partition.
    /// Returns what happened.
    pub fn outlive_majority(&mut self, seed: u64, program: &Path) -> Result<&'static str> {
        let site = self.shared.topology.main.clone();
        let survivor = site.after(site.hosts.start, usize::try_from(seed % 64)?);
        let is_partition = seed.is_multiple_of(2);
        let (old, others): (Vec<usize>, Vec<usize>) =
            (0..self.nodes.len()).partition(|host| site.hosts.contains(host) && *host != survivor);
        self.until(survivor, READY, &put(MESH, NAME, 1), |answer| {
            answer.status.is_success()
        })?;
        self.shows_policy(&others, true)?;
        if is_partition {
            self.cut(|a, b| {
                (a == survivor && old.contains(&b)) || (b == survivor && old.contains(&a))
            })?;
        } else {
            old.iter().for_each(|host| self.nodes[*host].kill());
        }
        self.nodes[survivor].kill();
        let data = self.nodes[survivor]
            .disk
            .path()
            .join("data")
            .display()
            .to_string();
        bed::run(
            &program.with_file_name("ikadactl").display().to_string(),
            [
                "--no-config",
                "cluster",
                "recover",
                "--data-dir",
                &data,
                "--yes",
            ],
        )?;
        self.start(survivor)?;
        let deletion = Ask::send(
            Method::DELETE,
            format!("/meshes/{MESH}/meshcircuitbreakers/{NAME}"),
            &json!({}),
        );
        self.until(survivor, READY, &deletion, |answer| {
            answer.status.is_success() || answer.status == http::StatusCode::NOT_FOUND
        })?;

        self.heal()?;
        old.iter().try_for_each(|host| self.wait_for_stop(*host))?;
        self.nodes[survivor].kill();
        old.iter().try_for_each(|host| self.start(*host))?;
        old.iter()
            .try_for_each(|host| self.wait_for_stop(*host))
            .context("while its successor is down")?;
        self.start(survivor)?;
        for host in old {
            self.nodes[host].disk.wipe()?;
            self.join(host, survivor)?;
        }
        self.whole(&site)?;
        self.shows_policy(&Vec::from_iter(0..self.nodes.len()), false)
            .context("the deleted policy is back")?;
        Ok(if is_partition {
            "old nodes that kept their quorum behind a partition"
        } else {
            "old nodes that returned after a recovery"
        })
    }
}
