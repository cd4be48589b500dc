//! Accepts connections from anybody, until they have proven a key and named their zone.
//!
//! When too many handshakes are in progress, the oldest is dropped. So connections that stall
//! cannot keep a real ingress out.

use super::OpenSide;
use crate::{
    identity::key_name,
    listen::accept,
    message::{BadMessage, Message},
    transport::{Socket, Transport},
    tunnel::Tunnel,
};
use parking_lot::Mutex;
use std::{collections::BTreeMap, io, sync::Arc, time::Duration};
use tokio::{
    net::{UnixListener, UnixStream},
    time::{Instant, timeout},
};
use tokio_util::sync::{CancellationToken, DropGuard};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// A connection after its first message. Nothing says yet that the key belongs to the zone.
pub(super) struct Greeting {
    pub tunnel: Tunnel,
    pub key: String,
    pub zone: String,
    /// The zone for which it has a call. Without one, it offers a tunnel.
    pub target: Option<String>,
    pub round_trip: Duration,
}

impl OpenSide {
    pub async fn accept_tunnels(self: Arc<Self>, listener: Arc<UnixListener>) {
        // They are in the order of their arrival, and removing one ends its task.
        let handshakes = Arc::<Mutex<BTreeMap<u64, DropGuard>>>::default();
        for id in 0.. {
            let stream = accept(|| listener.accept()).await;
            let dropped = self.context.stopped.child_token();
            let is_crowded = self.make_room(&handshakes, id, &dropped);

            let side = self.clone();
            let handshakes = handshakes.clone();
            self.context.spawn(&dropped, async move {
                match timeout(HANDSHAKE_TIMEOUT, side.greet(stream)).await {
                    Ok(Ok(greeting)) => side.serve(greeting),
                    Ok(Err(error)) => tracing::debug!(%error, "a tunnel's handshake has failed"),
                    Err(_) => tracing::debug!("a tunnel's handshake has timed out"),
                }
                handshakes.lock().remove(&id);
            });
            if is_crowded {
                // The dropped task has to run to close its socket.
                tokio::task::yield_now().await;
            }
        }
    }

    /// Returns true if it has dropped a handshake.
    fn make_room(
        &self,
        handshakes: &Mutex<BTreeMap<u64, DropGuard>>,
        id: u64,
        dropped: &CancellationToken,
    ) -> bool {
        let mut handshakes = handshakes.lock();
        handshakes.insert(id, dropped.clone().drop_guard());
        let is_crowded = handshakes.len() > self.context.limits.handshakes;
        if is_crowded {
            tracing::warn!("dropped the oldest handshake of a tunnel, because there are too many");
            handshakes.pop_first();
        }
        is_crowded
    }

    async fn greet(&self, stream: UnixStream) -> io::Result<Greeting> {
        // Envoy connects when it has the ClientHello, so one round trip remains.
        let start = Instant::now();
        let tls = self
            .acceptor
            .accept(Transport::new(Socket::Unix(stream)))
            .await?;
        let round_trip = start.elapsed();

        let (_, connection) = tls.get_ref();
        let key = match (connection.alpn_protocol(), connection.peer_certificates()) {
            (Some(_), Some([key])) => key_name(key),
            _ => return Err(BadMessage.into()),
        };

        let mut tunnel = Tunnel::new(tls);
        let mut target = None;
        let zone = match tunnel.receive().await? {
            Message::Offer { zone } => zone,
            Message::Relay {
                zone,
                target: named,
            } => {
                target = Some(named);
                zone
            }
            _ => return Err(BadMessage.into()),
        };
        Ok(Greeting {
            tunnel,
            key,
            zone,
            target,
            round_trip,
        })
    }
}
