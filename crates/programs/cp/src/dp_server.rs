//! DP server: `POST /bootstrap`, ADS and health discovery on one TLS port.

use crate::{
    check_in,
    cluster::Agreement,
    join_stages::StageReports,
    listen::{Peer, Reply, reply, text_reply},
    login::Logins,
    reports::{self, ReportKind},
    tls::Identity,
};
use bytes::Bytes;
use envoy_types::pb::envoy::service::health::v3::health_discovery_service_server::HealthDiscoveryServiceServer;
use http::{HeaderMap, Request, StatusCode, Version, header};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use ikada_admission::limits::MAX_WRITTEN_BYTES;
use ikada_api::auth::AnonymousAccess;
use ikada_envoy::bootstrap::{
    self, BootstrapError, BootstrapParams, BootstrapRequest, ServerCertificate, Subject,
};
use ikada_model::{
    Dataplane, Key, Kind, Resource,
    decode::{self, DecodeError},
    labels,
};
use ikada_pki::CertInfo;
use ikada_proxies::{
    Proxies, ProxySource,
    health::{self, Hds},
};
use ikada_request_budget::{
    BodyError, Load, cost,
    grpc::{Intake, Rejection, has_grpc_content_type},
    read_body,
};
use ikada_shares::Holder;
use ikada_world::Replicator;
use ikada_xds::{PeerAddr, PeerRevision, PeerStage};
use std::{net::SocketAddr, sync::Arc, time::Duration};
use tokio::sync::Semaphore;
use tower::ServiceExt;

/// Largest bootstrap request, bytes.
const MAX_BODY: usize = 4 << 20;
/// Lookups of names at a time.
const LOOKUPS: usize = 8;
/// How long a body may take.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the name of the xDS host may take to resolve.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);

/// The server.
pub struct DpServer {
    store: Arc<dyn Replicator>,
    proxies: Arc<Proxies>,
    agreement: Arc<Agreement>,
    params: BootstrapParams,
    zone: String,
    identity: Identity,
    logins: Logins,
    stages: StageReports,
    load: Load,
    lookups: Arc<Semaphore>,
    ads: ikada_xds::Ads<ProxySource>,
    /// `None` = `dpServer.hds.enabled` is false.
    hds: Option<HealthDiscoveryServiceServer<Hds>>,
}

impl DpServer {
    /// A server for these proxies; `xds` are the settings of ADS.
    #[expect(clippy::too_many_arguments)]
    pub fn new(
        store: Arc<dyn Replicator>,
        proxies: Arc<Proxies>,
        params: BootstrapParams,
        zone: String,
        xds: ikada_xds::Options,
        identity: Identity,
        agreement: Arc<Agreement>,
        logins: Logins,
        stages: StageReports,
    ) -> Self {
        let hds = params.hds_enabled.then(|| health::service(proxies.clone()));
        DpServer {
            logins,
            stages,
            store,
            proxies: proxies.clone(),
            agreement,
            params,
            zone,
            identity,
            load: proxies.load(),
            lookups: Arc::new(Semaphore::new(LOOKUPS)),
            ads: ikada_xds::service(Arc::new(ProxySource(proxies)), xds),
            hds,
        }
    }

