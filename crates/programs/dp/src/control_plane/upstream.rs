//! Keeps one connection to the control plane, to a fit node if there is one.
//!
//! Only [`ControlPlaneLink::run`] dials, so all streams share its backoff, and a caller that
//! gives up ends no handshake. A connection that works is closed only when the next one does.

use super::{
    Nodes, ReceivedRevision, check_in, connection::NodeConnection, nodes::NodeAddress, token::Token,
};
use anyhow::{Context, bail, ensure};
use http::StatusCode;
use ikada_dp_common::logging::ThrottledWarning;
use ikada_net::reconnect::{Dialer, Offer, Reconnect, poll_interval};
use ikada_pki::tls::{Trust, client_config};
use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout},
};
use tokio_rustls::TlsConnector;

/// After its xDS stream has failed, a connection gets another if no new one works within this time.
const REUSE_DELAY: Duration = Duration::from_secs(10);
/// A connection that has lasted this long ends the backoff, even if it has brought nothing new.
const STABLE_AFTER: Duration = Duration::from_secs(15);
/// While no node is fit, every sidecar looks for one, and the nodes may be overloaded. So a search
/// pauses for this long before each round after its first dials.
const FIT_SEARCH_PAUSE: Duration = Duration::from_secs(20);
const QUICK_FIT_DIALS: usize = 4;
/// How long the proxy waits for its own node to recover after it has found a fit one.
const RECOVERY_DELAY: Duration = Duration::from_secs(1);
/// How long an unfit node may take to say that it has recovered, before the proxy leaves it.
const LAST_POLL_TIMEOUT: Duration = Duration::from_secs(2);

/// What the current connection can do for xDS. Envoy opens a second stream only after the first has
/// failed, so that one goes to the next node.
#[derive(Clone, Copy, Default, PartialEq)]
enum XdsUse {
    #[default]
    Unused,
    Used,
    Failed,
}

#[derive(Default)]
struct State {
    connection: Option<Arc<NodeConnection>>,
    xds: XdsUse,
    /// Why the current search has found no node so far.
    failure: Option<String>,
}

pub struct ControlPlaneLink {
    pub nodes: Nodes,
    pub token: Option<Token>,
    pub revision: Arc<ReceivedRevision>,
    /// Signals each new connection, and each notice of new keys.
    pub needs_check_in: Notify,
    /// Nothing is dialled before the first request.
    needed: Notify,
    state: watch::Sender<State>,
    /// The CA of the bootstrap configuration.
    ca_pem: String,
}

fn connector(ca_pem: &str) -> anyhow::Result<TlsConnector> {
    let mut tls =
        client_config(Trust::Bundle(ca_pem)).context("the control plane's CA cannot be used")?;
    tls.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(tls).into())
}

impl ControlPlaneLink {
    pub fn new(
        nodes: Nodes,
        token: Option<Token>,
        revision: Arc<ReceivedRevision>,
        ca_pem: &str,
    ) -> anyhow::Result<ControlPlaneLink> {
        connector(ca_pem)?;
        Ok(ControlPlaneLink {
            nodes,
            token,
            revision,
            needs_check_in: Notify::new(),
            needed: Notify::new(),
            state: watch::Sender::default(),
            ca_pem: ca_pem.to_owned(),
        })
    }

    /// Trusts the CAs that the nodes have now.
    pub fn tls(&self) -> anyhow::Result<TlsConnector> {
        connector(&self.nodes.cas.apply_to(&self.ca_pem))
    }

    pub fn current(&self) -> Option<Arc<NodeConnection>> {
        self.state.borrow().connection.clone()
    }

    /// Waits for a connection. During an outage it fails at once, with the reason.
    pub async fn connection(&self, is_for_xds: bool) -> anyhow::Result<Arc<NodeConnection>> {
        self.needed.notify_one();
        let mut changes = self.state.subscribe();
        loop {
            if let Some(connection) = self.current().filter(|current| !current.is_closed())
                && (!is_for_xds || self.claim_for_xds())
            {
                return Ok(connection);
            }
            if let Some(reasons) = self.state.borrow().failure.clone() {
                bail!(reasons);
            }
            changes.changed().await?;
        }
    }

