//! One simulated proxy: a task with a connection and an ADS stream on it, which comes back as Envoy
//! does, or in the installed mesh as `ikada-dp` does.

use crate::{
    ads::{Client, Expected, Outcome, Response},
    changes::Pendings,
    installed::{calls, sidecar::Sidecar, stock_envoy},
    messages::{Messages, Received, Skips, framed},
    names::{TYPES, Type},
    node::{Launcher, node},
    scenario::{ClientKind, Installed, Variant},
    topology::Topology,
    transport::{Channel, DialHistory, Group, Http2, Shared, Transport},
    wire,
};
use anyhow::{Result, anyhow, bail};
use bytes::Bytes;
use ikada_first_use::catalogue::{self, Table};
use ikada_net::backoff::Backoff;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    future::poll_fn,
    net::SocketAddr,
    pin::Pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering},
    },
    task::Poll,
    time::{Duration, Instant},
};
use tokio::sync::{Notify, Semaphore, SemaphorePermit};

/// The generator of a [`ClientKind::OldSidecar`]. No node has it.
const OTHER_GENERATOR: &str = "other+simulated";
/// Envoy's pause before a stream is opened again: random, up to this, doubled each time.
const BASE_BACKOFF: Duration = Duration::from_millis(500);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// The longest time for TCP and the handshakes outside the installed mesh.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// Envoy's initial fetch timeout: how long clusters wait for endpoints.
const WARMING: Duration = Duration::from_secs(15);

/// The reasons for lost streams that are counted, and those that are shown.
const MAX_REASONS: usize = 1000;
const SHOWN_REASONS: usize = 8;

/// What all proxies share.
pub struct FleetState {
    /// Where to.
    pub transports: Vec<Transport>,
    /// Who is who.
    pub topology: Topology,
    /// How they speak.
    pub variant: Variant,
    /// See [`crate::scenario::Scenario::warming`].
    pub warming: bool,
    /// The instances of each service that take part.
    pub instances: AtomicUsize,
    /// Whether proxies need secrets.
    pub mtls: bool,
    /// See [`crate::scenario::Scenario::proxies_per_connection`].
    pub per_connection: usize,
    /// The sidecars that share a connection, if any do.
    pub groups: Vec<tokio::sync::Mutex<Group>>,
    /// Tokens: one for all, one for each service, or none.
    pub tokens: Vec<String>,
    /// Counters.
    pub counters: Counters,
    /// A proxy was configured.
    pub configured: Notify,
    /// See [`crate::scenario::Scenario::installed`].
    pub installed: Option<Installed>,
    /// A proxy of the installed mesh holds a permit from its start until it is configured.
    pub starting: Semaphore,
    /// The generator in the first manifest that any proxy has got.
    pub node_generator: OnceLock<String>,
    /// See [`crate::scenario::Step::BackgroundChurn`].
    pub has_churn: AtomicBool,
    /// The churn of the installed mesh pauses while this is locked.
    pub churn_pause: tokio::sync::Mutex<()>,
    /// A step has made the next change of that churn.
    pub skips_churn: AtomicBool,
    /// The number of the next instance without a sidecar.
    pub extras: AtomicUsize,
}

impl FleetState {
    /// A number that no instance had.
    pub(crate) fn next_extra(&self) -> usize {
        self.extras.fetch_add(1, Ordering::Relaxed)
    }

    /// What a proxy says of itself in its first request.
    fn node(&self, proxy: usize) -> Vec<u8> {
        let topology = &self.topology;
        let launcher = match self.installed {
            Some(_) => Launcher::Installed,
            None if topology.is_on_first_use(proxy) => Launcher::OnFirstUse,
            None => Launcher::Stock,
        };
        let registers = self
            .installed
            .as_ref()
            .is_none_or(|installed| installed.register);
        let dataplane = registers.then(|| topology.dataplane(proxy).to_string());
        let service = Topology::service_name(topology.service_of(proxy));
        node(
            topology.mesh(),
            &topology.name(proxy),
            &service,
            dataplane.as_deref(),
            launcher,
        )
    }

    /// Only the proxies of the installed mesh have one.
    fn client_kind(&self, proxy: usize) -> Option<ClientKind> {
        Some(self.installed.as_ref()?.client_kind(proxy))
    }

