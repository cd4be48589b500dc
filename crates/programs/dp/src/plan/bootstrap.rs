//! Requests Envoy's bootstrap configuration from the control plane, with retries.

use super::{Proxy, exclusions, first_use};
use crate::{
    control_plane::{
        ControlPlaneSettings, Nodes, own_addresses::RedirectedAddresses, token::Token,
    },
    envoy::{EnvoyVersion, bootstrap::EnvoyBootstrap},
    services::metrics::Application,
    xds::LoadServices,
};
use anyhow::{Context, anyhow, bail};
use base64::{Engine, engine::general_purpose::STANDARD};
use futures::{StreamExt, stream::FuturesUnordered};
use ikada_cli::{ServerTrust, client_builder};
use ikada_dp_common::host;
use ikada_model::ProxyKind;
use ikada_model::dataplane::{exclusions::EXCLUSIONS_KEY, machine::PROCESSES_KEY};
use ikada_net::backoff::Backoff;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    path::Path,
    time::{Duration, Instant},
};

/// Version of Kuma that this program reports; control planes check compatibility by it.
pub const KUMA_VERSION: &str = "2.14.3";
/// The advice for a certificate that lacks the name that was dialled.
pub const WRONG_NAME: &str = "dial a name or address that the certificate has, or add this one to \
                              general.tlsNames on every node and restart them";
/// One call may take this long at first. The time doubles after a round without any answer.
const TIMEOUT: Duration = Duration::from_secs(10);
const LONGEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The next node is called after this long, so that one that is switched off does not look like an
/// outage.
const HEAD_START: Duration = Duration::from_secs(1);
/// With retries there is time to spare a busy cluster the same request on every node.
const HEAD_START_WITH_RETRIES: Duration = Duration::from_secs(3);
/// Largest answer that is read, in bytes.
const MAX_ANSWER: usize = 16 << 20;
const CPUS: &str = "ikada.cpus";

/// What the request says of this program and its flags.
#[derive(Clone)]
pub struct BootstrapSettings {
    /// Envoy is to use delta xDS.
    pub is_delta: bool,
    pub load_services: LoadServices,
    /// Envoy may be given the library.
    pub allows_library: bool,
    /// The proxy learns of a new CA of the control plane, and saves it.
    pub follows_cas: bool,
    /// It saves that CA apart from its state directory.
    pub has_ca_dir: bool,
    pub readiness_port: u16,
    pub has_probe_proxy: bool,
    pub host_ip: Option<String>,
    pub ipv6_enabled: bool,
    /// With 0, the limit of the cgroup counts.
    pub max_memory_bytes: u64,
    pub metrics_cert_path: Option<String>,
    pub metrics_key_path: Option<String>,
    pub spire: bool,
    pub spire_socket_path: Option<String>,
    pub bind_outbounds: bool,
    pub rate_limit_service: bool,
    pub reuse_port: bool,
    pub strict_inbound_ports: bool,
    pub unified_resource_naming: bool,
}

