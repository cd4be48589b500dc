//! Joins a [`RelayState`] to the delta ADS stream of one Envoy and to the control plane. Envoy's
//! stream stays open while the other is down.

use super::{
    LoadServices, Saved, hold::Lists, last_good, modules::ModuleAckGate, names::FormerNames,
    say_all_is_loaded, state::RelayState, wire,
};
use crate::{
    control_plane::Relay,
    denials::Closer,
    listeners::{SavedListeners, Stage},
};
use bytes::Bytes;
use futures::{StreamExt, channel::mpsc};
use http::{Request, header::CONTENT_TYPE};
use http_body_util::StreamBody;
use hyper::body::{Frame, Incoming};
use ikada_dp_common::{
    grpc::{self, Body, Messages, StreamError, framed},
    logging::ThrottledWarning,
};
use ikada_dp_opa::Authorizer;
use ikada_first_use::{HEADER, REPORT_TYPE, catalogue};
use parking_lot::Mutex;
use std::{
    collections::BTreeSet,
    sync::{Arc, OnceLock},
    time::{Duration, SystemTime},
};
use tokio::{
    net::UnixListener,
    sync::watch,
    time::{sleep, timeout},
};

const LOG_TARGET: &str = "ikada_dp::first_use::session";

const PATH: &str =
    "/envoy.service.discovery.v3.AggregatedDiscoveryService/DeltaAggregatedResources";
/// The shortest time between two streams to the control plane. The relay has the backoff.
const STREAM_PAUSE: Duration = Duration::from_millis(100);
/// How often a proxy without a token looks whether it has logged in.
const LOGIN_INTERVAL: Duration = Duration::from_secs(2);
/// During an outage, its reason is read again at this interval.
const OUTAGE_INTERVAL: Duration = Duration::from_secs(10);
/// After this long without a control plane, Envoy gets the last known instances of empty services.
const LAST_KNOWN_DELAY: Duration = Duration::from_secs(10);
/// The shortest time between two reports of what is loaded.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// After a response with this many resources and removals, freed memory is given back.
const LARGE_RESPONSE: usize = 32;

/// The sending half of a stream. Its queue is short, because each peer waits for answers.
struct Outbox(mpsc::UnboundedSender<Result<Frame<Bytes>, hyper::Error>>);

impl Outbox {
    fn new() -> (Outbox, Body) {
        let (sender, frames) = mpsc::unbounded();
        (Outbox(sender), Body::new(StreamBody::new(frames)))
    }

    fn send(&self, message: &impl prost::Message) {
        // The receiving half notices that the stream has ended.
        let _ = self.0.unbounded_send(Ok(Frame::data(framed(message))));
    }
}

struct SessionParts {
    state: RelayState,
    /// These are `None` if Envoy lacks the library that holds connections.
    lists: Option<Lists>,
    envoy: Option<Outbox>,
    stage: Stage,
    gate: ModuleAckGate,
    control_plane: Option<Outbox>,
    is_connected: bool,
    /// The last control plane that has sent configuration does not know the feature.
    is_feature_unknown: bool,
}

pub struct RelaySession {
    mode: LoadServices,
    parts: Mutex<SessionParts>,
    changed: watch::Sender<()>,
    former_names: Arc<FormerNames>,
    authorizer: OnceLock<Arc<Authorizer>>,
    /// Only a sidecar has one.
    closer: OnceLock<Closer>,
    /// A change opens a new stream to the control plane.
    asks_for_catalogue: watch::Sender<bool>,
}

impl Drop for RelaySession {
    fn drop(&mut self) {
        let state = &mut self.parts.get_mut().state;
        state.drop_catalogue();
        self.former_names.update(state.take_former_names());
        self.changed.send_replace(());
    }
}

/// Whether the control plane has ended a stream because it does not accept this proxy.
fn is_rejection(error: &StreamError) -> bool {
    // These are ALREADY_EXISTS, PERMISSION_DENIED, FAILED_PRECONDITION and UNAUTHENTICATED.
    const CODES: [&str; 4] = ["6", "7", "9", "16"];
    let StreamError::Status(code, message) = error else {
        return false;
    };
    // Kuma has no code for it.
    CODES.contains(&code.as_str()) || message.contains("authentication failed")
}