    /// The `ikada-dp` of a proxy that starts in the installed mesh.
    fn new_sidecar(&self, proxy: usize) -> Option<Sidecar<'_>> {
        let installed = self.installed.as_ref()?;
        let generator = match self.node_generator.get() {
            _ if installed.client_kind(proxy) == ClientKind::OldSidecar => OTHER_GENERATOR,
            Some(generator) if installed.adopt_generator => generator.as_str(),
            _ => installed.generator.as_str(),
        };

        let service = self.topology.service_of(proxy);
        Some(Sidecar::new(&self.topology, service, generator))
    }

    /// The way to the zone of a sidecar.
    fn transport(&self, sidecar: usize) -> &Transport {
        &self.transports[sidecar / self.topology.services() % self.transports.len()]
    }

    /// Opens the connection with this number for a sidecar.
    async fn connect(
        &self,
        sidecar: usize,
        number: usize,
        history: &mut DialHistory,
    ) -> Result<Http2> {
        let transport = self.transport(sidecar);
        if self.installed.is_none() {
            let attempt = history.next_attempt();
            return transport.connect(number, attempt, CONNECT_TIMEOUT).await;
        }

        let dialer = calls::SidecarDialer {
            transport,
            counters: &self.counters,
            number,
        };
        Ok(*history.reconnect.search(&dialer).await)
    }

    /// What a proxy must have.
    fn expected(&self, proxy: usize) -> Expected {
        let reach = if self.topology.is_on_first_use(proxy) {
            self.topology.services()
        } else {
            self.topology.reach()
        };
        Expected {
            reach,
            instances: self.instances.load(Ordering::Acquire) / self.transports.len(),
            mtls: self.mtls,
        }
    }

    fn token(&self, proxy: usize) -> Option<&str> {
        let n = self.tokens.len();
        self.tokens
            .get(self.topology.service_of(proxy) % n.max(1))
            .map(String::as_str)
    }
}

/// What happened so far.
#[derive(Debug, Default)]
pub struct Counters {
    /// Streams that are open.
    pub streams: AtomicUsize,
    /// Proxies that are configured since they last connected.
    pub configured: AtomicUsize,
    /// Proxies that have had a response at some time.
    pub answered: AtomicUsize,
    /// Bytes of responses.
    pub bytes: AtomicU64,
    /// Responses.
    pub responses: AtomicU64,
    /// Resources in them.
    pub resources: AtomicU64,
    /// Responses that were rejected.
    pub nacks: AtomicU64,
    /// Clusters that got no endpoints in time.
    pub cold: AtomicU64,
    /// Streams that ended although they should not have.
    pub lost: AtomicU64,
    /// How often each reason has occurred.
    reasons: Mutex<BTreeMap<String, usize>>,
    /// Those of them that had been open, by node.
    pub lost_by_node: Mutex<BTreeMap<SocketAddr, usize>>,
    /// Those of the open ones whose proxies were configured.
    pub lost_configured: Mutex<BTreeMap<SocketAddr, usize>>,
    /// Pings whose answer came later than `ikada-dp` waits.
    pub late_pings: AtomicU64,
    /// Instances that have come or gone in the background.
    pub churned: AtomicU64,
    /// Writes of such instances that have failed.
    pub failed_writes: AtomicU64,
}

impl Counters {
    pub(crate) fn note_loss(&self, reason: String) {
        self.lost.fetch_add(1, Ordering::Relaxed);

        let mut reasons = self.reasons.lock();
        if reasons.len() < MAX_REASONS || reasons.contains_key(&reason) {
            *reasons.entry(reason).or_default() += 1;
        }
    }
}

/// What the proxy is told.
#[derive(Debug, Default)]
pub struct Proxy {
    /// It should be connected.
    pub wanted: AtomicBool,
    /// It keeps what it has when it connects again.
    pub resume: AtomicBool,
    /// It needs a permit of [`FleetState::starting`], until it is configured.
    pub is_paced: AtomicBool,
    /// Its next dial is like its very first.
    pub forgets_dials: AtomicBool,
    /// It does not read from its connection.
    pub paused: AtomicBool,
    /// It rejects one cluster of each response.
    pub rejects: AtomicBool,
    /// Responses that it rejected.
    pub rejected: AtomicU32,
    /// It has had a response at some time.
    pub answered: AtomicBool,
    /// It holds a catalogue.
    pub has_catalogue: AtomicBool,
    /// It is configured.
    pub configured: AtomicBool,
    /// The node of its latest stream.
    pub node: Mutex<Option<SocketAddr>>,
    /// When it was configured, the last time.
    pub configured_at: Mutex<Option<Instant>>,
    /// When it last acknowledged something, or its stream opened.
    pub acknowledged_at: Mutex<Option<Instant>>,
    /// Changes it has to see.
    pub pendings: Pendings,
    /// Something here changed.
    pub wake: Notify,
}

