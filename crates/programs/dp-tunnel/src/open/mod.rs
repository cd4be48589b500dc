//! The open side: it accepts the tunnels of closed zones, and gives them calls.

mod claim;
mod handshake;
mod idle;
mod zone;

use crate::{
    carry::{CallEnd, carry},
    context::{CallPermits, Context},
    message::{Message, Rejection},
    transport::connect_locally,
    tunnel::Tunnel,
};
use claim::claim_tunnel;
use handshake::Greeting;
use ikada_model::tunnel::{MAX_CLOSED_ZONES, TunnelLink, TunnelPlan};
use ikada_shares::{Holder, Pool};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use zone::{TunnelChoice, ZoneTunnels};

/// The relayed calls of one zone that may wait. They are in the queue of their target, so they get
/// only a small part of it.
const WAITING_RELAYS: usize = 512;

pub(crate) struct OpenSide {
    context: Arc<Context>,
    acceptor: TlsAcceptor,
    zones: Mutex<BTreeMap<Arc<str>, Arc<ZoneTunnels>>>,
    spare_tunnels: Arc<Pool>,
    relays: Pool,
    waiting_relays: Pool,
}

impl OpenSide {
    pub fn new(context: Arc<Context>) -> Result<Arc<OpenSide>, rustls::Error> {
        Ok(Arc::new(OpenSide {
            acceptor: context.identity.acceptor()?,
            zones: Mutex::default(),
            spare_tunnels: Arc::new(Pool::new(context.limits.spare_tunnels)),
            relays: Pool::per_tenant(context.limits.relays_of_zone()),
            waiting_relays: Pool::per_tenant(WAITING_RELAYS),
            context,
        }))
    }

    pub fn follow(&self, plan: &TunnelPlan) {
        let mut zones = self.zones.lock();
        let is_gone = |name: &str| plan.is_closed || !plan.closed_zones.contains_key(name);
        for (_, zone) in zones.extract_if(.., |name, _| is_gone(name)) {
            zone.removed.cancel();
        }
        if plan.is_closed {
            return;
        }

        for (name, listed) in plan.closed_zones.iter().take(MAX_CLOSED_ZONES) {
            let zone = zones
                .entry(name.as_str().into())
                .or_insert_with_key(|name| {
                    ZoneTunnels::new(name.clone(), &self.context, self.spare_tunnels.clone())
                });
            zone.list_keys(&listed.keys, plan);
        }
    }

    pub fn links(&self) -> Vec<TunnelLink> {
        self.zones
            .lock()
            .values()
            .flat_map(|zone| zone.links())
            .collect()
    }

    pub fn has_had_tunnel(&self, zone: &str) -> bool {
        self.zone(zone).is_some_and(|zone| zone.has_had_tunnel())
    }

    /// Whether a call to a zone has a tunnel, or one to wait for.
    pub fn expects_tunnels(&self, zone: &str) -> bool {
        let zone = self.zone(zone);
        let last_sign = zone.and_then(|zone| zone.last_sign(&TunnelChoice::default()));
        last_sign.is_some_and(|at| at.elapsed() < self.context.limits.expectation)
    }

    fn zone(&self, name: &str) -> Option<Arc<ZoneTunnels>> {
        self.zones.lock().get(name).cloned()
    }

    /// Takes the call of a client of this ingress's own zone.
    pub fn start_call(&self, zone: &str, client: TcpStream) {
        let port = client.local_addr();
        let client = CallEnd::plain(client);
        let (Some(zone), Ok(port)) = (self.zone(zone), port) else {
            return;
        };
        let Some(CallPermits { call, waiting }) = self.context.admit_call(&zone.name) else {
            return zone.note_full();
        };

        let context = self.context.clone();
        self.context.spawn(&zone.removed.clone(), async move {
            let _call = call;
            let claim = Box::pin(claim_tunnel(&zone, &context.limits));
            let claimed = context.retired.run_until_cancelled(claim).await;
            drop(waiting);

            match claimed {
                Some(Some(claimed)) => claimed.carry(client).await,
                Some(None) => tracing::debug!(zone = %zone.name, "a call has found no tunnel"),
                // New tunnels arrive at the successor, which now listens at the same port.
                None => match Box::pin(connect_locally(port)).await {
                    Ok(successor) => carry(client, CallEnd::plain(successor)).await,
                    Err(error) => tracing::debug!(%error, "cannot pass a call to the successor"),
                },
            }
        });
    }

    /// Serves a connection whose peer has proven that it has a key.
    fn serve(self: &Arc<Self>, greeting: Greeting) {
        let Greeting {
            mut tunnel,
            key,
            zone: name,
            target,
            round_trip,
        } = greeting;
        let zone = self.zone(&name);
        let admitted = zone.and_then(|zone| Some((zone.admit(&key, &mut tunnel)?, zone)));
        let Some((revoked, zone)) = admitted else {
            tracing::info!(
                zone = name,
                key,
                "rejected a tunnel whose key is not listed for its zone"
            );
            return reject(tunnel, Rejection::UnknownKey);
        };
        tunnel.mark_authenticated();

        match target {
            Some(target) => self
                .context
                .spawn(&revoked, self.clone().relay(tunnel, zone, target)),
            None if self.context.retired.is_cancelled() => reject(tunnel, Rejection::Retired),
            None => {
                let retired = self.context.retired.clone();
                self.context.spawn(
                    &revoked,
                    idle::hold(tunnel, zone, key.into(), round_trip, retired),
                );
            }
        }
    }

    /// Joins the call of one closed zone to a tunnel of another. It counts for the caller's zone.
    async fn relay(self: Arc<Self>, mut caller: Tunnel, from: Arc<ZoneTunnels>, target: String) {
        let Some(target) = self.zone(&target).filter(|target| target.name != from.name) else {
            return reject(caller, Rejection::NoTunnel);
        };
        let holder = Holder::Tenant(from.name.clone());
        let (
            Ok(_relay),
            Ok(waiting_relay),
            Some(CallPermits {
                call: _call,
                waiting,
            }),
        ) = (
            self.relays.try_acquire(holder.clone()),
            self.waiting_relays.try_acquire(holder),
            self.context.admit_call(&from.name),
        )
        else {
            from.note_full();
            return reject(caller, Rejection::Full);
        };

        let claimed = tokio::select! {
            claimed = Box::pin(claim_tunnel(&target, &self.context.limits)) => claimed,
            () = target.removed.cancelled() => None,
            () = self.context.retired.cancelled() => return reject(caller, Rejection::Retired),
            // The caller sends nothing now, unless it closes because another ingress was faster.
            _ = caller.receive() => return,
        };
        drop((waiting, waiting_relay));

        let Some(claimed) = claimed else {
            return reject(caller, Rejection::NoTunnel);
        };
        if caller.send(&Message::Accept).is_ok() {
            claimed.carry(CallEnd::tunnel(caller)).await;
        }
    }
}

fn reject(mut tunnel: Tunnel, rejection: Rejection) {
    tunnel.send(&Message::Reject(rejection)).ok();
}
