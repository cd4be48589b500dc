//! Sends one OTLP request, and logs when a collector starts or stops failing.

use crate::Destination;
use flate2::{Compression, write::GzEncoder};
use http::{HeaderMap, HeaderValue, StatusCode, header};
use http_body_util::{BodyExt, Limited};
use ikada_pki::tls::{SYSTEM_CA_PATHS, Trust, client_config};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceResponse;
use prometheus_client::metrics::counter::Counter;
use prost::Message;
use rustls::{
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    sign::{CertifiedKey, SingleCertAndKey},
};
use std::{
    error::Error,
    io::Write,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};
use tonic::Code;

/// The largest response that is read, in bytes.
const MAX_RESPONSE: usize = 64 << 10;
/// The compression flag and the length in front of a gRPC message.
const GRPC_PREFIX: usize = 5;
/// The shortest time between two warnings about one signal.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Why a request failed. It never quotes the collector's text, which could repeat a credential.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ExportError {
    #[error("cannot set up TLS: {0}")]
    Tls(String),
    #[error("{0}")]
    Transport(String),
    #[error("the collector did not answer within {0:?}")]
    Timeout(Duration),
    #[error("the collector answered with HTTP status {0}")]
    Http(StatusCode),
    #[error("the collector answered with gRPC status {0:?}")]
    Grpc(Code),
}

impl ExportError {
    /// Whether OTLP allows the request to be sent again.
    pub fn is_retryable(&self) -> bool {
        match self {
            ExportError::Tls(_) => false,
            ExportError::Transport(_) | ExportError::Timeout(_) => true,
            ExportError::Http(status) => matches!(status.as_u16(), 429 | 502 | 503 | 504),
            ExportError::Grpc(code) => {
                matches!(code, Code::Cancelled | Code::DeadlineExceeded | Code::Aborted | Code::OutOfRange | Code::Unavailable | Code::DataLoss)
            }
        }
    }

    /// Keeps only the root cause, because the outer errors name the whole URL.
    fn transport(error: &(dyn Error + 'static)) -> ExportError {
        ExportError::Transport(std::iter::successors(Some(error), |&error| error.source()).last().map(ToString::to_string).unwrap_or_default())
    }
}

fn read_file(path: &Path) -> Result<String, String> {
    std::fs::read_to_string(path).map_err(|error| format!("cannot read {}: {error}", path.display()))
}

fn tls_config(destination: &Destination) -> Result<rustls::ClientConfig, String> {
    if destination.url.scheme() == "http" {
        // The client needs a configuration, but never uses it because it follows no redirect.
        return client_config(Trust::Anything).map_err(|error| error.to_string());
    }
    let system = || SYSTEM_CA_PATHS.iter().find_map(|path| std::fs::read_to_string(path).ok());
    let bundle = match &destination.ca_file {
        Some(path) => read_file(path)?,
        None => system().ok_or("this system has no CA bundle; set OTEL_EXPORTER_OTLP_CERTIFICATE")?,
    };
    let mut config = client_config(Trust::Bundle(&bundle)).map_err(|error| error.to_string())?;
    config.alpn_protocols = vec![if destination.is_grpc { b"h2".to_vec() } else { b"http/1.1".to_vec() }];
    if let Some((chain_file, key_file)) = &destination.identity_files {
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(read_file(chain_file)?.as_bytes()).collect();
        let chain = chain.map_err(|_| format!("{} is not a PEM certificate", chain_file.display()))?;
        let key = PrivateKeyDer::from_pem_slice(read_file(key_file)?.as_bytes()).map_err(|_| format!("{} is not a PEM key", key_file.display()))?;
        let identity = CertifiedKey::from_der(chain, key, config.crypto_provider()).map_err(|error| format!("client certificate: {error}"))?;
        config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(identity));
    }
    Ok(config)
}

fn connect(destination: &Destination) -> Result<reqwest::Client, ExportError> {
    let builder = reqwest::Client::builder().use_preconfigured_tls(tls_config(destination).map_err(ExportError::Tls)?);
    let builder = builder.no_proxy().redirect(reqwest::redirect::Policy::none()).user_agent(concat!("ikada-cp/", env!("CARGO_PKG_VERSION")));
    let builder = if destination.is_grpc { builder.http2_prior_knowledge() } else { builder };
    builder.build().map_err(|error| ExportError::transport(&error))
}