/// Returns free pages to the kernel. glibc keeps all that lie below a live allocation.
fn release_memory() {
    // SAFETY: the function has no preconditions, and locks the heaps itself.
    #[cfg(target_env = "gnu")]
    #[allow(unsafe_code)]
    unsafe {
        nix::libc::malloc_trim(0);
    }
}

/// Serves an Envoy until dropped. The `session` takes its delta ADS stream, and the `relay` all
/// others.
pub async fn serve(listener: &UnixListener, relay: Arc<Relay>, session: Option<Arc<RelaySession>>) {
    let Some(session) = session else {
        tokio::join!(relay.keep_connected(), relay.clone().serve(listener));
        return;
    };
    let (opened, mut streams) = mpsc::unbounded();
    let forwarder = relay.clone();
    let handler = move |request: grpc::Request| {
        let relay = forwarder.clone();
        let opened = opened.clone();
        async move {
            if request.uri().path() != PATH {
                return relay.forward(request).await;
            }
            let (outbox, body) = Outbox::new();
            let _ = opened.unbounded_send((request.into_body(), outbox));
            grpc::streaming(body)
        }
    };
    let follow = async {
        let mut next = streams.next().await;
        while let Some((requests, outbox)) = next {
            session.on_envoy_connected(outbox);
            // Envoy has one stream at a time, so a new one replaces the old one.
            let newer = tokio::select! {
                newer = streams.next() => newer,
                Err(e) = session.follow_envoy(requests) => {
                    tracing::debug!(target: LOG_TARGET, "Envoy's xDS stream is closed: {e}");
                    None
                }
                () = session.follow_control_plane(&relay) => None,
                () = session.apply_modules() => None,
            };
            session.close_streams();
            next = if newer.is_some() {
                newer
            } else {
                streams.next().await
            };
        }
    };
    tokio::join!(
        grpc::Server::default().serve(listener, handler),
        relay.keep_connected(),
        follow,
        session.follow_outages(),
        session.generate()
    );
}

/// Serves the permissions of an Envoy whose successor has taken over, until dropped. Its other
/// requests get no answer. Without a stream it would log each retry for as long as it lingers.
pub async fn serve_lingering(listener: &UnixListener, session: Arc<RelaySession>) {
    let (opened, mut streams) = mpsc::unbounded();
    let handler = move |request: grpc::Request| {
        let opened = opened.clone();
        async move {
            if request.uri().path() != PATH {
                return std::future::pending().await;
            }
            let (outbox, body) = Outbox::new();
            let _ = opened.unbounded_send((request.into_body(), outbox));
            grpc::streaming(body)
        }
    };
    let follow = async {
        while let Some((requests, outbox)) = streams.next().await {
            session.parts.lock().envoy = Some(outbox);
            let mut requests = Messages::new(requests);
            while let Ok(request) = requests.next().await {
                session.step_stage(|stage| drop(stage.on_request(request)));
            }
            session.close_streams();
        }
    };
    tokio::join!(grpc::Server::default().serve(listener, handler), follow);
}

impl RelaySession {
    pub(super) fn new(
        mode: LoadServices,
        state: RelayState,
        changed: watch::Sender<()>,
        former_names: Arc<FormerNames>,
        stage: Stage,
    ) -> Arc<RelaySession> {
        let parts = SessionParts {
            state,
            lists: None,
            envoy: None,
            stage,
            gate: ModuleAckGate::default(),
            control_plane: None,
            is_connected: false,
            is_feature_unknown: false,
        };
        Arc::new(RelaySession {
            mode,
            parts: Mutex::new(parts),
            changed,
            former_names,
            authorizer: OnceLock::new(),
            closer: OnceLock::new(),
            asks_for_catalogue: watch::Sender::new(mode == LoadServices::OnFirstUse),
        })
    }