/// Body of the call.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Request {
    mesh: String,
    name: String,
    proxy_type: &'static str,
    #[serde(skip_serializing_if = "String::is_empty")]
    dataplane_token: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    dataplane_token_path: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    dataplane_resource: String,
    version: Version,
    ca_cert: String,
    dynamic_metadata: BTreeMap<&'static str, String>,
    readiness_port: u16,
    app_probe_proxy_disabled: bool,
    operating_system: &'static str,
    features: Vec<&'static str>,
    resources: Resources,
    workdir: String,
    system_ca_path: String,
    ipv6_enabled: bool,
    dns_port: u16,
    metrics_resources: Value,
    spire_resources: Value,
    #[serde(skip_serializing_if = "Option::is_none")]
    dataplane_config: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    otel_env: Option<Value>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Version {
    kuma_dp: KumaDpVersion,
    envoy: EnvoyVersion,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct KumaDpVersion {
    version: &'static str,
    git_tag: &'static str,
    git_commit: &'static str,
    build_date: &'static str,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Resources {
    max_heap_size_bytes: u64,
}

impl Request {
    /// `ca_pem` is the CA that the user gave.
    pub fn new(
        settings: &BootstrapSettings,
        proxy: &Proxy,
        token: Option<&Token>,
        envoy: EnvoyVersion,
        ca_pem: Option<&str>,
        workdir: &Path,
    ) -> Request {
        let (dataplane_token, dataplane_token_path) = token
            .map(|token| (token.current(), token.copy.display().to_string()))
            .unwrap_or_default();
        let identity = &proxy.identity;
        let ipv6_enabled = settings.ipv6_enabled && host::has_ipv6();
        let text = |given: &Option<String>| given.clone().unwrap_or_default();
        let memory = if settings.max_memory_bytes > 0 {
            settings.max_memory_bytes
        } else {
            host::memory_limit().unwrap_or(0)
        };
        // `ikadactl tune` compares Envoy's workers with this number, which Envoy itself does not
        // report.
        let cpus = std::thread::available_parallelism()
            .ok()
            .map(|cpus| (CPUS, cpus.to_string()));
        let redirect = proxy.redirect.as_ref();
        let excluded = redirect.map(|config| exclusions::describe(&config.redirect.inbound));
        Request {
            mesh: identity.mesh.clone(),
            name: identity.name.clone(),
            proxy_type: proxy.kind.as_str(),
            dataplane_token,
            dataplane_token_path,
            dataplane_resource: identity
                .resource
                .as_ref()
                .map(Value::to_string)
                .unwrap_or_default(),
            version: Version {
                kuma_dp: KumaDpVersion {
                    version: KUMA_VERSION,
                    git_tag: concat!("ikada-dp-", env!("CARGO_PKG_VERSION")),
                    git_commit: "unknown",
                    build_date: "unknown",
                },
                envoy,
            },
            ca_cert: ca_pem.unwrap_or_default().to_owned(),
            dynamic_metadata: settings
                .host_ip
                .iter()
                .map(|ip| ("HOST_IP", ip.clone()))
                .chain(cpus)
                .chain(excluded.map(|text| (EXCLUSIONS_KEY, text)))
                .chain(proxy.processes.clone().map(|it| (PROCESSES_KEY, it)))
                .collect(),
            readiness_port: settings.readiness_port,
            // Historic name: true says that the probe proxy is there.
            app_probe_proxy_disabled: settings.has_probe_proxy,
            operating_system: std::env::consts::OS,
            features: features(settings, proxy),
            resources: Resources {
                max_heap_size_bytes: memory,
            },
            workdir: workdir.display().to_string(),
            system_ca_path: proxy
                .system_ca
                .as_ref()
                .map(|p| p.display().to_string())
                .unwrap_or_default(),
            ipv6_enabled,
            dns_port: proxy.dns_port.unwrap_or(0),
            metrics_resources: json!({
                "certPath": text(&settings.metrics_cert_path),
                "keyPath": text(&settings.metrics_key_path),
            }),
            spire_resources: json!({"socketPath": text(&settings.spire_socket_path)}),
            dataplane_config: proxy
                .redirect
                .as_ref()
                .map(|config| config.for_control_plane(ipv6_enabled)),
            otel_env: proxy
                .otel
                .as_ref()
                .map(|environment| environment.inventory()),
        }
    }

    /// Tells the control plane why the proxy loads all services.
    pub fn with_first_use_obstacle(mut self, reason: Option<String>) -> Request {
        self.dynamic_metadata
            .extend(reason.map(|reason| (ikada_first_use::OBSTACLE_KEY, reason)));
        self
    }

    pub fn promises_denials(&self) -> bool {
        self.features.contains(&ikada_listeners::DENIAL_FEATURE)
    }

    /// Tells the control plane that the proxy cannot close single connections.
    pub fn withdraw_denials(&mut self) {
        self.features
            .retain(|feature| *feature != ikada_listeners::DENIAL_FEATURE);
    }

    pub fn calls_by_address(&self) -> bool {
        self.features.contains(&ikada_first_use::listed::FEATURE)
    }

    /// Tells the control plane that the proxy cannot hold the first connection to an address.
    pub fn withdraw_calls_by_address(&mut self) {
        self.features
            .retain(|feature| *feature != ikada_first_use::listed::FEATURE);
    }

    /// Drops what may change without making an earlier configuration outdated.
    pub fn lasting_part(mut self) -> Request {
        self.version.kuma_dp.git_tag = "";
        self.dynamic_metadata.remove(CPUS);
        self.dynamic_metadata.remove(PROCESSES_KEY);
        self.resources.max_heap_size_bytes = 0;
        self
    }
}

/// Feature flags of what this program serves.
fn features(settings: &BootstrapSettings, proxy: &Proxy) -> Vec<&'static str> {
    let all = [
        (settings.is_delta, "feature-delta-grpc"),
        (settings.is_delta, ikada_listeners::FEATURE),
        (
            settings.is_delta && proxy.kind == ProxyKind::Dataplane,
            ikada_listeners::plain_text::FEATURE,
        ),
        (
            settings.is_delta && settings.allows_library && proxy.kind == ProxyKind::Dataplane,
            ikada_listeners::DENIAL_FEATURE,
        ),
        (
            !settings.allows_library,
            ikada_health::denials::LIBRARY_OFF_FEATURE,
        ),
        (
            proxy.kind == ProxyKind::Dataplane,
            "feature-tcp-accesslog-via-named-pipe",
        ),
        (
            settings.strict_inbound_ports,
            "feature-strict-inbound-ports",
        ),
        // Kuma has no such flag, and passes plain text to a strict port on the machine's other
        // addresses.
        (
            settings.strict_inbound_ports && (proxy.redirect.is_some() || proxy.is_injected),
            "feature-strict-inbound-addresses",
        ),
        (
            proxy.redirected_addresses() != RedirectedAddresses::None,
            ikada_model::dataplane::addresses::REPORTS_ADDRESSES_FEATURE,
        ),
        // Its reports need the forwarder, which delta xDS implies.
        (
            settings.is_delta && proxy.kind == ProxyKind::Ingress,
            ikada_model::tunnel::FEATURE,
        ),
        (settings.reuse_port, "feature-reuse-port"),
        (
            settings.follows_cas,
            ikada_enroll::check_in::FOLLOWS_CA_FEATURE,
        ),
        (settings.has_ca_dir, ikada_enroll::check_in::CA_DIR_FEATURE),
        (true, ikada_envoy::RESILIENCE_FEATURE),
        (true, ikada_envoy::RETRY_PRIORITY_FEATURE),
        (true, ikada_envoy::SUSPICION_FEATURE),
        (true, ikada_envoy::REPORT_FEATURE),
        (true, ikada_envoy::ISOLATION_FEATURE),
        (
            proxy.has_mesh_scope(),
            ikada_model::forwarding::MESH_SCOPE_FEATURE,
        ),
        (
            proxy.has_mesh_scope() && crate::host::privileges::can_bind_any_address(),
            ikada_envoy::CLIENT_ADDRESS_FEATURE,
        ),
        (
            proxy.kind == ProxyKind::Dataplane,
            ikada_envoy::SEND_FEATURE,
        ),
        (
            settings.rate_limit_service,
            ikada_model::kinds::mesh_global_rate_limit::FEATURE,
        ),
        (
            settings.unified_resource_naming,
            "feature-unified-resource-naming",
        ),
        // Not Kuma's flag: with that Envoy's `:authority` is the name of a cluster, with two
        // colons, which the relay's HTTP/2 refuses.
        (proxy.otel.is_some(), "feature-otel-via-ikada-dp"),
        (proxy.dns_port.is_some(), "feature-embedded-dns"),
        (
            proxy.redirect.is_some(),
            "feature-transparent-proxy-in-dataplane-metadata",
        ),
        (settings.bind_outbounds, "feature-bind-outbounds"),
        (settings.spire, "feature-spire"),
        (
            ikada_rego::has_evaluator() && proxy.kind == ProxyKind::Dataplane,
            ikada_model::kinds::mesh_opa::FEATURE,
        ),
        (
            first_use::is_asked_for(settings, proxy),
            ikada_first_use::FEATURE,
        ),
        (
            first_use::calls_by_address(settings, proxy),
            ikada_first_use::listed::FEATURE,
        ),
    ];
    all.into_iter()
        .filter_map(|(on, name)| on.then_some(name))
        .collect()
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Response {
    bootstrap: String,
    #[serde(default)]
    kuma_sidecar_configuration: SidecarConfiguration,
}

#[derive(Deserialize, Default)]
struct SidecarConfiguration {
    #[serde(default)]
    networking: Networking,
    #[serde(default)]
    metrics: Metrics,
}

#[derive(Deserialize, Default)]
struct Metrics {
    aggregate: Option<Vec<Application>>,
}

#[derive(Deserialize, Default)]
struct Networking {
    #[serde(default)]
    address: String,
}

/// What the control plane answered. It is saved and passed on as its [`Origin`].
#[derive(Clone, Serialize, Deserialize)]
#[serde(try_from = "Origin", into = "Origin")]
pub struct BootstrapResponse {
    pub envoy: EnvoyBootstrap,
    /// `networking.address` of the proxy.
    pub address: String,
    /// The applications of `Mesh.metrics`.
    pub aggregate: Vec<Application>,
    origin: Origin,
}

/// The node that answered, and its answer as it came.
#[derive(Clone, Serialize, Deserialize)]
struct Origin {
    url: String,
    body: String,
}

impl BootstrapResponse {
    /// The URL of the node that answered.
    pub fn node(&self) -> &str {
        &self.origin.url
    }

    /// Removes the proxy's token, which the relay adds itself.
    pub fn remove_token(&mut self) -> anyhow::Result<()> {
        self.envoy.remove_token();

        // The fields that this release does not know stay.
        let mut body: serde_json::Map<String, Value> = serde_json::from_str(&self.origin.body)?;
        let envoy = STANDARD.encode(self.envoy.to_string());
        body.insert("bootstrap".to_owned(), envoy.into());
        self.origin.body = serde_json::to_string(&body)?;
        Ok(())
    }
}

impl TryFrom<Origin> for BootstrapResponse {
    type Error = anyhow::Error;

    fn try_from(origin: Origin) -> anyhow::Result<BootstrapResponse> {
        let response: Response = serde_json::from_str(&origin.body)
            .context("the control plane's response cannot be read")?;
        let yaml = STANDARD
            .decode(&response.bootstrap)
            .context("the bootstrap configuration is not base64")?;
        let yaml = String::from_utf8(yaml).context("the bootstrap configuration is not UTF-8")?;

        let sidecar = response.kuma_sidecar_configuration;
        Ok(BootstrapResponse {
            envoy: EnvoyBootstrap::parse(&yaml)?,
            address: sidecar.networking.address,
            aggregate: sidecar.metrics.aggregate.unwrap_or_default(),
            origin,
        })
    }
}

impl From<BootstrapResponse> for Origin {
    fn from(response: BootstrapResponse) -> Origin {
        response.origin
    }
}

/// A node has answered that the request is not valid.
#[derive(Debug, thiserror::Error)]
pub enum Rejected {
    #[error("the control plane rejected the request (status {0})")]
    Status(u16),
    #[error("Invalid request: {0}")]
    Reason(String),
}

#[derive(Debug, thiserror::Error)]
#[error(
    "the control plane sent no bootstrap configuration within {limit:?} (--retry-max-duration): \
     {reason}"
)]
pub struct NoBootstrap {
    limit: Duration,
    pub reason: String,
    /// A node has answered that the Dataplane or its mesh does not exist.
    pub is_proxy_unknown: bool,
}

