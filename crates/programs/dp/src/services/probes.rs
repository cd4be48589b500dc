//! Makes the probes and HTTP hooks of a Pod's containers for the kubelet, which cannot speak mTLS.
//!
//! Anybody who reaches the Pod can call it. So it connects only to the Pod's own address, makes
//! only the probes that injection has listed, and tells nothing but whether they have passed.

use anyhow::{Context, ensure};
use bytes::Bytes;
use http::{HeaderMap, Method, Request, Response, StatusCode, header, request::Parts};
use http_body_util::{Empty, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};
use ikada_dp_common::{
    grpc,
    host::Family,
    logging::ThrottledWarning,
    net::{HttpConnection, collect, serve_http, within},
    tasks::TaskSet,
};
use ikada_pki::tls::{Trust, client_config};
use percent_encoding::percent_decode_str;
use prost::Message;
use reqwest::Url;
use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};
use tokio::{
    net::{TcpListener, TcpSocket, TcpStream},
    task::JoinSet,
};

const PREFIX: &str = "x-kuma-probes-";
const MAX_TIMEOUT: Duration = Duration::from_secs(600);
/// The kubelet gives a hook no timeout, and ends it with the Pod's grace period.
const HOOK_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// The kubelet reads this much of a hook's response.
const MAX_HOOK_RESPONSE: usize = 10 << 10;
const MAX_REDIRECTS: usize = 10;
const MAX_HEALTH_RESPONSE: usize = 4096;
/// `grpc.health.v1.HealthCheckResponse.ServingStatus.SERVING`
const SERVING: i32 = 1;

#[derive(Clone, PartialEq, Message)]
struct HealthCheckRequest {
    #[prost(string, tag = "1")]
    service: String,
}

#[derive(Clone, PartialEq, Message)]
struct HealthCheckResponse {
    #[prost(int32, tag = "1")]
    status: i32,
}

pub struct ProbeConfig {
    pub listen: SocketAddr,
    /// The Pod's own address.
    pub application: IpAddr,
    /// The paths that injection has listed.
    pub allowed: Vec<String>,
}

#[tracing::instrument(name = "probes", level = "debug", skip_all)]
pub async fn start(config: ProbeConfig, tasks: &mut TaskSet) -> anyhow::Result<()> {
    let port = config.listen.port();
    let listener = TcpListener::bind(config.listen).await.with_context(|| {
        format!("cannot listen on port {port} for probes: set kuma.io/application-probe-proxy-port")
    })?;

    tasks.spawn(Prober::new(config.application, config.allowed).serve(listener));
    Ok(())
}

struct Prober {
    address: IpAddr,
    /// If it is empty, as under Kuma's injector, every path is served.
    allowed: Vec<String>,
    warning: ThrottledWarning,
}

enum Probe<'a> {
    Http { path: &'a str, is_hook: bool },
    Tcp,
    Grpc,
}

/// `/PORT/PATH`, `/hook/KEY/PORT/PATH`, `/tcp/PORT` or `/grpc/PORT`
fn parse(path: &str) -> Option<(Probe<'_>, u16)> {
    let (path, is_hook) = match path.strip_prefix("/hook/") {
        Some(with_key) => (&with_key[with_key.find('/')?..], true),
        None => (path, false),
    };
    let path = path.strip_prefix('/')?;
    let (probe, port) = match path.split_at(path.find('/').unwrap_or(path.len())) {
        ("tcp", port) => (Probe::Tcp, port.strip_prefix('/')?),
        ("grpc", port) => (Probe::Grpc, port.strip_prefix('/')?),
        (port, path) => (Probe::Http { path, is_hook }, port),
    };
    Some((probe, port.parse().ok()?))
}

fn option<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(format!("{PREFIX}{name}"))?.to_str().ok()
}

impl Prober {
    fn new(address: IpAddr, allowed: Vec<String>) -> Arc<Prober> {
        Arc::new(Prober {
            address,
            allowed,
            warning: ThrottledWarning::default(),
        })
    }

