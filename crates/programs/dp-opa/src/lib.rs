//! Answers Envoy's external authorization filter with the proxy's OPA policy.
//!
//! A request without a decision gets a gRPC error, for which Envoy applies `onAgentFailure`. The
//! modules come from the dynamic configuration, which is polled only while it has some.

// `println!` and `eprintln!` panic when the write fails.
#![cfg_attr(not(test), warn(clippy::print_stdout, clippy::print_stderr))]

mod policy;
mod wire;
mod workers;

use anyhow::Context;
use http::HeaderValue;
use ikada_dp_common::{
    dynamic::Source,
    grpc::{self, Code},
    logging::ThrottledWarning,
    net::collect,
};
use ikada_model::kinds::mesh_opa::{Document, MAX_BODY_BYTES, PATH};
use ikada_rego::{Decision, Input};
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
    sync::{Mutex, oneshot, watch},
};
use wire::{CheckRequest, CheckResponse};

const LOG_TARGET: &str = "ikada_dp::opa";

/// A `CheckRequest` holds the headers and a body, in which Envoy may have replaced bytes.
const MAX_REQUEST: usize = 4 * MAX_BODY_BYTES as usize;
/// Envoy's default limit of requests to a cluster.
const MAX_STREAMS: u32 = 1024;
/// Envoy may start an inbound's listener a moment before the one that serves the modules.
const ATTEMPTS: usize = 50;
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// The most bytes of the requests that wait for the modules in shadow mode.
const MAX_OBSERVED_BYTES: usize = 4 << 20;

#[derive(Clone, Default)]
enum State {
    /// Envoy has no modules, or has not been asked.
    #[default]
    Absent,
    /// The compiler has not finished, and no earlier modules were enforced.
    Broken,
    /// The last modules that compiled.
    Loaded(Arc<Policy>),
}

/// What is known of Envoy's document.
struct Fetched {
    etag: Option<HeaderValue>,
    document: watch::Sender<Option<Arc<Document>>>,
    /// The document that the state follows from.
    applied: Option<Arc<Document>>,
}

pub struct Authorizer {
    source: Source,
    state: watch::Sender<State>,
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
        let fetched = Mutex::new(Fetched {
            etag: None,
            document: watch::Sender::default(),
            applied: None,
        });
        Arc::new(Authorizer {
            source,
            state: watch::Sender::default(),
            fetched,
            observed_bytes: AtomicUsize::new(0),
            warning: Default::default(),
        })
    }

    /// Fetches and compiles what Envoy has now. This goes on if the caller gives up, so that short
    /// timeouts cannot prevent it.
    async fn update(self: &Arc<Self>) -> anyhow::Result<State> {
        let this = self.clone();
        tokio::spawn(async move { this.fetch().await.map(|()| this.state.borrow().clone()) })
            .await?
    }

    async fn fetch(&self) -> anyhow::Result<()> {
        let Fetched {
            etag,
            document,
            applied,
        } = &mut *self.fetched.lock().await;
        // A document that cannot be read must fail again, and so keep a new proxy from being ready.
        self.source
            .refresh(PATH, etag, document)
            .await
            .inspect_err(|_| *etag = None)?;
        let newest = document.borrow().clone();
        if newest.as_ref().map(Arc::as_ptr) == applied.as_ref().map(Arc::as_ptr) {
            return Ok(());
        }
        applied.clone_from(&newest);
        let Some(newest) = newest else {
            tracing::info!(target: LOG_TARGET, "the proxy no longer has an OPA policy");
            self.state.send_replace(State::Absent);
            return Ok(());
        };
        let previous = match &*self.state.borrow() {
            State::Loaded(policy) => Some(policy.clone()),
            State::Absent | State::Broken => None,
        };
        // A previous policy that is only in shadow mode would let every request pass.
        let keeps_previous = previous.as_ref().is_some_and(|policy| policy.enforces());
        let compile = move || Policy::compile(&newest, previous.as_deref());
        match tokio::task::spawn_blocking(move || ikada_rego::isolated(compile)).await? {
            Ok(policy) => {
                self.state.send_replace(State::Loaded(Arc::new(policy)));
            }
            Err(why) => {
                policy::log_failure(&why, keeps_previous);
                if !keeps_previous {
                    self.state.send_replace(State::Broken);
                }
            }
        }
        Ok(())
    }

    /// Whether the proxy has no modules, or has compiled them. Envoy must have its listeners.
    pub async fn is_ready(self: &Arc<Self>) -> bool {
        match self.update().await {
            Ok(State::Absent) => true,
            Ok(State::Loaded(policy)) => policy.is_complete(),
            Ok(State::Broken) | Err(_) => false,
        }
    }

    /// Follows the changes of the modules, and answers Envoy, until dropped.
    pub async fn run(self: Arc<Self>, listener: UnixListener) {
        let follow = async {
            let mut state = self.state.subscribe();
            while state
                .wait_for(|state| !matches!(state, State::Absent))
                .await
                .is_ok()
            {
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
            let known = self.state.borrow().clone();
            match if matches!(known, State::Absent) {
                self.update().await?
            } else {
                known
            } {
                State::Loaded(policy) => return Ok(policy),
                State::Broken => break,
                State::Absent if attempt + 1 < ATTEMPTS => tokio::time::sleep(RETRY_INTERVAL).await,
                State::Absent => {}
            }
        }
        anyhow::bail!("the proxy has no OPA policy that compiles")
    }

    /// Returns `None` if the evaluation has failed. The policy logs the reason.
    async fn decide(self: Arc<Self>, request: grpc::Request) -> anyhow::Result<Option<Decision>> {
        let frame = collect(request.into_body(), MAX_REQUEST).await?.to_bytes();
        let policy = self.policy().await?;
        let (sender, decision) = oneshot::channel();
        let job = move || {
            let question = frame
                .get(5..)
                .filter(|_| frame[0] == 0 && !sender.is_closed())
                .and_then(|bytes| CheckRequest::decode(bytes).ok());
            let Some(input) =
                question.map(|question| Input::from(ikada_rego::Request::from(question)))
            else {
                return;
            };
            drop(sender.send(policy.decide(&input)));
            if policy.has_shadow() {
                self.observe(policy, input, frame.len());
            }
        };
        anyhow::ensure!(
            workers::DECIDING.offer(job),
            "too many requests wait for a decision"
        );
        decision
            .await
            .context("Envoy's question cannot be read, or the evaluator has crashed on it")
    }

    fn observe(self: &Arc<Self>, policy: Arc<Policy>, input: Input, bytes: usize) {
        let this = self.clone();
        let job = move || {
            this.observed_bytes.fetch_sub(bytes, Ordering::Relaxed);
            policy.observe(&input);
        };
        if self.observed_bytes.fetch_add(bytes, Ordering::Relaxed) > MAX_OBSERVED_BYTES
            || !workers::OBSERVING.offer(job)
        {
            self.observed_bytes.fetch_sub(bytes, Ordering::Relaxed);
            self.warning.log(format_args!(
                "the OPA modules in shadow mode are too slow, so they miss some requests"
            ));
        }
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
