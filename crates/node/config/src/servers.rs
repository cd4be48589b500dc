//! The servers: REST, that of proxies, diagnostics.

use super::{TlsFiles, load::Values, tls::TlsRules, tokens::TokenKeys};
use anyhow::{Context, Result, bail};
use ikada_access::users::AnonymousAccess;
use ikada_config_types::api::{AllowedOrigins, Gui};
use ikada_model::Mode;
use std::{
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

/// REST API.
#[derive(Debug, Clone)]
pub struct ApiServer {
    /// Plain-text listener.
    pub http: Option<SocketAddr>,
    /// TLS listener.
    pub https: Option<SocketAddr>,
    /// Own certificate of the TLS listener.
    pub tls: Option<TlsFiles>,
    /// The TLS versions, cipher suites and client certificates that it accepts.
    pub tls_rules: TlsRules,
    /// Keys of user tokens.
    pub token_keys: TokenKeys,
    /// Unix socket; `None` = off.
    pub socket: Option<PathBuf>,
    /// Refuse writes.
    pub read_only: bool,
    /// Path prefix.
    pub base_path: String,
    /// Where clients reach the API through a reverse proxy.
    pub root_url: Option<String>,
    /// The other sites whose pages may call the API.
    pub allowed_origins: AllowedOrigins,
    /// How long a client may take for a request body.
    pub read_timeout: Duration,
    /// How long a client may accept nothing of a response.
    pub write_timeout: Duration,
    /// How long a connection may be without a request.
    pub idle_timeout: Duration,
    /// How long a client may take for its request head.
    pub read_header_timeout: Duration,
    /// How many connections one address may have; `None` = nearly all.
    pub connections_per_address: Option<usize>,
    /// Requests from loopback are admin.
    pub localhost_is_admin: bool,
    /// What callers without a token may do.
    pub anonymous_access: AnonymousAccess,
    /// Create the admin's token at start.
    pub bootstrap_admin_token: bool,
    /// Serve `POST /tokens/user`.
    pub user_token_issuer: bool,
    /// The GUI.
    pub gui: Gui,
}

/// How proxies prove who they are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProxyAuth {
    /// A signed token.
    Token,
    /// Not at all.
    None,
}

/// DP server.
#[derive(Debug, Clone)]
pub struct DpServer {
    /// Listener.
    pub address: SocketAddr,
    /// Own certificate.
    pub tls: Option<TlsFiles>,
    /// Which TLS it speaks.
    pub tls_rules: TlsRules,
    /// Keys of dataplane tokens.
    pub token_keys: TokenKeys,
    /// How long a client may take for its request head.
    pub read_header_timeout: Duration,
    /// How many connections one address may have; `None` = nearly all.
    pub connections_per_address: Option<usize>,
    /// How many proxies the node admits each second; `None` = as many as it can.
    pub new_streams_per_second: Option<std::num::NonZeroUsize>,
    /// The length of a round of rebalancing. Zero turns it off.
    pub rebalance_interval: Duration,
    /// How long open connections may take to end at shutdown.
    pub graceful_shutdown_timeout: Duration,
    /// Pause of a type after a rejected response.
    pub nack_backoff: Duration,
    /// Authentication of dataplanes.
    pub dp_auth: ProxyAuth,
    /// Serve `POST /tokens/dataplane`.
    pub dp_token_issuer: bool,
    /// Serve `POST /tokens/zone`.
    pub zone_token_issuer: bool,
}

/// TLS of the diagnostics port.
#[derive(Debug, Clone)]
pub struct DiagnosticsTls {
    /// Own certificate.
    pub files: Option<TlsFiles>,
    /// Which TLS it speaks.
    pub rules: TlsRules,
}

fn gui_path(v: &Values) -> Result<String> {
    let key = "apiServer.gui.basePath";
    let path = v.text(key);
    let path = path.trim_end_matches('/');
    if path.len() < 2
        || !path.starts_with('/')
        || !path
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b"/-_.~".contains(&b))
    {
        bail!(
            "{key}{}: {path:?} must be a path below / such as \"/gui\"",
            v.origin(key)
        );
    }
    Ok(path.to_owned())
}

/// A URL or a path, without the `/` at its end. It goes into HTML and headers, so it may only have
/// plain characters.
fn root_url(v: &Values, key: &str) -> Result<Option<String>> {
    let Some(url) = v.optional(key) else {
        return Ok(None);
    };
    let is_url = ["http://", "https://"].iter().any(|scheme| {
        url.strip_prefix(scheme)
            .is_some_and(|rest| !rest.is_empty() && !rest.starts_with('/'))
    });
    let is_path = url.starts_with('/') && !url.starts_with("//");
    if !(is_url || is_path)
        || !url
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b"/-_.~:%[]".contains(&b))
    {
        bail!(
            "{key}{}: {url:?} must be a URL without a query, such as \"https://mesh.example.com/api\"",
            v.origin(key)
        );
    }
    Ok(Some(url.trim_end_matches('/').to_owned()))
}

