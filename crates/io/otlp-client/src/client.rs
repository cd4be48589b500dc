//! The requests to one collector, and their retries.

use crate::{
    Destination, ExportError, Failure, PartialSuccess, Signal,
    destination::FileTimes,
    frame,
    response::{self, MAX_RESPONSE, Outcome},
};
use bytes::Bytes;
use http::{HeaderValue, header};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use ikada_net::{
    backoff::Backoff,
    outgoing::{Redirects, Route, Rules, SendError},
};
use parking_lot::Mutex;
use std::{fs::File, io, path::Path, time::Duration};
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep_until, timeout, timeout_at},
};

/// The most requests in flight to one collector.
const MAX_IN_FLIGHT: usize = 32;
/// Idle connections are closed after this. Firewalls and load balancers drop them silently, many
/// after a minute.
const MAX_IDLE_TIME: Duration = Duration::from_secs(20);
/// The pause before a retry doubles from the first to the longest.
const FIRST_BACKOFF: Duration = Duration::from_millis(250);
const LONGEST_BACKOFF: Duration = Duration::from_secs(8);
/// A collector that asks for a longer pause gets this one.
const LONGEST_PAUSE: Duration = Duration::from_secs(300);

/// What differs between the programs that use the client.
#[derive(Clone, Copy)]
pub struct Options {
    pub user_agent: &'static str,
    /// Whether the proxy variables apply.
    pub route: Route,
    /// Whether a request that was sent and got no response is sent again. It may have arrived, and
    /// then arrives twice.
    pub retries_unanswered: bool,
    /// Opens a certificate or a key.
    pub open_file: fn(&Path) -> io::Result<File>,
}

/// How long one message may take.
#[derive(Clone, Copy)]
pub struct Deadline {
    /// No retry starts after this time.
    pub retry_until: Instant,
    /// An attempt that still runs at this time fails. Without it, each attempt gets the
    /// destination's whole timeout.
    pub abort_at: Option<Instant>,
}

#[derive(Default)]
struct State {
    http: Option<(reqwest::Client, FileTimes)>,
    /// The number of times that the HTTP client was replaced because an attempt got no response.
    failures: usize,
    /// The collector has asked for no requests before this time.
    paused_until: Option<Instant>,
}

/// Sends one signal to one collector.
pub struct Client {
    signal: Signal,
    destination: Destination,
    options: Options,
    state: Mutex<State>,
    in_flight: Semaphore,
}

impl Client {
    pub fn new(signal: Signal, destination: Destination, options: Options) -> Client {
        Client {
            signal,
            destination,
            options,
            state: Mutex::default(),
            in_flight: Semaphore::new(MAX_IN_FLIGHT),
        }
    }

    pub fn signal(&self) -> Signal {
        self.signal
    }

    pub fn destination(&self) -> &Destination {
        &self.destination
    }

    /// Sends a message, and retries it while the collector is unreachable or asks for a retry.
    /// `on_failure` is called for each failed attempt, including the last. A pause that the
    /// collector asks for holds back all messages of this client.
    ///
    /// # Errors
    /// The collector has not accepted the message by the deadline, or has rejected it for good.
    pub async fn send(
        &self,
        message: Bytes,
        deadline: Deadline,
        mut on_failure: impl FnMut(&Failure),
    ) -> Result<Option<PartialSuccess>, ExportError> {
        let body = self
            .encode(message)
            .await
            .map_err(ExportError::Compression)?;
        let mut backoff = Backoff::new(FIRST_BACKOFF, LONGEST_BACKOFF).with_jitter(0.75..=1.25);
        let mut next = Instant::now();
        let mut last_error = ExportError::Paused;
        loop {
            next = next.max(self.state.lock().paused_until.unwrap_or(next));
            if next > deadline.retry_until.max(Instant::now()) {
                return Err(last_error);
            }
            sleep_until(next).await;
            let Ok(Ok(_slot)) = timeout_at(deadline.retry_until, self.in_flight.acquire()).await
            else {
                return Err(ExportError::Busy);
            };
            let remaining = deadline.abort_at.map_or(Duration::MAX, |at| {
                at.saturating_duration_since(Instant::now())
            });
            let failure = match self
                .attempt(body.clone(), remaining.min(self.destination.timeout))
                .await
            {
                Ok(partial) => return Ok(partial),
                Err(failure) => failure,
            };
            on_failure(&failure);
            if !failure.is_retryable {
                return Err(failure.error);
            }
            if let Some(pause) = failure.retry_after {
                self.state.lock().paused_until = Some(Instant::now() + pause.min(LONGEST_PAUSE));
            }
            last_error = failure.error;
            next = Instant::now() + backoff.next_delay();
        }
    }

    async fn encode(&self, message: Bytes) -> io::Result<Bytes> {
        let Destination {
            is_grpc, is_gzip, ..
        } = self.destination;
        let body = if is_gzip {
            tokio::task::spawn_blocking(move || ikada_net::http_client::gzip(&message))
                .await??
                .into()
        } else {
            message
        };
        Ok(if is_grpc { frame(&body, is_gzip) } else { body })
    }