impl Proxy {
    pub(crate) fn set(&self, shared: &FleetState, configured: bool) {
        if self.configured.swap(configured, Ordering::AcqRel) == configured {
            return;
        }
        if configured {
            *self.configured_at.lock() = Some(Instant::now());
            shared.counters.configured.fetch_add(1, Ordering::AcqRel);
            shared.configured.notify_one();
        } else {
            shared.counters.configured.fetch_sub(1, Ordering::AcqRel);
        }
    }
}

/// What the task of a proxy keeps from one stream to the next.
struct Task<'a> {
    shared: &'a FleetState,
    proxy: &'a Proxy,
    n: usize,
    client: Client,
    /// Only the installed mesh has it.
    sidecar: Option<Sidecar<'a>>,
    starting: Option<SemaphorePermit<'a>>,
    history: DialHistory,
    /// The connection that a stock Envoy keeps between its streams.
    kept: Option<Shared>,
}

/// Runs proxy `n` for ever.
pub async fn run(shared: Arc<FleetState>, proxy: Arc<Proxy>, n: usize) {
    let mut task = Task {
        shared: &shared,
        proxy: &proxy,
        n,
        client: Client::new(shared.variant, shared.warming),
        sidecar: shared.new_sidecar(n),
        starting: None,
        history: DialHistory::default(),
        kept: None,
    };
    let mut backoff = Backoff::new(BASE_BACKOFF, MAX_BACKOFF).with_jitter(0.0..=1.0);
    loop {
        while !proxy.wanted.load(Ordering::Acquire) {
            task.kept = None;
            proxy.wake.notified().await;
        }
        if proxy.forgets_dials.swap(false, Ordering::AcqRel) {
            task.history = DialHistory::default();
            backoff.reset();
        }

        let ended = task.session().await;
        task.starting = None;
        let was_configured = proxy.configured.load(Ordering::Acquire);
        proxy.set(&shared, false);
        if was_configured {
            task.reset_dial_backoff();
        }
        if !proxy.wanted.load(Ordering::Acquire) {
            backoff.reset();
            continue;
        }
        if let Err(e) = ended {
            shared.counters.note_loss(format!("{e:#}"));
        }
        // Envoy keeps what it has when it loses its connection, however many attempts fail.
        proxy.resume.fetch_or(
            shared.variant == Variant::Delta && was_configured,
            Ordering::AcqRel,
        );
        if was_configured {
            backoff.reset();
        }
        // The search for a node has its own backoff, but a shared connection may still be open.
        if task.sidecar.is_some() && !task.is_stock_envoy() && task.group().is_none() {
            continue;
        }
        tokio::select! {
            () = backoff.wait() => {}
            () = proxy.wake.notified() => {}
        }
    }
}

/// Counts an open stream, and its loss if it ends while its proxy is wanted.
struct Open<'a> {
    counters: &'a Counters,
    proxy: &'a Proxy,
    node: SocketAddr,
}

impl<'a> Open<'a> {
    fn new(counters: &'a Counters, proxy: &'a Proxy, node: SocketAddr) -> Self {
        counters.streams.fetch_add(1, Ordering::Relaxed);
        *proxy.node.lock() = Some(node);
        Open {
            counters,
            proxy,
            node,
        }
    }
}

impl Drop for Open<'_> {
    fn drop(&mut self) {
        let counters = self.counters;
        if self.proxy.wanted.load(Ordering::Acquire) {
            *counters.lost_by_node.lock().entry(self.node).or_default() += 1;
            if self.proxy.configured.load(Ordering::Acquire) {
                *counters
                    .lost_configured
                    .lock()
                    .entry(self.node)
                    .or_default() += 1;
            }
        }
        counters.streams.fetch_sub(1, Ordering::Relaxed);
    }
}