    /// Serves until dropped.
    async fn serve(self: Arc<Self>, listener: TcpListener) {
        let answer = move |request: http::Request<_>| self.clone().answer(request.into_parts().0);
        serve_http(|| listener.accept(), answer).await;
    }

    async fn answer(self: Arc<Self>, request: Parts) -> Response<Full<Bytes>> {
        let path = request.uri.path();
        // The kubelet escapes what the Pod's probe has not.
        let is_listed = self
            .allowed
            .iter()
            .any(|allowed| percent_decode_str(allowed).eq(percent_decode_str(path)));
        let is_open = self.allowed.is_empty() && !path.starts_with("/hook/");
        let (status, text) =
            match parse(path).filter(|_| request.method == Method::GET && (is_listed || is_open)) {
                None => (StatusCode::NOT_FOUND, "the Pod has no such probe"),
                Some((probe, port)) => {
                    let seconds = option(&request.headers, "timeout")
                        .and_then(|seconds| seconds.parse().ok())
                        .unwrap_or(1);
                    let (timeout, subject) = match probe {
                        // The whole path has the hook's key.
                        Probe::Http {
                            path,
                            is_hook: true,
                        } => (HOOK_TIMEOUT, format!("hook {path}")),
                        _ => (
                            Duration::from_secs(seconds).clamp(Duration::from_secs(1), MAX_TIMEOUT),
                            format!("probe {path}"),
                        ),
                    };
                    match within(timeout, self.probe(probe, port, &request)).await {
                        Ok(()) => (StatusCode::OK, "HEALTHY"),
                        Err(e) => {
                            // The kubelet's Event has only the status.
                            self.warning
                                .log(format_args!("the {subject} has failed: {e:#}"));
                            (StatusCode::SERVICE_UNAVAILABLE, "UNHEALTHY")
                        }
                    }
                }
            };
        let mut response = Response::new(Full::from(text));
        *response.status_mut() = status;
        response
    }

    async fn probe(&self, probe: Probe<'_>, port: u16, request: &Parts) -> anyhow::Result<()> {
        match probe {
            Probe::Tcp => self.connect(port).await.map(drop),
            Probe::Grpc => {
                self.check_health(
                    port,
                    option(&request.headers, "grpc-service").unwrap_or_default(),
                )
                .await
            }
            Probe::Http { path, is_hook } => {
                let scheme = if option(&request.headers, "scheme")
                    .is_some_and(|scheme| scheme.eq_ignore_ascii_case("https"))
                {
                    "https"
                } else {
                    "http"
                };
                let mut url = Url::parse(&format!(
                    "{scheme}://{}/",
                    SocketAddr::new(self.address, port)
                ))?;
                url.set_path(path);
                url.set_query(request.uri.query());
                self.get(url, &request.headers, is_hook).await
            }
        }
    }

    /// The rules do not redirect connections from the passing source. Where IPv6 is not redirected,
    /// the Pod lacks that address.
    async fn connect(&self, port: u16) -> anyhow::Result<TcpStream> {
        let socket = if self.address.is_ipv4() {
            TcpSocket::new_v4()
        } else {
            TcpSocket::new_v6()
        }?;
        let _ = socket.bind(SocketAddr::new(
            Family::of(self.address).passing_source(),
            0,
        ));
        socket
            .connect(SocketAddr::new(self.address, port))
            .await
            .with_context(|| format!("cannot connect to port {port}"))
    }

