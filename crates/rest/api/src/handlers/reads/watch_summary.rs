//! `GET /_watch?summary=true`: says only which kinds have changed in which meshes, for a client
//! that then reads again what it shows.
//!
//! The stream starts without the current state, and its rate does not depend on the rate of
//! changes.

use crate::base::{auth::Action, caller::Caller, feed::Feed, interest::Interest};
use bytes::Bytes;
use ikada_model::Kind;
use ikada_world::Replicator;
use serde_json::{Value, json};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::{sync::mpsc, time::Instant};

/// The least time between two `changed` events.
const PAUSE: Duration = Duration::from_millis(500);
/// How often an idle stream looks at the node's contact with the leader.
const CONTACT_CHECK: Duration = Duration::from_secs(1);

pub struct Summary {
    pub caller: Caller,
    pub replicator: Arc<dyn Replicator>,
    pub feed: Arc<Feed>,
    pub interest: Arc<Interest>,
    pub heartbeat: Duration,
    pub send_timeout: Duration,
    pub out: mpsc::Sender<Bytes>,
}

impl Summary {
    /// Streams what happens after this entry. It returns when the client has left or is too slow.
    pub async fn run(self, mut at: u64) -> Option<()> {
        self.send("synced", json!({"revision": at})).await?;
        let mut had_quorum = None;
        let mut next_beat = Instant::now();
        loop {
            let has_quorum = self.replicator.contact().is_recent();
            if had_quorum != Some(has_quorum) || Instant::now() >= next_beat {
                self.send("status", json!({"quorum": has_quorum})).await?;
                had_quorum = Some(has_quorum);
                next_beat = Instant::now() + self.heartbeat;
            }
            let has_changed =
                tokio::time::timeout(CONTACT_CHECK, self.feed.changed(at, &self.interest))
                    .await
                    .is_ok();
            // This also moves past what is of no interest, before the feed forgets it.
            at = self.report(at).await?;
            if has_changed {
                tokio::time::sleep(PAUSE).await;
            }
        }
    }

    /// Sends what has changed after this entry, and returns the entry up to which that is
    /// everything.
    async fn report(&self, at: u64) -> Option<u64> {
        let Some((happened, up_to)) = self.feed.after(at, &self.interest, usize::MAX) else {
            let index = self.replicator.world().index();
            self.send(
                "resync",
                json!({"reason": "changes were missed: read everything again", "revision": index}),
            )
            .await?;
            return Some(index);
        };
        let changed: BTreeSet<(Kind, &str)> = happened
            .iter()
            .map(|change| (change.key.kind, &*change.key.mesh))
            .collect();
        let describe = |(kind, mesh): (Kind, &str)| {
            let mesh = Some(mesh).filter(|mesh| !mesh.is_empty());
            self.caller
                .may(Action::list(kind, mesh))
                .then(|| json!({"type": kind.name(), "mesh": mesh}))
        };
        let changes: Vec<Value> = changed.into_iter().filter_map(describe).collect();
        if !changes.is_empty() {
            self.send("changed", json!({"revision": up_to, "changes": changes}))
                .await?;
        }
        Some(up_to)
    }

    async fn send(&self, event: &str, data: Value) -> Option<()> {
        self.out
            .send_timeout(
                format!("event: {event}\ndata: {data}\n\n").into(),
                self.send_timeout,
            )
            .await
            .ok()
    }
}
