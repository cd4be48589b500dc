//! Three nodes in one process.

use crate::mesh::{Cluster, LONG, settings};
use ikada_model::{Json, Key, Kind, Labels};
use ikada_raft::{RaftStore, Settings};
use ikada_world::{Applied, Command, Expect, Op, ProposeError, Put, Replicator, World};
use std::time::Duration;

fn key(name: &str) -> Key {
    Key::new(Kind::MeshTimeout, "default", name)
}

fn put(name: &str, value: u64) -> Put {
    Put::new(
        key(name),
        Labels::new(),
        Json::from_text(&format!("{{\"x\":{value}}}")).unwrap(),
    )
}

fn command(store: &RaftStore, put: Put) -> Command {
    Command {
        id: store.new_id(),
        ops: vec![Op::Put(put)],
    }
}

pub async fn write(store: &RaftStore, name: &str, value: u64) -> Result<Applied, ProposeError> {
    store.propose(command(store, put(name, value))).await
}

fn value(world: &World, name: &str) -> Option<u64> {
    world
        .get(&key(name))
        .and_then(|r| r.spec.value()["x"].as_u64())
}

/// Everything that must be the same on every node.
fn facts(world: &World) -> String {
    let resources: Vec<_> = world.resource_records().collect();
    let outcomes: Vec<_> = world.outcome_records().collect();
    format!(
        "{} {} {:x} {resources:?} {outcomes:?}",
        world.revision(),
        world.status_revision(),
        world.digest()
    )
}

