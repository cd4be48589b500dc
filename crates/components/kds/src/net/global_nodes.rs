//! The stream by which a zone learns the addresses and the CAs of its global's nodes.
//!
//! A zone learns only over a connection whose certificate it has verified. It learns addresses only
//! if it dials a node directly, so it never bypasses a load balancer or a forwarded port.

use super::{
    dial::{self, Connection},
    node::{ATTEMPTS, Node, ticks},
    socket::trusted_bundle,
    stream::{Messages, NODES, Pipe},
    tokens::{ZoneTokens, is_renewable, token_id},
};
use crate::{
    machine::LinkError,
    proto::ikada::{GlobalNodes, GlobalNodesAck},
};
use bytes::Bytes;
use futures::{StreamExt, stream::FuturesUnordered};
use ikada_config_types::kds::{Dialing, parse_address};
use ikada_net::lookup;
use ikada_pki::token::key_id;
use ikada_zone_state::{
    global_nodes::{self, MAX_CAS, ZoneReport},
    zones::GlobalAccess,
};
use prost::Message;
use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, sleep, timeout},
};

const MAX_ADDRESSES: usize = 32;
const MAX_ADDRESS_BYTES: usize = 300;
const MAX_MESSAGE_BYTES: usize = 64 * 1024;
const CA_ID_BYTES: usize = 64;
/// A lookup may have failed, so a zone that has not found its node repeats them.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(60);
/// How often a zone reads its CA file again, and retries a write or the stream.
const RECHECK: Duration = Duration::from_secs(5);

/// Returns the addresses and the CAs of the global's nodes, as one of them knows them now.
pub type NodesSource = Box<dyn Fn() -> GlobalNodes + Send + Sync>;

async fn receive<M: Message + Default>(messages: &mut Messages) -> Result<M, LinkError> {
    let message = messages.message().await?.ok_or("the stream has ended")?;
    if message.len() > MAX_MESSAGE_BYTES {
        return Err("the message is too large".into());
    }

    Ok(M::decode(message)?)
}

async fn send(to: &mpsc::Sender<Bytes>, message: &impl Message) -> Result<(), LinkError> {
    let sent = to.send(message.encode_to_vec().into()).await;
    sent.map_err(|_| "the stream has ended".into())
}

/// The global's end of the stream.
pub(super) struct NodeAnnouncer<'a> {
    pub node: &'a Node,
    pub zone: &'a str,
    /// The token with which the zone has opened the stream.
    pub token: Option<&'a str>,
    pub source: &'a NodesSource,
    pub tokens: &'a watch::Receiver<ZoneTokens>,
}

impl NodeAnnouncer<'_> {
    pub async fn run(&self, Pipe { tx, mut rx }: Pipe) -> Result<!, LinkError> {
        tokio::select! {
            ended = self.send_changes(&tx) => ended,
            ended = self.store_acks(&mut rx) => ended,
        }
    }

    fn renewal_key(&self) -> Option<u64> {
        let world = self.node.options.store.world();
        self.tokens.borrow().renewal_key(&world)
    }

    async fn send_changes(&self, to: &mpsc::Sender<Bytes>) -> Result<!, LinkError> {
        let mut ticks = ticks();
        let mut sent = None;
        loop {
            ticks.tick().await;
            let nodes = GlobalNodes {
                token_key: self.renewal_key().unwrap_or_default(),
                ..(self.source)()
            };
            if sent.as_ref() != Some(&nodes) {
                send(to, &nodes).await?;
                sent = Some(nodes);
            }
        }
    }

    async fn store_acks(&self, messages: &mut Messages) -> Result<!, LinkError> {
        loop {
            let ack: GlobalNodesAck = receive(messages).await?;
            let ids = ack.trusted_cas;
            if ids.len() > MAX_CAS || ids.iter().any(|id| id.len() != CA_ID_BYTES) {
                return Err("the message has invalid ids of CAs".into());
            }

            let report = ZoneReport {
                cas: ids.into_iter().collect(),
                follows_cas: ack.follows_cas,
                follows_nodes: ack.follows_nodes,
                token_id: self.token.and_then(token_id),
                token_key: self.token.and_then(key_id),
                renews_token: self.token.is_some_and(is_renewable) && self.renewal_key().is_some(),
            };
            self.store(&report).await?;
        }
    }

    async fn store(&self, report: &ZoneReport) -> Result<(), LinkError> {
        for _ in 0..ATTEMPTS {
            let world = self.node.options.store.world();
            let Some(op) = global_nodes::write_report(&world, self.zone, report) else {
                return Ok(());
            };
            if self.node.propose(vec![op]).await? {
                return Ok(());
            }
        }
        Err("cannot store the zone's report".into())
    }
}

/// The addresses at which a zone can verify a certificate.
fn usable(addresses: Vec<String>) -> BTreeSet<String> {
    let is_usable = |address: &String| {
        address.len() <= MAX_ADDRESS_BYTES && parse_address(address).is_ok_and(|it| it.is_secure)
    };
    let usable = addresses.into_iter().filter(is_usable);
    usable.take(MAX_ADDRESSES).collect()
}

/// It is `None` if the name cannot be resolved.
async fn leads_to(address: &str, socket: SocketAddr) -> Option<bool> {
    let address = parse_address(address).ok()?;
    let found = lookup::resolve(&address.host, address.port).await.ok()?;
    Some(found.contains(&socket))
}

/// What a zone takes of a [`GlobalNodes`].
#[derive(Clone)]
struct Announcement {
    addresses: BTreeSet<String>,
    ca_pem: String,
}