/// Why a call did not help.
#[derive(Debug)]
enum Failure {
    /// Worth another try.
    Again(String),
    /// The Dataplane or its mesh may still be created.
    UnknownProxy,
    /// The node's certificate is not trusted. Another node's may be.
    Untrusted(String),
    /// Not.
    Final(anyhow::Error),
}

/// Calls until the control plane answers, with pauses that grow from 250 ms to `--retry-backoff`;
/// gives up after `--retry-max-duration`.
///
/// # Errors
/// The control plane refuses, or the time is over.
pub async fn fetch(
    settings: &ControlPlaneSettings,
    trust: &ServerTrust,
    request: &Request,
) -> anyhow::Result<BootstrapResponse> {
    let nodes = Nodes::new(settings);
    let start = Instant::now();
    let longest_pause = settings.retry_backoff.max(Duration::from_millis(50));
    let mut backoff = Backoff::new(Duration::from_millis(250), longest_pause);
    let mut last_warning: Option<(String, Instant)> = None;
    let mut failures = 0;
    let head_start = if settings.retry_max_duration.is_zero() {
        HEAD_START
    } else {
        HEAD_START_WITH_RETRIES
    };
    let mut timeout = TIMEOUT;
    let token = Some(request.dataplane_token.trim()).filter(|token| !token.is_empty());
    let own_cluster = settings.incarnations.request_headers(token);
    loop {
        let round_start = Instant::now();
        let urls = nodes.in_order(failures);
        let mut reasons = Vec::new();
        let mut untrusted = 0;
        let mut first_end = None;
        let mut is_proxy_unknown = false;
        anyhow::ensure!(!urls.is_empty(), "--cp-address is empty");
        let mut uncalled = urls.iter();
        let mut calls = FuturesUnordered::new();
        loop {
            if let Some(url) = uncalled.next() {
                let builder = client_builder(url, trust, timeout)
                    .context("cannot connect to the control plane")?;
                let client = ikada_net::http_client::after_failures(builder, failures)
                    .default_headers(own_cluster.clone())
                    .build()
                    .context("cannot create an HTTP client")?;
                calls.push(async move { (url, call(&client, url, request).await) });
            }
            let (url, outcome) = match tokio::time::timeout(head_start, calls.next()).await {
                Ok(Some(ended)) => ended,
                Ok(None) => break,
                Err(_) => continue,
            };
            first_end.get_or_insert(round_start.elapsed());
            let reason = match outcome {
                Ok(bootstrap) => return Ok(bootstrap),
                Err(Failure::Final(e)) => return Err(e),
                Err(Failure::Again(reason)) => reason,
                Err(Failure::UnknownProxy) => {
                    is_proxy_unknown = true;
                    "the Dataplane or its mesh does not exist yet".to_owned()
                }
                Err(Failure::Untrusted(reason)) => {
                    untrusted += 1;
                    reason
                }
            };
            reasons.push(if urls.len() > 1 {
                format!("{url}: {reason}")
            } else {
                reason
            });
        }
        failures += 1;
        if first_end.is_some_and(|after| after >= timeout) {
            let time_left = settings.retry_max_duration.saturating_sub(start.elapsed());
            timeout = (2 * timeout).min(time_left).clamp(TIMEOUT, LONGEST_TIMEOUT);
        }
        reasons.sort();
        let reason = reasons.join("; ");
        anyhow::ensure!(untrusted < urls.len(), reason);
        let pause = backoff.next_delay();
        if start.elapsed() + pause > settings.retry_max_duration {
            bail!(NoBootstrap {
                limit: settings.retry_max_duration,
                reason,
                is_proxy_unknown
            });
        }
        // A reason is logged when it is new, and then twice a minute.
        if last_warning
            .as_ref()
            .is_none_or(|(last, at)| *last != reason || at.elapsed() > Duration::from_secs(30))
        {
            tracing::warn!(
                address = %settings.addresses,
                "waiting for the control plane: {reason}"
            );
            last_warning = Some((reason, Instant::now()));
        }
        tokio::time::sleep(pause).await;
    }
}