    /// As the kubelet does, it verifies no certificate, follows the redirects that stay on the Pod,
    /// and takes the others for a success.
    async fn get(&self, mut url: Url, given: &HeaderMap, is_hook: bool) -> anyhow::Result<()> {
        let is_own = |name: &header::HeaderName| {
            !name.as_str().starts_with(PREFIX)
                && ![
                    header::HOST,
                    header::CONTENT_LENGTH,
                    header::TRANSFER_ENCODING,
                ]
                .contains(name)
        };
        let mut host = option(given, "host");
        for _ in 0..=MAX_REDIRECTS {
            let target = url.query().map_or_else(
                || url.path().to_owned(),
                |query| format!("{}?{query}", url.path()),
            );
            let request =
                Request::get(target).header(header::HOST, host.unwrap_or(url.authority()));
            let request = given
                .iter()
                .filter(|(name, _)| is_own(name))
                .fold(request, |request, (name, value)| {
                    request.header(name, value)
                });
            let stream = self
                .connect(url.port_or_known_default().unwrap_or_default())
                .await?;
            let head = if url.scheme() == "https" {
                let connector =
                    tokio_rustls::TlsConnector::from(Arc::new(client_config(Trust::Anything)?));
                head(
                    connector.connect(self.address.into(), stream).await?,
                    request,
                    is_hook,
                )
                .await?
            } else {
                head(stream, request, is_hook).await?
            };
            ensure!(
                (200..400).contains(&head.status.as_u16()),
                "the application returned {}",
                head.status
            );
            let location = head
                .headers
                .get(header::LOCATION)
                .filter(|_| head.status.is_redirection())
                .and_then(|location| location.to_str().ok());
            match location.and_then(|location| url.join(location).ok()) {
                Some(next)
                    if next.host() == url.host() && ["http", "https"].contains(&next.scheme()) =>
                {
                    host = host.filter(|_| next.origin() == url.origin());
                    url = next;
                }
                _ => return Ok(()),
            }
        }
        anyhow::bail!("there are more than {MAX_REDIRECTS} redirects")
    }

    /// Calls gRPC's standard health service.
    async fn check_health(&self, port: u16, service: &str) -> anyhow::Result<()> {
        let (mut sender, connection) = hyper::client::conn::http2::handshake(
            TokioExecutor::new(),
            TokioIo::new(self.connect(port).await?),
        )
        .await?;
        let mut driver = JoinSet::new();
        driver.spawn(connection);
        let frame = grpc::framed(&HealthCheckRequest {
            service: service.to_owned(),
        });
        let request = Request::post(format!(
            "http://{}/grpc.health.v1.Health/Check",
            SocketAddr::new(self.address, port)
        ));
        let request = request
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(Full::<Bytes>::from(frame))?;
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body = collect(body, MAX_HEALTH_RESPONSE).await?;
        let code = body
            .trailers()
            .unwrap_or(&head.headers)
            .get("grpc-status")
            .and_then(|code| code.to_str().ok())
            .unwrap_or("none");
        ensure!(
            code == "0",
            "the application returned the gRPC status {code}"
        );
        let status =
            HealthCheckResponse::decode(body.to_bytes().get(5..).unwrap_or_default())?.status;
        ensure!(
            status == SERVING,
            "the application is not serving: its status is {status}"
        );
        Ok(())
    }
}

