//! Sends encoded OTLP requests to a collector, over gRPC or HTTP, and retries them as the OTLP specification requires.

use super::{
    protocol::{Signal, frame},
    response::{self, Outcome},
};
use crate::{
    client,
    input::read_file,
    logging::Complaint,
    net::{collect, within},
};
use anyhow::{Context, anyhow, bail};
use bytes::Bytes;
use http::{HeaderMap, StatusCode, Uri};
use ikada_pki::tls::{Trust, client_config};
use parking_lot::Mutex;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use std::{
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime},
};
use tokio::{sync::Semaphore, time::Instant};

/// Time for one attempt, unless `OTEL_EXPORTER_OTLP_TIMEOUT` sets another.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Longest response of a collector, in bytes.
const MAX_RESPONSE: usize = 1 << 20;
/// Requests in flight to one collector.
const MAX_IN_FLIGHT: usize = 32;
/// Idle connections are closed after this. Firewalls and load balancers drop them silently, many after a minute.
const MAX_IDLE_TIME: Duration = Duration::from_secs(20);
/// The pause before a retry doubles from the first to the longest.
const FIRST_BACKOFF: Duration = Duration::from_millis(250);
const LONGEST_BACKOFF: Duration = Duration::from_secs(8);
/// A collector that asks for a longer pause gets this one.
const LONGEST_PAUSE: Duration = Duration::from_secs(300);

/// A collector and the protocol to use with it.
#[derive(Debug, Default)]
pub struct Destination {
    /// The path is ignored with gRPC.
    pub url: Uri,
    /// In place of the URL's host.
    pub socket: Option<PathBuf>,
    pub grpc: bool,
    pub headers: HeaderMap,
    pub gzip: bool,
    pub timeout: Option<Duration>,
    pub ca_file: Option<PathBuf>,
    pub client_certificate: Option<PathBuf>,
    pub client_key: Option<PathBuf>,
}

#[derive(Default)]
struct State {
    /// With the modification times of the TLS files that it was built from.
    client: Option<(reqwest::Client, [Option<SystemTime>; 3])>,
    /// Attempts that got no response.
    failures: usize,
    /// The collector has asked for no requests before this time.
    paused_until: Option<Instant>,
}

/// Sends one signal to one collector.
pub struct Exporter {
    pub signal: Signal,
    to: Destination,
    state: Mutex<State>,
    in_flight: Semaphore,
    delayed: Complaint,
    dropped: Complaint,
    partly_rejected: Complaint,
}

impl Exporter {
    pub fn new(signal: Signal, to: Destination) -> Exporter {
        let [delayed, dropped, partly_rejected] = <[Complaint; 3]>::default();
        Exporter { signal, to, state: Mutex::default(), in_flight: Semaphore::new(MAX_IN_FLIGHT), delayed, dropped, partly_rejected }
    }

    /// Sends to a socket of Envoy, which forwards to the collector.
    pub fn through_envoy(signal: Signal, socket: PathBuf) -> Exporter {
        Exporter::new(signal, Destination { url: Uri::from_static("http://localhost"), socket: Some(socket), grpc: true, ..Destination::default() })
    }

    /// Sends a message, and retries until `deadline` while the collector is unreachable or asks for a retry. Every loss is logged.
    /// Returns the collector's `partial_success`, if it reported one.
    pub async fn send(&self, message: Bytes, deadline: Instant) -> anyhow::Result<Option<String>> {
        let result = self.deliver(message, deadline).await;
        let (signal, place) = (self.signal.name(), self.place());
        match &result {
            Ok(None) => {}
            Ok(Some(report)) => self.partly_rejected.make(format_args!("the collector at {place} reports a partial success for {signal}: {report}")),
            Err(e) => self.dropped.make(format_args!("{signal} for the collector at {place} are dropped: {e:#}")),
        }
        result
    }

