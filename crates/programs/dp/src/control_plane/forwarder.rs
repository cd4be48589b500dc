//! Forwards Envoy's gRPC streams to one node of the control plane at a time. It does not read the
//! messages.

use super::{Nodes, ReceivedRevision, token::Token, upstream::ControlPlaneLink};
use anyhow::ensure;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body_util::{BodyExt, Full};
use ikada_dp_common::{
    grpc::{self, Body, Code, StreamError},
    logging::ThrottledWarning,
};
use ikada_enroll::check_in::{REVISION_HEADER, STAGE_HEADER};
use ikada_model::dataplane::{JoinStage, JoinState};
use std::{
    sync::{Arc, OnceLock, atomic::Ordering},
    time::Duration,
};
use tokio::{net::UnixListener, sync::watch, time::Instant};

/// The new Envoy of a hot restart usually has its stream within this time, so that the previous one
/// needs none.
const HEAD_START: Duration = Duration::from_secs(3);

pub fn body(bytes: Vec<u8>) -> Body {
    Full::from(bytes).map_err(|never| match never {}).boxed()
}

/// The stage that each new stream and each check-in tells the node.
pub type CurrentStage = Arc<parking_lot::Mutex<JoinState>>;

pub struct StreamForwarder {
    pub(super) upstream: ControlPlaneLink,
    stage: OnceLock<CurrentStage>,
    /// Each open xDS stream holds a receiver.
    xds_streams: watch::Sender<()>,
    /// Signals the first configuration on each connection.
    served: watch::Sender<()>,
    /// Why the control plane has refused an xDS stream, if it has.
    refusal: watch::Sender<Option<String>>,
    /// The forwarder of the next Envoy, and the end of its head start.
    successor: Option<(Arc<StreamForwarder>, Instant)>,
    warning: ThrottledWarning,
}

fn is_xds<B>(request: &Request<B>) -> bool {
    request.uri().path().contains("AggregatedDiscoveryService")
}

/// Records the reason, if these headers end a stream because of the proxy's token or definition. A
/// name conflict does not count, because the proxy's own earlier stream can cause it.
fn note_refusal(headers: &HeaderMap, refusal: &watch::Sender<Option<String>>) {
    // These are INVALID_ARGUMENT, PERMISSION_DENIED, FAILED_PRECONDITION and UNAUTHENTICATED.
    const CODES: [&str; 4] = ["3", "7", "9", "16"];

    if let Some(StreamError::Status(code, message)) = grpc::status(headers)
        // Kuma has no code for it.
        && (CODES.contains(&code.as_str()) || message.contains("authentication failed"))
    {
        refusal.send_replace(Some(message));
    }
}

/// Accepts the streams of the previous Envoy of a hot restart, and never answers them. It would
/// otherwise log each retry for as long as it lingers.
pub async fn park(listener: UnixListener) {
    let never_answer = |request: grpc::Request| async move {
        let _open = request;
        std::future::pending().await
    };
    grpc::Server::default().serve(&listener, never_answer).await;
}

impl StreamForwarder {
    pub fn new(
        nodes: Nodes,
        token: Option<Token>,
        revision: Arc<ReceivedRevision>,
        ca_pem: &str,
    ) -> anyhow::Result<StreamForwarder> {
        Ok(StreamForwarder {
            upstream: ControlPlaneLink::new(nodes, token, revision, ca_pem)?,
            stage: OnceLock::new(),
            xds_streams: watch::channel(()).0,
            served: watch::channel(()).0,
            refusal: watch::Sender::default(),
            successor: None,
            warning: ThrottledWarning::default(),
        })
    }

    pub fn with_stage(self, stage: Option<CurrentStage>) -> StreamForwarder {
        let stage = stage.map_or_else(OnceLock::new, OnceLock::from);
        StreamForwarder { stage, ..self }
    }

    pub(super) fn set_stage(&self, stage: JoinStage) {
        *self.stage.get_or_init(CurrentStage::default).lock() = stage.into();
    }

    /// It is `None` unless the proxy is a sidecar with the scope `mesh`, or is leaving.
    pub(super) fn stage(&self) -> Option<JoinState> {
        self.stage.get().map(|stage| stage.lock().clone())
    }

