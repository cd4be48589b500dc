//! Calls to the Envoys of this zone.

use super::report::{self, OnlyReport};
use anyhow::{Context, Result, anyhow, bail, ensure};
use async_trait::async_trait;
use bytes::Bytes;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::client::conn::http1::SendRequest;
use hyper_util::rt::TokioIo;
use ikada_api::{EnvoyError, EnvoyPage, EnvoyQuestion, Envoys};
use ikada_envoy::ProxyMetadata;
use ikada_model::{Kind, Resource};
use ikada_pki::{Ca, PemPair, certificates_der, parse_certificate, private_key_der};
use ikada_proxies::Proxies;
use ikada_send_sync::SendSync;
use ikada_shares::{Holder, Pool};
use ikada_traffic::{
    report::{ProxyReport, ReportRequest},
    send::{Observation, Order},
};
use ikada_world::{Replicator, World, secrets};
use parking_lot::Mutex;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use rustls::{ClientConfig, RootCertStore, pki_types::ServerName};
use serde::Deserialize;
use std::{
    sync::{Arc, LazyLock},
    time::{Duration, SystemTime},
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tokio_util::task::AbortOnDropHandle;

/// How long an Envoy may take, and how long a call may wait for its turn before.
const ENVOY_TIMEOUT: Duration = Duration::from_secs(5);
/// Largest page that is read, in bytes.
const MAX_PAGE: usize = 64 << 20;
/// Largest answer to `/server_info`, which lists Envoy's extensions, in bytes.
const MAX_SERVER_INFO: usize = 2 << 20;
/// Calls at a time.
const CALLS: usize = 4;
/// A watched write reads this many proxies at a time.
const CALLS_OF_USER: usize = 3;
/// The statistics of traffic are usually small, so more of them are read at a time. A larger page
/// is read again, as one of the other calls.
const SMALL_CALLS: usize = 32;
const SMALL_CALLS_OF_USER: usize = 8;
const MAX_SMALL_PAGE: usize = 1 << 20;

/// A page has more than this many bytes.
#[derive(Debug, thiserror::Error)]
#[error("its answer has more than {0} bytes")]
struct TooLarge(usize);

#[derive(Debug, thiserror::Error)]
#[error("no answer within {ENVOY_TIMEOUT:?}")]
struct NoAnswer;

/// The Envoys of this zone.
#[derive(SendSync)]
pub struct LocalEnvoys {
    pub(super) store: Arc<dyn Replicator>,
    pub(super) proxies: Arc<Proxies>,
    /// `bootstrapServer.params.adminPort`.
    default_port: u32,
    /// With the version of the CA that it is of.
    tls: Mutex<Option<(u64, TlsConnector)>>,
    calls: Pool,
    small_calls: Pool,
}

/// The page with only the statistics of traffic. For a proxy that can reach 1,000 services, the
/// whole page has megabytes.
static TRAFFIC_PAGE: LazyLock<String> = LazyLock::new(|| {
    format!(
        "/stats?usedonly=&filter={}",
        utf8_percent_encode(ikada_traffic::FILTER, NON_ALPHANUMERIC)
    )
});

fn target(question: EnvoyQuestion) -> &'static str {
    match (question.page, question.json, question.used_only) {
        (EnvoyPage::ConfigDump, ..) if question.endpoints => "/config_dump?include_eds=true",
        (EnvoyPage::ConfigDump, ..) => "/config_dump",
        (EnvoyPage::Stats, ..) if question.traffic_only => TRAFFIC_PAGE.as_str(),
        (EnvoyPage::Stats, true, true) => "/stats?format=json&usedonly=",
        (EnvoyPage::Stats, true, false) => "/stats?format=json",
        (EnvoyPage::Stats, false, true) => "/stats?usedonly=",
        (EnvoyPage::Stats, false, false) => "/stats",
        (EnvoyPage::Clusters, true, _) => "/clusters?format=json",
        (EnvoyPage::Clusters, false, _) => "/clusters",
    }
}

pub(super) type AdminSender = SendRequest<Full<Bytes>>;

