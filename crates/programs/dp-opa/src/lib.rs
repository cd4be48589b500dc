//! Answers Envoy's external authorization filter with the proxy's OPA policy.
//!
//! A request without a decision gets a gRPC error, for which Envoy applies `onAgentFailure`. The
//! relay of delta xDS hands over the modules. Without it they come from the dynamic configuration,
//! which is polled only while it has some.

// `println!` and `eprintln!` panic when the write fails.
#![cfg_attr(not(test), warn(clippy::print_stdout, clippy::print_stderr))]

mod policy;
mod wire;

use anyhow::Context;
use bytes::Bytes;
use http::HeaderValue;
use ikada_dp_common::{
    dynamic::Source,
    grpc::{self, Code},
    logging::ThrottledWarning,
    net::collect,
};
use ikada_model::kinds::mesh_opa::{
    Document, MAX_BODY_BYTES, MAX_BODY_HEADER, PATH, VERIFIED_HEADER,
};
use ikada_rego::{Decision, Request};
use ikada_rego_workers::Question;
use policy::Policy;
use prost::Message;
use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::{
    net::UnixListener,
    sync::{Mutex, watch},
};
use wire::{CheckRequest, CheckResponse};

/// A `CheckRequest` holds the headers and a body, in which Envoy may have replaced bytes.
const MAX_REQUEST: usize = 4 * MAX_BODY_BYTES as usize;
/// Envoy's default limit of requests to a cluster.
const MAX_STREAMS: u32 = 1024;
/// Envoy may start an inbound's listener a moment before the one that serves the modules.
const ATTEMPTS: usize = 50;
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// A connection keeps the filter of a deleted policy until it has drained, so the modules decide
/// for this long more. It is Envoy's default drain time, which is longer than that of `ikada-dp`.
const REMOVAL_GRACE: Duration = Duration::from_secs(600);
/// The most bytes of the requests that wait for the modules in shadow mode.
const MAX_OBSERVED_BYTES: usize = 4 << 20;
/// A smaller request counts as this, because its task takes memory too.
const MIN_OBSERVED_BYTES: usize = 4 << 10;

/// What is known of the document.
#[derive(Default)]
struct Fetched {
    etag: Option<HeaderValue>,
    /// The JSON of `document`, if it was handed over.
    text: Option<Bytes>,
    document: watch::Sender<Option<Arc<Document>>>,
    /// The document that the policy follows from.
    applied: Option<Arc<Document>>,
}

pub struct Authorizer {
    source: Source,
    /// The last modules that compiled. It is `None` if Envoy has none, or has not been asked.
    policy: watch::Sender<Option<Arc<Policy>>>,
    /// The JSON of the document that was handed over. Envoy may still serve an older one.
    given: parking_lot::Mutex<Option<Bytes>>,
    /// The last policy, during [`REMOVAL_GRACE`] after its removal.
    removed: Arc<parking_lot::Mutex<Option<Arc<Policy>>>>,
    fetched: Mutex<Fetched>,
    observed_bytes: AtomicUsize,
    warning: ThrottledWarning,
}

impl std::fmt::Debug for Authorizer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Authorizer")
    }
}

impl Authorizer {
    pub fn new(source: Source) -> Arc<Authorizer> {
        Arc::new(Authorizer {
            source,
            policy: watch::Sender::default(),
            given: Default::default(),
            removed: Default::default(),
            fetched: Mutex::default(),
            observed_bytes: AtomicUsize::new(0),
            warning: Default::default(),
        })
    }

    /// Returns when the document with this JSON decides all further requests. Envoy is no longer
    /// asked for one.
    ///
    /// # Errors
    /// The document cannot be read, or an enforced program does not compile. The others decide.
    pub async fn apply(self: &Arc<Self>, document: Bytes) -> anyhow::Result<()> {
        *self.given.lock() = Some(document);
        let policy = self.update().await?;
        match policy.as_deref().and_then(Policy::error) {
            Some(error) => Err(error.clone().into()),
            None => Ok(()),
        }
    }

    /// Asks Envoy for the document again, until the next [`Authorizer::apply`].
    pub fn follow_envoy(&self) {
        *self.given.lock() = None;
    }

    /// Compiles the newest document. This goes on if the caller gives up, so that short timeouts
    /// cannot prevent it.
    async fn update(self: &Arc<Self>) -> anyhow::Result<Option<Arc<Policy>>> {
        let this = self.clone();
        let update = async move {
            let fetched = &mut *this.fetched.lock().await;
            this.fetch(fetched).await?;
            this.compile(fetched).await;
            Ok(this.policy.borrow().clone())
        };
        tokio::spawn(update).await?
    }

    async fn fetch(&self, fetched: &mut Fetched) -> anyhow::Result<()> {
        let given = self.given.lock().clone();
        let Some(text) = given else {
            fetched.text = None;
            let Fetched { etag, document, .. } = fetched;
            // A document that cannot be read must fail again, and so keep a new proxy from being
            // ready.
            let refreshed = self.source.refresh(PATH, etag, document).await;
            return refreshed.inspect_err(|_| *etag = None);
        };
        fetched.etag = None;
        if fetched.text.as_ref() != Some(&text) {
            let json = text.clone();
            let parse = move || serde_json::from_slice(&json);
            let document = tokio::task::spawn_blocking(parse).await??;
            fetched.document.send_replace(Some(document));
        }
        // An equal text may be a part of a newer listener, which frees the older one.
        fetched.text = Some(text);
        Ok(())
    }