async fn unwanted(proxy: &Proxy) {
    while proxy.wanted.load(Ordering::Acquire) {
        proxy.wake.notified().await;
    }
}

type Requests = h2::SendStream<Bytes>;

fn send_all(requests: &mut Requests, messages: impl IntoIterator<Item = Vec<u8>>) -> Result<()> {
    for message in messages {
        requests.send_data(framed(&message), false)?;
    }
    Ok(())
}

impl<'a> Task<'a> {
    /// The proxies with which this one shares its connection.
    fn group(&self) -> Option<&'a tokio::sync::Mutex<Group>> {
        if self.shared.topology.is_on_first_use(self.n) {
            return None;
        }
        self.shared.groups.get(self.n / self.shared.per_connection)
    }

    fn is_stock_envoy(&self) -> bool {
        self.shared.client_kind(self.n) == Some(ClientKind::StockEnvoy)
    }

    fn reset_dial_backoff(&mut self) {
        self.history.reconnect.reset();
        // A group that is locked is dialling already.
        if let Some(mut group) = self.group().and_then(|group| group.try_lock().ok()) {
            group.history.reconnect.reset();
        }
    }

    /// One stream. Ends without an error only when the proxy is not wanted any more.
    async fn session(&mut self) -> Result<()> {
        let shared = self.shared;
        if self.sidecar.is_some() && self.proxy.is_paced.load(Ordering::Acquire) {
            self.starting = tokio::select! {
                permit = shared.starting.acquire() => Some(permit?),
                () = unwanted(self.proxy) => return Ok(()),
            };
        }
        if self.is_stock_envoy() {
            return Box::pin(self.kept_connection()).await;
        }
        if let Some(group) = self.group() {
            let n = self.n;
            let open = async move {
                let mut group = group.lock().await;
                if let Some(connection) = group.connection() {
                    return anyhow::Ok(connection);
                }
                let opened = shared
                    .connect(n, n / shared.per_connection, &mut group.history)
                    .await?;
                Ok(group.share(opened))
            };
            let connection = tokio::select! {
                opened = Box::pin(open) => opened?,
                () = unwanted(self.proxy) => return Ok(()),
            };
            return self.use_channel(&connection.channel).await;
        }
        Box::pin(self.own_connection()).await
    }

    /// A stream of a stock Envoy, which makes no other calls.
    async fn kept_connection(&mut self) -> Result<()> {
        let proxy = self.proxy;
        let transport = self.shared.transport(self.n);
        let connection = match self.kept.take().filter(Shared::is_open) {
            Some(kept) => kept,
            None => tokio::select! {
                opened = Box::pin(stock_envoy::connect(transport, self.n, &mut self.history)) => {
                    opened?
                }
                () = unwanted(proxy) => return Ok(()),
            },
        };

        let ended = self.stream(&connection.channel).await;
        self.kept = ended.is_err().then_some(connection);
        ended
    }

    async fn own_connection(&mut self) -> Result<()> {
        let proxy = self.proxy;
        let (channel, mut connection) = tokio::select! {
            opened = Box::pin(self.shared.connect(self.n, self.n, &mut self.history)) => opened?,
            () = unwanted(proxy) => return Ok(()),
        };
        // Connection and stream are driven by one task; a paused proxy does not even read from its
        // socket.
        let driven = poll_fn(|cx| {
            if proxy.paused.load(Ordering::Acquire) {
                Poll::Pending
            } else {
                Pin::new(&mut connection).poll(cx)
            }
        });
        tokio::select! {
            ended = driven => match ended {
                Ok(()) => Err(anyhow!("the connection was closed")),
                Err(error) => Err(error.into()),
            },
            ended = self.use_channel(&channel) => ended,
        }
    }

    async fn use_channel(&mut self, channel: &Channel) -> Result<()> {
        if self.sidecar.is_none() {
            return self.stream(channel).await;
        }
        let shared = self.shared;
        let authority = shared.transport(self.n).authority();
        tokio::select! {
            never = calls::check_in(channel, authority, shared.token(self.n)) => match never {},
            error = calls::poll(channel, authority, self.proxy, &shared.counters) => Err(error),
            ended = self.stream(channel) => ended,
        }
    }

    /// Opens the stream, and sends its first requests.
    async fn open(&mut self, channel: &Channel) -> Result<(h2::client::ResponseFuture, Requests)> {
        let mut send = channel.send.clone().ready().await?;
        let method = match self.shared.variant {
            Variant::Delta => "DeltaAggregatedResources",
            Variant::Sotw => "StreamAggregatedResources",
        };
        let uri = format!(
            "https://{}/envoy.service.discovery.v3.AggregatedDiscoveryService/{method}",
            self.shared.transport(self.n).authority()
        );
        let mut request = http::Request::post(uri)
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .header("user-agent", "ikada-loadgen");
        if let Some(token) = self.shared.token(self.n) {
            request = request.header("authorization", token);
        }
        let (response, mut requests) = send.send_request(request.body(())?, false)?;
        let resume = self.proxy.resume.load(Ordering::Acquire);
        let mut messages = self.client.start(&self.shared.node(self.n), resume);
        if !resume {
            self.sidecar = self.shared.new_sidecar(self.n);
        }
        if let Some(sidecar) = &mut self.sidecar
            && let Some(first) = messages.first_mut()
        {
            sidecar.start(&self.client, first);
        }
        send_all(&mut requests, messages)?;
        Ok((response, requests))
    }

    async fn stream(&mut self, channel: &Channel) -> Result<()> {
        let proxy = self.proxy;
        let (response, mut requests) = self.open(channel).await?;
        let response = tokio::select! {
            response = response => response?,
            () = unwanted(proxy) => return Ok(()),
        };
        if !response.status().is_success() {
            bail!("HTTP status {}", response.status());
        }
        grpc_status(response.headers())?;
        let _open = Open::new(&self.shared.counters, proxy, channel.node);
        *proxy.acknowledged_at.lock() = Some(Instant::now());
        if proxy.resume.load(Ordering::Acquire) {
            // The versions in its first requests acknowledge what it had received when it lost its
            // stream. That is not sent again.
            proxy.pendings.acknowledge(&TYPES, self.n);
        }
        let mut gets_pages = false;
        if let Some(sidecar) = &mut self.sidecar {
            send_all(
                &mut requests,
                sidecar.on_headers(&self.client, response.headers()),
            )?;
            gets_pages = response.headers().contains_key(catalogue::HEADER);
        }
        self.note_configured(&mut requests)?;
        let skips: Skips<'_> =
            &|name| Table::of_page(name).is_some() && !proxy.pendings.awaits_page(name);
        self.follow(response.into_body(), requests, gets_pages.then_some(skips))
            .await
    }

    /// Answers the responses of an open stream.
    async fn follow(
        &mut self,
        mut body: h2::RecvStream,
        mut requests: Requests,
        skips: Option<Skips<'_>>,
    ) -> Result<()> {
        let mut buffer = Messages::default();
        let mut cold_at: Option<tokio::time::Instant> = None;
        loop {
            let cold = async move {
                match cold_at {
                    Some(at) => tokio::time::sleep_until(at).await,
                    None => std::future::pending().await,
                }
            };
            let data = tokio::select! {
                data = body.data() => data,
                () = unwanted(self.proxy) => return Ok(()),
                () = cold => {
                    self.shared.counters.cold.fetch_add(1, Ordering::Relaxed);
                    let mut outcome = Outcome::default();
                    self.client.warm(&mut outcome);
                    cold_at = None;
                    self.finish(&mut requests, outcome)?;
                    continue;
                }
            };
            let Some(data) = data else {
                let trailers = body.trailers().await?;
                trailers.as_ref().map_or(Ok(()), grpc_status)?;
                bail!("the server ended the stream");
            };
            let data = data?;
            body.flow_control().release_capacity(data.len())?;
            buffer.push(data);
            while let Some(received) = buffer.next(skips)? {
                self.take(&received, &mut requests)?;
            }
            cold_at = self
                .client
                .is_warming()
                .then(|| cold_at.unwrap_or_else(|| tokio::time::Instant::now() + WARMING));
        }
    }

    /// Notes the changes that a response shows, and answers it.
    fn take(&mut self, received: &Received, requests: &mut Requests) -> Result<()> {
        let proxy = self.proxy;
        let counters = &self.shared.counters;
        let is_first = !proxy.answered.swap(true, Ordering::Relaxed);
        let resources = wire::all(&received.message, 2).count() as u64;
        counters
            .answered
            .fetch_add(usize::from(is_first), Ordering::Relaxed);
        counters
            .bytes
            .fetch_add(received.size as u64, Ordering::Relaxed);
        counters.responses.fetch_add(1, Ordering::Relaxed);
        counters.resources.fetch_add(resources, Ordering::Relaxed);
        let Some(response) = Response::read(self.shared.variant, &received.message)? else {
            return self.take_as_sidecar(&received.message, requests);
        };
        let outcome = if response.kind == Type::Cluster && proxy.rejects.load(Ordering::Acquire) {
            proxy.rejected.fetch_add(1, Ordering::AcqRel);
            counters.nacks.fetch_add(1, Ordering::Relaxed);
            self.client
                .reject(&response, "rejected by the load generator")
        } else {
            proxy.pendings.look(response.kind, response.resources());
            self.client.accept(&response)
        };
        self.finish(requests, outcome)
    }

    fn take_as_sidecar(&mut self, response: &[u8], requests: &mut Requests) -> Result<()> {
        let Some(sidecar) = &mut self.sidecar else {
            return Ok(());
        };
        let is_pinned = sidecar.is_pinned();
        let answers = sidecar.on_response(&mut self.client, response, |page| {
            self.proxy
                .pendings
                .acknowledge_page(page, is_pinned, self.n);
        })?;
        send_all(requests, answers)?;
        if let Some(generator) = sidecar.node_generator() {
            self.shared
                .node_generator
                .get_or_init(|| generator.to_owned());
        }
        self.proxy
            .has_catalogue
            .store(sidecar.has_catalogue(), Ordering::Relaxed);
        *self.proxy.acknowledged_at.lock() = Some(Instant::now());
        self.note_configured(requests)
    }

    fn finish(&mut self, requests: &mut Requests, outcome: Outcome) -> Result<()> {
        send_all(requests, outcome.requests)?;
        if outcome.acknowledged.is_empty() {
            return Ok(());
        }
        *self.proxy.acknowledged_at.lock() = Some(Instant::now());
        self.proxy
            .pendings
            .acknowledge(&outcome.acknowledged, self.n);
        self.note_configured(requests)
    }

    /// Counts a proxy that has got all that it needs. One on first use loads its services first.
    fn note_configured(&mut self, requests: &mut Requests) -> Result<()> {
        if self.proxy.configured.load(Ordering::Relaxed) {
            return Ok(());
        }
        let expected = match &self.sidecar {
            Some(sidecar) => sidecar.expected(),
            None => self.shared.expected(self.n),
        };
        if !self.client.is_configured(&expected) {
            return Ok(());
        }
        let topology = &self.shared.topology;
        if let Some(sidecar) = &mut self.sidecar {
            send_all(requests, sidecar.load(&self.client))?;
            if !sidecar.is_current() {
                return Ok(());
            }
        } else if topology.is_on_first_use(self.n) {
            let services =
                Vec::from_iter(topology.in_use().into_iter().map(Topology::service_name));
            send_all(requests, [self.client.report_loaded(&services)])?;
        }
        self.starting = None;
        self.proxy.is_paced.store(false, Ordering::Release);
        self.proxy.set(self.shared, true);
        Ok(())
    }
}

fn grpc_status(headers: &http::HeaderMap) -> Result<()> {
    let text = |k: &str| headers.get(k).and_then(|v| v.to_str().ok());
    match text("grpc-status") {
        None | Some("0") => Ok(()),
        Some(code) => bail!("gRPC status {code}: {}", text("grpc-message").unwrap_or("")),
    }
}

/// The most frequent reasons why streams were lost.
pub fn lost(counters: &Counters) -> Option<String> {
    let n = counters.lost.load(Ordering::Relaxed);
    let mut reasons = Vec::from_iter(counters.reasons.lock().clone());
    reasons.sort_by_key(|(_, count)| std::cmp::Reverse(*count));

    let shown = reasons
        .iter()
        .take(SHOWN_REASONS)
        .map(|(reason, count)| format!("{reason} ({count})"));
    (n > 0).then(|| {
        format!(
            "{n} streams were lost: {}",
            Vec::from_iter(shown).join(", ")
        )
    })
}