    /// Returns false if the connection has had an xDS stream, and then asks for the next one.
    fn claim_for_xds(&self) -> bool {
        let before = self.state.borrow().xds;
        match before {
            XdsUse::Unused => self.state.send_modify(|state| state.xds = XdsUse::Used),
            XdsUse::Used => self.state.send_modify(|state| state.xds = XdsUse::Failed),
            XdsUse::Failed => {}
        }
        before == XdsUse::Unused
    }

    async fn wait_for(&self, condition: fn(&State) -> bool) {
        let _ = self.state.subscribe().wait_for(condition).await;
    }

    /// Waits for the end of an outage, if there is one.
    pub async fn until_reachable(&self) {
        self.wait_for(|state| state.failure.is_none()).await;
    }

    /// Connects and reconnects until dropped.
    pub async fn run(&self) {
        self.needed.notified().await;
        let mut reconnect = Reconnect::default();
        let mut current = reconnect.search(&Search::new(self, Goal::AnyNode)).await;
        let mut has_worked = true;

        loop {
            self.switch_to(&current);
            // A new stream on the same connection has no record of the keys either.
            current.keys.lock().answered = None;
            let since = Instant::now();
            let is_fit = watch::Sender::new(true);
            let fit_node = tokio::select! {
                () = current.closed() => None,
                () = self.wait_for(|state| state.xds == XdsUse::Failed) => None,
                never = self.poll_node(&current, &is_fit) => match never {},
                never = announce(&current, has_worked) => match never {},
                found = self.leave_when_unfit(&current, &is_fit, &mut reconnect) => Some(found),
            };

            has_worked =
                current.has_served.swap(false, Ordering::Relaxed) || since.elapsed() > STABLE_AFTER;
            if has_worked {
                reconnect.reset();
            }
            current = match fit_node {
                Some(connection) => connection,
                None => self.replace(current, &mut reconnect).await,
            };
        }
    }

    fn switch_to(&self, next: &Arc<NodeConnection>) {
        let previous = self.state.send_replace(State {
            connection: Some(next.clone()),
            ..State::default()
        });
        match previous.connection {
            Some(previous) if Arc::ptr_eq(&previous, next) => return,
            Some(previous) => previous.close(),
            None => {}
        }
        tracing::debug!(node = next.address.url(), "opened a connection to a node");
        self.needs_check_in.notify_one();
    }

    /// Returns a new connection, or the `old` one if only that works.
    async fn replace(
        &self,
        old: Arc<NodeConnection>,
        reconnect: &mut Reconnect,
    ) -> Arc<NodeConnection> {
        let stays_open = async {
            if timeout(REUSE_DELAY, old.closed()).await.is_ok() {
                old.close();
                std::future::pending::<()>().await;
            }
        };
        let search = Search::new(self, Goal::AnyNode);
        tokio::select! {
            found = reconnect.search(&search) => found,
            () = stays_open => old.clone(),
        }
    }

    /// Follows the node's verdict and its revision.
    async fn poll_node(&self, connection: &NodeConnection, is_fit: &watch::Sender<bool>) -> ! {
        loop {
            let received = timeout(poll_interval(), connection.policies_received.notified()).await;
            let has_served = connection.has_served.load(Ordering::Relaxed);
            let Some(state) = connection.poll().await else {
                continue;
            };

            is_fit.send_replace(state.is_fit);
            if connection.unanswered_keys().is_some() {
                self.needs_check_in.notify_one();
            }
            if has_served {
                self.revision.set(&connection.cluster, state.revision);
            }
            if received.is_ok()
                && let Err(e) = self.revision.save().await
            {
                tracing::debug!("cannot save the revision of the configuration: {e:#}");
            }
        }
    }