/// Sends a request. Only a hook waits for the body of the response, during which the application
/// may still be draining.
async fn head(
    stream: impl ikada_dp_common::net::Stream,
    request: http::request::Builder,
    is_hook: bool,
) -> anyhow::Result<http::response::Parts> {
    let mut connection = HttpConnection::open(Box::new(stream)).await?;
    let request = request.body(Empty::<Bytes>::new())?;
    let (head, body) = connection.sender.send_request(request).await?.into_parts();
    if is_hook {
        collect(body, MAX_HOOK_RESPONSE).await.ok();
    }
    Ok(head)
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::stream;
    use http_body_util::StreamBody;
    use hyper::body::{Frame, Incoming};
    use ikada_dp_common::admin::{AdminAddress, fetch};
    use std::net::Ipv4Addr;

    const HERE: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

    async fn listen() -> (TcpListener, u16) {
        let listener = TcpListener::bind((HERE, 0)).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        (listener, port)
    }

    /// Answers HTTP by the path, and gRPC's health checks by the name of the service.
    async fn application(
        request: Request<Incoming>,
    ) -> Result<Response<impl hyper::body::Body<Data = Bytes, Error = !>>, !> {
        let (head, body) = request.into_parts();
        let mut response = Response::builder();
        let mut frames = Vec::new();
        match head.uri.path() {
            "/grpc.health.v1.Health/Check" => {
                let asked =
                    HealthCheckRequest::decode(&collect(body, 100).await.unwrap().to_bytes()[5..])
                        .unwrap();
                frames.push(Frame::data(Bytes::from(vec![
                    0,
                    0,
                    0,
                    0,
                    2,
                    8,
                    if asked.service == "up" { 1 } else { 2 },
                ])));
                frames.push(Frame::trailers(HeaderMap::from_iter([(
                    "grpc-status".parse().unwrap(),
                    0.into(),
                )])));
            }
            "/up"
                if head.uri.query() == Some("deep=1")
                    && head.headers["host"] == "app.test"
                    && head.headers["x-own"] == "1" => {}
            "/near" => response = response.status(302).header("location", "/down"),
            "/far" => {
                response = response
                    .status(302)
                    .header("location", "//elsewhere.invalid/down")
            }
            // It takes longer than a probe may.
            "/drain" => tokio::time::sleep(Duration::from_millis(1200)).await,
            _ => response = response.status(500),
        }
        Ok(response
            .body(StreamBody::new(stream::iter(frames.into_iter().map(Ok))))
            .unwrap())
    }

    #[tokio::test]
    async fn it_makes_the_listed_probes_and_no_others() {
        let (app, port) = listen().await;
        let (proxy, proxy_port) = listen().await;
        let (_silent, silent) = listen().await;
        tokio::spawn(async move {
            while let Ok((stream, from)) = app.accept().await {
                assert_eq!(from.ip(), Family::V4.passing_source());
                let server = hyper_util::server::conn::auto::Builder::new(TokioExecutor::new());
                tokio::spawn(async move {
                    server
                        .serve_connection(
                            TokioIo::new(stream),
                            hyper::service::service_fn(application),
                        )
                        .await
                        .is_ok()
                });
            }
        });
        let cases = [
            (format!("/{port}/u%70"), "", "", 503),
            (format!("/{port}/up?deep=1"), "host", "app.test", 200),
            (format!("/{port}/near"), "", "", 503),
            (format!("/{port}/far"), "", "", 200),
            (format!("/{port}/far"), "scheme", "HTTPS", 503),
            (
                format!("/tcp/{port}"),
                "timeout",
                "18446744073709551615",
                200,
            ),
            (format!("/grpc/{port}"), "grpc-service", "up", 200),
            (format!("/grpc/{port}"), "", "", 503),
            (format!("/{silent}/"), "", "", 503),
            (format!("/hook/k3y/{port}/drain"), "", "", 200),
        ];
        let allowed = cases
            .iter()
            .map(|(path, ..)| path.replace("?deep=1", ""))
            .collect();
        tokio::spawn(Prober::new(HERE, allowed).serve(proxy));
        let others = [
            format!("/{port}/admin"),
            format!("/{port}/up/../admin"),
            format!("/tcp/{silent}"),
            format!("/{port}/drain"),
            format!("/hook/guess/{port}/drain"),
        ]
        .map(|path| (path, "", "", 404));
        for (path, name, value, expected) in cases.into_iter().chain(others) {
            let request = Request::get(&path)
                .header("x-own", "1")
                .header(format!("{PREFIX}{name}"), value);
            let response = fetch(
                &AdminAddress::Tcp(HERE, proxy_port),
                request,
                Duration::from_secs(60),
            )
            .await
            .unwrap();
            assert_eq!(response.status(), expected, "{path} {value}");
        }
    }
}