/// The error does not quote an item, because the mistake may be a password in its URL.
fn service_links(v: &Values) -> Result<Vec<String>> {
    const KEY: &str = "apiServer.gui.serviceLinks";
    let is_link = |item: &String| {
        let Some((title, url)) = item.split_once('=') else {
            return false;
        };
        let rest = url
            .strip_prefix("https://")
            .or_else(|| url.strip_prefix("http://"));
        let host = rest.and_then(|rest| rest.split(['/', '?', '#']).next());
        !title.trim().is_empty() && host.is_some_and(|host| !host.is_empty() && !host.contains('@'))
    };
    let items = v.list(KEY).unwrap_or_default();
    if let Some(index) = items.iter().position(|item| !is_link(item)) {
        let example = "Traces=https://jaeger.example.com/search?service={service}";
        bail!(
            "{KEY}{}: item {} must be a title and an HTTP or HTTPS URL without a password, such \
             as {example:?}",
            v.origin(KEY),
            index + 1
        );
    }
    Ok(items)
}

fn allowed_origins(v: &Values) -> Result<AllowedOrigins> {
    const KEY: &str = "apiServer.corsAllowedDomains";
    AllowedOrigins::parse(&v.list(KEY).unwrap_or_default())
        .with_context(|| format!("{KEY}{}", v.origin(KEY)))
}

/// A timeout for which zero means no limit, as in Kuma.
fn timeout(v: &Values, key: &str) -> Result<Duration> {
    const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);
    Ok(Some(v.duration(key)?)
        .filter(|limit| !limit.is_zero())
        .map_or(YEAR, |limit| limit.min(YEAR)))
}

impl ApiServer {
    /// The host names of `apiServer.rootUrl` and `apiServer.gui.rootUrl`.
    pub fn public_names(&self) -> impl Iterator<Item = String> {
        let host = |url: &String| {
            Some(
                url.split_once("://")?
                    .1
                    .split(['/', ':'])
                    .next()?
                    .to_owned(),
            )
        };
        self.root_url
            .iter()
            .chain(&self.gui.root_url)
            .filter_map(host)
    }
}

pub(super) fn tls_files(v: &Values, cert_key: &str, key_key: &str) -> Result<Option<TlsFiles>> {
    match (v.optional(cert_key), v.optional(key_key)) {
        (None, None) => Ok(None),
        (Some(cert), Some(key)) => Ok(Some(TlsFiles {
            cert: cert.into(),
            key: key.into(),
        })),
        _ => bail!("{cert_key} and {key_key} must be set together"),
    }
}

/// Names under which proxies may reach this node: DNS names, `*.` before them allowed, and
/// addresses.
pub(super) fn tls_names(v: &Values) -> Result<Vec<String>> {
    const KEY: &str = "general.tlsNames";
    let label = |l: &str| {
        (1..=63).contains(&l.len())
            && l.bytes()
                .all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
    };
    let names = v.list(KEY).unwrap_or_default();
    for name in &names {
        if name.parse::<IpAddr>().is_err()
            && (name.len() > 253
                || !name
                    .strip_prefix("*.")
                    .unwrap_or(name)
                    .split('.')
                    .all(label))
        {
            bail!(
                "{KEY}{}: {name:?} is neither a DNS name nor an address",
                v.origin(KEY)
            );
        }
    }
    Ok(names)
}

fn anonymous_access(v: &Values) -> Result<AnonymousAccess> {
    const KEY: &str = "apiServer.authn.anonymousAccess";
    let text = v.text(KEY);
    let Some(access) = AnonymousAccess::parse(&text) else {
        bail!(
            "{KEY}{}: {text:?} is not supported, use \"write\", \"read\" or \"none\"",
            v.origin(KEY)
        )
    };
    Ok(access)
}

fn optional_limit(v: &Values, key: &str) -> Result<Option<usize>> {
    match v.optional_number(key)? {
        Some(0) => bail!("{key}{}: must be at least 1, or left out", v.origin(key)),
        n => Ok(n.map(|n| usize::try_from(n).unwrap_or(usize::MAX))),
    }
}

pub(crate) fn silence_timeout(v: &Values) -> Result<Duration> {
    let key = "xdsServer.dataplaneSilenceTimeout";
    let timeout = v.duration(key)?;
    if !timeout.is_zero() && !(5..=300).contains(&timeout.as_secs()) {
        bail!(
            "{key}{}: must be between 5s and 5m, or 0s to turn the detection off",
            v.origin(key)
        );
    }
    Ok(timeout)
}

fn rebalance_interval(v: &Values) -> Result<Duration> {
    let key = "dpServer.rebalanceInterval";
    let interval = v.duration(key)?;
    if !interval.is_zero() && interval < Duration::from_secs(1) {
        bail!(
            "{key}{}: must be at least 1s, or 0s to turn rebalancing off",
            v.origin(key)
        );
    }
    Ok(interval)
}