    /// Returns a connection to a fit node, once the `current` one is unfit and there is one.
    async fn leave_when_unfit(
        &self,
        current: &NodeConnection,
        is_fit: &watch::Sender<bool>,
        reconnect: &mut Reconnect,
    ) -> Arc<NodeConnection> {
        let mut verdicts = is_fit.subscribe();
        loop {
            let _ = verdicts.wait_for(|is_fit| !is_fit).await;
            tracing::info!(
                node = current.address.url(),
                "the node is unfit; looking for another"
            );
            reconnect.reset();

            let search = Search::new(self, Goal::FitNode);
            let recovers = async { verdicts.wait_for(|is_fit| *is_fit).await.is_ok() };
            let found = tokio::select! {
                found = reconnect.search(&search) => found,
                _ = recovers => continue,
            };

            // When a quorum returns, all nodes become fit at about the same time.
            sleep(RECOVERY_DELAY).await;
            match timeout(LAST_POLL_TIMEOUT, current.poll()).await {
                Ok(Some(state)) if state.is_fit => is_fit.send_replace(true),
                _ if found.is_closed() => continue,
                _ => return found,
            };
        }
    }
}

/// Logs a connection. After one that did not work, it must last first, because a node that rejects
/// every stream still accepts every connection.
async fn announce(connection: &NodeConnection, has_previous_worked: bool) -> ! {
    if !has_previous_worked {
        sleep(STABLE_AFTER).await;
    }
    let node = connection.address.url();
    tracing::info!(node, "connected to the control plane");
    std::future::pending().await
}

#[derive(Clone, Copy, PartialEq)]
enum Goal {
    AnyNode,
    /// The proxy has a node, and gives it up only for a better one.
    FitNode,
}

struct Search<'a> {
    upstream: &'a ControlPlaneLink,
    goal: Goal,
    dials: AtomicUsize,
    warning: ThrottledWarning,
}

impl<'a> Search<'a> {
    fn new(upstream: &'a ControlPlaneLink, goal: Goal) -> Self {
        Search {
            upstream,
            goal,
            dials: AtomicUsize::new(0),
            warning: ThrottledWarning::default(),
        }
    }
}

impl Dialer for Search<'_> {
    type Address = NodeAddress;
    type Connection = Arc<NodeConnection>;

    async fn resolve(&self, turn: usize) -> anyhow::Result<Vec<NodeAddress>> {
        if self.goal == Goal::AnyNode {
            return self.upstream.nodes.resolve(turn).await;
        }
        if self.dials.load(Ordering::Relaxed) >= QUICK_FIT_DIALS {
            sleep(FIT_SEARCH_PAUSE).await;
        }

        // A single address may be a load balancer.
        let mut addresses = self.upstream.nodes.resolve(turn).await?;
        if addresses.len() > 1
            && let Some(current) = self.upstream.current()
        {
            addresses.retain(|address| *address != current.address);
        }
        Ok(addresses)
    }

    async fn dial(&self, address: NodeAddress) -> anyhow::Result<Offer<Arc<NodeConnection>>> {
        let upstream = self.upstream;
        self.dials.fetch_add(1, Ordering::Relaxed);
        tracing::debug!(%address, "dialling the control plane");
        let tls = upstream.tls()?;
        let incarnations = &upstream.nodes.incarnations;
        let token = upstream.token.as_ref();
        let connection = NodeConnection::open(address, &tls, incarnations, token).await?;
        if let Some(pause) = connection.return_after {
            return Ok(Offer::Later(pause));
        }

        let revision = upstream.revision.of(&connection.cluster);
        if let Some(state) = connection.first_state
            && (!state.is_fit || state.revision < revision)
        {
            ensure!(self.goal == Goal::AnyNode, "the node is unfit or behind");
            ensure!(
                state.is_fit || state.revision >= revision || upstream.revision.may_go_back(),
                "the node is unfit, and has older policies than the proxy"
            );
            return Ok(Offer::Unfit {
                connection,
                revision: state.revision,
            });
        }

        // An open stream outlives its token, but a new one would be rejected.
        if self.goal == Goal::FitNode {
            let request = check_in::request(&Default::default())?;
            let status = connection
                .send(request, upstream.token.as_ref())
                .await?
                .status();
            ensure!(
                status != StatusCode::UNAUTHORIZED,
                "the node rejects the token"
            );
        }
        Ok(Offer::Fit(connection))
    }

    fn report(&self, reasons: String) {
        match self.goal {
            Goal::AnyNode => self
                .upstream
                .state
                .send_modify(|state| state.failure = Some(reasons)),
            Goal::FitNode => self.warning.log(format_args!(
                "no fit node answers, so the proxy stays with its own: {reasons}"
            )),
        }
    }
}

#[cfg(test)]
mod tests;