/// Whether a TLS handshake failed for the server's certificate. I/O errors hide what they wrap from
/// `source`.
fn is_certificate_error(error: &(dyn std::error::Error + 'static)) -> bool {
    if matches!(
        error.downcast_ref::<rustls::Error>(),
        Some(rustls::Error::InvalidCertificate(_))
    ) {
        return true;
    }
    let wrapped = error
        .downcast_ref::<std::io::Error>()
        .and_then(|io| io.get_ref());
    wrapped.is_some_and(|inner| is_certificate_error(inner))
        || error.source().is_some_and(is_certificate_error)
}

/// The innermost cause says what happened; certificates do not heal by waiting.
fn unreachable(error: reqwest::Error) -> Failure {
    let mut cause: &dyn std::error::Error = &error;
    while let Some(inner) = cause.source() {
        cause = inner;
    }
    if is_certificate_error(&error) {
        let is_wrong_name = cause.to_string().contains("not valid for name");
        let advice = if is_wrong_name {
            WRONG_NAME
        } else {
            "set --ca-cert-file to its CA, and --cp-address to a name in the certificate"
        };
        return Failure::Untrusted(format!(
            "the control plane's certificate is not trusted ({cause}): {advice}"
        ));
    }
    if error.is_timeout() {
        return Failure::Again("the request timed out".to_owned());
    }
    Failure::Again(cause.to_string())
}

async fn call(
    client: &reqwest::Client,
    node: &str,
    request: &Request,
) -> Result<BootstrapResponse, Failure> {
    let url = &format!("{node}/bootstrap");
    let mut response = client
        .post(url)
        .header("accept", "application/json")
        .json(request)
        .send()
        .await
        .map_err(unreachable)?;
    let status = response.status();
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(unreachable)? {
        if body.len() + chunk.len() > MAX_ANSWER {
            return Err(Failure::Final(anyhow!(
                "the control plane's response is longer than {MAX_ANSWER} bytes"
            )));
        }
        body.extend_from_slice(&chunk);
    }
    let text = String::from_utf8_lossy(&body);
    match status.as_u16() {
        200 => BootstrapResponse::try_from(Origin {
            url: node.to_owned(),
            body: text.into_owned(),
        })
        .map_err(Failure::Final),
        404 if text.trim().is_empty() => Err(Failure::UnknownProxy),
        404 => Err(Failure::Final(anyhow!(
            "{url} is not the control plane's data plane server ({}): that server's default port \
             is 5678, while 5681 and 5682 serve the REST API",
            text.trim()
        ))),
        // An overloaded node or load balancer has not judged the request, nor has another cluster.
        code @ 400..=499 if !matches!(code, 408 | 421 | 429) => {
            let rejected = match text.trim() {
                "" => Rejected::Status(code),
                reason => Rejected::Reason(reason.to_owned()),
            };
            Err(Failure::Final(rejected.into()))
        }
        code => Err(Failure::Again(
            format!("it returned status {code} {}", text.trim())
                .trim_end()
                .to_owned(),
        )),
    }
}
