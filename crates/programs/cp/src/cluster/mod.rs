//! The node's part in its cluster: how it is started, when it serves, what operators see and may
//! do.

mod absent_proxies;
mod admin;
mod agreement;
mod calls;
mod default_quota;
mod disk_space;
mod enrollment;
pub mod formation;
pub mod former;
mod identity;
mod instances;
mod keys;
mod monitor;
mod overload;
pub mod protections;
mod rate_limits;
mod readiness;
mod rebalance;
mod reporter;
mod rollout;

pub use admin::Admin;
pub use agreement::Agreement;
pub use enrollment::Enrollments;
pub use identity::{Identity, Step};
pub use instances::Instances;
pub use keys::NodeKeys;
pub use monitor::Monitor;
pub use overload::share_waiting_proxies;
pub use readiness::{Readiness, watch};
pub use rebalance::Rebalancer;
pub use reporter::{ReloadError, Reporter};
pub use rollout::Rollouts;

use crate::listen;
use anyhow::{Result, anyhow, ensure};
use ikada_cluster::ClusterNode;
use ikada_config::Config;
use std::{path::Path, sync::Arc, time::Duration};

/// Longest time that a stop waits for another node to take over the leadership.
const HANDOVER: Duration = Duration::from_secs(3);
/// systemd is asked for so much more time, and again before it is over, while a node waits for its
/// cluster.
const MORE_TIME: Duration = Duration::from_secs(60);

/// How the node is started. Errors: a token file that cannot be read, only where the node has to
/// join.
pub fn options(c: &Config, hostname: &str) -> Result<ikada_cluster::Options> {
    let r = &c.raft;
    let mut raft = ikada_raft::Options::new(&c.data_dir);
    raft.profile = r.raft_profile();
    raft.history = c.history;
    raft.has_room_for_cache = default_quota::has_room_for_cache;
    raft.encryption.clone_from(&c.encryption);
    let name = if r.name.is_empty() { hostname } else { &r.name };
    let mut o = ikada_cluster::Options::new(raft, &r.advertise, name);
    o.listen = r.listen;
    o.profile = r.profile_settings();
    o.new_cluster = r.new_cluster;
    env!("CARGO_PKG_VERSION").clone_into(&mut o.version);
    if let Some(join) = &r.join {
        // Only a new directory joins; later the token is spent, and its file may be gone.
        let token = if is_new(c) {
            join.token
                .as_ref()
                .map_err(|why| anyhow!("{why}"))?
                .read()?
        } else {
            String::new()
        };
        o.join = Some(ikada_cluster::Join {
            addresses: join.addresses.clone(),
            token,
            learner: r.learner,
        });
    }
    Ok(o)
}

/// Whether the data directory has no store yet.
fn is_new(c: &Config) -> bool {
    !c.data_dir.join("IDENTITY").exists()
}

/// Fails if the node would create a cluster, although it has been a member of one. The unit records
/// that in `cp.member` beside `cp.yaml`, where it outlasts the data directory.
pub fn refuse_second_cluster(c: &Config, config_file: &Path) -> Result<()> {
    let record = config_file.with_extension("member");
    ensure!(
        !is_new(c) || c.raft.join.is_some() || !record.exists(),
        "{} is empty, but this node has been in a cluster, so no second cluster is made. Mount its \
         disk, rejoin with `ikada-cp join`, or restore a backup with `ikada-cp init --restore`. To \
         create a new cluster anyway, delete {}",
        c.data_dir.display(),
        record.display()
    );
    Ok(())
}

/// Starts the node: makes a cluster, joins one, or goes on. Tells systemd that it lives while that
/// takes.
pub async fn start(c: &Config, hostname: &str) -> Result<Arc<ClusterNode>> {
    match start_once(c, hostname).await {
        Err(error) if c.raft.stateful_set.is_some() && crate::node::is_removed(&error) => {
            formation::set_aside(&c.data_dir).map_err(|cause| cause.context(error))?;
            Box::pin(start_once(c, hostname)).await
        }
        started => started,
    }
}

