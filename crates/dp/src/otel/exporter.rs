//! Sends encoded OTLP requests to a collector, over gRPC or HTTP. What is in them is not looked at.

use super::protocol::{Signal, frame};
use crate::{
    input::read_file,
    logging::Complaint,
    net::{Stream, collect, within},
};
use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use http::{HeaderMap, Request, Response, Uri};
use http_body_util::Full;
use hyper::{
    body::Incoming,
    client::conn::{TrySendError, http1, http2},
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use ikada_pki::tls::{Trust, client_config};
use parking_lot::Mutex;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use std::{
    io::Write,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::net::{TcpStream, UnixStream};

const TIMEOUT: Duration = Duration::from_secs(10);
/// Longest answer of a collector, in bytes.
const MAX_ANSWER: usize = 1 << 20;
/// Connections that are kept for later.
const MAX_IDLE: usize = 8;
/// For how long. Firewalls and balancers forget a silent connection without a word, many after a minute.
const MAX_IDLE_TIME: Duration = Duration::from_secs(20);

/// A collector, and how it is spoken to.
#[derive(Debug, Default)]
pub struct Destination {
    /// Its path counts only without gRPC.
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

enum Connection {
    Http(http1::SendRequest<Full<Bytes>>),
    Grpc(http2::SendRequest<Full<Bytes>>),
}

impl Connection {
    /// The error has the request if nothing of it was sent.
    async fn send(&mut self, request: Request<Full<Bytes>>) -> Result<Response<Incoming>, TrySendError<Request<Full<Bytes>>>> {
        match self {
            Connection::Http(sender) => sender.try_send_request(request).await,
            Connection::Grpc(sender) => sender.try_send_request(request).await,
        }
    }
}

/// Sends one signal.
pub struct Exporter {
    pub signal: Signal,
    to: Destination,
    /// Each with the end of its use.
    idle: Mutex<Vec<(Connection, Instant)>>,
    complaint: Complaint,
}

impl Exporter {
    pub fn new(signal: Signal, to: Destination) -> Exporter {
        Exporter { signal, to, idle: Mutex::default(), complaint: Complaint::default() }
    }

    /// To a socket of Envoy, which knows the rest of the way.
    pub fn through_envoy(signal: Signal, socket: PathBuf) -> Exporter {
        Exporter::new(signal, Destination { url: Uri::from_static("http://localhost"), socket: Some(socket), grpc: true, ..Destination::default() })
    }

    /// Errors, and logs it, unless the collector has taken the message.
    pub async fn send(&self, message: Bytes) -> anyhow::Result<()> {
        let result = within(self.to.timeout.unwrap_or(TIMEOUT), self.exchange(message)).await;
        result.inspect_err(|e| {
            let place = self.to.socket.as_ref().map_or_else(|| self.authority(), |socket| socket.display().to_string());
            self.complaint.make(format_args!("{} do not reach the collector at {place}: {e:#}", self.signal.name()));
        })
    }

    async fn exchange(&self, message: Bytes) -> anyhow::Result<()> {
        let (connection, response) = self.deliver(self.request(message)?).await?;
        let (head, body) = response.into_parts();
        let body = collect(body, MAX_ANSWER).await?;
        let mut idle = self.idle.lock();
        idle.push((connection, Instant::now() + MAX_IDLE_TIME));
        idle.truncate(MAX_IDLE);
        ensure!(head.status.is_success(), "it answered {}", head.status);
        let end = |name: &str| body.trailers().unwrap_or(&head.headers).get(name).and_then(|value| value.to_str().ok()).unwrap_or("none");
        ensure!(!self.to.grpc || end("grpc-status") == "0", "it answered with the gRPC status {}: {}", end("grpc-status"), end("grpc-message"));
        Ok(())
    }

    /// Without user and password.
    fn authority(&self) -> String {
        self.to.url.authority().and_then(|authority| authority.as_str().rsplit('@').next()).unwrap_or_default().to_owned()
    }

    fn request(&self, mut message: Bytes) -> anyhow::Result<Request<Full<Bytes>>> {
        let Destination { url, grpc, gzip, headers, .. } = &self.to;
        let mut request = if *grpc {
            let url = format!("{}://{}{}", url.scheme_str().unwrap_or("http"), self.authority(), self.signal.method());
            Request::post(url).header("content-type", "application/grpc").header("te", "trailers")
        } else {
            let path = url.path_and_query().map_or("/", |path| path.as_str());
            Request::post(path).header("content-type", "application/x-protobuf").header("host", self.authority())
        };
        if *gzip {
            let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
            encoder.write_all(&message)?;
            message = encoder.finish()?.into();
            request = request.header(if *grpc { "grpc-encoding" } else { "content-encoding" }, "gzip");
        }
        let mut request = request.header("user-agent", "ikada-dp").body(Full::new(if *grpc { frame(&message, *gzip) } else { message }))?;
        request.headers_mut().extend(headers.clone());
        Ok(request)
    }

    /// A request that may have arrived is not repeated: it would count twice.
    async fn deliver(&self, mut request: Request<Full<Bytes>>) -> anyhow::Result<(Connection, Response<Incoming>)> {
        if let Some(mut kept) = self.kept().await {
            match kept.send(request).await {
                Ok(response) => return Ok((kept, response)),
                Err(mut e) => request = e.take_message().ok_or_else(|| e.into_error())?,
            }
        }
        let mut new = self.connect().await?;
        let response = new.send(request).await.map_err(TrySendError::into_error)?;
        Ok((new, response))
    }

    /// A connection that was used lately and is still open.
    async fn kept(&self) -> Option<Connection> {
        self.idle.lock().retain(|(_, until)| Instant::now() < *until);
        loop {
            let (mut kept, _) = self.idle.lock().pop()?;
            let ready = match &mut kept {
                Connection::Http(sender) => sender.ready().await,
                Connection::Grpc(sender) => sender.ready().await,
            };
            if ready.is_ok() {
                return Some(kept);
            }
        }
    }

    async fn connect(&self) -> anyhow::Result<Connection> {
        if let Some(socket) = &self.to.socket {
            return self.handshake(UnixStream::connect(socket).await?).await;
        }
        let (host, tls) = (self.to.url.host().unwrap_or_default().trim_matches(['[', ']']), self.to.url.scheme_str() == Some("https"));
        let stream = TcpStream::connect((host, self.to.url.port_u16().unwrap_or(if tls { 443 } else { 80 }))).await?;
        stream.set_nodelay(true)?;
        if !tls {
            return self.handshake(stream).await;
        }
        self.handshake(tokio_rustls::TlsConnector::from(Arc::new(self.tls()?)).connect(host.to_owned().try_into()?, stream).await?).await
    }

    /// The task of a connection ends when its sender is dropped.
    async fn handshake(&self, stream: impl Stream) -> anyhow::Result<Connection> {
        if self.to.grpc {
            let (sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
            tokio::spawn(connection);
            return Ok(Connection::Grpc(sender));
        }
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        Ok(Connection::Http(sender))
    }

    /// The files are read for each connection, so renewed ones count.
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
            _ => bail!("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE and OTEL_EXPORTER_OTLP_CLIENT_KEY go together"),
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
            assert_eq!(Exporter::new(Signal::Logs, to).send(Bytes::new()).await.is_ok(), is_taken);
        }
    }

    #[tokio::test]
    async fn a_kept_connection_that_is_old_or_ends_costs_no_request() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url: Uri = format!("http://{}/v1/logs", listener.local_addr().unwrap()).parse().unwrap();
        let serve = |stream| crate::net::serve_http(stream, |_| async { Response::default() });
        tokio::spawn(async move { crate::net::accept_all(|| listener.accept(), serve).await });
        for is_old in [true, false] {
            let exporter = Exporter::new(Signal::Logs, Destination { url: url.clone(), ..Destination::default() });
            let (near, _silent) = tokio::io::duplex(4096);
            let (mut sender, connection) = http1::handshake::<_, Full<Bytes>>(TokioIo::new(near)).await.unwrap();
            let task = tokio::spawn(connection);
            sender.ready().await.unwrap();
            exporter.idle.lock().push((Connection::Http(sender), Instant::now() + if is_old { Duration::ZERO } else { MAX_IDLE_TIME }));
            if !is_old {
                // It ends when this thread next waits, with the request in its queue.
                task.abort();
            }
            exporter.send(Bytes::new()).await.unwrap();
        }
    }
}
