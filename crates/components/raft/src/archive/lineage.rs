//! The record of the clusters that a restored or recovered one has replaced. It is in the first
//! snapshot, so no node ever runs without it.

use crate::types::Membership;
use ikada_api_types::incarnation::COPY_PREFIX;
use ikada_model::{Json, Key, Kind, Labels, Resource, Timestamp};
use ikada_store::ClusterId;
use ikada_world::{Expect, Op, Put, World};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The most predecessors, and the most overruled clusters, that are kept.
const MAX_CLUSTERS: usize = 16;
/// A running cluster takes as long to delete a proxy that has left.
const CURRENT_BACKUP_AGE: Duration = Duration::from_secs(10);

/// A cluster whose data this one has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Predecessor {
    /// Its id.
    pub cluster: String,
    /// The peer addresses of its members.
    pub addresses: Vec<String>,
    /// When it was replaced, in milliseconds since 1970.
    pub until: u64,
    /// Whether a recovery replaced it, and not a restore.
    pub is_recovered: bool,
}

/// Where a cluster comes from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Lineage {
    cluster: String,
    /// The name of a lineage that began with a copy. Any other is named after its CA.
    pub name: Option<String>,
    /// When this cluster took the place of all others, in milliseconds since 1970. It is above that
    /// of each predecessor, whatever the clocks say.
    pub since: u64,
    /// Oldest first.
    pub predecessors: Vec<Predecessor>,
    /// Clusters that were restored while this one had a quorum, and that do not replace it.
    pub overruled: Vec<String>,
    /// The node ids of the cluster that this one was made of. Data of 0.5.0 has none.
    pub source_members: Vec<u64>,
}

fn key() -> Key {
    Key::new(Kind::Config, "", "ikada-cluster-lineage")
}

fn push_bounded<T>(list: &mut Vec<T>, item: T) {
    list.push(item);
    list.drain(..list.len().saturating_sub(MAX_CLUSTERS));
}

fn after(since: u64, now: Timestamp) -> u64 {
    u64::try_from(now.0 / 1_000_000)
        .unwrap_or(0)
        .max(since.saturating_add(1))
}

impl Lineage {
    /// The lineage of the cluster that has this world.
    pub fn read(world: &World, cluster: ClusterId) -> Lineage {
        let cluster = cluster.to_string();
        match world
            .get(&key())
            .and_then(|stored| Lineage::deserialize(stored.spec.value()).ok())
        {
            Some(own) if own.cluster == cluster => own,
            // An earlier version has restored the data, and left the record of the predecessor.
            Some(former) => Lineage {
                cluster,
                since: former.since.saturating_add(1),
                source_members: Vec::new(),
                ..former
            },
            None => Lineage {
                cluster,
                ..Lineage::default()
            },
        }
    }

    /// The write by which a running cluster stays the successor, although `other` was restored at
    /// the time `since`.
    pub fn overrule(
        world: &World,
        cluster: ClusterId,
        other: ClusterId,
        since: u64,
        now: Timestamp,
    ) -> Op {
        let mut own = Lineage::read(world, cluster);
        own.since = after(own.since.max(since), now);
        push_bounded(&mut own.overruled, other.to_string());
        let expect = world
            .get(&key())
            .map_or(Expect::Absent, |stored| Expect::Version(stored.version));
        Op::Put(Put {
            expect,
            ..Put::new(key(), Labels::new(), own.spec())
        })
    }

    fn spec(&self) -> Json {
        Json::from_value(&serde_json::to_value(self).unwrap_or_default())
    }
}

/// The cluster that a new one is made of.
pub(super) struct Source<'a> {
    pub cluster: ClusterId,
    pub members: &'a Membership,
    /// When the backup was written. A recovery has none.
    pub saved_at: Option<Timestamp>,
}

impl Source<'_> {
    /// A surviving node does, and so does a backup that a script has only just taken.
    pub fn knows_running_proxies(&self, now: Timestamp) -> bool {
        self.saved_at.is_none_or(|saved_at| {
            let age = now.system_time().duration_since(saved_at.system_time());
            age.is_ok_and(|age| age < CURRENT_BACKUP_AGE)
        })
    }
}

pub(super) fn member_ids(members: &Membership) -> Vec<u64> {
    members.membership().nodes().map(|(id, _)| *id).collect()
}

/// Adds the record of the new cluster to its first world.
pub(super) fn begin(
    world: World,
    cluster: ClusterId,
    source: &Source<'_>,
    is_copy: bool,
    now: Timestamp,
) -> World {
    let mut lineage = Lineage {
        cluster: cluster.to_string(),
        ..Lineage::read(&world, source.cluster)
    };
    lineage.since = after(lineage.since, now);
    if is_copy {
        lineage = Lineage {
            cluster: lineage.cluster,
            name: Some(format!("{COPY_PREFIX}{cluster}")),
            ..Lineage::default()
        };
    } else {
        let addresses = source
            .members
            .membership()
            .nodes()
            .map(|(_, node)| node.address.clone())
            .filter(|address| !address.is_empty())
            .collect();
        let predecessor = Predecessor {
            cluster: source.cluster.to_string(),
            addresses,
            until: lineage.since,
            is_recovered: source.saved_at.is_none(),
        };
        push_bounded(&mut lineage.predecessors, predecessor);
    }
    lineage.source_members = member_ids(source.members);

    let mut record = Resource::new(key(), lineage.spec());
    record.version = world.index();
    record.creation_time = now;
    record.modification_time = now;
    world.with_resource(record)
}
