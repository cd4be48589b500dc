//! Finding members that have moved.
//!
//! The membership says where everybody is, and it takes a majority to change that. When so many
//! have moved that no majority finds each other, a node without a leader calls every address it
//! knows of: those of the membership, those it was told when it started (`--join`), and those it
//! has heard of since. Whoever of the cluster answers, and whoever calls, says where it is and what
//! it has heard; both go by that from then on. As soon as there is a leader, everybody has its
//! address written into the membership (`whereabouts`).
//!
//! A quorum can form before the last member has started, and that member may know none of the new
//! addresses. So a node that was started with `--join` goes on calling while it hears a leader, at
//! growing intervals, until each member has answered once.

use crate::{
    client::Peer,
    context::NodeContext,
    limit::LogLimit,
    moved::Found,
    options::address_fault,
    proto::{Place, Places},
};
use futures::future::join_all;
use ikada_net::backoff::Backoff;
use ikada_world::Replicator;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

/// Pause between two rounds of calls.
const PAUSE: Duration = Duration::from_millis(500);
/// The longest pause between two rounds while a leader is heard.
const PAUSE_WITH_LEADER: Duration = Duration::from_secs(10);
/// The pause on the only member, which has nobody to look for. A change of the membership ends it.
const PAUSE_WITHOUT_PEERS: Duration = Duration::from_secs(10);
/// Longest call, the connection included.
const CALL: Duration = Duration::from_secs(2);
/// Most addresses that are called, and most places that are heard.
const MAX: usize = 64;
/// Alone for so long, a node says what to do.
const LONELY: Duration = Duration::from_secs(10);

impl NodeContext {
    /// Addresses of the others as the membership has them, and the index that it came with.
    fn others(&self) -> (BTreeMap<u64, String>, u64) {
        let status = self.store.status();
        let members = status
            .members
            .into_iter()
            .map(|m| (m.member.id, m.member.address));
        (
            members.filter(|(id, _)| *id != self.node()).collect(),
            status.membership_at,
        )
    }

    /// What this node can tell: whoever asks may have missed what the membership says by now.
    pub(crate) fn places(&self) -> Places {
        let (others, membership) = self.others();
        let moved = self.moved.0.lock();
        let known = others
            .into_iter()
            .map(|(node, address)| match moved.get(&node) {
                Some(found) if found.instead_of == address || found.address == address => Place {
                    node,
                    address: found.address.clone(),
                    since: found.since,
                },
                _ => Place {
                    node,
                    address,
                    since: 0,
                },
            });
        let me = Place {
            node: self.node(),
            address: self.advertise.clone(),
            since: self.started.0,
        };
        Places {
            places: std::iter::once(me).chain(known).collect(),
            membership,
        }
    }

    /// Goes by what node `from` said. Nobody knows better where it is.
    pub(crate) fn hear(&self, from: u64, said: Places) {
        let (others, membership) = self.others();
        for Place {
            node,
            address,
            since,
        } in said.places.into_iter().take(MAX)
        {
            // While a leader is heard the membership is right, and only who has moved since knows
            // better. The others may say what was true long ago.
            if node != from && self.store.contact().is_recent() {
                continue;
            }
            let Some(instead_of) = others
                .get(&node)
                .filter(|_| address_fault(&address).is_none())
            else {
                continue;
            };
            let mut moved = self.moved.0.lock();
            let known = moved
                .get(&node)
                .filter(|known| known.instead_of == *instead_of);
            let news = match known {
                // From a membership, which counts when it is newer than the one here.
                _ if since == 0 && node != from => {
                    known.is_none() && said.membership > membership && address != *instead_of
                }
                Some(known) => {
                    known.since < since
                        || (node == from && known.since != since && known.address != address)
                }
                None => address != *instead_of,
            };
            if news {
                if self.store.found(node, &address) {
                    tracing::info!(
                        "node {node} was found at {address}, the membership has {instead_of}"
                    );
                }
                moved.insert(
                    node,
                    Found {
                        address,
                        since,
                        instead_of: instead_of.clone(),
                    },
                );
            }
        }
    }

    /// Looks for the others while no leader is heard, and while a member has not answered since
    /// this node was started with `--join`.
    pub(crate) async fn run_places(self: Arc<Self>, stop: CancellationToken) {
        let lines = LogLimit::default();
        let mut lonely = None::<Instant>;
        let mut changes = self.store.watch_status();
        let mut missing: BTreeSet<u64> = if self.told.is_empty() {
            BTreeSet::new()
        } else {
            self.others().0.into_keys().collect()
        };
        let mut backoff = Backoff::new(PAUSE, PAUSE_WITH_LEADER);
        let mut due = Instant::now();
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = sleep(PAUSE) => {}
            }
            if self.store.contact().is_recent() {
                lonely = None;
                changes.mark_unchanged();
                let others = self.others().0;
                missing.retain(|node| others.contains_key(node));
                if others.is_empty() {
                    tokio::select! {
                        () = stop.cancelled() => return,
                        _ = timeout(PAUSE_WITHOUT_PEERS, changes.changed()) => {}
                    }
                } else if !missing.is_empty() && Instant::now() >= due {
                    let Some(met) = stop.run_until_cancelled(self.seek()).await else {
                        return;
                    };
                    missing.retain(|node| !met.contains(node));
                    due = Instant::now() + backoff.next_delay();
                }
                continue;
            }
            let Some(met) = stop.run_until_cancelled(self.seek()).await else {
                return;
            };
            if !met.is_empty() {
                lonely = None;
            } else if lonely.get_or_insert_with(Instant::now).elapsed() >= LONELY
                && let Some(_more) = lines.take()
            {
                tracing::warn!(
                    "no other member answers at any address that this node knows: start them, or, \
                     if they have moved, start this node or them with `--join HOST:PORT`, the new \
                     address of another member; no token is needed"
                );
            }
        }
    }

    /// Calls every address once. Returns the other nodes that answered.
    async fn seek(&self) -> BTreeSet<u64> {
        let heard = self
            .moved
            .0
            .lock()
            .values()
            .map(|found| found.address.clone())
            .collect::<Vec<_>>();
        let mut all: BTreeSet<String> = self
            .others()
            .0
            .into_values()
            .chain(heard)
            .chain(self.told.iter().cloned())
            .collect();
        all.retain(|address| !address.is_empty() && *address != self.advertise);
        let calls = all
            .iter()
            .take(MAX)
            .map(|address| timeout(CALL, self.meet(address)));
        join_all(calls)
            .await
            .into_iter()
            .filter_map(|met| met.ok().flatten())
            .collect()
    }

    async fn meet(&self, address: &str) -> Option<u64> {
        let shown = self.net.connect_any(address).await.ok()?;
        let node = shown.name.node;
        if node == self.node() {
            return None;
        }
        let said = match Peer::over(shown.io)
            .await
            .ok()?
            .meet(self.places(), CALL)
            .await
        {
            Ok(said) => said,
            // A `--join` address may be that of a load balancer, so it must not replace a member's
            // address while the cluster works.
            Err(_) if self.store.contact().is_recent() => return None,
            // It has not answered the call, but it runs at this address.
            Err(_) if self.moved.0.lock().contains_key(&node) => return Some(node),
            Err(_) => Places {
                places: vec![Place {
                    node,
                    address: address.to_owned(),
                    since: 0,
                }],
                membership: 0,
            },
        };
        self.hear(node, said);
        Some(node)
    }
}
