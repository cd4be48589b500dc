//! What all parts of a tunnel process share, and its limits.

use crate::identity::Identity;
use ikada_model::tunnel::MAX_CLOSED_ZONES;
use ikada_net::proxy::Proxies;
use ikada_shares::{Holder, Permit, Pool};
use std::{sync::Arc, time::Duration};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// A link is up for this long after a tunnel of it has answered.
pub(crate) const PROOF_LIFE: Duration = Duration::from_secs(5);
/// How often one idle tunnel of each link is pinged.
pub(crate) const PING_INTERVAL: Duration = Duration::from_secs(1);
/// How often the others are. It is below the idle timeouts of NATs and proxies.
pub(crate) const RARE_PING_INTERVAL: Duration = Duration::from_secs(15);
/// The idle tunnels that a link keeps without demand.
pub(crate) const MIN_IDLE: usize = 3;
/// The most that it keeps while calls have to wait.
pub(crate) const MAX_IDLE: usize = 64;

const MAX_HANDSHAKES: usize = 1024;
const MAX_CALLS: usize = 50_000;
const MAX_SPARE_TUNNELS: usize = 8192;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// The connections that have not proven their zone yet.
    pub handshakes: usize,
    /// The calls of all zones, whether they wait or are open.
    pub calls: usize,
    /// The idle tunnels of all links, beyond the few that each can always have.
    pub spare_tunnels: usize,
    /// The calls to one zone that wait for a tunnel.
    pub waiting_calls: usize,
    /// How long a call waits for a tunnel. Clients give up after 5 s.
    pub call_wait: Duration,
    /// Calls wait for an ingress for this long after it was heard, or has entered the plan.
    pub expectation: Duration,
}

impl Limits {
    /// Divides the descriptors that the process may have. A call takes two.
    pub fn for_open_files(open_files: usize) -> Limits {
        let handshakes = MAX_HANDSHAKES.min(open_files / 64);
        let spare_tunnels = MAX_SPARE_TUNNELS.min(open_files / 64);
        let ports_and_idle = (MAX_CLOSED_ZONES * 32).min(open_files / 16);
        let remaining = open_files - handshakes - spare_tunnels - ports_and_idle;
        Limits {
            handshakes,
            calls: MAX_CALLS.min(remaining / 2),
            spare_tunnels,
            waiting_calls: 4096,
            call_wait: Duration::from_secs(4),
            expectation: Duration::from_secs(6),
        }
    }

    /// The calls that one zone may have.
    pub fn calls_of_zone(&self) -> usize {
        self.calls - self.calls / 4
    }

    /// The calls that one zone may have relayed. Their target's ingress cannot tell them from the
    /// calls of the open zone's own clients, so they must not fill its share.
    pub fn relays_of_zone(&self) -> usize {
        self.calls_of_zone() / 2
    }
}

pub(crate) struct Context {
    pub identity: Identity,
    pub limits: Limits,
    pub proxies: Arc<Proxies>,
    /// A process that has a successor ends with the last of these.
    pub tasks: TaskTracker,
    /// Ends every task.
    pub stopped: CancellationToken,
    /// A successor has taken over, or the process stops.
    pub retired: CancellationToken,
    calls: Pool,
    waiting_calls: Pool,
}

/// The room that a new call takes.
pub(crate) struct CallPermits {
    pub call: Permit,
    /// It is given back when the call has its tunnel.
    pub waiting: Permit,
}

impl Context {
    pub fn new(identity: Identity, limits: Limits, proxies: Arc<Proxies>) -> Arc<Context> {
        let stopped = CancellationToken::new();
        Arc::new(Context {
            identity,
            limits,
            proxies,
            tasks: TaskTracker::new(),
            retired: stopped.child_token(),
            stopped,
            calls: Pool::with_share(limits.calls, limits.calls_of_zone()),
            waiting_calls: Pool::per_tenant(limits.waiting_calls),
        })
    }

    /// Returns `None` if the zone has all the calls that it may have.
    pub fn admit_call(&self, zone: &Arc<str>) -> Option<CallPermits> {
        let holder = Holder::Tenant(zone.clone());
        let admitted = self.calls.try_acquire(holder.clone()).and_then(|call| {
            let waiting = self.waiting_calls.try_acquire(holder)?;
            Ok(CallPermits { call, waiting })
        });
        if admitted.is_err() {
            tracing::warn!(%zone, "rejected a call, because its zone has all that it may have");
        }
        admitted.ok()
    }

    /// Runs a task until it ends or `end` is cancelled.
    pub fn spawn(&self, end: &CancellationToken, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks
            .spawn(end.clone().run_until_cancelled_owned(Box::pin(task)));
    }
}