    async fn deliver(&self, message: Bytes, deadline: Instant) -> anyhow::Result<Option<String>> {
        let body = if self.to.gzip { tokio::task::spawn_blocking(move || client::gzip(&message)).await??.into() } else { message };
        let body = if self.to.grpc { frame(&body, self.to.gzip) } else { body };
        let (mut backoff, mut next, mut reason) = (FIRST_BACKOFF, Instant::now(), anyhow!("the collector has asked for a pause"));
        loop {
            next = next.max(self.state.lock().paused_until.unwrap_or(next));
            if next > deadline.max(Instant::now()) {
                return Err(reason);
            }
            tokio::time::sleep_until(next).await;
            let slot = tokio::time::timeout_at(deadline, self.in_flight.acquire()).await.context("the collector is too slow")??;
            match self.attempt(body.clone()).await? {
                Outcome::Accepted { partial } => return Ok(partial),
                Outcome::Retry { reason: why, after } => {
                    self.delayed.make(format_args!("{} cannot be sent to the collector at {} now: {why:#}", self.signal.name(), self.place()));
                    if let Some(after) = after {
                        self.state.lock().paused_until = Some(Instant::now() + after.min(LONGEST_PAUSE));
                    }
                    reason = why;
                }
            }
            drop(slot);
            // The jitter keeps the proxies of a mesh from retrying in step.
            let jitter = f64::from(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().subsec_micros() % 1000) / 2000.0;
            next = Instant::now() + backoff.mul_f64(0.75 + jitter);
            backoff = (backoff * 2).min(LONGEST_BACKOFF);
        }
    }

    /// An error is final. That includes a request that was sent and got no response: it may have arrived, and would count twice.
    async fn attempt(&self, body: Bytes) -> anyhow::Result<Outcome> {
        let request = self.request(body)?;
        let exchange = async {
            let (head, body) = http::Response::from(request.send().await.map_err(reqwest::Error::without_url)?).into_parts();
            Ok((head, collect(body, MAX_RESPONSE).await?))
        };
        match within(self.timeout(), exchange).await {
            Ok((head, body)) if self.to.grpc => response::of_grpc(&head, body.trailers().cloned().as_ref(), &body.to_bytes()),
            Ok((head, body)) => response::of_http(&head, &body.to_bytes()),
            Err(e) => {
                // The pool may hold a dead HTTP/2 connection, so the next attempt gets a new client.
                let mut state = self.state.lock();
                state.failures += usize::from(state.client.take().is_some());
                if e.downcast_ref().is_some_and(reqwest::Error::is_connect) { Ok(Outcome::Retry { reason: e, after: None }) } else { Err(e) }
            }
        }
    }

    fn timeout(&self) -> Duration {
        self.to.timeout.unwrap_or(TIMEOUT)
    }

    /// Host and port, without user and password.
    fn authority(&self) -> &str {
        self.to.url.authority().and_then(|authority| authority.as_str().rsplit('@').next()).unwrap_or_default()
    }

    fn place(&self) -> String {
        self.to.socket.as_ref().map_or_else(|| self.authority().to_owned(), |socket| socket.display().to_string())
    }

    fn request(&self, body: Bytes) -> anyhow::Result<reqwest::RequestBuilder> {
        let Destination { url, grpc, gzip, headers, .. } = &self.to;
        let path = if *grpc { self.signal.method() } else { url.path_and_query().map_or("/", |path| path.as_str()) };
        let request = self.client()?.post(format!("{}://{}{path}", url.scheme_str().unwrap_or("http"), self.authority()));
        let mut request = match grpc {
            true => request.header("content-type", "application/grpc").header("te", "trailers"),
            false => request.header("content-type", "application/x-protobuf"),
        };
        if *gzip {
            request = request.header(if *grpc { "grpc-encoding" } else { "content-encoding" }, "gzip");
        }
        Ok(request.headers(headers.clone()).body(body))
    }