    /// Answers a request: gRPC to health discovery and ADS, the rest by its path.
    pub async fn handle(self: Arc<Self>, mut request: Request<Incoming>) -> Reply {
        let is_grpc = has_grpc_content_type(request.headers());
        if !is_grpc
            && [ikada_xds::PATH, health::PATH]
                .iter()
                .any(|service| request.uri().path().starts_with(service))
        {
            return rejected(Rejection::of_content_type());
        }
        if is_grpc && request.version() == Version::HTTP_2 {
            if let Some(peer) = request.extensions().get::<Peer>().copied() {
                request.extensions_mut().insert(PeerAddr(peer.address));
            }
            let revision = request
                .headers()
                .get(ikada_enroll::check_in::REVISION_HEADER);
            if let Some(revision) = revision.and_then(|value| value.to_str().ok()?.parse().ok()) {
                request.extensions_mut().insert(PeerRevision(revision));
            }
            let stage = request.headers().get(ikada_enroll::check_in::STAGE_HEADER);
            if let Some(stage) = stage.and_then(|value| Some(value.to_str().ok()?.to_owned())) {
                request.extensions_mut().insert(PeerStage(stage));
            }
            return match &self.hds {
                Some(hds) if request.uri().path().starts_with(health::PATH) => {
                    self.health_discovery(hds.clone(), request).await
                }
                _ => self.aggregated_discovery(request).await,
            };
        }
        match request.uri().path() {
            "/bootstrap" => {}
            ikada_enroll::check_in::CA_PATH => {
                return check_in::probe(
                    &self.identity,
                    &self.proxies,
                    &*self.store,
                    &self.agreement,
                    &request,
                );
            }
            ikada_enroll::check_in::PATH => {
                return check_in::answer(
                    &self.proxies,
                    &self.agreement,
                    &self.identity,
                    &self.stages,
                    request,
                )
                .await;
            }
            ikada_enroll::check_in::PLAIN_TEXT_PATH => {
                return reports::answer(&self.proxies, ReportKind::PlainText, request).await;
            }
            ikada_enroll::check_in::TUNNELS_PATH => {
                return reports::answer(&self.proxies, ReportKind::Tunnels, request).await;
            }
            ikada_enroll::login::PATH => return self.logins.answer(request).await,
            _ => return text_reply(StatusCode::NOT_FOUND, "404 page not found\n"),
        }
        let (parts, body) = request.into_parts();
        let received =
            match read_body(&self.load, &parts.headers, body, MAX_BODY, BODY_TIMEOUT).await {
                Ok(received) => received,
                Err(e @ BodyError::TooLarge(_)) => {
                    return text_reply(
                        e.status(),
                        format!("the request is larger than {MAX_BODY} bytes\n"),
                    );
                }
                Err(e) => return text_reply(e.status(), format!("{e}\n")),
            };
        let body = received.bytes.clone();
        let authority = parts.uri.authority().map(|a| a.as_str().to_owned());
        let peer = parts.extensions.get::<Peer>().map(|peer| peer.address);
        self.await_pod(&body).await;
        let me = self.clone();
        let of = body.clone();
        // The caller is not authenticated yet, so it waits for memory as a user does.
        let caller = peer.map_or(Holder::Node, |peer| {
            Holder::Tenant(Holder::name_of(peer.ip()))
        });
        let answer = Holder::Node
            .scope(async move { me.bootstrap(&parts.headers, authority, peer, &of).await });
        let work = self
            .load
            .work(cost::of_json(&body, 0).bytes, Box::pin(answer));
        match caller.scope(work).await {
            Err(error) => text_reply(error.status(), format!("{error}\n")),
            Ok(Ok(r)) => r,
            Ok(Err(error)) => {
                tracing::info!(status = error.status(), %error, "bootstrap request refused");
                if let BootstrapError::SanMismatch { host, .. } = &error {
                    tracing::warn!(
                        host,
                        "a proxy dials a name that the certificate lacks; to allow it, add it to \
                         general.tlsNames on every node"
                    );
                }
                let status = StatusCode::from_u16(error.status())
                    .unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
                text_reply(status, error.body())
            }
        }
    }

    /// Lets the bootstrap request of a Pod wait for the Pod's resource.
    async fn await_pod(&self, body: &Bytes) {
        let request = Some(body)
            .filter(|body| body.len() <= ikada_request_budget::SMALL)
            .and_then(|body| BootstrapRequest::parse(body).ok());
        let key = request
            .filter(|r| r.dataplane_resource.is_empty())
            .map(|r| Key::new(r.proxy_type.resource(), &r.mesh, &r.name));
        if let Some(id) = key.as_ref().and_then(ikada_model::ProxyId::of) {
            self.proxies.await_pod(&id, None).await;
        }
    }

    async fn check_credential(&self, headers: &HeaderMap) -> Result<(), tonic::Status> {
        let token = headers.get(header::AUTHORIZATION);
        let token = token.and_then(|token| token.to_str().ok());
        self.proxies.check_credential(token).await
    }

    /// A stream with an invalid credential takes no place in the line. ADS says what is wrong.
    async fn aggregated_discovery(&self, mut request: Request<Incoming>) -> Reply {
        let may_be_valid = |checked: Result<(), tonic::Status>| {
            checked.is_ok() || checked.is_err_and(|it| it.code() == tonic::Code::Unavailable)
        };
        if request.uri().path().starts_with(ikada_xds::PATH)
            && may_be_valid(self.check_credential(request.headers()).await)
        {
            let peer = request.extensions().get::<Peer>().map(|peer| peer.address);
            match self.proxies.wait_for_turn(peer).await {
                Ok(permit) => request.extensions_mut().insert(permit),
                Err(status) => {
                    let http_status = StatusCode::OK;
                    return rejected(Rejection {
                        status,
                        http_status,
                    });
                }
            };
        }
        infallible(self.ads.clone().oneshot(request).await)
    }