    async fn attempt(&self, body: Bytes, limit: Duration) -> Outcome {
        let request = self.request(body).map_err(Failure::permanent)?;
        let unanswered = || {
            Err(Failure::new(
                ExportError::Timeout(limit),
                self.options.retries_unanswered,
            ))
        };
        let outcome = timeout(limit, self.exchange(request))
            .await
            .unwrap_or_else(|_| unanswered());
        if let Err(Failure {
            error: ExportError::Transport(_) | ExportError::Timeout(_),
            ..
        }) = &outcome
        {
            // The pool may hold a dead HTTP/2 connection, so the next attempt gets a new client.
            let mut state = self.state.lock();
            state.failures += usize::from(state.http.take().is_some());
        }
        outcome
    }

    async fn exchange(&self, request: reqwest::RequestBuilder) -> Outcome {
        let (client, request) = request.build_split();
        let request = request.map_err(|error| Failure::permanent(ExportError::transport(error)))?;
        let sent = self.rules().send_once(&client, request).await;
        let response = sent.map_err(|error| {
            let is_retryable = match &error {
                SendError::Proxy(_) => false,
                SendError::Direct(source) | SendError::Proxied { source, .. } => {
                    source.is_connect()
                        || (self.options.retries_unanswered && !source.is_redirect())
                }
            };
            Failure::new(ExportError::Transport(error.into()), is_retryable)
        })?;
        let (head, body) = http::Response::from(response).into_parts();
        let body = Limited::new(body, MAX_RESPONSE).collect().await;
        // The head decides unless there are trailers. That includes a load balancer that answers
        // for a gRPC collector.
        if !self.destination.is_grpc || !head.status.is_success() {
            return response::of_http(&head, &body.map(|body| body.to_bytes()).unwrap_or_default());
        }
        match body {
            Ok(body) => response::of_grpc(
                &body.trailers().cloned().unwrap_or(head.headers),
                &body.to_bytes(),
            ),
            Err(error) if error.is::<LengthLimitError>() => Err(Failure::permanent(
                ExportError::ResponseTooLong(MAX_RESPONSE),
            )),
            Err(error) => Err(Failure::new(
                ExportError::Transport(error),
                self.options.retries_unanswered,
            )),
        }
    }

    fn request(&self, body: Bytes) -> Result<reqwest::RequestBuilder, ExportError> {
        let Destination {
            is_grpc, is_gzip, ..
        } = self.destination;
        let mut url = self.destination.url.clone();
        let mut headers = self.destination.headers.clone();
        if is_grpc {
            url.set_path(self.signal.method());
            url.set_query(None);
            headers.insert(header::TE, HeaderValue::from_static("trailers"));
        }
        if is_gzip {
            headers.insert(
                if is_grpc {
                    "grpc-encoding"
                } else {
                    "content-encoding"
                },
                HeaderValue::from_static("gzip"),
            );
        }
        headers.insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static(if is_grpc {
                "application/grpc"
            } else {
                "application/x-protobuf"
            }),
        );
        Ok(self.http()?.post(url).headers(headers).body(body))
    }

    /// Retries and their deadlines follow the OTLP specification, so `attempt` sets the timeout.
    fn rules(&self) -> Rules {
        let to = &self.destination;
        // A proxy forwards plain requests in HTTP/1.1, which cannot carry gRPC.
        let is_direct = to.socket.is_some() || (to.is_grpc && to.url.scheme() == "http");
        Rules {
            route: if is_direct {
                Route::Direct
            } else {
                self.options.route
            },
            redirects: Redirects::SameAddressAndMethod,
            timeout: None,
        }
    }

    /// The HTTP client is rebuilt when a certificate or key file changes, so that renewed ones are
    /// used.
    fn http(&self) -> Result<reqwest::Client, ExportError> {
        let to = &self.destination;
        let file_times = self.destination.file_times();
        let mut state = self.state.lock();
        if let Some((http, _)) = state
            .http
            .as_ref()
            .filter(|(_, built_from)| *built_from == file_times)
        {
            return Ok(http.clone());
        }
        let builder = self
            .rules()
            .builder(to.tls(self.options.open_file)?)
            .user_agent(self.options.user_agent);
        let builder = ikada_net::http_client::after_failures(builder, state.failures)
            .connect_timeout(to.timeout / 5 * 3)
            .pool_idle_timeout(MAX_IDLE_TIME);
        let mut builder = if to.is_grpc {
            builder.http2_prior_knowledge()
        } else {
            builder.http1_only()
        };
        if let Some(socket) = &to.socket {
            builder = builder.unix_socket(socket.as_path());
        }
        Ok(state
            .http
            .insert((builder.build().map_err(ExportError::transport)?, file_times))
            .0
            .clone())
    }
}