/// What is asked on one connection.
#[derive(Clone, Copy)]
struct PageRequest<'a> {
    question: EnvoyQuestion,
    /// The largest answer, in bytes.
    limit: usize,
    /// What `ikada-dp` is asked too.
    report: Option<&'a ReportRequest>,
}

struct AdminPage {
    bytes: Bytes,
    report: ProxyReport,
}

async fn get(sender: &mut AdminSender, target: &str, limit: usize) -> Result<AdminPage> {
    let asked = SystemTime::now();
    sender.ready().await?;
    let response = sender
        .send_request(
            http::Request::get(target)
                .header("host", "envoy")
                .body(Full::default())?,
        )
        .await?;
    // Whoever writes a Dataplane chooses the port: what another program on this machine shows there
    // is not passed on.
    ensure!(
        response
            .headers()
            .get("server")
            .is_some_and(|server| server == "envoy"),
        "the server at that address is not Envoy"
    );
    ensure!(
        response.status() == 200,
        "envoy response [{}]",
        response.status()
    );

    let report = ProxyReport {
        clock_offset: report::clock_offset(response.headers(), asked),
        ..ProxyReport::default()
    };
    let page = Limited::new(response.into_body(), limit).collect().await;
    match page {
        Ok(page) => Ok(AdminPage {
            bytes: page.to_bytes(),
            report,
        }),
        Err(e) if e.is::<LengthLimitError>() => Err(TooLarge(limit).into()),
        Err(e) => Err(anyhow!("cannot read its answer: {e}")),
    }
}

/// The part of `/server_info` that names the proxy.
#[derive(Deserialize)]
struct ServerInfo {
    node: Node,
}

#[derive(Deserialize)]
struct Node {
    /// `MESH.NAME`.
    id: String,
}

/// Reads a page if the Envoy at the other end is this proxy. Whoever writes a Dataplane chooses its
/// address, so that proves nothing.
///
/// `identities` are the URIs of its certificate. An Envoy without one, which has no TLS or a
/// certificate of Kuma, is asked for its id.
async fn get_of(
    proxy: &Resource,
    identities: &[String],
    io: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: PageRequest<'_>,
) -> Result<AdminPage> {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(io)).await?;
    let _connection = AbortOnDropHandle::new(tokio::spawn(connection));
    let is_proxy = if identities.is_empty() {
        let info = get(&mut sender, "/server_info", MAX_SERVER_INFO).await?;
        let id = serde_json::from_slice::<ServerInfo>(&info.bytes)
            .context("the server at that address does not say which proxy it is")?
            .node
            .id;
        let mesh = id
            .strip_suffix(proxy.name())
            .and_then(|rest| rest.strip_suffix('.'));
        mesh.is_some_and(|mesh| mesh == proxy.mesh() || proxy.kind() != Kind::Dataplane)
    } else {
        identities
            == [Ca::admin_identity(
                proxy.kind().name(),
                proxy.mesh(),
                proxy.name(),
            )]
    };
    ensure!(is_proxy, "the Envoy at that address is another proxy");

    let target = target(request.question);
    let Some(asked) = request.report.filter(|_| !identities.is_empty()) else {
        return get(&mut sender, target, request.limit).await;
    };

    // The statistics come last, because their reader dates them by their arrival.
    let sidecar = report::of_sidecar(&mut sender, asked)
        .await
        .ok_or(OnlyReport(None))?;
    let mut page = match get(&mut sender, target, request.limit).await {
        Err(error) if error.is::<hyper::Error>() => bail!(OnlyReport(Some(sidecar))),
        page => page?,
    };
    page.report.sidecar = Some(sidecar);
    Ok(page)
}

/// What the proxy said about itself when it last connected.
pub(super) fn metadata(world: &World, proxy: &Resource) -> Option<ProxyMetadata> {
    let insight = Kind::by_name(&format!("{}Insight", proxy.kind()))
        .and_then(|kind| world.find(kind, proxy.mesh(), proxy.name()));
    insight.map(|insight| ProxyMetadata::from_json(&insight.spec.parsed()["metadata"]))
}

/// Whether the proxy said that its admin is on a Unix socket.
fn has_admin_socket(world: &World, proxy: &Resource) -> bool {
    metadata(world, proxy).is_some_and(|metadata| !metadata.admin_socket_path.is_empty())
}