    async fn health_discovery(
        &self,
        service: HealthDiscoveryServiceServer<Hds>,
        request: Request<Incoming>,
    ) -> Reply {
        let credential = self.check_credential(request.headers()).await;
        match Intake::new(self.load.clone(), health::MAX_REQUEST)
            .within_budget()
            .accept(request)
        {
            Ok(request) => infallible(
                service
                    .oneshot(request.map(|messages| messages.into_body_with(credential)))
                    .await,
            ),
            Err(rejection) => rejected(rejection),
        }
    }

    async fn bootstrap(
        &self,
        headers: &HeaderMap,
        authority: Option<String>,
        peer: Option<SocketAddr>,
        body: &Bytes,
    ) -> Result<Reply, BootstrapError> {
        let request = BootstrapRequest::parse(body)?;
        let host = headers
            .get(header::HOST)
            .and_then(|h| h.to_str().ok())
            .map(str::to_owned)
            .or(authority)
            .unwrap_or_default();
        let host = &bootstrap::dialled_host(&host);
        // It is shown to this client.
        let shown = self
            .identity
            .for_host(host)
            .ok_or_else(|| BootstrapError::Internal("the server has no certificate".to_owned()))?;
        let sans = shown.info.as_ref().map(sans).unwrap_or_default();
        // Envoy also takes an address that a certificate has as a name.
        let names_host = shown
            .info
            .as_ref()
            .is_some_and(|info| info.covers_host(host))
            || sans.iter().any(|san| san.eq_ignore_ascii_case(host));
        let certificate = ServerCertificate {
            pem: &shown.anchor_pem,
            sans,
            names_host,
        };
        let required = self.proxies.required();
        let params = BootstrapParams {
            dp_token_required: required.dataplane_token,
            zone_token_required: required.zone_token,
            ..self.params.clone()
        };
        bootstrap::check(&request, host, &params, &certificate, |pem| {
            let chain = ikada_pki::parse_chain(pem).ok()?;
            let first = chain.first()?;
            first.has_basic_constraints.then_some(first.is_ca)
        })?;
        if let Some(rejection) = self.reject_stranger(&request, peer).await {
            return Ok(rejection);
        }
        let resource = match self.resource(&request) {
            // The mesh or the Dataplane may be newer than this node's resources.
            Err(error) if self.store.fitness().stale.is_some() => {
                let text = format!("this node may be missing changes: {error}\n");
                return Ok(text_reply(StatusCode::SERVICE_UNAVAILABLE, text));
            }
            resource => resource?,
        };
        let world = self.store.world();
        let mesh = Some(resource.mesh())
            .filter(|m| !m.is_empty())
            .and_then(|m| world.mesh(m));
        let xds_host = if self.params.xds_host.is_empty() {
            host
        } else {
            &self.params.xds_host
        };
        let subject = Subject {
            resource: &resource,
            mesh: mesh.map(|m| &**m),
            host,
            ipv4_only: resolves_to_ipv4_only(xds_host, &self.lookups).await,
            server_pem: certificate.pem,
        };
        let params = BootstrapParams {
            // The kubelet replaces a Pod's token before it expires.
            enable_reloadable_tokens: self.params.enable_reloadable_tokens
                || resource.kubernetes_uid().is_some(),
            ..self.params.clone()
        };
        let config = bootstrap::generate(&request, &subject, &params)?;
        let accept = headers.get(header::ACCEPT).and_then(|v| v.to_str().ok());
        let answer = bootstrap::respond(accept, &config, &request, &subject, &params)?;
        Ok(reply(StatusCode::OK, answer.content_type, answer.body))
    }