    /// The client is rebuilt when a certificate or key file changes, so that renewed ones are used.
    fn client(&self) -> anyhow::Result<reqwest::Client> {
        let files = [&self.to.ca_file, &self.to.client_certificate, &self.to.client_key];
        let modified = files.map(|file| file.as_ref()?.metadata().and_then(|file| file.modified()).ok());
        let mut state = self.state.lock();
        if let Some((client, _)) = state.client.as_ref().filter(|(_, then)| *then == modified) {
            return Ok(client.clone());
        }
        // Redirects stay within the scheme, so a plain client never uses its TLS configuration.
        let tls = if self.to.url.scheme_str() == Some("https") { self.tls()? } else { client_config(Trust::Anything)? };
        // The other redirects would turn the POST into a GET.
        let builder = client::builder(tls, |status| matches!(status, StatusCode::TEMPORARY_REDIRECT | StatusCode::PERMANENT_REDIRECT));
        let builder = client::after_failures(builder, state.failures).connect_timeout(self.timeout() / 5 * 3).pool_idle_timeout(MAX_IDLE_TIME);
        let mut builder = if self.to.grpc { builder.http2_prior_knowledge() } else { builder.http1_only() };
        if let Some(socket) = &self.to.socket {
            builder = builder.unix_socket(socket.as_path());
        }
        Ok(state.client.insert((builder.build()?, modified)).0.clone())
    }

    fn tls(&self) -> anyhow::Result<rustls::ClientConfig> {
        let ca_file = self.to.ca_file.as_ref().context("this machine has no CA bundle: set OTEL_EXPORTER_OTLP_CERTIFICATE")?;
        let mut config = client_config(Trust::Bundle(&read_file(ca_file, "CA certificate")?))?;
        config.alpn_protocols = vec![if self.to.grpc { "h2" } else { "http/1.1" }.into()];
        match (&self.to.client_certificate, &self.to.client_key) {
            (Some(certificate), Some(key)) => {
                let chain = ikada_pki::certificates_der(&read_file(certificate, "client certificate")?)?;
                let key = CertifiedKey::from_der(chain, ikada_pki::private_key_der(&read_file(key, "client key")?)?, config.crypto_provider())?;
                config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(key));
            }
            (None, None) => {}
            _ => bail!("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE and OTEL_EXPORTER_OTLP_CLIENT_KEY must be set together"),
        }
        Ok(config)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_pki::{certificates_der, private_key_der, self_signed_server};

    #[tokio::test]
    async fn a_collector_with_tls_is_checked() {
        let dir = tempfile::tempdir().unwrap();
        let pair = || self_signed_server(&[], &[[127, 0, 0, 1].into()], std::time::SystemTime::now()).unwrap();
        let (own, other) = (pair(), pair());
        let config = rustls::ServerConfig::builder().with_no_client_auth();
        let config = config.with_single_cert(certificates_der(&own.cert_pem).unwrap(), private_key_der(&own.key_pem).unwrap()).unwrap();
        let (acceptor, listener) = (tokio_rustls::TlsAcceptor::from(Arc::new(config)), tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap());
        let url: Uri = format!("https://{}/v1/logs", listener.local_addr().unwrap()).parse().unwrap();
        let serve = move |stream| {
            let handshake = acceptor.accept(stream);
            async { crate::net::serve_http(handshake.await?, |_| async { http::Response::default() }).await }
        };
        tokio::spawn(async move { crate::net::accept_all(|| listener.accept(), serve).await });
        for (ca, is_taken) in [(&own.cert_pem, true), (&other.cert_pem, false)] {
            std::fs::write(dir.path().join("ca.pem"), ca).unwrap();
            let to = Destination { url: url.clone(), ca_file: Some(dir.path().join("ca.pem")), ..Destination::default() };
            assert_eq!(Exporter::new(Signal::Logs, to).send(Bytes::new(), Instant::now()).await.is_ok(), is_taken);
        }
    }

    type Reply = (u16, &'static [(&'static str, &'static str)], &'static [u8]);