    /// Makes this the forwarder of the previous Envoy of a hot restart. The control plane would
    /// deregister a proxy without a stream, but it keeps only one. So this Envoy may open one only
    /// while its `successor` has none.
    pub fn yielding_to(self, successor: Arc<StreamForwarder>) -> StreamForwarder {
        StreamForwarder {
            successor: Some((successor, Instant::now() + HEAD_START)),
            ..self
        }
    }

    /// Waits until this forwarder's Envoy may open a stream.
    pub async fn turn(&self) {
        if let Some((successor, from)) = &self.successor {
            tokio::time::sleep_until(*from).await;
            successor.xds_streams.closed().await;
        }
    }

    /// Serves Envoy until dropped.
    pub async fn serve(self: Arc<Self>, listener: &UnixListener) {
        grpc::Server::default()
            .serve(listener, move |request| self.clone().forward(request))
            .await;
    }

    /// Opens a stream with the current token, for Envoy or in its place.
    pub async fn open(&self, mut request: Request<Body>) -> anyhow::Result<Response<Body>> {
        // A node would reject the proxy, although only its cloud may be down.
        ensure!(
            !self.token().is_some_and(Token::is_missing),
            "the proxy has not logged in yet"
        );

        let xds = is_xds(&request).then(|| self.xds_streams.subscribe());
        let connection = self.upstream.connection(xds.is_some()).await?;
        if xds.is_some() {
            let revision = self.upstream.revision.of(&connection.cluster);
            request
                .headers_mut()
                .insert(REVISION_HEADER, revision.into());
            if let Some(stage) = self.stage() {
                let value = HeaderValue::try_from(stage.to_string())?;
                request.headers_mut().insert(STAGE_HEADER, value);
            }
        }
        let response = connection.send(request, self.token()).await?;

        // The token of a login expires in an outage, and the next login decides.
        let is_final = xds.is_some() && !self.token().is_some_and(Token::needs_login);
        let refusal = is_final.then(|| self.refusal.clone());
        if let Some(refusal) = &refusal {
            note_refusal(response.headers(), refusal);
        }

        let served = self.served.clone();
        let while_open = move |frame: hyper::body::Frame<Bytes>| {
            if let Some((trailers, refusal)) = frame.trailers_ref().zip(refusal.as_ref()) {
                note_refusal(trailers, refusal);
            }
            if xds.is_some()
                && frame.is_data()
                && !connection.has_served.swap(true, Ordering::Relaxed)
            {
                connection.policies_received.notify_one();
                served.send_replace(());
            }
            frame
        };
        Ok(response.map(|body| body.map_frame(while_open).boxed()))
    }

    pub async fn forward(self: Arc<Self>, request: grpc::Request) -> grpc::Response {
        self.turn().await;
        match self.open(request.map(BodyExt::boxed)).await {
            Ok(response) => response,
            Err(e) => {
                self.warning.log(format_args!(
                    "cannot reach the control plane, so the proxy keeps its configuration: {e:#}"
                ));
                grpc::trailers_only(Code::Unavailable, "see the log of ikada-dp")
            }
        }
    }

    pub(super) fn has_xds_stream(&self) -> bool {
        self.xds_streams.receiver_count() > 0
    }

    /// It changes when a new xDS stream brings its first configuration.
    pub(super) fn served_streams(&self) -> watch::Receiver<()> {
        self.served.subscribe()
    }

    pub fn token(&self) -> Option<&Token> {
        self.upstream.token.as_ref()
    }

    /// Streams can be opened only while this runs.
    pub async fn keep_connected(&self) {
        self.upstream.run().await;
    }

    /// Waits for the end of an outage, if there is one.
    pub async fn until_reachable(&self) {
        self.upstream.until_reachable().await;
    }

    /// Waits until the control plane has refused an xDS stream, and returns its reason.
    pub async fn until_refused(&self) -> String {
        let mut refusals = self.refusal.subscribe();
        let refusal = refusals.wait_for(Option::is_some).await;
        refusal.ok().and_then(|it| it.clone()).unwrap_or_default()
    }

    /// Asks the node for its revision now, because it may have sent a denial.
    pub fn note_policies(&self) {
        if let Some(connection) = self.upstream.current() {
            connection.policies_received.notify_one();
        }
    }

    /// Lets the backoff grow although the xDS stream has brought configuration.
    pub fn note_unusable_response(&self) {
        if let Some(connection) = self.upstream.current() {
            connection.has_served.store(false, Ordering::Relaxed);
        }
    }
}
