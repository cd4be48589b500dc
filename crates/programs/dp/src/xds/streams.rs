//! Turns the delta ADS stream of one Envoy, and its stream to the control plane, into events.
//! Envoy's stream stays open while the other is down.

use super::{RelayDriver, memory};
use crate::{control_plane::StreamForwarder, envoy::library::Closer};
use bytes::Bytes;
use futures::{StreamExt, channel::mpsc};
use http::{Request, header::CONTENT_TYPE};
use http_body_util::StreamBody;
use hyper::body::{Frame, Incoming};
use ikada_dp_common::{
    grpc::{self, Body, Messages, StreamError, framed},
    logging::ThrottledWarning,
};
use ikada_first_use::{HEADER, catalogue, listed};
use ikada_relay::{
    ConnectionClosing, EnvoyRole, EnvoySession, ModulesOutcome, NodeFeatures, SessionEvent,
    SidecarRelay, wire,
};
use std::{sync::Arc, time::Duration};
use tokio::{
    net::UnixListener,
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

/// The sending half of a stream. Its queue is short, because each peer waits for answers.
pub(super) struct Outbox(mpsc::UnboundedSender<Result<Frame<Bytes>, hyper::Error>>);

impl Outbox {
    fn new() -> (Outbox, Body) {
        let (sender, frames) = mpsc::unbounded();
        (Outbox(sender), Body::new(StreamBody::new(frames)))
    }

    pub fn send(&self, message: &impl prost::Message) {
        // The receiving half notices that the stream has ended.
        let _ = self.0.unbounded_send(Ok(Frame::data(framed(message))));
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

/// Serves an Envoy until dropped. Its session takes its delta ADS stream if it has one, and the
/// `forwarder` all others.
pub async fn serve(
    listener: &UnixListener,
    forwarder: Arc<StreamForwarder>,
    driver: &RelayDriver,
    role: EnvoyRole,
) {
    if !driver.has_session(role) {
        tokio::join!(
            forwarder.keep_connected(),
            forwarder.clone().serve(listener)
        );
        return;
    }

    let session = SessionStreams { driver, role };
    let (opened, mut streams) = mpsc::unbounded();
    let for_handler = forwarder.clone();
    let handler = move |request: grpc::Request| {
        let forwarder = for_handler.clone();
        let opened = opened.clone();
        async move {
            if request.uri().path() != PATH {
                return forwarder.forward(request).await;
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
                () = session.follow_control_plane(&forwarder) => None,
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
        forwarder.keep_connected(),
        follow,
        session.follow_outages(),
        session.generate()
    );
}

/// Serves the permissions of an Envoy whose successor has taken over, until dropped. Its other
/// requests get no answer. Without a stream it would log each retry for as long as it lingers.
pub async fn serve_lingering(listener: &UnixListener, driver: &RelayDriver) {
    let role = EnvoyRole::Lingering;
    let session = SessionStreams { driver, role };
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
            session.on_envoy_connected(outbox);
            let _ = session.follow_envoy(requests).await;
            session.close_streams();
        }
    };
    tokio::join!(grpc::Server::default().serve(listener, handler), follow);
}

/// The two streams of one session.
struct SessionStreams<'a> {
    driver: &'a RelayDriver,
    role: EnvoyRole,
}

impl SessionStreams<'_> {
    fn handle(&self, event: SessionEvent) {
        self.driver.handle_for(self.role, event);
    }

    /// Waits until an event has made the condition true.
    async fn until(&self, condition: impl Fn(&EnvoySession) -> bool) {
        let is_done = || self.driver.session_is(self.role, &condition);
        self.driver.until(is_done).await;
    }

    fn on_envoy_connected(&self, outbox: Outbox) {
        let closer = self.driver.with_links(self.role, |links| {
            links.envoy = Some(outbox);
            links.closer.clone()
        });
        let path = |closer: &Closer| closer.reports().to_string_lossy().into_owned();
        let closing = match closer {
            None => ConnectionClosing::Unused,
            Some(closer) if closer.envoy().is_some() => ConnectionClosing::Library {
                reports: path(&closer),
            },
            Some(closer) => {
                tracing::warn!(
                    target: LOG_TARGET,
                    "Envoy lacks the library of ikada-dp, so a denial drains its inbound"
                );
                ConnectionClosing::Drain {
                    reports: path(&closer),
                }
            }
        };
        self.handle(SessionEvent::EnvoyConnected(closing));
    }

    async fn follow_envoy(&self, requests: Incoming) -> Result<(), StreamError> {
        let mut requests = Messages::new(requests);
        loop {
            let request: wire::Request = requests.next().await?;
            self.handle(SessionEvent::EnvoyRequest(request));
        }
    }

    fn close_streams(&self) {
        self.driver.with_links(self.role, |links| {
            links.node = None;
            links.envoy = None;
            links.modules.clear();
        });
        // The next stream may begin with modules that the relay does not hold back.
        if self.role == EnvoyRole::Own
            && let Some(authorizer) = self.driver.authorizer.get()
        {
            authorizer.follow_envoy();
        }
        self.handle(SessionEvent::EnvoyClosed);
    }

    /// Continues a generation that is too long for one event, until dropped. This thread also
    /// answers DNS queries and probes.
    async fn generate(&self) {
        loop {
            self.until(|session| session.state().is_generating()).await;
            self.handle(SessionEvent::GenerationDue);
            tokio::task::yield_now().await;
        }
    }

    /// Tells the relay when an outage of the control plane begins and ends, until dropped.
    async fn follow_outages(&self) {
        loop {
            self.until(|session| !session.is_connected()).await;
            let reconnection = timeout(LAST_KNOWN_DELAY, self.until(EnvoySession::is_connected));
            if reconnection.await.is_err() {
                self.handle(SessionEvent::OutageChanged(true));
                self.until(EnvoySession::is_connected).await;
                self.handle(SessionEvent::OutageChanged(false));
            }
        }
    }

    /// Gives the evaluator the modules that the relay orders, until dropped.
    async fn apply_modules(&self) {
        let driver = self.driver;
        loop {
            let has_order = || driver.with_links(self.role, |links| !links.modules.is_empty());
            driver.until(has_order).await;
            let order = driver.with_links(self.role, |links| links.modules.pop_front());
            let Some((document, authorizer)) = order.zip(driver.authorizer.get()) else {
                continue;
            };

            let applied = match document {
                Some(document) => authorizer.apply(document).await,
                None => {
                    authorizer.follow_envoy();
                    Ok(())
                }
            };
            let outcome = match applied {
                Ok(()) => ModulesOutcome::InForce,
                Err(error) => {
                    // The question is costly, and the answer counts only for a new Envoy.
                    let is_starting = driver.session_is(self.role, |it| it.state().is_starting());
                    ModulesOutcome::Failed {
                        reason: format!("{error:#}"),
                        can_serve: is_starting && authorizer.is_ready().await,
                    }
                }
            };
            self.handle(SessionEvent::ModulesApplied(outcome));
        }
    }

    fn close_node_stream(&self) {
        self.driver.with_links(self.role, |links| links.node = None);
        self.handle(SessionEvent::NodeStreamClosed);
    }

    /// Keeps a stream to the control plane open, until dropped.
    async fn follow_control_plane(&self, forwarder: &StreamForwarder) {
        let mut last_status = String::new();
        let mut warning = ThrottledWarning::default();
        let mut reopen = self
            .driver
            .with_links(self.role, |it| it.reopen.subscribe());
        loop {
            forwarder.turn().await;
            reopen.mark_unchanged();
            let end = tokio::select! {
                biased;
                _ = reopen.changed() => continue,
                end = self.stream(forwarder) => end,
            };
            self.close_node_stream();
            if let Err(e) = end {
                // The token of a login expires in an outage, and the next login decides.
                let needs_login = forwarder.token().is_some_and(|token| token.needs_login());
                if !needs_login && e.downcast_ref().is_some_and(is_rejection) {
                    self.handle(SessionEvent::ProxyRejected);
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

            let awaits_login = forwarder.token().is_some_and(|token| token.is_missing());
            sleep(if awaits_login {
                LOGIN_INTERVAL
            } else {
                STREAM_PAUSE
            })
            .await;
            let _ = timeout(OUTAGE_INTERVAL, forwarder.until_reachable()).await;
        }
    }

    async fn stream(&self, forwarder: &StreamForwarder) -> anyhow::Result<()> {
        let (outbox, body) = Outbox::new();
        self.driver
            .with_links(self.role, |links| links.node = Some(outbox));
        // Kuma sends no headers before it has the first request.
        self.handle(SessionEvent::NodeStreamOpened);
        let (head, body) = forwarder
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
        self.handle(SessionEvent::NodeAccepted(NodeFeatures {
            knows_first_use: head.headers.contains_key(HEADER),
            knows_catalogue: head.headers.contains_key(catalogue::HEADER),
            knows_listed_addresses: head.headers.contains_key(listed::HEADER),
        }));

        let is_on_first_use = self.driver.is_on_first_use();
        let mut responses = Messages::new(body);
        let mut report = std::pin::pin!(self.report());
        loop {
            let response: wire::Response = tokio::select! {
                response = responses.next() => response?,
                () = &mut report, if is_on_first_use => return Ok(()),
            };
            if response.type_url == wire::LISTENER {
                forwarder.note_policies();
            }

            let size = response.resources.len() + response.removed.len();
            self.handle(SessionEvent::NodeResponse(response));
            memory::release_after(size);

            let driver = self.driver;
            if let Some(error) = driver.with_links(self.role, |it| it.catalogue_error.take()) {
                // The next stream may bring the same page, so the backoff has to grow.
                forwarder.note_unusable_response();
                return Err(error.into());
            }
        }
    }

    /// Lets the relay tell the control plane what is loaded, until dropped.
    async fn report(&self) {
        let sent_reports = || {
            let sent = |relay: &SidecarRelay| relay.session(self.role).map(|it| it.sent_reports());
            self.driver.read(sent)
        };
        loop {
            self.until(EnvoySession::has_new_report).await;
            let before = sent_reports();
            self.handle(SessionEvent::ReportDue);
            if sent_reports() != before {
                sleep(REPORT_INTERVAL).await;
            }
        }
    }
}
