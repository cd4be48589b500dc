//! Which processes of the cluster live: insights name the process that serves a proxy, and only
//! those of processes that are gone may be closed by somebody else.
//!
//! Every node keeps the id of its process in the replicated state, in a resource of the internal
//! kind `Config`. The leader knows which nodes answer.

use super::identity::Identity;
use ikada_config::{Config, shared::SharedValues};
use ikada_model::{Json, Key, Kind, Labels};
use ikada_raft::{RaftStatus, RaftStore};
use ikada_world::{Expect, Op, Put, World};
use ikada_zone_state::zones::GlobalAccess;
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

const PREFIX: &str = "ikada-cluster-instance-";

/// What a node publishes about its process. The oldest stored records have only `instance`.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Record {
    /// The id of the process.
    pub instance: String,
    /// The id of its Raft cluster.
    pub cluster: String,
    /// The mode and zone name that it is configured with.
    pub identity: Identity,
    /// Its values of the settings that must agree.
    pub settings: SharedValues,
    /// How it is configured to reach the global.
    pub global_access: GlobalAccess,
    /// The URL at which proxies or zones reach it.
    #[serde(default)]
    pub client_url: Option<String>,
    /// The largest store that it can hold, in bytes. A record stored by 0.4.0 has none.
    #[serde(default)]
    pub store_quota: Option<u64>,
    /// A record stored by 0.5.0 has none.
    #[serde(default)]
    pub setup: Setup,
    /// It is false in a record stored by 0.6.0.
    #[serde(default)]
    pub knows_join_stages: bool,
}

/// What `init --restore` needs of a node besides its shared settings.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Setup {
    /// `general.tlsNames`.
    pub tls_names: Vec<String>,
    /// `raft.profile`, if it is `wan`.
    pub profile: Option<String>,
    /// The paths of its keys and certificates, by their settings.
    pub files: BTreeMap<String, String>,
}

impl Setup {
    /// Of a node with these settings.
    pub fn of(config: &Config) -> Setup {
        Setup {
            tls_names: config.tls_names.clone(),
            profile: Some(config.raft.profile.clone()).filter(|profile| profile == "wan"),
            files: config.shared_files(),
        }
    }
}

impl Record {
    /// All records with their node ids. Those of former members and clusters are among them.
    pub fn newest_first(world: &World) -> Vec<(u64, Record)> {
        let mut stored: Vec<_> = world.list(Kind::Config).collect();
        stored.sort_by_key(|resource| std::cmp::Reverse(resource.version));

        let nodes = stored
            .iter()
            .filter_map(|resource| resource.name().strip_prefix(PREFIX)?.parse().ok());
        nodes
            .filter_map(|node| Some((node, Record::read(world, node)?)))
            .collect()
    }

    /// `None` also for a stored record that has only `instance`.
    pub fn read(world: &World, node: u64) -> Option<Record> {
        Record::deserialize(world.get(&key(node))?.spec.value()).ok()
    }

    /// Replaces the record of this node.
    pub fn write(&self, node: u64) -> Op {
        Op::Put(Put::new(
            key(node),
            Labels::new(),
            Json::from_value(&serde_json::to_value(self).unwrap_or_default()),
        ))
    }
}

/// Whether this is the record of a node, or the identity of the cluster.
pub fn is_cluster_record(key: &Key) -> bool {
    key.kind == Kind::Config && key.name.starts_with("ikada-cluster-")
}

/// Whether a process of any version has announced itself on this node.
pub fn has_run(world: &World, node: u64) -> bool {
    world.get(&key(node)).is_some()
}

/// A precondition that the node's record is still as in this world.
pub fn require_unchanged(world: &World, node: u64) -> Option<Op> {
    world.get(&key(node)).map(|r| Op::Require {
        key: key(node),
        expect: Expect::Version(r.version),
    })
}

fn key(node: u64) -> Key {
    Key::new(Kind::Config, "", &format!("{PREFIX}{node}"))
}

pub(super) fn instance(world: &World, node: u64) -> Option<String> {
    Some(
        world
            .get(&key(node))?
            .spec
            .value()
            .get("instance")?
            .as_str()?
            .to_owned(),
    )
}

/// Tells which processes live.
pub struct Instances(pub Arc<RaftStore>);

impl Instances {
    /// Ids of the processes that serve proxies, as far as this node can tell: the current one of
    /// every member that answered the leader within `timeout`. On a node that does not lead
    /// everybody lives.
    pub fn living(&self, world: &World, timeout: Duration) -> BTreeSet<String> {
        living(world, &self.0.status(), timeout)
    }
}

fn living(world: &World, status: &RaftStatus, timeout: Duration) -> BTreeSet<String> {
    let answers = |m: &&ikada_raft::MemberStatus| {
        m.member.id == status.node
            || m.progress
                .is_none_or(|p| p.last_ack.is_some_and(|ago| ago <= timeout))
    };
    status
        .members
        .iter()
        .filter(answers)
        .filter_map(|m| instance(world, m.member.id))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_raft::{Member, MemberStatus, Options, Progress};
    use ikada_world::Replicator;
    use serde_json::json;

    #[tokio::test]
    async fn the_process_of_a_member_that_answers_lives() {
        let dir = tempfile::tempdir().unwrap();
        let store = RaftStore::open(Options::new(dir.path().join("data")))
            .await
            .unwrap();
        for (node, id) in [
            (store.node_id(), "first-1"),
            (store.node_id(), "first-2"),
            (7, "second"),
            (8, "third"),
            (9, "removed"),
        ] {
            let put = Put::new(
                key(node),
                Labels::new(),
                Json::from_value(&json!({"instance": id})),
            );
            store.propose_ops(vec![Op::Put(put)]).await.unwrap();
        }
        let world = store.world();
        let mut status = store.status();
        let member = |id, seconds: Option<u64>| MemberStatus {
            member: Member {
                id,
                address: String::new(),
                name: String::new(),
                wants_vote: true,
                format: 2,
            },
            voter: true,
            progress: Some(Progress {
                matched: Some(1),
                last_ack: seconds.map(Duration::from_secs),
            }),
            overload: None,
        };
        status
            .members
            .extend([member(7, Some(2)), member(8, Some(400))]);
        let living_within = |s| {
            living(&world, &status, Duration::from_secs(s))
                .into_iter()
                .collect::<Vec<_>>()
        };
        assert_eq!(living_within(300), ["first-2", "second"]);
        assert_eq!(living_within(500), ["first-2", "second", "third"]);
        // A follower does not know who answers.
        status.members.iter_mut().for_each(|m| m.progress = None);
        assert_eq!(living(&world, &status, Duration::ZERO).len(), 3);
        store.shutdown().await.unwrap();
    }
}
