//! The version history and data format 3: mixed releases, new members, restarts, power loss,
//! backups and encryption.

use crate::mesh::{Cluster, LONG};
use ikada_model::{Json, Key, Kind, Labels};
use ikada_raft::{Keys, Member, Options, Profile, RaftStore, Retention, Settings, restore};
use ikada_store::{FORMAT_VERSION, disk::ScriptedDisk};
use ikada_world::{Author, Command, Op, ProposeError, Put, Replicator, versions::Uncovered};
use std::{fs, path::Path, sync::Arc, time::Duration};

fn key(n: u64) -> Key {
    Key::new(Kind::MeshTimeout, "default", &format!("t{}", n % 3))
}

/// Changes two policies in one command, and returns its revision.
async fn write(store: &RaftStore, n: u64) -> u64 {
    write_as(store, n, "jane-doe").await
}

async fn write_as(store: &RaftStore, n: u64, writer: &str) -> u64 {
    let put = |key| {
        Op::Put(Put::new(
            key,
            Labels::new(),
            Json::from_text(&format!(r#"{{"text":"version {n}"}}"#)).unwrap(),
        ))
    };
    let command = Command {
        id: store.new_id(),
        ops: vec![put(key(n)), put(key(n + 1))],
    };
    store
        .propose_as(command, Author::user(writer, ["shop"]))
        .await
        .unwrap()
        .index
}

fn small_log() -> Settings {
    Settings {
        snapshot_every: 10,
        keep_entries: 2,
        segment_bytes: 4 << 10,
        heartbeat: Duration::from_millis(500),
        election: (Duration::from_secs(2), Duration::from_secs(3)),
        proposal_deadline: Duration::from_secs(30),
        ..Settings::lan()
    }
}

fn contains(bytes: &[u8], text: &str) -> bool {
    bytes
        .windows(text.len())
        .any(|window| window == text.as_bytes())
}

fn is_on_disk(dir: &Path, text: &str) -> bool {
    let holds = |path: &Path| {
        if path.is_dir() {
            is_on_disk(path, text)
        } else {
            contains(&fs::read(path).unwrap_or_default(), text)
        }
    };
    fs::read_dir(dir)
        .unwrap()
        .any(|entry| holds(&entry.unwrap().path()))
}

async fn backup(store: &RaftStore) -> Vec<u8> {
    let mut bytes = Vec::new();
    store.save(&mut bytes).await.unwrap();
    bytes
}

async fn announce(cluster: &Cluster, id: u64, format: u16) {
    let leader = cluster.leader().await;
    let member = leader
        .status()
        .members
        .into_iter()
        .find(|m| m.member.id == id)
        .unwrap()
        .member;
    leader
        .update_member(Member { format, ..member })
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn authors_and_history_reach_every_node_and_a_new_member() {
    let mut cluster = Cluster::of_three(small_log()).await;
    let ids = cluster.ids();
    for id in &ids {
        announce(&cluster, *id, FORMAT_VERSION).await;
    }
    let index = cluster.leader().await.world().index();
    for id in &ids {
        cluster.applied(*id, index).await;
    }
    let follower = cluster.follower().await;
    let mut changes = follower.subscribe();
    let first = write(&follower, 0).await;
    let told = changes.recv().await.unwrap();
    assert_eq!(
        (told.index, told.author.as_deref()),
        (first, Some(&Author::user("jane-doe", ["shop"])))
    );
    let mut last = first;
    for n in 1..60 {
        last = write(&follower, n).await;
    }
    let expected = follower.world().versions().clone();
    assert_eq!(expected.edits().len(), 120);
    drop(follower);

    // The log no longer begins at the start, so the new member gets a snapshot.
    let leader = cluster.leader().await;
    let has_snapshot = async {
        while leader.status().snapshot.is_none_or(|at| at < first + 30) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(LONG, has_snapshot).await.unwrap();
    cluster.add().await;
    for id in cluster.ids() {
        cluster.applied(id, last).await;
        assert!(
            *cluster.store(id).world().versions() == expected,
            "node {id}"
        );
    }
    assert_eq!(
        leader.format(),
        3,
        "the format does not go back for a member that claims an older one"
    );
    drop(leader);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_of_format_2_writes_nothing_that_an_old_member_cannot_read() {
    let cluster = Cluster::of_three_with_format(small_log(), 2).await;
    let ids = cluster.ids();
    let follower = cluster.follower().await;
    for id in &ids[..2] {
        announce(&cluster, *id, FORMAT_VERSION).await;
    }
    for n in 0..15 {
        write(&follower, n).await;
        write(&*cluster.leader().await, n).await;
    }
    follower.linearizable().await.unwrap();
    for kind in Kind::all().filter(|kind| kind.is_access_control()) {
        let ops = vec![Op::Put(Put::new(
            Key::new(kind, "default", "new"),
            Labels::new(),
            Json::default(),
        ))];
        let rejected = follower
            .propose(Command {
                id: follower.new_id(),
                ops,
            })
            .await;
        assert!(
            matches!(
                &rejected,
                Err(
                    ProposeError::Unreadable(why)
                ) if why.member.starts_with(&format!("node {} ", ids[2]))
            ),
            "{rejected:?}"
        );
        assert!(!follower.accepts(kind));
    }
    for id in &ids {
        assert_eq!(
            cluster
                .store(*id)
                .linearizable()
                .await
                .unwrap()
                .versions()
                .head_record(),
            None
        );
        assert!(
            !is_on_disk(&cluster.path(*id), "jane-doe"),
            "node {id} has an author in its log"
        );
    }
    assert_eq!(
        backup(&follower).await[8],
        1,
        "the previous release reads this version of a backup"
    );

    announce(&cluster, ids[2], FORMAT_VERSION).await;
    let leader = cluster.leader().await;
    let before = leader.linearizable().await.unwrap().revision();
    write(&leader, 99).await;
    assert_eq!(leader.world().versions_at(None, before).unwrap().len(), 2);
    assert!(
        leader.accepts(Kind::AccessRole) && is_on_disk(&cluster.path(leader.node_id()), "jane-doe")
    );
    assert_eq!(backup(&leader).await[8], 2);
    drop((leader, follower));
    cluster.shutdown().await;
}

#[tokio::test]
async fn an_encrypted_history_survives_restarts_with_and_without_the_state_cache() {
    let tmp = tempfile::tempdir().unwrap();
    let keys =
        Keys::parse(&Keys::line("a", std::array::from_fn(|i| (i as u8).wrapping_mul(37))).unwrap())
            .unwrap();
    let history = Retention {
        max_bytes: 12_000,
        ..Retention::default()
    };
    let options = Options {
        encryption: Some(keys),
        history,
        profile: Profile::Custom(small_log()),
        ..Options::new(tmp.path().join("data"))
    };
    let mut expected = None;
    for life in 0..5 {
        if life == 3 {
            fs::remove_dir_all(options.data_dir.join("state")).unwrap();
        }
        let store = RaftStore::open(options.clone()).await.unwrap();
        assert!(
            expected.is_none_or(|expected| *store.world().versions() == expected),
            "life {life}"
        );
        for n in 0..8 {
            // Joe's only revision outlives newer ones of Jane, so the history has holes to store.
            write_as(
                &store,
                life * 8 + n,
                if (life, n) == (0, 2) {
                    "joe"
                } else {
                    "jane-doe"
                },
            )
            .await;
        }
        expected = Some(store.world().versions().clone());
        store.shutdown().await.unwrap();
    }
    assert!(
        expected
            .as_ref()
            .is_some_and(|kept| kept.oldest_complete(None) > kept.oldest_revision())
    );
    assert!(
        expected.is_some_and(|kept| (20..40).contains(&kept.edits().len())),
        "some edits were dropped, and some are kept"
    );
    assert!(
        !is_on_disk(&options.data_dir, "jane-doe") && !is_on_disk(&options.data_dir, "version 3")
    );
}

#[tokio::test]
async fn every_acknowledged_change_is_in_the_history_after_a_power_loss() {
    let disk = ScriptedDisk::new(1);
    let options = Options {
        disk: Arc::new(disk.clone()),
        profile: Profile::Custom(small_log()),
        simulated: true,
        ..Options::new("/data")
    };
    let mut written = Vec::new();
    for life in 0..4 {
        let store = RaftStore::open(options.clone()).await.unwrap();
        assert_eq!(
            store
                .world()
                .versions()
                .edits()
                .map(|edit| edit.revision)
                .step_by(2)
                .collect::<Vec<_>>(),
            written
        );
        for n in 0..7 {
            written.push(write(&store, life * 7 + n).await);
        }
        disk.lose_power_after(0);
        store.shutdown().await.ok();
        drop(store);
        tokio::task::yield_now().await;
        disk.power_cycle();
    }
}

#[tokio::test]
async fn a_restored_cluster_has_the_history_up_to_its_backup() {
    let tmp = tempfile::tempdir().unwrap();
    let store = RaftStore::open(Options::new(tmp.path().join("old")))
        .await
        .unwrap();
    let first = write(&store, 0).await;
    let last = write(&store, 3).await;
    let saved = backup(&store).await;
    let lost = write(&store, 6).await;
    store.shutdown().await.unwrap();

    let options = Options::new(tmp.path().join("new"));
    restore(&mut saved.as_slice(), &options).unwrap();
    let store = RaftStore::open(options).await.unwrap();
    write(&store, 9).await;
    let text_at = |revision| {
        store
            .world()
            .version_at(&key(0), revision)
            .map(|version| version.unwrap().spec.value()["text"].clone())
    };
    assert_eq!(
        (text_at(first), text_at(last)),
        (Ok("version 0".into()), Ok("version 3".into()))
    );
    assert_eq!(
        text_at(lost),
        Err(Uncovered::Lost {
            revision: lost,
            backup: last
        })
    );
    store.shutdown().await.unwrap();
}
