//! What a node answers those who are not the peer they say they are.

use crate::{
    Options, Profile, RaftStore, Settings,
    connection::{Io, Net, PeerIdentity, serve_connection},
    peer::{
        client::{Lane, PeerError, Peers},
        convert, proto,
    },
    record,
    types::{Entry, Proposal, log_id},
};
use async_trait::async_trait;
use ikada_model::{Json, Key, Kind, Labels, Timestamp};
use ikada_store::{ClusterId, Identity, Mark, disk::ScriptedDisk};
use ikada_world::{Command, Op, Put, Replicator};
use openraft::EntryPayload;
use std::{io, sync::Arc, time::Duration};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

const LONG: Duration = Duration::from_secs(20);

/// Reaches one node, as somebody.
struct To(Routes, Option<PeerIdentity>);

#[async_trait]
impl Net for To {
    async fn connect(&self, _address: &str, _node: u64) -> io::Result<Io> {
        let (ours, theirs) = tokio::io::duplex(1 << 16);
        tokio::spawn(serve_connection(
            Box::new(theirs),
            self.1,
            self.0.clone(),
            CancellationToken::new(),
        ));
        Ok(Box::new(ours))
    }
}

fn peers(store: &Arc<RaftStore>, cluster: ClusterId, who: Option<u64>) -> Arc<Peers> {
    let net = To(store.peer_routes(), who.map(|node| PeerIdentity { node }));
    let peers = Peers::new(
        Arc::new(net),
        Identity {
            cluster,
            node: who.unwrap_or(9),
        },
        LONG,
    );
    peers.set_address(1, "somewhere:1");
    peers
}

async fn vote(
    peers: &Arc<Peers>,
    candidate: u64,
    node: u64,
) -> Result<proto::VoteResponse, PeerError> {
    let request = proto::VoteRequest {
        target: peers.target(node),
        term: 1000,
        candidate,
        last_log: None,
        transfer: false,
    };
    peers
        .call(1, Lane::Raft, LONG, |mut client| async move {
            client.pre_vote(request).await
        })
        .await
}

/// Who looks at a node that falls behind learns from it which entry it does not take, and why.
#[tokio::test]
async fn an_entry_that_is_refused_is_named_in_the_status() {
    let tmp = tempfile::tempdir().unwrap();
    let store = RaftStore::open(Options::new(tmp.path().join("a")))
        .await
        .unwrap();
    let peers = peers(&store, store.cluster_id(), Some(9));
    let entry = proto::Entry {
        term: 1000,
        payload: bytes::Bytes::from_static(b"what"),
    };
    let prev = Some(proto::LogId { index: 41, term: 7 });
    let request = proto::AppendRequest {
        target: peers.target(1),
        term: 1000,
        leader: 9,
        prev,
        commit: None,
        entries: vec![entry],
    };
    let (mut client, _) = peers.client(1, Lane::Raft).await.unwrap();
    let mut answers = client
        .append(futures::stream::iter([request]))
        .await
        .unwrap()
        .into_inner();
    let refusal = answers.message().await.unwrap_err();
    assert!(
        matches!(PeerError::from(refusal), PeerError::Refused(why) if why.contains("entry 42@1000"))
    );
    let status = store.status();
    assert!(
        status
            .alarms
            .iter()
            .any(|a| a.contains("entry 42@1000: not a record")),
        "{:?}",
        status.alarms
    );
    assert!(status.unwritable.is_some());
    store.shutdown().await.unwrap();
}

fn on_disk(disk: &ScriptedDisk) -> Options {
    let settings = Settings {
        segment_bytes: 64 << 10,
        ..Settings::lan()
    };
    Options {
        disk: Arc::new(disk.clone()),
        profile: Profile::Custom(settings),
        simulated: true,
        ..Options::new("/data")
    }
}

