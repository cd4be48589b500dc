//! The leader records its election, and the zones, ingresses and egresses that come and go.

use super::{event, recorder::Recorder};
use ikada_api_types::events::{Event, EventKind};
use ikada_health::events::{Class, Record, Roster, Source, of_nodes};
use ikada_model::{Kind, now};
use ikada_raft::RaftStore;
use ikada_world::{Change, Expect, Op, Replicator, World};
use std::{cmp::Reverse, sync::Arc, time::Duration};
use tokio::sync::broadcast::error::RecvError;

/// How many journals of removed nodes are kept. A node has up to four.
const FORMER_JOURNALS: usize = 15;
/// The pause while a new leader cannot read yet.
const RETRY: Duration = Duration::from_millis(500);

/// Records while this node leads, until the store closes.
pub async fn record_topology(store: Arc<RaftStore>, is_global: bool) {
    let record = Record {
        class: Class::Topology,
        source: Source::Node(store.node_id()),
    };
    let recorder = Recorder::new(store.clone(), record);
    let terms = async {
        let mut leads = store.leadership();
        let mut recorded_term = None;
        while leads.wait_for(|leads| *leads).await.is_ok() {
            let status = store.status();
            if recorded_term.replace(status.term) != Some(status.term) {
                let own = status.members.iter().find(|m| m.member.id == status.node);
                let name = own.map_or("", |own| &own.member.name);
                let message = format!("node {name} became the leader in term {}", status.term);
                recorder.add(event(EventKind::LeaderChanged, None, message));
            }
            tokio::select! {
                () = watch(&store, &recorder, is_global) => return,
                _ = leads.changed() => {}
            }
        }
    };
    tokio::select! {
        () = terms => {}
        () = recorder.run() => {}
    }
}

/// Waits until this node has applied all committed entries.
pub(super) async fn current_world(store: &RaftStore) -> Arc<World> {
    loop {
        match store.linearizable().await {
            Ok(world) => return world,
            Err(_) => tokio::time::sleep(RETRY).await,
        }
    }
}

/// Returns when the store closes.
async fn watch(store: &RaftStore, recorder: &Recorder, is_global: bool) {
    let mut changes = store.subscribe();
    let world = current_world(store).await;
    let journal = of_nodes(&world, Class::Topology, now());
    let mut roster = Roster::resume(&world, &journal, is_global);
    let mut news = roster.update_all(&world);
    drop((world, journal));
    delete_former_journals(store).await;
    loop {
        for (key, presence) in news {
            let (kind, message) = presence.describe(&key);
            let zone = if key.kind == Kind::Zone {
                &*key.name
            } else {
                ""
            };
            recorder.add(Event {
                zone: zone.to_owned(),
                ..event(kind, Some(&key), message.to_owned())
            });
        }
        news = match changes.recv().await {
            Ok(set) => {
                if set.policy.iter().any(is_of_journal) {
                    delete_former_journals(store).await;
                }
                let world = store.world();
                let keys = set.policy.iter().chain(&set.status).filter_map(Change::key);
                keys.filter_map(|key| roster.update(&world, key)).collect()
            }
            Err(RecvError::Lagged(_)) => roster.update_all(&store.world()),
            Err(RecvError::Closed) => return,
        };
    }
}

fn is_of_journal(change: &Change) -> bool {
    change.key().and_then(Record::of).is_some()
}

/// The events of a removed node stay, until the journals of later nodes take their place.
async fn delete_former_journals(store: &RaftStore) {
    let members = store.status().members;
    let is_former = |record: &Record| match record.source {
        Source::Node(id) => members.iter().all(|m| m.member.id != id),
        Source::Zone(_) => false,
    };
    let ops: Vec<Op> = {
        let world = store.world();
        let mut former: Vec<Record> = Record::all(&world).filter(is_former).collect();
        former.sort_by_cached_key(|record| {
            let events = record.read(&world).events;
            Reverse(events.iter().map(|event| event.last_time).max())
        });
        let delete = |record: &Record| Op::Delete {
            key: record.key(),
            expect: Expect::Any,
        };
        former.iter().skip(FORMER_JOURNALS).map(delete).collect()
    };
    if ops.is_empty() {
        return;
    }
    if let Err(error) = store.propose_ops(ops).await {
        tracing::debug!(%error, "the events of removed nodes are deleted later");
    }
}