async fn start_once(c: &Config, hostname: &str) -> Result<Arc<ClusterNode>> {
    // Before anything is made. The store binds it again.
    drop(listen::bind(
        c.raft.listen,
        "peers of the cluster",
        "IKADA_RAFT_LISTEN",
    )?);
    let mut options = options(c, hostname)?;
    if is_new(c) && options.join.is_none() {
        options.join = formation::wait(c, &options.name).await?;
    }
    let activity = match options.join.as_ref().filter(|_| is_new(c)) {
        Some(join) => {
            let activity = format!("joining the cluster at {}", join.addresses.join(", "));
            tracing::info!(advertise = options.advertise, "{activity}");
            activity
        }
        None => "starting the store".to_owned(),
    };
    let node = waiting(&activity, ikada_cluster::start(options)).await?;
    tracing::info!(
        profile = c.raft.profile,
        "replication: {}",
        node.settings().derived()
    );
    let store = node.store();
    tracing::info!(
        cluster = %store.cluster_id(),
        node = store.node_id(),
        peers = %c.raft.listen,
        advertise = c.raft.advertise,
        "member of the cluster"
    );
    Ok(node)
}

/// Waits for something that may take as long as a cluster takes: systemd gets to know what for, and
/// that the process lives.
pub async fn waiting<T>(what: &str, done: impl Future<Output = T>) -> T {
    let micros = u32::try_from(MORE_TIME.as_micros()).unwrap_or(u32::MAX);
    let mut done = std::pin::pin!(done);
    let mut rest = tokio::time::interval(MORE_TIME / 3);
    loop {
        tokio::select! {
            result = done.as_mut() => return result,
            _ = rest.tick() => {
                sd_notify::notify(&[sd_notify::NotifyState::ExtendTimeoutUsec(micros), sd_notify::NotifyState::Status(what)]).ok();
            }
        }
    }
}

/// Before a stop: another node takes over, so that nobody waits for an election.
pub async fn hand_over(node: &ClusterNode) {
    let store = node.store();
    let others = store
        .status()
        .members
        .iter()
        .filter(|m| m.voter && m.member.id != store.node_id())
        .count();
    if others == 0 || !*ikada_world::Replicator::leadership(&*store).borrow() {
        return;
    }
    match tokio::time::timeout(HANDOVER, node.transfer_leader(None)).await {
        Ok(Ok(leader)) => tracing::info!(leader, "transferred leadership"),
        Ok(Err(error)) => {
            tracing::warn!(
                %error,
                "the leadership transfer failed; the other nodes will elect a leader"
            )
        }
        Err(_) => {
            tracing::warn!("the leadership transfer timed out; the other nodes will elect a leader")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_config::Flags;

    #[test]
    fn who_has_data_needs_no_token_and_a_new_node_that_is_told_of_members_does() {
        let dir = tempfile::tempdir().unwrap();
        let load = |env: &[(&str, &str)], join: &[&str]| {
            let flags = Flags {
                data_dir: Some(dir.path().into()),
                join: join.iter().map(|a| (*a).to_owned()).collect(),
                ..Flags::default()
            };
            Config::load(
                None,
                env.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())),
                &flags,
            )
            .unwrap()
            .0
        };
        let stale = [
            load(&[], &["old:5690"]),
            load(&[("IKADA_RAFT_JOIN_ADDRESSES", "old:5690,older:5690")], &[]),
            load(
                &[("IKADA_RAFT_JOIN_TOKEN_FILE", "/nonexistent")],
                &["old:5690"],
            ),
            load(
                &[
                    ("IKADA_RAFT_JOIN_TOKEN", "spent"),
                    ("IKADA_RAFT_JOIN_TOKEN_FILE", "/nonexistent"),
                ],
                &["old:5690"],
            ),
            load(&[("IKADA_RAFT_JOIN_TOKEN", "spent")], &[]),
        ];
        for config in &stale {
            assert!(options(config, "a").is_err(), "{:?}", config.raft.join);
        }
        std::fs::write(dir.path().join("IDENTITY"), "").unwrap();
        for config in &stale {
            assert!(
                options(config, "a")
                    .is_ok_and(|o| o.join.is_some_and(|join| join.token.is_empty())),
                "{:?}",
                config.raft.join
            );
        }
    }
}
