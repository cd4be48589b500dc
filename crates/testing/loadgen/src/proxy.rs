//! One simulated proxy: a task with a connection and an ADS stream on it, which comes back as Envoy
//! does.

use crate::{
    ads::{Client, Expected, Outcome, Response},
    changes::Pendings,
    names::{TYPES, Type},
    node::node,
    scenario::Variant,
    topology::Topology,
    transport::{Group, Transport},
};
use anyhow::{Result, anyhow, bail};
use bytes::{BufMut, Bytes, BytesMut};
use ikada_net::backoff::Backoff;
use parking_lot::Mutex;
use std::{
    future::poll_fn,
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering},
    },
    task::Poll,
    time::{Duration, Instant},
};
use tokio::sync::Notify;

/// Envoy's pause before a stream is opened again: random, up to this, doubled each time.
const BASE_BACKOFF: Duration = Duration::from_millis(500);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// Envoy's initial fetch timeout: how long clusters wait for endpoints.
const WARMING: Duration = Duration::from_secs(15);
/// Largest response.
const MAX_MESSAGE: usize = 256 << 20;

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
}

impl FleetState {
    /// The way to the zone of a sidecar.
    fn transport(&self, sidecar: usize) -> &Transport {
        &self.transports[sidecar / self.topology.services() % self.transports.len()]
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
    /// Responses of each type.
    pub responses: [AtomicU64; TYPES.len()],
    /// Resources in them.
    pub resources: AtomicU64,
    /// Responses that were rejected.
    pub nacks: AtomicU64,
    /// Clusters that got no endpoints in time.
    pub cold: AtomicU64,
    /// Streams that ended although they should not have.
    pub lost: AtomicU64,
    /// Why, the last time.
    pub reason: Mutex<String>,
}

/// What the proxy is told.
#[derive(Debug, Default)]
pub struct Proxy {
    /// It should be connected.
    pub wanted: AtomicBool,
    /// It keeps what it has when it connects again.
    pub resume: AtomicBool,
    /// It does not read from its connection.
    pub paused: AtomicBool,
    /// It rejects one cluster of each response.
    pub rejects: AtomicBool,
    /// Responses that it rejected.
    pub rejected: AtomicU32,
    /// It has had a response at some time.
    pub answered: AtomicBool,
    /// It is configured.
    pub configured: AtomicBool,
    /// When it was, the last time.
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

/// Runs proxy `n` for ever.
pub async fn run(shared: Arc<FleetState>, proxy: Arc<Proxy>, n: usize) {
    let mut client = Client::new(shared.variant, shared.warming);
    let mut backoff = Backoff::new(BASE_BACKOFF, MAX_BACKOFF).with_jitter(0.0..=1.0);
    for attempt in 0.. {
        while !proxy.wanted.load(Ordering::Acquire) {
            proxy.wake.notified().await;
        }
        let ended = session(&shared, &proxy, n, attempt, &mut client).await;
        let was_configured = proxy.configured.load(Ordering::Acquire);
        proxy.set(&shared, false);
        if !proxy.wanted.load(Ordering::Acquire) {
            backoff.reset();
            continue;
        }
        if let Err(e) = ended {
            shared.counters.lost.fetch_add(1, Ordering::Relaxed);
            *shared.counters.reason.lock() = format!("{e:#}");
        }
        // Envoy keeps what it has when it loses its connection.
        proxy.resume.store(
            shared.variant == Variant::Delta && was_configured,
            Ordering::Release,
        );
        if was_configured {
            backoff.reset();
        }
        tokio::select! {
            () = backoff.wait() => {}
            () = proxy.wake.notified() => {}
        }
    }
}

struct Open<'a>(&'a Counters);

impl<'a> Open<'a> {
    fn new(counters: &'a Counters) -> Self {
        counters.streams.fetch_add(1, Ordering::Relaxed);
        Open(counters)
    }
}

impl Drop for Open<'_> {
    fn drop(&mut self) {
        self.0.streams.fetch_sub(1, Ordering::Relaxed);
    }
}

/// One stream. Ends without an error only when the proxy is not wanted any more.
async fn session(
    shared: &FleetState,
    proxy: &Proxy,
    n: usize,
    attempt: usize,
    client: &mut Client,
) -> Result<()> {
    let number = n / shared.per_connection;
    if let Some(group) = shared
        .groups
        .get(number)
        .filter(|_| !shared.topology.is_on_first_use(n))
    {
        let connection = tokio::select! {
            opened = Box::pin(shared.transport(n).share(number, group)) => opened?,
            () = unwanted(proxy) => return Ok(()),
        };
        return stream(shared, proxy, n, client, connection.send.clone()).await;
    }
    Box::pin(own_connection(shared, proxy, n, attempt, client)).await
}

