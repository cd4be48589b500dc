//! A new node catches up over a link on which one message takes longer than every timeout.

use crate::mesh::{Cluster, settings};
use ikada_model::{Key, Kind, Labels};
use ikada_raft::{RaftStore, Settings};
use ikada_world::{Command, Op, Put, Replicator, secrets};
use std::{sync::Arc, time::Duration};
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);
const BYTES_PER_SECOND: u32 = 16_000;

/// A leader with a Secret that takes 75 s on the link, and a learner that has just been added.
async fn joining(needs_snapshot: bool) -> (Cluster, Arc<RaftStore>) {
    let mut cluster = Cluster::simulated_with(
        1,
        Settings {
            snapshot_every: if needs_snapshot { 10 } else { 1000 },
            keep_entries: 1,
            segment_bytes: 4 << 20,
            ..settings()
        },
    )
    .await;
    let leader = cluster.leader().await;
    for number in 0..30 {
        let key = Key::new(Kind::Secret, "m", &format!("s{number}"));
        let data = vec![0; if number == 0 { 900_000 } else { 1 }];
        let ops = vec![Op::Put(Put::new(key, Labels::new(), secrets::spec(&data)))];
        let id = leader.new_id();
        leader.propose(Command { id, ops }).await.unwrap();
        sleep(SECOND / 10).await;
    }

    // The first connection must not be made before the link is narrow.
    *cluster.mesh.handshake.lock() = SECOND / 2;
    let id = cluster.add().await;
    *cluster.mesh.narrow.lock() = Some((id, BYTES_PER_SECOND));
    let learner = cluster.store(id);
    sleep(SECOND * 20).await;
    assert_eq!(learner.snapshot_bytes_received().is_some(), needs_snapshot);
    assert!(!has_secret(&learner));
    (cluster, learner)
}

fn has_secret(store: &RaftStore) -> bool {
    store.world().find(Kind::Secret, "m", "s0").is_some()
}

async fn wait_for_secret(store: &RaftStore) {
    for _ in 0..600 {
        if has_secret(store) {
            return;
        }
        sleep(SECOND).await;
    }
    panic!("the learner has not caught up: {:?}", store.status());
}

#[tokio::test(start_paused = true)]
async fn a_large_entry_arrives() {
    let (_cluster, learner) = joining(false).await;

    wait_for_secret(&learner).await;
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_goes_on_after_a_pause_within_the_deadline() {
    let (cluster, learner) = joining(true).await;

    let blocked = cluster.mesh.wire.lock().await;
    sleep(cluster.settings.snapshot_deadline - SECOND * 5).await;
    let before = learner.snapshot_bytes_received().unwrap();
    drop(blocked);
    sleep(SECOND * 10).await;

    assert!(learner.snapshot_bytes_received().unwrap() > before);
    wait_for_secret(&learner).await;
}

#[tokio::test(start_paused = true)]
async fn both_ends_give_up_a_stalled_snapshot() {
    let (cluster, learner) = joining(true).await;

    cluster.mesh.isolate(learner.node_id());
    sleep(cluster.settings.snapshot_deadline + SECOND * 5).await;
    assert_eq!(learner.snapshot_bytes_received(), None);

    *cluster.mesh.narrow.lock() = None;
    cluster.mesh.heal();
    wait_for_secret(&learner).await;
}