    /// A bootstrap tells about a stored Dataplane and its mesh. So it needs a valid token of some
    /// proxy, unless everybody may read those through the API, as in Kuma.
    async fn reject_stranger(
        &self,
        request: &BootstrapRequest,
        peer: Option<SocketAddr>,
    ) -> Option<Reply> {
        if self.agreement.current().api.anonymous_access != AnonymousAccess::None {
            return None;
        }
        let token = Some(request.dataplane_token.trim());
        let kind = request.proxy_type;
        let checked = self.proxies.check_bootstrap_credential(kind, token);
        let status = checked.await.err()?;
        let text = format!("{}\n", status.message());

        // An unfit node may have a wrong clock or miss changes, and another may not.
        if !self.store.fitness().is_fit() {
            return Some(text_reply(StatusCode::SERVICE_UNAVAILABLE, text));
        }

        let key = Key::new(kind.resource(), &request.mesh, &request.name);
        let id = ikada_model::ProxyId::of(&key);
        self.proxies
            .report_refusal(id.as_ref(), token, peer, &status);
        let code = match status.code() {
            tonic::Code::Unauthenticated => StatusCode::UNAUTHORIZED,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        Some(text_reply(code, text))
    }

    /// The resource that the request carries, validated; else the stored one.
    fn resource(&self, request: &BootstrapRequest) -> Result<Arc<Resource>, BootstrapError> {
        let world = self.store.world();
        let kind = request.proxy_type.resource();
        cost::of_json(request.dataplane_resource.as_bytes(), 0)
            .check_resources(MAX_WRITTEN_BYTES)
            .map_err(|error| BootstrapError::Invalid(error.to_string()))?;
        let Some(body) = request.inline_resource()? else {
            if kind == Kind::Dataplane && world.mesh(&request.mesh).is_none() {
                return Err(BootstrapError::NotFound);
            }
            return world
                .find(kind, &request.mesh, &request.name)
                .cloned()
                .ok_or(BootstrapError::NotFound);
        };
        let decoded = decode::stored(kind, &body).map_err(|e| match e {
            DecodeError::Malformed(t) => BootstrapError::Invalid(t),
            DecodeError::Invalid(v) => {
                BootstrapError::invalid(v.iter().map(|v| (&v.field, &v.message)))
            }
        })?;
        let mesh = decoded.mesh.clone().unwrap_or_default();
        let mut all = decoded.labels;
        labels::compute(
            ikada_model::Mode::Zone { federated: false },
            &self.zone,
            kind,
            &mesh,
            decoded.spec.value(),
            &mut all,
        );
        let resource =
            Resource::new(Key::new(kind, &mesh, &decoded.name), decoded.spec).with_labels(all);
        if let Some(dataplane) = resource.view::<Dataplane>() {
            bootstrap::check_dataplane(request, &mesh, world.mesh(&mesh).is_some(), dataplane)?;
        }
        Ok(Arc::new(resource))
    }
}

/// Addresses, then names, as Kuma lists them.
fn sans(info: &CertInfo) -> Vec<String> {
    info.ip_addresses
        .iter()
        .map(ToString::to_string)
        .chain(info.dns_names.iter().cloned())
        .collect()
}

fn rejected(rejection: Rejection) -> Reply {
    infallible(Ok(rejection.into_http::<tonic::body::Body>()))
}

fn infallible<B>(response: Result<http::Response<B>, !>) -> Reply
where
    B: hyper::body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let Ok(response) = response;
    response.map(|body| body.map_err(Into::into).boxed_unsync())
}

/// Whether a host is a name (other than `localhost`) whose addresses are all IPv4. A name that does
/// not resolve in time is not.
///
/// The names come from anybody, and each lookup holds a thread as long as the system's resolver
/// likes: a permit goes with the thread.
async fn resolves_to_ipv4_only(host: &str, lookups: &Arc<Semaphore>) -> bool {
    if host == "localhost" || host.parse::<std::net::IpAddr>().is_ok() {
        return false;
    }
    let lookup = async {
        let permit = lookups.clone().acquire_owned().await.ok()?;
        let host = host.to_owned();
        let found = tokio::spawn(async move {
            let _permit = permit;
            tokio::net::lookup_host((host, 0))
                .await
                .map(Iterator::collect::<Vec<_>>)
        });
        found.await.ok()?.ok()
    };
    match tokio::time::timeout(RESOLVE_TIMEOUT, lookup).await {
        Ok(Some(addresses)) => {
            !addresses.is_empty() && addresses.iter().all(std::net::SocketAddr::is_ipv4)
        }
        _ => false,
    }
}