/// The zone's end of the stream.
pub(super) struct NodeLearner<'a> {
    pub node: &'a Node,
    pub connection: &'a Connection,
    pub dialing: &'a watch::Receiver<Dialing>,
    /// Gets the serial number of the key with which the global renews tokens.
    pub renewal_key: &'a AtomicU64,
}

impl NodeLearner<'_> {
    /// A failure never ends the connection.
    pub async fn run(&self) -> ! {
        loop {
            let (tx, opened) = self.connection.stream(NODES, self.node.options.intake());
            let Err(why) = match opened.await {
                Ok(messages) => self.follow(messages, &tx).await,
                Err(status) => Err(status.into()),
            };

            tracing::debug!(%why, "cannot learn the nodes of the global, trying again");
            sleep(RECHECK).await;
        }
    }

    async fn follow(
        &self,
        mut messages: Messages,
        acks: &mpsc::Sender<Bytes>,
    ) -> Result<!, LinkError> {
        let (latest, announcements) = watch::channel(self.next(&mut messages).await?);
        let reading = async {
            loop {
                let announcement = self.next(&mut messages).await?;
                latest.send_replace(announcement);
            }
        };

        tokio::select! {
            ended = reading => ended,
            ended = self.store_and_ack(announcements, acks) => ended,
        }
    }

    async fn next(&self, messages: &mut Messages) -> Result<Announcement, LinkError> {
        let nodes: GlobalNodes = receive(messages).await?;
        self.renewal_key.store(nodes.token_key, Ordering::Relaxed);

        Ok(Announcement {
            addresses: usable(nodes.addresses),
            ca_pem: nodes.ca_pem,
        })
    }

    /// Whether this connection goes directly to a node, even one that has just been removed.
    async fn dials_node(&self, announced: &BTreeSet<String>) -> Result<bool, LinkError> {
        let world = self.node.options.store.world();
        let mut nodes = global_nodes::learned_addresses(&world, &self.access()?.addresses);
        let was_direct = !nodes.is_empty();
        nodes.extend(announced.iter().cloned());
        if nodes.contains(&*self.connection.address) {
            return Ok(true);
        }

        // An HTTP proxy does not tell which socket it has connected to.
        let Some(peer) = self.connection.peer else {
            return Ok(was_direct);
        };

        let mut lookups = FuturesUnordered::from_iter(nodes.iter().map(|it| leads_to(it, peer)));
        let mut has_failed = false;
        while let Some(found) = lookups.next().await {
            if found == Some(true) {
                return Ok(true);
            }
            has_failed |= found.is_none();
        }
        // A name server that fails must not make the zone forget the nodes.
        Ok(was_direct && has_failed)
    }

    async fn store_and_ack(
        &self,
        mut announcements: watch::Receiver<Announcement>,
        acks: &mpsc::Sender<Bytes>,
    ) -> Result<!, LinkError> {
        let mut acked = None;
        let mut is_direct = false;
        let mut next_lookup = Instant::now();
        loop {
            let mut announcement = announcements.borrow_and_update().clone();
            if !is_direct && Instant::now() >= next_lookup {
                is_direct = self.dials_node(&announcement.addresses).await?;
                next_lookup = Instant::now() + LOOKUP_INTERVAL;
            }
            if !is_direct {
                announcement.addresses.clear();
            }

            let ack = if self.connection.is_verified {
                self.store(&announcement).await?
            } else {
                GlobalNodesAck::default()
            };

            if acked.as_ref() != Some(&ack) {
                send(acks, &ack).await?;
                acked = Some(ack);
            }
            timeout(RECHECK, announcements.changed()).await.ok();
        }
    }

    async fn store(&self, announcement: &Announcement) -> Result<GlobalNodesAck, LinkError> {
        let Announcement { addresses, ca_pem } = announcement;
        let store = &self.node.options.store;
        let configured = self.access()?.addresses;

        let ops = global_nodes::learn(&store.world(), &configured, addresses.clone(), ca_pem);
        if !ops.is_empty() {
            if !self.node.propose(ops).await? {
                return Err("the zone's membership has changed".into());
            }
            tracing::info!(
                ?addresses,
                "stored the addresses and CAs of the global's nodes"
            );
        }

        let access = self.access()?;
        let trusted = global_nodes::trusted_cas(&store.world(), &trusted_bundle(&access));
        let dialing = self.dialing.borrow();
        let is_configured = dialing.ca_file.is_some() || !dialing.inherited.ca_pem.is_empty();
        Ok(GlobalNodesAck {
            trusted_cas: trusted.into_iter().collect(),
            follows_cas: !is_configured && !access.ca_pem.is_empty(),
            follows_nodes: !addresses.is_empty(),
        })
    }

    fn access(&self) -> Result<GlobalAccess, LinkError> {
        let dialing = self.dialing.borrow().clone();
        dial::access(&dialing, &self.node.options.store.world())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_zone_takes_a_bounded_number_of_addresses_with_tls() {
        let long = format!("grpcs://{}:5685", "a".repeat(300));
        let odd = [
            "grpc://plain:5685",
            "https://api:5682",
            "",
            &long,
            "grpcs://a:1",
        ];
        let taken = usable(odd.map(str::to_owned).into());
        assert_eq!(Vec::from_iter(taken), ["grpcs://a:1"]);

        let many = (0..1000).map(|n| format!("grpcs://node-{n}:5685"));
        assert_eq!(usable(many.collect()).len(), MAX_ADDRESSES);
    }
}