fn address(v: &Values, interface: &str, port: &str) -> Result<SocketAddr> {
    let text = v.text(interface);
    let Ok(ip) = text.parse::<IpAddr>() else {
        bail!(
            "{interface}{}: {text:?} is not an IP address",
            v.origin(interface)
        )
    };
    Ok(SocketAddr::new(ip, v.number(port)?))
}

pub(super) fn auth(v: &Values, key: &str, token: &str) -> Result<ProxyAuth> {
    match v.text(key).as_str() {
        "" | super::cloud::AWS_IAM => Ok(ProxyAuth::Token),
        t if t == token => Ok(ProxyAuth::Token),
        "serviceAccountToken" if v.text("environment") == "kubernetes" => Ok(ProxyAuth::Token),
        "none" => Ok(ProxyAuth::None),
        other => bail!(
            "{key}{}: {other:?} is not supported, use {token:?}, \"aws-iam\" or \"none\"",
            v.origin(key)
        ),
    }
}

impl ApiServer {
    pub(super) fn read(v: &mut Values, mode: Mode) -> Result<ApiServer> {
        Ok(ApiServer {
            http: if v.flag("apiServer.http.enabled") {
                Some(address(
                    v,
                    "apiServer.http.interface",
                    "apiServer.http.port",
                )?)
            } else {
                None
            },
            https: if v.flag("apiServer.https.enabled") {
                Some(address(
                    v,
                    "apiServer.https.interface",
                    "apiServer.https.port",
                )?)
            } else {
                None
            },
            tls: tls_files(
                v,
                "apiServer.https.tlsCertFile",
                "apiServer.https.tlsKeyFile",
            )?,
            tls_rules: TlsRules::read(v, "apiServer.https")?.with_clients(v)?,
            token_keys: TokenKeys::read(v, "apiServer.authn.tokens", false)?,
            socket: v.optional("apiServer.unixSocket").map(PathBuf::from),
            read_only: v.flag("apiServer.readOnly"),
            base_path: v.text("apiServer.basePath"),
            root_url: root_url(v, "apiServer.rootUrl")?,
            allowed_origins: allowed_origins(v)?,
            read_header_timeout: v.duration("apiServer.readHeaderTimeout")?,
            read_timeout: timeout(v, "apiServer.readTimeout")?,
            write_timeout: timeout(v, "apiServer.writeTimeout")?,
            idle_timeout: timeout(v, "apiServer.idleTimeout")?,
            connections_per_address: optional_limit(v, "apiServer.connectionsPerAddress")?,
            localhost_is_admin: v.flag("apiServer.authn.localhostIsAdmin"),
            anonymous_access: anonymous_access(v)?,
            bootstrap_admin_token: v.flag("apiServer.authn.tokens.bootstrapAdminToken"),
            user_token_issuer: v.flag("apiServer.authn.tokens.enableIssuer"),
            gui: Gui {
                enabled: v.flag("apiServer.gui.enabled") && !mode.is_federated(),
                base_path: gui_path(v)?,
                root_url: root_url(v, "apiServer.gui.rootUrl")?,
                service_links: service_links(v)?,
            },
        })
    }
}

impl DpServer {
    pub(super) fn read(v: &mut Values, port: u16) -> Result<DpServer> {
        Ok(DpServer {
            address: crate::everywhere(port),
            tls: tls_files(v, "dpServer.tlsCertFile", "dpServer.tlsKeyFile")?,
            tls_rules: TlsRules::read(v, "dpServer")?,
            token_keys: TokenKeys::read(v, "dpServer.authn.dpProxy.dpToken", true)?,
            read_header_timeout: v.duration("dpServer.readHeaderTimeout")?,
            connections_per_address: optional_limit(v, "dpServer.connectionsPerAddress")?,
            new_streams_per_second: optional_limit(v, "dpServer.newStreamsPerSecond")?
                .and_then(std::num::NonZeroUsize::new),
            rebalance_interval: rebalance_interval(v)?,
            graceful_shutdown_timeout: v.duration("dpServer.gracefulShutdownTimeout")?,
            nack_backoff: v.duration("xdsServer.nackBackoff")?,
            dp_auth: auth(v, "dpServer.authn.dpProxy.type", "dpToken")?,
            dp_token_issuer: v.flag("dpServer.authn.dpProxy.dpToken.enableIssuer"),
            zone_token_issuer: v.flag("dpServer.authn.zoneProxy.zoneToken.enableIssuer"),
        })
    }
}

impl DiagnosticsTls {
    /// `None`: the port is plain.
    pub(super) fn read(v: &mut Values) -> Result<Option<DiagnosticsTls>> {
        if !v.flag("diagnostics.tlsEnabled") {
            return Ok(None);
        }
        let files = tls_files(v, "diagnostics.tlsCertFile", "diagnostics.tlsKeyFile")?;
        Ok(Some(DiagnosticsTls {
            files,
            rules: TlsRules::read(v, "diagnostics")?,
        }))
    }
}