impl LocalEnvoys {
    pub fn new(
        store: Arc<dyn Replicator>,
        proxies: Arc<Proxies>,
        default_port: u32,
    ) -> Arc<LocalEnvoys> {
        Arc::new(LocalEnvoys {
            store,
            proxies,
            default_port,
            tls: Mutex::default(),
            calls: Pool::with_share(CALLS, CALLS_OF_USER),
            small_calls: Pool::with_share(SMALL_CALLS, SMALL_CALLS_OF_USER),
        })
    }

    fn connector(&self, world: &World) -> Result<TlsConnector> {
        let secret = world
            .find(Kind::GlobalSecret, "", "envoy-admin-ca")
            .context("GlobalSecret \"envoy-admin-ca\" is missing")?;
        let mut kept = self.tls.lock();
        if let Some((_, connector)) = kept
            .as_ref()
            .filter(|(version, _)| *version == secret.version)
        {
            return Ok(connector.clone());
        }
        let ca = PemPair::from_bundle(&String::from_utf8_lossy(
            &secrets::data(secret).unwrap_or_default(),
        ))?;
        let own = Ca::from_pair(&ca)?.admin_client_certificate()?;
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates_der(&ca.cert_pem)?);
        let config = ClientConfig::builder_with_provider(Arc::new(
            rustls::crypto::aws_lc_rs::default_provider(),
        ))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_client_auth_cert(
            certificates_der(&own.cert_pem)?,
            private_key_der(&own.key_pem)?,
        )?;
        Ok(kept
            .insert((secret.version, Arc::new(config).into()))
            .1
            .clone())
    }

    /// Host and port of a proxy's admin. The advertised address of an ingress is for other zones,
    /// often that of a load balancer.
    pub(super) fn address(&self, proxy: &Resource) -> Result<(String, u16)> {
        let networking = &proxy.spec.parsed()["networking"];
        let text = |field: &str| networking[field].as_str().filter(|text| !text.is_empty());
        let host = text("advertisedAddress")
            .filter(|_| proxy.kind() == Kind::Dataplane)
            .or(text("address"))
            .context("the proxy has no address")?;
        let port = networking["admin"]["port"]
            .as_u64()
            .filter(|port| *port != 0)
            .unwrap_or(self.default_port.into());
        Ok((
            host.to_owned(),
            u16::try_from(port)
                .ok()
                .filter(|port| *port != 0)
                .context("the proxy has no admin port")?,
        ))
    }

    /// Connects to an admin listener with mTLS, and returns the URIs of its certificate.
    pub(super) async fn connect(
        &self,
        host: &str,
        port: u16,
    ) -> Result<(TlsStream<TcpStream>, Vec<String>)> {
        let connector = self.connector(&self.store.world())?;
        let name = ServerName::try_from(host.to_owned())?;
        let tcp = TcpStream::connect((host, port)).await?;
        // Otherwise the request waits for the ACK of the handshake's last message.
        tcp.set_nodelay(true)?;
        let tls = connector.connect(name, tcp).await?;
        let certificate = tls
            .get_ref()
            .1
            .peer_certificates()
            .and_then(<[_]>::first)
            .context("it has no certificate")?;
        let identities = parse_certificate(certificate)?.uris;
        Ok((tls, identities))
    }

    async fn fetch(
        &self,
        proxy: &Resource,
        (host, port): (&str, u16),
        request: PageRequest<'_>,
    ) -> Result<AdminPage> {
        if host != "127.0.0.1" {
            let (tls, identities) = self.connect(host, port).await?;
            return get_of(proxy, &identities, tls, request).await;
        }
        if has_admin_socket(&self.store.world(), proxy) {
            bail!(
                "a proxy at this address has its admin on a Unix socket only: give it another \
                 address, such as 127.0.0.2, or set bootstrapServer.params.envoyAdminUnixSocket \
                 to false"
            );
        }
        get_of(proxy, &[], TcpStream::connect((host, port)).await?, request).await
    }

    async fn page(
        &self,
        proxy: &Resource,
        question: EnvoyQuestion,
        report: Option<&ReportRequest>,
    ) -> Result<AdminPage> {
        let request = PageRequest {
            question,
            limit: MAX_PAGE,
            report,
        };
        if question.traffic_only {
            let small = PageRequest {
                limit: MAX_SMALL_PAGE,
                ..request
            };
            match self.page_within(proxy, small, &self.small_calls).await {
                Err(error) if error.is::<TooLarge>() => {}
                result => return result,
            }
        }

        self.page_within(proxy, request, &self.calls).await
    }

    /// A proxy that has rejected the node's certificate gives only its clock, if that is wrong.
    async fn page_with_report(&self, proxy: &Resource, asked: &ReportRequest) -> Result<Vec<u8>> {
        let asked = report::has_sidecar_report(&self.store.world(), proxy).then_some(asked);
        let mut page = self.page(proxy, EnvoyQuestion::TRAFFIC, asked).await;
        if let Err(error) = &mut page
            && let Some(OnlyReport(sidecar)) = error.downcast_mut()
        {
            let sidecar = sidecar.take();
            page = self.page(proxy, EnvoyQuestion::TRAFFIC, None).await;
            if let Ok(page) = &mut page {
                page.report.sidecar = sidecar;
            }
        }

        let mut page = match page {
            Ok(page) => page,
            Err(error) if error.is::<NoAnswer>() => return Err(error),
            Err(error) => {
                let (host, port) = self.address(proxy)?;
                let clock_offset = report::clock_without_tls(&host, port).await;
                if clock_offset.is_none_or(|offset| offset == 0) {
                    return Err(error);
                }

                let report = ProxyReport {
                    clock_offset,
                    error: Some(format!("{error:#}")),
                    sidecar: None,
                };
                AdminPage {
                    bytes: Bytes::new(),
                    report,
                }
            }
        };

        // With a disputed or outvoted clock, the offset may be this node's.
        if self.store.clock_steady_for().is_zero() {
            page.report.clock_offset = None;
        }
        Ok([&page.bytes, page.report.line().as_bytes()].concat())
    }

    async fn page_within(
        &self,
        proxy: &Resource,
        request: PageRequest<'_>,
        calls: &Pool,
    ) -> Result<AdminPage> {
        let (host, port) = self.address(proxy)?;
        let turn = tokio::time::timeout(ENVOY_TIMEOUT, calls.acquire(Holder::current()))
            .await
            .context("too many Envoy admin requests are in progress; try again")?;
        let page =
            tokio::time::timeout(ENVOY_TIMEOUT, self.fetch(proxy, (&host, port), request)).await;
        let page = page.unwrap_or_else(|_| Err(NoAnswer.into()));
        let page = page.with_context(|| {
            format!(
                "cannot ask the Envoy of {:?} at {host}, port {port}",
                proxy.name()
            )
        })?;
        if request.question.page != EnvoyPage::ConfigDump {
            return Ok(page);
        }
        tokio::task::spawn_blocking(move || {
            let _turn = turn;
            let redacted = ikada_envoy::dump::redact(&page.bytes)
                .context("Envoy's configuration dump cannot be read")?;
            Ok(AdminPage {
                bytes: redacted.into(),
                ..page
            })
        })
        .await?
    }
}

#[async_trait]
impl Envoys for LocalEnvoys {
    async fn ask(&self, proxy: &Resource, question: EnvoyQuestion) -> Result<Vec<u8>, EnvoyError> {
        self.page(proxy, question, None)
            .await
            .map(|page| page.bytes.into())
            .map_err(|e| EnvoyError::Proxy(format!("{e:#}")))
    }

    async fn read_traffic(
        &self,
        proxy: &Resource,
        ingresses: &[std::net::SocketAddr],
    ) -> Result<Vec<u8>, EnvoyError> {
        let asked = ReportRequest {
            ingresses: ingresses.to_vec(),
        };
        self.page_with_report(proxy, &asked)
            .await
            .map_err(|e| EnvoyError::Proxy(format!("{e:#}")))
    }

    async fn send(&self, proxy: &Resource, order: &Order) -> Result<Observation, EnvoyError> {
        self.pass_on(proxy, order)
            .await
            .map_err(|e| EnvoyError::Proxy(format!("{e:#}")))
    }
}