    /// Returns a session for [`serve_lingering`], which has only these listeners.
    pub(super) fn lingering(listeners: SavedListeners) -> Arc<RelaySession> {
        let mut stage = Stage::new(listeners);
        stage.on_taken_over();
        let state = RelayState::new(BTreeSet::new(), Saved::default());
        let changed = watch::Sender::default();
        RelaySession::new(LoadServices::All, state, changed, Arc::default(), stage)
    }

    /// Makes this the session of a sidecar, whose Envoy has the files of this `closer`.
    pub fn close_connections_with(&self, closer: Closer) {
        self.closer.get_or_init(|| closer);
    }

    fn on_envoy_connected(&self, outbox: Outbox) {
        let mut parts = self.parts.lock();
        parts.envoy = Some(outbox);
        let Some(closer) = self.closer.get() else {
            return;
        };

        if closer.envoy().is_some() {
            let reports = closer.reports().to_string_lossy().into_owned();
            parts.stage.set_sidecar(reports);
        } else {
            tracing::warn!(
                target: LOG_TARGET,
                "Envoy lacks the library of ikada-dp, so a denial drains its inbound"
            );
            parts.stage.set_sidecar(String::new());
        }
    }

    /// Passes on the ACKs that wait for the permissions of this revision.
    pub fn confirm_permissions(&self, revision: u64, error: Option<String>) {
        let mut parts = self.parts.lock();
        let answers = parts.stage.on_confirmed(revision, error.as_deref());
        drop(parts);
        self.pass_on(answers);
    }

    /// Gives the relay the requests that have passed the stage.
    fn pass_on(&self, mut requests: Vec<wire::Request>) {
        self.parts.lock().gate.hold_back(&mut requests);
        self.step(|state| requests.into_iter().for_each(|it| state.on_request(it)));
    }

    pub(super) fn is_on_first_use(&self) -> bool {
        self.mode == LoadServices::OnFirstUse
    }

    pub(super) fn read<T>(&self, read: impl FnOnce(&RelayState) -> T) -> T {
        read(&self.parts.lock().state)
    }

    pub fn read_stage<T>(&self, read: impl FnOnce(&Stage) -> T) -> T {
        read(&self.parts.lock().stage)
    }

    pub async fn until_stage(&self, is_done: impl Fn(&Stage) -> bool) {
        let mut changes = self.changed.subscribe();
        while !self.read_stage(&is_done) && changes.changed().await.is_ok() {}
    }

    pub fn step_stage(&self, event: impl FnOnce(&mut Stage)) {
        event(&mut self.parts.lock().stage);
        self.step(|_| {});
    }

    /// Tells the relay of an event, and sends what follows from it.
    pub(super) fn step(&self, event: impl FnOnce(&mut RelayState)) {
        let parts = &mut *self.parts.lock();
        parts.state.set_time(SystemTime::now());
        event(&mut parts.state);
        let mut output = parts.state.poll();
        if let Some(lists) = &mut parts.lists {
            lists.follow(&mut parts.state, &mut output);
        }
        self.former_names.update(parts.state.take_former_names());
        if self.authorizer.get().is_some() {
            parts.gate.on_responses(&output.to_envoy);
        }
        for response in parts.stage.forward(output.to_envoy) {
            parts.envoy.iter().for_each(|envoy| envoy.send(&response));
        }
        parts.control_plane.iter().for_each(|server| {
            output
                .to_control_plane
                .iter()
                .for_each(|request| server.send(request))
        });
        self.changed.send_replace(());
    }

    pub(super) fn has_deleted_list(&self) -> bool {
        let parts = self.parts.lock();
        parts.lists.as_ref().is_some_and(Lists::has_deleted_file)
    }

    /// Changes how Envoy holds connections, and sends what follows from that.
    pub(super) fn with_lists(&self, change: impl FnOnce(&mut Option<Lists>, &mut RelayState)) {
        {
            let parts = &mut *self.parts.lock();
            change(&mut parts.lists, &mut parts.state);
        }
        self.step(|_| {});
    }