async fn all_the_same(cluster: &Cluster) {
    let index = cluster.leader().await.world().index();
    let mut seen: Option<String> = None;
    let mut digests = std::collections::BTreeMap::new();
    for id in cluster.ids() {
        cluster.applied(id, index).await;
        for (index, digest) in cluster.store(id).digests() {
            assert_eq!(
                *digests.entry(index).or_insert(digest),
                digest,
                "node {id} after entry {index}"
            );
        }
        let facts = facts(&cluster.store(id).world());
        assert_eq!(
            *seen.get_or_insert_with(|| facts.clone()),
            facts,
            "node {id}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_takes_writes_and_sees_those_of_others() {
    // On a busy machine, a debug build is silent for over a second while it reads the large entry.
    let patient = Settings {
        heartbeat: Duration::from_millis(500),
        election: (Duration::from_secs(5), Duration::from_secs(8)),
        proposal_deadline: Duration::from_secs(60),
        ..settings()
    };
    let cluster = Cluster::of_three(patient).await;
    let mut value_now = 0;
    for round in 0..3 {
        for id in cluster.ids() {
            value_now = round * 10 + id;
            let store = cluster.store(id);
            let applied = write(&store, "a", value_now).await.unwrap();
            // Its own write at once, everybody's by a linearizable read.
            assert!(store.world().index() >= applied.index);
            assert_eq!(value(&store.world(), "a"), Some(value_now));
            for other in cluster.ids() {
                let world = cluster.store(other).linearizable().await.unwrap();
                assert_eq!(
                    value(&world, "a"),
                    Some(value_now),
                    "written on {id}, read on {other}"
                );
            }
        }
    }
    // A rejection is the same everywhere.
    for id in cluster.ids() {
        let store = cluster.store(id);
        let refused = Put {
            expect: Expect::Absent,
            ..put("a", 1)
        };
        assert!(
            matches!(
                store.propose(command(&store, refused)).await,
                Err(ProposeError::Rejected(_))
            ),
            "node {id}"
        );
    }
    // Few bytes and many words.
    let labels = (0..200_000)
        .map(|n| (format!("{n:x}"), String::new()))
        .collect();
    let follower = cluster.follower().await;
    follower
        .propose(command(
            &follower,
            Put {
                labels,
                ..put("a", value_now)
            },
        ))
        .await
        .unwrap();
    // Many at a time, from everywhere.
    let mut tasks = Vec::new();
    for id in cluster.ids() {
        for n in 0..40 {
            let store = cluster.store(id);
            tasks.push(tokio::spawn(async move {
                write(&store, &format!("n-{id}-{n}"), n).await.unwrap();
                store.linearizable().await.unwrap();
            }));
        }
    }
    for task in tasks {
        task.await.unwrap();
    }
    let world = cluster.follower().await.linearizable().await.unwrap();
    assert_eq!(world.list(Kind::MeshTimeout).count(), 121);
    assert_eq!(value(&world, "a"), Some(value_now));
    for id in cluster.ids() {
        let mut ready = cluster.store(id).ready();
        tokio::time::timeout(LONG, ready.wait_for(|r| *r))
            .await
            .unwrap()
            .unwrap();
    }
    all_the_same(&cluster).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_was_away_too_long_gets_a_snapshot() {
    let short = Settings {
        snapshot_every: 100,
        keep_entries: 20,
        segment_bytes: 64 << 10,
        ..settings()
    };
    let mut cluster = Cluster::of_three(short).await;
    let away = cluster.follower().await.node_id();
    write(&cluster.store(away), "before", 1).await.unwrap();
    cluster.stop(away).await;
    let leader = cluster.leader().await;
    for n in 0..400 {
        write(&leader, &format!("n-{}", n % 50), n).await.unwrap();
    }
    let snapshot = async {
        while leader.status().snapshot.is_none_or(|s| s < 300) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(LONG, snapshot).await.unwrap();
    cluster.restart(away).await;
    let mut changes = cluster.store(away).subscribe();
    let world = cluster.store(away).linearizable().await.unwrap();
    assert_eq!(value(&world, "n-49"), Some(399));
    assert!(cluster.store(away).status().snapshot.is_some());
    // Whoever follows the node hears what the snapshot changed.
    let heard = tokio::time::timeout(LONG, changes.recv())
        .await
        .unwrap()
        .unwrap();
    assert!(heard.from_snapshot && !heard.policy.is_empty());
    // Entries behind the snapshot, and a restart on it.
    for n in 0..30 {
        write(&cluster.store(away), "after", n).await.unwrap();
    }
    cluster.stop(away).await;
    cluster.restart(away).await;
    let world = cluster.store(away).linearizable().await.unwrap();
    assert_eq!(
        (
            value(&world, "after"),
            value(&world, "n-49"),
            value(&world, "before")
        ),
        (Some(29), Some(399), Some(1))
    );
    // A new node too.
    let fourth = cluster.add().await;
    let world = cluster.store(fourth).linearizable().await.unwrap();
    assert_eq!(value(&world, "after"), Some(29));
    assert!(cluster.store(fourth).status().snapshot.is_some());
    write(&cluster.store(fourth), "fourth", 4).await.unwrap();
    all_the_same(&cluster).await;
    cluster.shutdown().await;
}

/// While nobody writes there are only heartbeats, and each is given up before a connection is made.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_takes_longer_than_a_heartbeat_to_connect_hears_the_leader() {
    let mut cluster = Cluster::of_three(settings()).await;
    let away = cluster.follower().await.node_id();
    write(&cluster.store(away), "a", 1).await.unwrap();
    all_the_same(&cluster).await;
    *cluster.mesh.handshake.lock() = settings().heartbeat * 2;
    cluster.stop(away).await;
    cluster.restart(away).await;
    let store = cluster.store(away);
    let heard = async {
        // Its own start counts as word from the leader for one lease.
        tokio::time::sleep(settings().election.1 * 2).await;
        while !store.contact().is_recent() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(LONG, heard).await.unwrap();
    cluster.shutdown().await;
}

/// One batch takes longer than the leader waits at first.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_is_behind_a_narrow_link_catches_up() {
    let mut cluster = Cluster::of_three(settings()).await;
    let away = cluster.follower().await.node_id();
    cluster.stop(away).await;
    let leader = cluster.leader().await;
    let spec = Json::from_text(&format!("{{\"x\":\"{}\"}}", "y".repeat(50_000))).unwrap();
    for n in 0..50 {
        leader
            .propose(command(
                &leader,
                Put::new(key(&format!("n-{n}")), Labels::new(), spec.clone()),
            ))
            .await
            .unwrap();
    }
    *cluster.mesh.narrow.lock() = Some((away, 500_000));
    cluster.restart(away).await;
    all_the_same(&cluster).await;
    cluster.shutdown().await;
}

/// A write whose answer never came is done once, however often it is tried and whoever leads.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_that_is_tried_again_after_a_failover_is_done_once() {
    let two_failovers = settings().derived().worst_failover * 2;
    let cluster = Cluster::of_three(Settings {
        proposal_deadline: Duration::from_secs(two_failovers.as_secs() + 1),
        ..settings()
    })
    .await;
    let leader = cluster.leader().await;
    let first = Command {
        id: leader.new_id(),
        ops: vec![Op::Put(Put {
            expect: Expect::Absent,
            ..put("once", 1)
        })],
    };
    let done = leader.propose(first.clone()).await.unwrap();
    // The answer got lost; the client goes elsewhere, to a new leader.
    cluster.mesh.isolate(leader.node_id());
    let other = cluster
        .ids()
        .into_iter()
        .find(|id| *id != leader.node_id())
        .unwrap();
    let again = cluster.store(other).propose(first.clone()).await.unwrap();
    assert_eq!(again, done);
    // One that only the old leader had in its log, and that is tried on the new one.
    let second = Command {
        id: leader.new_id(),
        ops: vec![Op::Put(Put {
            expect: Expect::Absent,
            ..put("twice", 1)
        })],
    };
    assert!(matches!(
        leader.propose(second.clone()).await,
        Err(ProposeError::Unknown | ProposeError::Unavailable(_))
    ));
    let done = cluster.store(other).propose(second.clone()).await.unwrap();
    cluster.mesh.heal();
    cluster.applied(leader.node_id(), done.index).await;
    assert_eq!(leader.propose(second).await.unwrap(), done);
    assert_eq!(leader.propose(first).await.unwrap(), again);
    all_the_same(&cluster).await;
    cluster.shutdown().await;
}

/// Time is simulated, and passes only while everything waits for a timer.
#[tokio::test(start_paused = true)]
async fn no_write_or_read_on_a_follower_waits_for_a_paced_commit_notice() {
    let cluster = Cluster::simulated(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    write(&follower, "a", 0).await.unwrap();
    // This is shorter than the pause between notices. openraft delays the second of two syncs that
    // end at the same instant.
    let next_instant = async || {
        tokio::time::sleep(Duration::from_millis(1)).await;
        tokio::time::Instant::now()
    };

    for number in 1..10 {
        let began = next_instant().await;
        write(&follower, "a", number).await.unwrap();
        assert_eq!(began.elapsed(), Duration::ZERO);

        let began = next_instant().await;
        write(&leader, "b", number).await.unwrap();
        let world = follower.linearizable().await.unwrap();
        assert_eq!(value(&world, "b"), Some(number));
        assert_eq!(began.elapsed(), Duration::ZERO);
    }

    // The last write of a series reaches the follower long before the next heartbeat.
    next_instant().await;
    write(&leader, "b", 10).await.unwrap();
    tokio::time::sleep(Duration::from_millis(5)).await;
    assert_eq!(value(&follower.world(), "b"), Some(10));
}

#[tokio::test(start_paused = true)]
async fn writes_behind_a_batch_that_is_not_committed_share_few_syncs() {
    let cluster = Cluster::simulated(3).await;
    let leader = cluster.leader().await;
    write(&leader, "a", 0).await.unwrap();
    tokio::time::sleep(Duration::from_millis(20)).await;
    cluster.mesh.isolate(leader.node_id());
    let before = leader.timings().fsync.count;

    for number in 1..=50 {
        let leader = leader.clone();
        tokio::spawn(async move { write(&leader, "a", number).await.is_ok() });
        tokio::time::sleep(Duration::from_millis(1)).await;
    }

    assert_eq!(leader.timings().fsync.count - before, 4);
}

/// Heartbeats alone keep every node in contact, so nothing needs to be written for local reads to
/// be answered; without them contact ends.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nobody_loses_contact_while_nothing_happens() {
    let cluster = Cluster::of_three(settings()).await;
    let leader = cluster.leader().await.node_id();
    for id in cluster.ids() {
        let mut ready = cluster.store(id).ready();
        tokio::time::timeout(LONG, ready.wait_for(|r| *r))
            .await
            .unwrap()
            .unwrap();
    }
    // Time for it to end, if nothing kept it.
    for _ in 0..100 {
        tokio::time::sleep(settings().election.1 / 50).await;
        for id in cluster.ids() {
            let contact = cluster.store(id).contact();
            assert!(contact.is_recent(), "node {id}: {contact:?}");
        }
    }
    cluster.mesh.isolate(leader);
    let lost = async {
        let others = |c: ikada_world::Contact| c.is_recent() && c.leader != Some(leader);
        while cluster.store(leader).contact().is_recent()
            || !cluster
                .ids()
                .iter()
                .all(|id| *id == leader || others(cluster.store(*id).contact()))
        {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(LONG, lost).await.unwrap();
    cluster.mesh.heal();
    cluster.shutdown().await;
}