fn encode(destination: &Destination, message: &[u8]) -> std::io::Result<(HeaderMap, Vec<u8>)> {
    let (mut headers, mut body) = (destination.headers.clone(), message.to_vec());
    if destination.is_gzip {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(message)?;
        body = encoder.finish()?;
        headers.insert(if destination.is_grpc { "grpc-encoding" } else { "content-encoding" }, HeaderValue::from_static("gzip"));
    }
    if destination.is_grpc {
        let length = u32::try_from(body.len()).map_err(std::io::Error::other)?;
        body = [&[u8::from(destination.is_gzip)][..], &length.to_be_bytes(), &body].concat();
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
    }
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(if destination.is_grpc { "application/grpc" } else { "application/x-protobuf" }));
    Ok((headers, body))
}

/// Returns the number of items that the collector has rejected.
async fn post(http: &reqwest::Client, destination: &Destination, message: &[u8]) -> Result<u64, ExportError> {
    let (headers, body) = encode(destination, message).map_err(|error| ExportError::transport(&error))?;
    let sent = http.post(destination.url.clone()).headers(headers).body(body).send().await;
    let response = sent.map_err(|error| ExportError::transport(&error.without_url()))?;
    let (head, body) = http::Response::<reqwest::Body>::from(response).into_parts();
    if !head.status.is_success() {
        return Err(ExportError::Http(head.status));
    }
    let body = Limited::new(body, MAX_RESPONSE).collect().await.map_err(|error| ExportError::transport(&*error))?;
    if destination.is_grpc {
        let code = body.trailers().unwrap_or(&head.headers).get("grpc-status").map_or(Code::Unknown, |code| Code::from_bytes(code.as_bytes()));
        if code != Code::Ok {
            return Err(ExportError::Grpc(code));
        }
    }
    // The responses for spans and for metrics have the same fields.
    let bytes = body.to_bytes();
    let response = ExportTraceServiceResponse::decode(bytes.get(if destination.is_grpc { GRPC_PREFIX } else { 0 }..).unwrap_or_default());
    Ok(response.ok().and_then(|response| u64::try_from(response.partial_success?.rejected_spans).ok()).unwrap_or(0))
}

/// The connection to the collector of one signal.
pub(crate) struct Client {
    signal: &'static str,
    destination: Destination,
    /// It is dropped after a failure, so that the next request reads renewed certificates and opens a new connection.
    http: Option<reqwest::Client>,
    failures: Counter,
    warned_at: Option<Instant>,
    /// The last line in the log is a warning.
    is_failing: bool,
}

impl Client {
    pub fn new(signal: &'static str, destination: Destination, failures: Counter) -> Client {
        tracing::info!(collector = %destination, "exporting {signal} with OTLP");
        Client { signal, destination, http: None, failures, warned_at: None, is_failing: false }
    }

    async fn attempt(&mut self, message: &[u8], limit: Duration) -> Result<u64, ExportError> {
        let http = self.http.take().map_or_else(|| connect(&self.destination), Ok)?;
        let rejected = tokio::time::timeout(limit, post(&http, &self.destination, message)).await.map_err(|_| ExportError::Timeout(limit))??;
        self.http = Some(http);
        Ok(rejected)
    }

    /// Sends an encoded request, and waits at most `limit` for the answer. It returns the number of items that the collector has rejected.
    pub async fn send(&mut self, message: &[u8], limit: Duration) -> Result<u64, ExportError> {
        let result = self.attempt(message, limit.min(self.destination.timeout)).await;
        match &result {
            Ok(0) if std::mem::take(&mut self.is_failing) => {
                tracing::info!(collector = %self.destination, "OTLP export of {} works again", self.signal)
            }
            Ok(0) => {}
            Ok(rejected) => self.failed(&format!("the collector rejected {rejected} items")),
            Err(error) => self.failed(&error.to_string()),
        }
        result
    }

    fn failed(&mut self, error: &str) {
        self.failures.inc();
        if self.warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            (self.warned_at, self.is_failing) = (Some(Instant::now()), true);
            tracing::warn!(collector = %self.destination, error, "OTLP export of {} failed", self.signal);
        }
    }
}