/// What node 9 sends as the leader of term 1000: the next entry, committed at once, or a heartbeat.
async fn lead(
    peers: &Arc<Peers>,
    store: &RaftStore,
    payload: Option<EntryPayload<Proposal, crate::types::Configuration>>,
) -> tonic::Streaming<proto::AppendResponse> {
    let status = store.status();
    let prev = proto::LogId {
        index: status.last_log,
        term: status.term,
    };
    let next = proto::LogId {
        index: status.last_log + 1,
        term: 1000,
    };
    let entry = payload.map(|payload| Entry {
        log_id: log_id(Mark {
            index: next.index,
            term: next.term,
        }),
        payload,
    });
    let entries: Vec<_> = entry
        .iter()
        .map(|e| proto::Entry {
            term: next.term,
            payload: record::log_record(e).unwrap().payload,
        })
        .collect();
    let commit = Some(if entries.is_empty() { prev } else { next });
    let request = proto::AppendRequest {
        target: peers.target(1),
        term: 1000,
        leader: 9,
        prev: Some(prev),
        commit,
        entries,
    };
    let (mut client, _) = peers.client(1, Lane::Raft).await.unwrap();
    client
        .append(futures::stream::iter([request]))
        .await
        .unwrap()
        .into_inner()
}

/// The leader counts whoever takes a snapshot as having its entries, whatever happens then.
#[tokio::test]
async fn a_snapshot_is_answered_when_the_disk_has_what_is_in_it() {
    for seed in 1..=10 {
        let disk = ScriptedDisk::new(seed);
        let store = RaftStore::open(on_disk(&disk)).await.unwrap();
        let peers = peers(&store, store.cluster_id(), Some(9));
        let at = proto::LogId {
            index: store.status().last_log + 1,
            term: 1000,
        };
        disk.set_sync_delay(Duration::from_millis(20));
        let _answers = lead(&peers, &store, Some(EntryPayload::Blank)).await;
        while store.status().committed < at.index {
            tokio::task::yield_now().await;
        }
        let header = proto::SnapshotHeader {
            target: peers.target(1),
            term: 1000,
            leader: 9,
            last_log: Some(at),
            meta: bytes::Bytes::new(),
        };
        let header = proto::SnapshotPart {
            part: Some(proto::snapshot_part::Part::Header(header)),
        };
        let taken = peers.call(1, Lane::Snapshot, LONG, |mut client| async move {
            client
                .install_snapshot(futures::stream::iter([header]))
                .await
        });
        taken.await.unwrap();
        disk.power_cycle();
        store.shutdown().await.ok();
        drop(store);
        disk.set_sync_delay(Duration::ZERO);
        let store = RaftStore::open(on_disk(&disk)).await.unwrap();
        let log = store.log.lock().clone().unwrap();
        assert!(
            log.holds(Mark {
                index: at.index,
                term: at.term
            }),
            "seed {seed}: a power loss took what it had answered for"
        );
    }
}

/// Entries that wait for a disk with space would hold up votes and heartbeats behind them, and the
/// stop of the node. The clock is paused, because the node is the only voter and would elect itself
/// again on a busy machine.
#[tokio::test(start_paused = true)]
async fn a_follower_with_a_full_disk_refuses_entries_and_answers_the_rest() {
    let disk = ScriptedDisk::new(1);
    let store = RaftStore::open(on_disk(&disk)).await.unwrap();
    let peers = peers(&store, store.cluster_id(), Some(9));
    disk.set_capacity(Some(disk.used()));
    let spec = Json::from_text(&format!("{{\"x\":\"{}\"}}", "y".repeat(20 << 10))).unwrap();
    let put = Put::new(Key::new(Kind::MeshTimeout, "m", "t"), Labels::new(), spec);
    let command = Arc::new(Command {
        id: [1; 16],
        ops: vec![Op::Put(put)],
    });
    let mut refused = false;
    for _ in 0..20 {
        let payload = EntryPayload::Normal(record::plain_proposal(
            Timestamp(5),
            Command::clone(&command),
        ));
        let mut answers = lead(&peers, &store, Some(payload)).await;
        let answer = tokio::time::timeout(LONG, answers.message())
            .await
            .expect("it answers");
        refused = answer.is_err_and(|e| e.message().contains("no space left"));
        if refused {
            break;
        }
    }
    assert!(refused);
    let beat = tokio::time::timeout(LONG, async {
        lead(&peers, &store, None).await.message().await
    })
    .await;
    assert!(beat.expect("a heartbeat is answered").unwrap().is_some());
    assert!(vote(&peers, 9, 1).await.is_ok());
    tokio::time::timeout(LONG, store.shutdown())
        .await
        .expect("it stops")
        .ok();
}