    /// Continues a generation that is too long for one step, until dropped. This thread also
    /// answers DNS queries and probes.
    async fn generate(&self) {
        let mut changes = self.changed.subscribe();
        loop {
            if self.read(RelayState::is_generating) {
                self.step(|_| {});
                tokio::task::yield_now().await;
            } else if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Tells the relay when an outage of the control plane begins and ends, until dropped.
    async fn follow_outages(&self) {
        loop {
            self.until_connected_is(false).await;
            let reconnection = timeout(LAST_KNOWN_DELAY, self.until_connected_is(true));
            if reconnection.await.is_err() {
                self.step(|state| state.set_outage(true));
                self.until_connected_is(true).await;
                self.step(|state| state.set_outage(false));
            }
        }
    }

    async fn until_connected_is(&self, wanted: bool) {
        let mut changes = self.changed.subscribe();
        while self.is_connected() != wanted && changes.changed().await.is_ok() {}
    }

    pub(super) fn ask_for_catalogue(&self, asks: bool) {
        self.asks_for_catalogue.send_replace(asks);
    }

    /// Asks the control plane for the changes that wait for its next batch.
    pub(super) fn ask_for_batch(&self) {
        let mut parts = self.parts.lock();
        if let Some(request) = parts.state.ask_for_batch()
            && let Some(server) = &parts.control_plane
        {
            server.send(&request);
        }
    }

    pub(super) fn is_connected(&self) -> bool {
        self.parts.lock().is_connected
    }

    pub(super) fn is_feature_unknown(&self) -> bool {
        self.parts.lock().is_feature_unknown
    }

    /// Replaces the stream to the control plane by one that claims what the relay has by then.
    pub(super) fn reconnect(&self) {
        self.close_upstream();
        self.asks_for_catalogue.send_modify(|_| {});
    }

    fn close_upstream(&self) {
        let mut parts = self.parts.lock();
        parts.control_plane = None;
        parts.is_connected = false;
        parts.state.on_upstream_closed();
        self.changed.send_replace(());
    }

    fn close_streams(&self) {
        self.close_upstream();
        self.parts.lock().envoy = None;
        self.parts.lock().gate = ModuleAckGate::default();
        // The next stream may begin with modules that have not passed the gate.
        if let Some(authorizer) = self.authorizer.get() {
            authorizer.follow_envoy();
        }
        self.step(RelayState::on_envoy_closed);
        self.parts.lock().stage.on_envoy_closed();
    }

    async fn follow_envoy(&self, requests: Incoming) -> Result<(), StreamError> {
        let mut requests = Messages::new(requests);
        loop {
            let request: wire::Request = requests.next().await?;
            last_good::check_subscription(&mut self.parts.lock().state, &request);
            let passed_on = self.parts.lock().stage.on_request(request);
            self.pass_on(passed_on);
        }
    }

    /// From now on a listener with OPA modules is ACKed only when `authorizer` decides by them.
    pub fn give_modules_to(&self, authorizer: Arc<Authorizer>) {
        self.authorizer.get_or_init(|| authorizer);
    }

    /// Releases the ACKs that the gate holds, until dropped.
    async fn apply_modules(&self) {
        let mut changes = self.changed.subscribe();
        loop {
            let held = self.parts.lock().gate.take_held();
            let Some((held, authorizer)) = held.zip(self.authorizer.get()) else {
                if changes.changed().await.is_err() {
                    return;
                }
                continue;
            };
            let outcome = match held.document() {
                Some(document) => authorizer.apply(document).await,
                None => {
                    authorizer.follow_envoy();
                    Ok(())
                }
            };
            // After a NACK, no listener of a new Envoy would count as ACKed, although it can serve.
            let is_starting = outcome.is_err() && self.read(RelayState::is_starting);
            let can_start = is_starting && authorizer.is_ready().await;
            let answer = held.into_answer(outcome.err().filter(|_| !can_start));
            self.step(|state| state.on_request(answer));
        }
    }

    /// Keeps a stream to the control plane open, until dropped.
    async fn follow_control_plane(&self, relay: &Relay) {
        let mut last_status = String::new();
        let mut warning = ThrottledWarning::default();
        let mut asks_for_catalogue = self.asks_for_catalogue.subscribe();
        loop {
            relay.turn().await;
            let asks = *asks_for_catalogue.borrow_and_update();
            let end = tokio::select! {
                biased;
                _ = asks_for_catalogue.changed() => {
                    self.close_upstream();
                    continue;
                }
                end = self.stream(relay, asks) => end,
            };
            self.close_upstream();
            if let Err(e) = end {
                // The token of a login expires in an outage, and the next login decides.
                let needs_login = relay.token().is_some_and(|token| token.needs_login());
                if !needs_login && e.downcast_ref().is_some_and(is_rejection) {
                    self.step(RelayState::on_rejected);
                }
                // A new reason of the control plane, such as an expired token, must not be hidden
                // by the outage before it.
                if matches!(e.downcast_ref(), Some(StreamError::Status(..)))
                    && std::mem::replace(&mut last_status, e.to_string()) != last_status
                {
                    warning = ThrottledWarning::default();
                }
                warning.log(format_args!(
                    "no xDS stream to the control plane, so the proxy keeps its configuration: \
                     {e:#}"
                ));
            }

            let awaits_login = relay.token().is_some_and(|token| token.is_missing());
            sleep(if awaits_login {
                LOGIN_INTERVAL
            } else {
                STREAM_PAUSE
            })
            .await;
            let _ = timeout(OUTAGE_INTERVAL, relay.until_reachable()).await;
        }
    }

    async fn stream(&self, relay: &Relay, asks_for_catalogue: bool) -> anyhow::Result<()> {
        let (outbox, body) = Outbox::new();
        self.parts.lock().control_plane = Some(outbox);
        // Kuma sends no headers before it has the first request.
        self.step(|state| state.on_upstream_opened(asks_for_catalogue));
        let (head, body) = relay
            .open(
                Request::post(PATH)
                    .header(CONTENT_TYPE, grpc::MEDIA_TYPE)
                    .header("te", "trailers")
                    .body(body)?,
            )
            .await?
            .into_parts();
        anyhow::ensure!(head.status.is_success(), "it has returned {}", head.status);
        if let Some(status) = grpc::status(&head.headers) {
            return Err(status.into());
        }
        self.parts.lock().is_connected = true;
        let knows_feature = head.headers.contains_key(HEADER);
        if knows_feature {
            self.step(RelayState::on_feature_known);
        }
        if head.headers.contains_key(catalogue::HEADER) {
            self.step(RelayState::on_catalogue_known);
        }
        let mut has_responded = false;
        let mut responses = Messages::new(body);
        let mut report = std::pin::pin!(self.report());
        loop {
            let response: wire::Response = tokio::select! {
                response = responses.next() => response?,
                () = &mut report, if self.is_on_first_use() => return Ok(()),
            };
            if !std::mem::replace(&mut has_responded, true) {
                self.parts.lock().is_feature_unknown = !knows_feature;
                if !knows_feature && self.is_on_first_use() {
                    say_all_is_loaded(
                        "the control plane does not know --load-services on-first-use",
                    );
                }
            }
            if response.type_url == wire::LISTENER {
                relay.note_policies();
            }
            let size = response.resources.len() + response.removed.len();
            self.step(|state| state.on_response(response));
            if size >= LARGE_RESPONSE {
                release_memory();
            }
            if let Some(error) = self.parts.lock().state.take_catalogue_error() {
                // The next stream may bring the same page, so the backoff has to grow.
                relay.note_unusable_response();
                return Err(error.into());
            }
        }
    }

    /// Tells the control plane what is loaded, until dropped.
    async fn report(&self) {
        let mut changes = self.changed.subscribe();
        let mut revision = None;
        let mut last = None;
        loop {
            let report = self.read(|state| {
                let is_new = state.can_report()
                    && revision.replace(state.revision()) != Some(state.revision());
                is_new.then(|| state.report())
            });
            if report.is_some() && report != last {
                let request = wire::Request {
                    type_url: REPORT_TYPE.to_owned(),
                    report,
                    ..Default::default()
                };
                self.parts
                    .lock()
                    .control_plane
                    .iter()
                    .for_each(|server| server.send(&request));
                last = request.report;
                sleep(REPORT_INTERVAL).await;
            } else if changes.changed().await.is_err() {
                return;
            }
        }
    }
}