    async fn compile(&self, fetched: &mut Fetched) {
        let newest = fetched.document.borrow().clone();
        let previous = self.policy.borrow().clone();
        let has_lacked_worker = previous.as_deref().is_some_and(Policy::has_lacked_worker);
        let applied = std::mem::replace(&mut fetched.applied, newest.clone());
        if newest == applied && !has_lacked_worker {
            return;
        }
        let Some(document) = newest else {
            tracing::info!("the proxy no longer has an OPA policy");
            if let Some(removed) = self.policy.send_replace(None) {
                self.keep_for_draining(removed);
            }
            return;
        };
        *self.removed.lock() = None;
        let enforced = Arc::new(Policy::compile_enforced(&document, previous.as_deref()).await);
        self.policy.send_replace(Some(enforced.clone()));
        let whole = enforced.compile_shadow(&document).await;
        self.policy.send_replace(Some(Arc::new(whole)));
    }

    fn keep_for_draining(&self, policy: Arc<Policy>) {
        let kept = Arc::downgrade(&policy);
        let removed = self.removed.clone();
        *removed.lock() = Some(policy);
        tokio::spawn(async move {
            tokio::time::sleep(REMOVAL_GRACE).await;
            removed
                .lock()
                .take_if(|it| Arc::as_ptr(it) == kept.as_ptr());
        });
    }

    /// Whether the proxy has no modules, or has compiled them. Envoy must have its listeners.
    pub async fn is_ready(self: &Arc<Self>) -> bool {
        let policy = self.update().await;
        policy.is_ok_and(|policy| policy.is_none_or(|policy| policy.is_complete()))
    }

    /// Follows the changes of the modules, and answers Envoy, until dropped.
    pub async fn run(self: Arc<Self>, listener: UnixListener) {
        let follow = async {
            let mut policy = self.policy.subscribe();
            while policy.wait_for(Option::is_some).await.is_ok() {
                tokio::time::sleep(self.source.interval.max(RETRY_INTERVAL)).await;
                if let Err(e) = self.update().await {
                    self.warning.log(format_args!(
                        "cannot update the OPA policy, so the previous one stays in use: {e:#}"
                    ));
                }
            }
        };
        let this = self.clone();
        let serve = grpc::Server::default()
            .with_max_streams(MAX_STREAMS)
            .serve(&listener, move |request| this.clone().answer(request));
        tokio::join!(follow, serve);
    }

    async fn policy(self: &Arc<Self>) -> anyhow::Result<Arc<Policy>> {
        for attempt in 0..ATTEMPTS {
            if let Some(policy) = self.policy.borrow().clone() {
                return Ok(policy);
            }
            if let Some(policy) = self.update().await? {
                return Ok(policy);
            }
            // The request may instead be the first of a new policy, whose modules follow.
            if attempt > 0
                && let Some(removed) = self.removed.lock().clone()
            {
                return Ok(removed);
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        anyhow::bail!("the proxy has no OPA policy that compiles")
    }

    /// Returns `None` if the evaluation has failed. The policy logs the reason.
    async fn decide(self: Arc<Self>, request: grpc::Request) -> anyhow::Result<Option<Decision>> {
        let question = read(request).await?;
        let policy = self.policy().await?;
        let decision = policy.decide(&question).await;
        if policy.has_shadow() {
            self.observe(policy, question);
        }
        Ok(decision)
    }

    fn observe(self: Arc<Self>, policy: Arc<Policy>, question: Question) {
        let bytes = question.size().max(MIN_OBSERVED_BYTES);
        if self.observed_bytes.load(Ordering::Relaxed) > MAX_OBSERVED_BYTES {
            return self.warning.log(format_args!(
                "the OPA modules in shadow mode are too slow, so they miss some requests"
            ));
        }
        self.observed_bytes.fetch_add(bytes, Ordering::Relaxed);
        tokio::spawn(async move {
            // The requests that wait for replaced modules would hold up the new ones.
            let mut current = self.policy.subscribe();
            let is_other = |current: &Option<Arc<Policy>>| {
                !current.as_ref().is_some_and(|it| Arc::ptr_eq(it, &policy))
            };
            let replaced = async { drop(current.wait_for(is_other).await) };
            tokio::select! {
                () = policy.observe(&question) => {}
                () = replaced => {}
            }
            self.observed_bytes.fetch_sub(bytes, Ordering::Relaxed);
        });
    }

    async fn answer(self: Arc<Self>, request: grpc::Request) -> grpc::Response {
        let decision = self.clone().decide(request).await.inspect_err(|e| {
            self.warning
                .log(format_args!("a request gets no OPA decision: {e:#}"))
        });
        let response = decision.ok().flatten().map(CheckResponse::from);
        grpc::unary(response.ok_or(Code::Unavailable))
    }
}

async fn read(request: grpc::Request) -> anyhow::Result<Question> {
    let max_body = request.headers().get(MAX_BODY_HEADER);
    let max_body = max_body.and_then(|value| value.to_str().ok()?.parse().ok());
    let verified = request.headers().get(VERIFIED_HEADER);
    let is_unverified = verified.is_some_and(|value| value != "is-true");

    let frame = collect(request.into_body(), MAX_REQUEST).await?.to_bytes();
    let check = frame
        .get(5..)
        .filter(|_| frame[0] == 0)
        .and_then(|bytes| CheckRequest::decode(bytes).ok())
        .context("Envoy's question cannot be read")?;
    let mut request = Request {
        max_body,
        ..check.into()
    };
    if is_unverified {
        request.source.principal.clear();
    }
    Ok(Question::from(request))
}