/// Opens a node that follows node 9, and has an entry of its term.
async fn follower(disk: &ScriptedDisk) -> (Arc<RaftStore>, Arc<Peers>) {
    let store = RaftStore::open(on_disk(disk)).await.unwrap();
    let peers = peers(&store, store.cluster_id(), Some(9));
    let mut answers = lead(&peers, &store, Some(EntryPayload::Blank)).await;
    answers.message().await.unwrap().unwrap();
    tokio::time::sleep(Duration::from_millis(10)).await;
    (store, peers)
}

#[tokio::test(start_paused = true)]
async fn heartbeats_do_not_wake_the_watchers_of_the_status() {
    let (store, peers) = follower(&ScriptedDisk::new(1)).await;
    let changes = store.watch_status();
    for _ in 0..5 {
        lead(&peers, &store, None)
            .await
            .message()
            .await
            .unwrap()
            .unwrap();
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert!(!changes.has_changed().unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_follower_answers_no_heartbeat_while_its_disk_hangs() {
    let disk = ScriptedDisk::new(1);
    let (store, peers) = follower(&disk).await;
    let synced = Some(proto::LogId {
        index: store.status().last_log,
        term: 1000,
    });
    disk.set_sync_delay(Duration::from_millis(400));
    let _unsynced = lead(&peers, &store, Some(EntryPayload::Blank)).await;
    tokio::time::sleep(Duration::from_millis(10)).await;

    let heartbeat = proto::AppendRequest {
        target: peers.target(1),
        term: 1000,
        leader: 9,
        prev: synced,
        commit: synced,
        entries: Vec::new(),
    };
    let (mut client, _) = peers.client(1, Lane::Raft).await.unwrap();
    let mut answers = client
        .append(futures::stream::iter([heartbeat]))
        .await
        .unwrap()
        .into_inner();
    let early = tokio::time::timeout(Duration::from_millis(200), answers.message()).await;
    assert!(early.is_err(), "{early:?}");
    let late = answers.message().await.unwrap().unwrap();
    assert_eq!(
        late.result,
        Some(proto::append_response::Result::Matched(true))
    );
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_accepts_a_membership_change_before_its_first_commit() {
    let disk = ScriptedDisk::new(1);
    let (store, _peers) = follower(&disk).await;
    disk.set_sync_delay(Duration::from_millis(200));
    // The node is the only voter, so it elects itself when node 9 stays silent.
    let wait = store.raft.wait(Some(LONG));
    let elected = wait.state(openraft::ServerState::Leader, "").await.unwrap();
    assert_eq!(
        elected.last_applied.unwrap().index + 1,
        store.status().last_log
    );

    let mut member = store.status().members[0].member.clone();
    member.address = "moved:5690".to_owned();
    member.name = "moved".to_owned();
    assert_eq!(store.update_member(member).await, Ok(()));
}

/// A follower that catches up gets many at once. With a sync for each, the leader would send them
/// again before it has an answer.
#[tokio::test]
async fn room_for_many_entries_takes_few_syncs() {
    let disk = ScriptedDisk::new(1);
    let store = RaftStore::open(on_disk(&disk)).await.unwrap();
    let before = disk.operations();
    let mut promises = Vec::new();
    for _ in 0..1000 {
        promises.push(store.room_for(1000).await.unwrap());
    }
    assert!(
        disk.operations() - before < 20,
        "{} operations",
        disk.operations() - before
    );
    store.shutdown().await.unwrap();
}

#[tokio::test]
async fn only_the_nodes_of_this_cluster_are_answered() {
    let tmp = tempfile::tempdir().unwrap();
    let store = RaftStore::open(Options::new(tmp.path().join("a")))
        .await
        .unwrap();
    let ours = store.cluster_id();
    let term = store.status().term;
    for (who, cluster, candidate, node) in [
        // Nobody; another cluster; for another node; as another node.
        (None, ours, 9, 1),
        (Some(9), ClusterId([7; 16]), 9, 1),
        (Some(9), ours, 9, 2),
        (Some(9), ours, 8, 1),
    ] {
        let answer = vote(&peers(&store, cluster, who), candidate, node).await;
        assert!(
            matches!(answer, Err(PeerError::Refused(_))),
            "{who:?} {cluster} {candidate} {node}: {answer:?}"
        );
    }
    let good = peers(&store, ours, Some(9));
    assert!(vote(&good, 9, 1).await.is_ok());
    assert!(good.ping(1, LONG).await.is_ok());

    // Commands and reads only for members.
    let request = proto::ProposeRequest {
        target: good.target(1),
        commands: Vec::new(),
    };
    let answer = good
        .call(1, Lane::Forward, LONG, |mut client| async move {
            client.propose(request).await
        })
        .await;
    assert!(
        matches!(&answer, Err(PeerError::Refused(why)) if why.contains("not a member")),
        "{answer:?}"
    );
    let request = proto::ReadIndexRequest {
        target: good.target(1),
    };
    let answer = good
        .call(1, Lane::Forward, LONG, |mut client| async move {
            client.read_index(request).await
        })
        .await;
    assert!(matches!(answer, Err(PeerError::Refused(_))), "{answer:?}");

    // A snapshot that ends early, and one that is not ours to take, change nothing.
    let world = store.world().index();
    // The first entry, which makes the cluster, is of term 0.
    for (last_log, term, parts) in [(1000, 1, 0), (1000, 1, 1), (0, 0, 1)] {
        let header = proto::SnapshotHeader {
            target: good.target(1),
            term: 1000,
            leader: 9,
            last_log: Some(proto::LogId {
                index: last_log,
                term,
            }),
            meta: bytes::Bytes::from_static(b"none"),
        };
        let header = proto::SnapshotPart {
            part: Some(proto::snapshot_part::Part::Header(header)),
        };
        let rest = proto::SnapshotPart {
            part: Some(proto::snapshot_part::Part::End(proto::SnapshotEnd {
                records: 3,
            })),
        };
        let parts: Vec<_> = std::iter::once(header)
            .chain(std::iter::repeat_n(rest, parts))
            .collect();
        let answer = good
            .call(1, Lane::Snapshot, LONG, |mut client| async move {
                client.install_snapshot(futures::stream::iter(parts)).await
            })
            .await;
        // What it has is newer than the last one: the answer is its vote.
        assert_eq!(answer.is_ok(), last_log == 0, "{answer:?}");
    }
    assert_eq!((store.world().index(), store.status().term), (world, term));
    assert_eq!(
        std::fs::read_dir(tmp.path().join("a/snapshots"))
            .unwrap()
            .count(),
        0
    );
    assert!(
        convert::check_target(
            None,
            Identity {
                cluster: ours,
                node: 1
            }
        )
        .is_err()
    );
    store.shutdown().await.unwrap();
    // A node that stops sends everybody elsewhere.
    assert!(matches!(
        vote(&peers(&store, ours, Some(9)), 9, 1).await,
        Err(PeerError::Refused(_))
    ));
}