    /// An HTTP collector that gives these replies in order. Returns its exporter and the paths that were requested.
    fn collector(socket: tokio::net::TcpSocket, replies: &'static [Reply]) -> (Exporter, Arc<Mutex<Vec<String>>>) {
        let (exporter, paths) = (exporter_for(&socket), Arc::<Mutex<Vec<String>>>::default());
        let (listener, seen) = (socket.listen(16).unwrap(), paths.clone());
        let answer = move |request: http::Request<hyper::body::Incoming>| {
            let seen = seen.clone();
            async move {
                let (head, body) = request.into_parts();
                assert_eq!(collect(body, 100).await.unwrap().to_bytes(), "span");
                let mut seen = seen.lock();
                let (status, headers, body) = replies[seen.len()];
                seen.push(head.uri.path().to_owned());
                let response =
                    headers.iter().fold(http::Response::builder().status(status), |response, (name, value)| response.header(*name, *value));
                response.body(body.into()).unwrap()
            }
        };
        tokio::spawn(async move { crate::net::accept_all(|| listener.accept(), |stream| crate::net::serve_http(stream, answer.clone())).await });
        (exporter, paths)
    }

    /// A port that refuses connections until somebody listens on it.
    fn bound() -> tokio::net::TcpSocket {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        socket
    }

    fn exporter_for(socket: &tokio::net::TcpSocket) -> Exporter {
        let url = format!("http://{}/v1/traces", socket.local_addr().unwrap()).parse().unwrap();
        Exporter::new(Signal::Traces, Destination { url, ..Destination::default() })
    }

    async fn send(exporter: &Exporter) -> anyhow::Result<Option<String>> {
        exporter.send("span".into(), Instant::now() + Duration::from_secs(60)).await
    }

    #[tokio::test]
    async fn a_request_is_retried_and_redirected_until_it_is_accepted() {
        let (exporter, paths) = collector(
            bound(),
            &[(429, &[("retry-after", "0")], b""), (502, &[], b""), (308, &[("location", "/new")], b""), (200, &[], b"\x0a\x02\x08\x03")],
        );
        assert_eq!(send(&exporter).await.unwrap().as_deref(), Some("3 items were rejected"));
        assert_eq!(*paths.lock(), ["/v1/traces", "/v1/traces", "/v1/traces", "/new"]);
    }

    #[tokio::test]
    async fn final_errors_and_lossy_redirects_are_not_retried() {
        let (exporter, paths) = collector(
            bound(),
            &[(400, &[], b""), (500, &[], b""), (302, &[("location", "/login")], b""), (307, &[("location", "https://localhost/")], b"")],
        );
        for (count, reason) in (1..).zip(["400", "500", "302", "another address, https://localhost"]) {
            let error = format!("{:#}", send(&exporter).await.unwrap_err());
            assert!(error.contains(reason) && paths.lock().len() == count, "{error}");
        }
    }

    #[tokio::test]
    async fn retry_after_holds_back_other_requests_too() {
        let (exporter, paths) = collector(bound(), &[(503, &[("retry-after", "120")], b"")]);
        assert!(send(&exporter).await.unwrap_err().to_string().contains("503"));
        assert!(send(&exporter).await.unwrap_err().to_string().contains("pause"));
        assert_eq!(paths.lock().len(), 1);
    }

    #[tokio::test]
    async fn a_collector_that_starts_late_gets_the_request() {
        let socket = bound();
        let exporter = exporter_for(&socket);
        let start = async {
            while exporter.state.lock().failures == 0 {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            collector(socket, &[(200, &[], b"")]).1
        };
        let (sent, paths) = tokio::join!(send(&exporter), start);
        assert_eq!((sent.unwrap(), paths.lock().len()), (None, 1));
    }

    #[tokio::test]
    async fn a_kept_connection_that_ends_costs_no_request() {
        const CLOSING: Reply = (200, &[("connection", "close")], b"");
        let (exporter, paths) = collector(bound(), &[(200, &[], b""), CLOSING, CLOSING]);
        for _ in 0..3 {
            send(&exporter).await.unwrap();
        }
        assert_eq!(paths.lock().len(), 3);
    }
}