async fn own_connection(
    shared: &FleetState,
    proxy: &Proxy,
    n: usize,
    attempt: usize,
    client: &mut Client,
) -> Result<()> {
    let (send, mut connection) = tokio::select! {
        opened = shared.transport(n).connect(n, attempt) => opened?,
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
        ended = stream(shared, proxy, n, client, send) => ended,
    }
}

async fn unwanted(proxy: &Proxy) {
    while proxy.wanted.load(Ordering::Acquire) {
        proxy.wake.notified().await;
    }
}

/// A gRPC message in its frame.
fn framed(message: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(5 + message.len());
    out.put_u8(0);
    out.put_u32(u32::try_from(message.len()).unwrap_or(u32::MAX));
    out.put_slice(message);
    out.freeze()
}

async fn stream(
    shared: &FleetState,
    proxy: &Proxy,
    n: usize,
    client: &mut Client,
    send: h2::client::SendRequest<Bytes>,
) -> Result<()> {
    let method = match shared.variant {
        Variant::Delta => "DeltaAggregatedResources",
        Variant::Sotw => "StreamAggregatedResources",
    };
    let uri = format!(
        "https://{}/envoy.service.discovery.v3.AggregatedDiscoveryService/{method}",
        shared.transport(n).authority()
    );
    let mut request = http::Request::post(uri)
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .header("user-agent", "ikada-loadgen");
    if let Some(token) = shared.token(n) {
        request = request.header("authorization", token);
    }
    let mut send = send.ready().await?;
    let (response, mut requests) = send.send_request(request.body(())?, false)?;
    {
        let t = &shared.topology;
        let service = Topology::service_name(t.service_of(n));
        let node = node(
            t.mesh(),
            &t.name(n),
            &service,
            &t.dataplane(n).to_string(),
            t.is_on_first_use(n),
        );
        for message in client.start(&node, proxy.resume.load(Ordering::Acquire)) {
            requests.send_data(framed(&message), false)?;
        }
    }
    let mut response = pin!(response);
    let response = tokio::select! {
        r = &mut response => r?,
        () = unwanted(proxy) => return Ok(()),
    };
    if !response.status().is_success() {
        bail!("HTTP status {}", response.status());
    }
    grpc_status(response.headers())?;
    let _open = Open::new(&shared.counters);
    *proxy.acknowledged_at.lock() = Some(Instant::now());
    if proxy.resume.load(Ordering::Acquire) {
        // The versions in its first requests acknowledge what it had received when it lost its
        // stream. That is not sent again.
        proxy.pendings.acknowledge(&TYPES, n);
    }
    note_configured(shared, proxy, n, client, &mut requests)?;
    let mut body = response.into_body();
    let mut buffer = Messages::default();
    let mut cold_at: Option<tokio::time::Instant> = None;
    loop {
        let data = tokio::select! {
            data = body.data() => data,
            () = proxy.wake.notified() => {
                if !proxy.wanted.load(Ordering::Acquire) {
                    return Ok(());
                }
                continue;
            }
            () = async {
                tokio::time::sleep_until(cold_at.unwrap_or_else(tokio::time::Instant::now)).await
            }, if cold_at.is_some() => {
                shared.counters.cold.fetch_add(1, Ordering::Relaxed);
                let mut outcome = Outcome::default();
                client.warm(&mut outcome);
                cold_at = None;
                finish(shared, proxy, n, client, &mut requests, outcome)?;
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
        buffer.push(data)?;
        while let Some(message) = buffer.next()? {
            let outcome = take(shared, proxy, client, &message)?;
            finish(shared, proxy, n, client, &mut requests, outcome)?;
        }
        cold_at = client
            .is_warming()
            .then(|| cold_at.unwrap_or_else(|| tokio::time::Instant::now() + WARMING));
    }
}

/// Notes the changes that a response shows, and returns what is to be sent for it.
fn take(
    shared: &FleetState,
    proxy: &Proxy,
    client: &mut Client,
    message: &[u8],
) -> Result<Outcome> {
    let c = &shared.counters;
    c.answered.fetch_add(
        usize::from(!proxy.answered.swap(true, Ordering::Relaxed)),
        Ordering::Relaxed,
    );
    c.bytes.fetch_add(message.len() as u64, Ordering::Relaxed);
    let Some(response) = Response::read(shared.variant, message)? else {
        return Ok(Outcome::default());
    };
    c.responses[response.kind as usize].fetch_add(1, Ordering::Relaxed);
    c.resources
        .fetch_add(response.resources().count() as u64, Ordering::Relaxed);
    if response.kind == Type::Cluster && proxy.rejects.load(Ordering::Acquire) {
        proxy.rejected.fetch_add(1, Ordering::AcqRel);
        c.nacks.fetch_add(1, Ordering::Relaxed);
        return Ok(client.reject(&response, "rejected by the load generator"));
    }
    proxy.pendings.look(response.kind, response.resources());
    Ok(client.accept(&response))
}

fn finish(
    shared: &FleetState,
    proxy: &Proxy,
    n: usize,
    client: &Client,
    requests: &mut h2::SendStream<Bytes>,
    outcome: Outcome,
) -> Result<()> {
    for message in &outcome.requests {
        requests.send_data(framed(message), false)?;
    }
    if outcome.acknowledged.is_empty() {
        return Ok(());
    }
    *proxy.acknowledged_at.lock() = Some(Instant::now());
    proxy.pendings.acknowledge(&outcome.acknowledged, n);
    note_configured(shared, proxy, n, client, requests)
}

/// Counts a proxy that has got all that it needs. One on first use then loads its services.
fn note_configured(
    shared: &FleetState,
    proxy: &Proxy,
    n: usize,
    client: &Client,
    requests: &mut h2::SendStream<Bytes>,
) -> Result<()> {
    if proxy.configured.load(Ordering::Relaxed) || !client.is_configured(&shared.expected(n)) {
        return Ok(());
    }
    if shared.topology.is_on_first_use(n) {
        let services = Vec::from_iter(
            shared
                .topology
                .in_use()
                .into_iter()
                .map(Topology::service_name),
        );
        requests.send_data(framed(&client.report_loaded(&services)), false)?;
    }
    proxy.set(shared, true);
    Ok(())
}

fn grpc_status(headers: &http::HeaderMap) -> Result<()> {
    let text = |k: &str| headers.get(k).and_then(|v| v.to_str().ok());
    match text("grpc-status") {
        None | Some("0") => Ok(()),
        Some(code) => bail!("gRPC status {code}: {}", text("grpc-message").unwrap_or("")),
    }
}

/// Messages from the pieces in which they come. A message that is whole in its piece is not copied.
#[derive(Debug, Default)]
struct Messages {
    piece: Bytes,
    begun: BytesMut,
}

impl Messages {
    fn push(&mut self, piece: Bytes) -> Result<()> {
        if self.begun.is_empty() && self.piece.is_empty() {
            self.piece = piece;
        } else {
            self.begun
                .extend_from_slice(&std::mem::take(&mut self.piece));
            self.begun.extend_from_slice(&piece);
        }
        if self.begun.len() > MAX_MESSAGE {
            bail!("a response has more than {MAX_MESSAGE} bytes");
        }
        Ok(())
    }

    fn next(&mut self) -> Result<Option<Bytes>> {
        let from: &[u8] = if self.begun.is_empty() {
            &self.piece
        } else {
            &self.begun
        };
        let Some((head, rest)) = from.split_first_chunk::<5>() else {
            return Ok(None);
        };
        let length = u32::from_be_bytes([head[1], head[2], head[3], head[4]]) as usize;
        if head[0] != 0 {
            bail!("a compressed response was not asked for");
        }
        if rest.len() < length {
            return Ok(None);
        }
        Ok(Some(if self.begun.is_empty() {
            let message = self.piece.split_to(5 + length).slice(5..);
            if self.piece.is_empty() {
                self.piece = Bytes::new();
            }
            message
        } else {
            let message = self.begun.split_to(5 + length).freeze().slice(5..);
            if self.begun.is_empty() {
                self.begun = BytesMut::new();
            }
            message
        }))
    }
}

/// Reads the reason why streams were lost.
pub fn lost(counters: &Counters) -> Option<String> {
    let n = counters.lost.load(Ordering::Relaxed);
    (n > 0).then(|| {
        format!(
            "{n} streams were lost, the last one: {}",
            counters.reason.lock()
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_come_out_whole_however_they_come_in() {
        let all: Vec<u8> = [b"one".as_slice(), b"", &[7; 40_000], b"last"]
            .iter()
            .flat_map(|m| framed(m).to_vec())
            .collect();
        for size in [1, 2, 7, 4096, 1 << 20] {
            let mut m = Messages::default();
            let mut out = Vec::new();
            for piece in all.chunks(size) {
                m.push(Bytes::copy_from_slice(piece)).unwrap();
                while let Some(message) = m.next().unwrap() {
                    out.push(message.len());
                }
            }
            assert_eq!(out, [3, 0, 40_000, 4], "pieces of {size}");
        }
        let mut m = Messages::default();
        m.push(Bytes::from_static(&[1, 0, 0, 0, 0])).unwrap();
        assert!(m.next().is_err());
    }
}
