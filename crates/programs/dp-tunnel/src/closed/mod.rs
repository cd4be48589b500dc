//! The closed side: it keeps idle tunnels at the open ingresses, and leads their calls to its own
//! Envoy.

mod dial;
mod link;
mod pool;
mod relay;

use crate::{
    carry::{CallEnd, carry},
    context::{CallPermits, Context},
    message::{Message, Rejection},
    transport::connect_locally,
    tunnel::Tunnel,
};
use dial::Route;
use ikada_model::tunnel::{MAX_OPEN_INGRESSES, TunnelLink, TunnelPlan};
use ikada_net::backoff::Backoff;
use ikada_shares::Pool;
use link::Link;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    sync::{Arc, atomic::AtomicUsize},
    time::Duration,
};
use tokio::{net::TcpStream, sync::watch};
use tokio_util::sync::CancellationToken;

/// The connections to open ingresses that the calls to one closed zone may be dialling.
const RELAY_DIALS: usize = 128;

/// Why the ingress offers no tunnels. Calls then go to the zone's other ingresses.
#[derive(Clone, Default)]
struct Withdrawal {
    is_draining: bool,
    envoy_error: Option<String>,
}

impl Withdrawal {
    fn reason(&self) -> Option<&str> {
        if self.is_draining {
            return Some("the ingress stops");
        }
        self.envoy_error.as_deref()
    }
}

#[derive(Default)]
struct Routes {
    envoy: Option<SocketAddr>,
    links: Vec<Arc<Link>>,
    /// The other closed zones. A token is cancelled when its zone leaves the plan.
    targets: BTreeMap<Arc<str>, CancellationToken>,
}

pub(crate) struct ClosedSide {
    context: Arc<Context>,
    routes: Mutex<Routes>,
    withdrawal: watch::Sender<Withdrawal>,
    relay_dials: Pool,
    /// Spreads relayed calls over the open ingresses.
    relay_turn: AtomicUsize,
}

impl ClosedSide {
    pub fn new(context: Arc<Context>) -> Arc<ClosedSide> {
        Arc::new(ClosedSide {
            context,
            routes: Mutex::default(),
            withdrawal: watch::Sender::default(),
            relay_dials: Pool::per_tenant(RELAY_DIALS),
            relay_turn: AtomicUsize::new(0),
        })
    }

    pub fn follow(self: &Arc<Self>, plan: &TunnelPlan) {
        let mut routes = self.routes.lock();
        routes.envoy = Some(plan.listener);
        self.follow_open_ingresses(&mut routes.links, plan);

        let is_gone = |zone: &str| !plan.is_closed || !plan.closed_zones.contains_key(zone);
        for (_, removed) in routes.targets.extract_if(.., |zone, _| is_gone(zone)) {
            removed.cancel();
        }
        if plan.is_closed {
            for zone in plan.closed_zones.keys() {
                let target = routes.targets.entry(zone.as_str().into());
                target.or_insert_with(|| self.context.stopped.child_token());
            }
        }
    }

    fn follow_open_ingresses(self: &Arc<Self>, links: &mut Vec<Arc<Link>>, plan: &TunnelPlan) {
        let count = if plan.is_closed {
            MAX_OPEN_INGRESSES
        } else {
            0
        };
        let mut former = std::mem::take(links);
        for ingress in plan.open_ingresses.iter().take(count) {
            if links.iter().any(|link| link.leads_to(ingress)) {
                continue;
            }
            if let Some(index) = former.iter().position(|link| link.leads_to(ingress)) {
                let link = former.swap_remove(index);
                link.set_route(Some(Route::new(&plan.zone, ingress)));
                links.push(link);
                continue;
            }

            match Link::new(&self.context, &plan.zone, ingress) {
                Ok(link) => {
                    self.context
                        .spawn(&link.revoked, pool::keep_filled(self.clone(), link.clone()));
                    links.push(link);
                }
                Err(error) => tracing::error!(%error, "cannot set up TLS for tunnels"),
            }
        }
        for link in former {
            if plan.is_closed && plan.is_withdrawn(&link.zone, &link.key) {
                link.set_route(None);
                links.push(link);
            } else {
                link.revoked.cancel();
            }
        }
    }

    pub fn drain(&self) {
        self.withdrawal.send_modify(|it| it.is_draining = true);
    }

    pub fn links(&self) -> Vec<TunnelLink> {
        let withdrawal = self.withdrawal.borrow().clone();
        let routes = self.routes.lock();
        routes
            .links
            .iter()
            .filter(|link| !link.is_withdrawn())
            .map(|link| link.report(withdrawal.reason()))
            .collect()
    }

    /// Answers the claim of a tunnel, and carries its call.
    fn start_call(self: &Arc<Self>, link: &Link, mut tunnel: Tunnel) {
        let Some(CallPermits { call, waiting }) = self.context.admit_call(&link.zone) else {
            link.note_full();
            tunnel.send(&Message::Reject(Rejection::Full)).ok();
            return;
        };

        let side = self.clone();
        self.context.spawn(&link.revoked, async move {
            let _call = call;
            let connected = Box::pin(side.connect_to_envoy()).await;
            drop(waiting);

            match connected.map(CallEnd::plain) {
                Ok(envoy) => {
                    if tunnel.send(&Message::Accept).is_ok() {
                        carry(CallEnd::tunnel(tunnel), envoy).await;
                    }
                }
                Err(error) => {
                    tunnel.send(&Message::Reject(Rejection::NotServing)).ok();
                    side.withdraw_until_envoy_serves(&error);
                }
            }
        });
    }

    /// This is the only address to which a tunnel ever leads.
    async fn connect_to_envoy(&self) -> io::Result<TcpStream> {
        let envoy = self.routes.lock().envoy;
        connect_locally(envoy.ok_or(io::ErrorKind::NotConnected)?).await
    }

    fn withdraw_until_envoy_serves(self: Arc<Self>, error: &io::Error) {
        let is_first = self.withdrawal.send_if_modified(|withdrawal| {
            let is_first = withdrawal.envoy_error.is_none();
            withdrawal.envoy_error = Some(format!("cannot connect to its Envoy: {error}"));
            is_first
        });
        if !is_first {
            return;
        }

        let context = self.context.clone();
        context.spawn(&context.retired, async move {
            let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(500));
            backoff.wait().await;
            while self.connect_to_envoy().await.is_err() {
                backoff.wait().await;
            }
            self.withdrawal.send_modify(|it| it.envoy_error = None);
        });
    }
}
