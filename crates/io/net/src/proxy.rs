//! Decides from `HTTPS_PROXY`, `HTTP_PROXY`, `ALL_PROXY` and `NO_PROXY` whether a call goes through
//! an HTTP proxy.

use futures::{FutureExt, future::BoxFuture};
use hyper_util::{
    client::{
        legacy::connect::{HttpConnector, proxy::Tunnel},
        proxy::matcher::{Intercept, Matcher},
    },
    rt::TokioIo,
};
use parking_lot::Mutex;
use reqwest::Url;
use std::{
    fmt, io,
    net::IpAddr,
    sync::{Arc, LazyLock},
    time::Duration,
};
use tokio::net::TcpStream;
use tokio_util::io::InspectReader;
use tower::ServiceExt;

/// The length of `HTTP/1.1 403`.
const STATUS_BYTES: usize = 12;

/// A setting names no usable proxy. The message leaves out its value, which may have a password.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProxyError {
    #[error("{setting} is not the URL of a proxy")]
    Invalid { setting: String },
    #[error("{setting} names a proxy with the scheme {scheme}, which is not supported here")]
    Unsupported { setting: String, scheme: String },
}

/// Why a proxy has not opened a connection.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConnectError {
    #[error("it has sent no HTTP response to CONNECT")]
    NoResponse,
    #[error("it has answered CONNECT with status {status}: {}", advice(*status, *port))]
    Denied { status: u16, port: u16 },
}

impl ConnectError {
    fn of_answer(answer: &[u8], port: u16) -> ConnectError {
        let answer = String::from_utf8_lossy(answer);
        let status = answer
            .strip_prefix("HTTP/")
            .and_then(|rest| rest.split(' ').nth(1)?.parse::<u16>().ok());
        match status {
            None | Some(200) => ConnectError::NoResponse,
            Some(status) => ConnectError::Denied { status, port },
        }
    }
}

fn advice(status: u16, port: u16) -> String {
    match status {
        403 | 405 => format!("let it allow CONNECT to this host and to port {port}"),
        407 => "check the user and the password in the variable".to_owned(),
        _ => "its log has the reason".to_owned(),
    }
}

/// An HTTP proxy. It is displayed without its user and password.
#[derive(Clone)]
pub struct Proxy {
    setting: String,
    url: Url,
}

impl Proxy {
    /// Parses the value of `setting`. Without a scheme, it is `http`.
    pub fn parse(setting: &str, value: &str) -> Result<Proxy, ProxyError> {
        let setting = setting.to_owned();
        let parsed = if value.contains("://") {
            Url::parse(value)
        } else {
            Url::parse(&format!("http://{value}"))
        };
        let Ok(url) = parsed else {
            return Err(ProxyError::Invalid { setting });
        };
        let proxy = Proxy { setting, url };
        if !matches!(proxy.url.scheme(), "http" | "https") {
            return Err(proxy.unsupported());
        }
        // reqwest would call the destination directly if its own parser rejected the URL.
        proxy.intercept()?;
        Ok(proxy)
    }

    fn unsupported(&self) -> ProxyError {
        ProxyError::Unsupported {
            setting: self.setting.clone(),
            scheme: self.url.scheme().to_owned(),
        }
    }

    fn intercept(&self) -> Result<Intercept, ProxyError> {
        let matcher = Matcher::builder().all(self.url.as_str()).build_lossy();
        matcher
            .intercept(&http::Uri::from_static("https://any.invalid"))
            .ok_or_else(|| ProxyError::Invalid {
                setting: self.setting.clone(),
            })
    }

    /// Where the proxy listens. An IPv6 address has brackets.
    pub fn host_and_port(&self) -> (&str, u16) {
        let host = self.url.host_str().unwrap_or_default();
        (host, self.url.port_or_known_default().unwrap_or_default())
    }

    pub(crate) fn into_url(self) -> Url {
        self.url
    }

    /// Returns a connector that sends `CONNECT`, for a client that is built on hyper. It cannot
    /// speak TLS to the proxy itself.
    pub fn tunnel(&self, connect_timeout: Duration) -> Result<Tunnel<HttpConnector>, ProxyError> {
        let mut connector = HttpConnector::new();
        connector.set_connect_timeout(Some(connect_timeout));
        self.tunnel_over(connector)
    }

    /// The same for a caller whose own `connector` leads to the proxy.
    pub fn tunnel_over<C>(&self, connector: C) -> Result<Tunnel<C>, ProxyError> {
        if self.url.scheme() != "http" {
            return Err(self.unsupported());
        }

        let intercept = self.intercept()?;
        let tunnel = Tunnel::new(intercept.uri().clone(), connector);
        Ok(match intercept.basic_auth() {
            Some(credentials) => tunnel.with_auth(credentials.clone()),
            None => tunnel,
        })
    }

    /// Sends `CONNECT` on a connection to this proxy. The caller sets the timeout.
    pub fn connect(
        &self,
        tcp: TcpStream,
        destination: http::Uri,
    ) -> Result<BoxFuture<'static, Result<TcpStream, ConnectError>>, ProxyError> {
        // The first bytes of the answer are kept, because hyper's error does not have the status.
        let answer = Arc::<Mutex<Vec<u8>>>::default();
        let copy = answer.clone();
        let reader = InspectReader::new(tcp, move |bytes: &[u8]| {
            let mut copy = copy.lock();
            let room = STATUS_BYTES.saturating_sub(copy.len());
            copy.extend(bytes.iter().take(room));
        });
        let mut socket = Some(TokioIo::new(reader));
        let connector = tower::service_fn(move |_: http::Uri| {
            std::future::ready(socket.take().ok_or_else(|| io::Error::other("closed")))
        });

        let port = destination.port_u16().unwrap_or(443);
        let tunnel = self.tunnel_over(connector)?.oneshot(destination);
        let opened = tunnel.map(move |socket| match socket {
            Ok(socket) => Ok(socket.into_inner().into_inner()),
            Err(_) => Err(ConnectError::of_answer(&answer.lock(), port)),
        });
        Ok(opened.boxed())
    }
}

impl fmt::Display for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let origin = self.url.origin().ascii_serialization();
        write!(f, "{origin} ({})", self.setting)
    }
}

/// The proxy variables. An unusable one fails only the calls to which it applies.
#[derive(Default)]
pub struct Proxies {
    http: Option<Result<Proxy, ProxyError>>,
    https: Option<Result<Proxy, ProxyError>>,
    no_proxy: String,
    /// The address of the API server, if this process runs in a Pod.
    api_server: Option<String>,
}

impl Proxies {
    pub fn of_process() -> Arc<Proxies> {
        static PROXIES: LazyLock<Arc<Proxies>> = LazyLock::new(|| {
            let variable = |name: &str| Some(std::env::var_os(name)?.to_string_lossy().into());
            Arc::new(Proxies::new(variable))
        });
        PROXIES.clone()
    }

    /// As in Go, a name in upper case comes before that in lower case, and an empty value is unset.
    pub fn new(variable: impl Fn(&str) -> Option<String>) -> Proxies {
        let lookup = |name: &str| {
            [name.to_owned(), name.to_lowercase()]
                .into_iter()
                .filter_map(|name| variable(&name).map(|value| (name, value.trim().to_owned())))
                .find(|(_, value)| !value.is_empty())
        };
        let proxy = |name: &str| {
            let (name, value) = lookup(name).or_else(|| lookup("ALL_PROXY"))?;
            Some(Proxy::parse(&name, &value))
        };
        let value = |name: &str| lookup(name).map(|(_, value)| value);
        Proxies {
            http: proxy("HTTP_PROXY"),
            https: proxy("HTTPS_PROXY"),
            no_proxy: value("NO_PROXY").unwrap_or_default(),
            api_server: value("KUBERNETES_SERVICE_HOST"),
        }
    }

    /// Returns the proxy for a call to `url`, or `None` for a direct call.
    pub fn select(&self, url: &Url) -> Result<Option<Proxy>, ProxyError> {
        let proxy = match url.scheme() {
            "https" => &self.https,
            _ => &self.http,
        };
        if proxy.is_none() {
            return Ok(None);
        }
        let host = url.host_str().unwrap_or_default().trim_end_matches('.');
        let port = url.port_or_known_default();
        if self.is_always_direct(host.trim_matches(['[', ']'])) || self.is_exempt(host, port) {
            return Ok(None);
        }
        match proxy {
            // The client of a plain address has no CAs, so it could not verify the proxy.
            Some(Ok(proxy)) if proxy.url.scheme() == "https" && url.scheme() != "https" => {
                Err(proxy.unsupported())
            }
            _ => proxy.clone().transpose(),
        }
    }

    /// A proxy would reach its own machine or cluster at these hosts, and return its own identity.
    fn is_always_direct(&self, host: &str) -> bool {
        if self.api_server.as_deref() == Some(host) {
            return true;
        }
        match host.parse().map(|ip: IpAddr| ip.to_canonical()) {
            Ok(ip) if ip.is_loopback() || ip.is_unspecified() => true,
            Ok(IpAddr::V4(ip)) => ip.is_link_local(),
            // AWS has its metadata services in fd00:ec2::/32, and Google at fd20:ce::254.
            Ok(IpAddr::V6(ip)) => {
                ip.is_unicast_link_local()
                    || matches!(
                        ip.segments(),
                        [0xfd00, 0xec2, ..] | [0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254]
                    )
            }
            Err(_) => {
                host.ends_with(".localhost")
                    || matches!(
                        host,
                        "localhost"
                            | "metadata.google.internal"
                            | "kubernetes.default.svc"
                            | "kubernetes.default.svc.cluster.local"
                    )
            }
        }
    }

    /// hyper-util compares domains, addresses and networks. This adds the forms that Go's clients
    /// also accept: a port, a leading `*.`, and `*` for addresses.
    fn is_exempt(&self, host: &str, port: Option<u16>) -> bool {
        let own_port = format!(":{}", port.unwrap_or_default());
        let mut entries = Vec::new();
        for entry in self.no_proxy.split([',', ' ']) {
            if entry == "*" {
                return true;
            }
            let is_address = entry.parse::<IpAddr>().is_ok();
            let without_port = entry.strip_suffix(&own_port).filter(|_| !is_address);
            let entry = without_port.unwrap_or(entry).trim_matches(['[', ']']);
            entries.push(entry.trim_start_matches('*').trim_end_matches('.'));
        }
        let matcher = Matcher::builder()
            .all("http://any.invalid")
            .no(entries.join(","))
            .build_lossy();
        format!("http://{host}")
            .parse()
            .is_ok_and(|uri| matcher.intercept(&uri).is_none())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn proxies(variables: &[(&str, &str)]) -> Proxies {
        Proxies::new(|name| {
            let (_, value) = variables.iter().find(|(known, _)| *known == name)?;
            Some((*value).to_owned())
        })
    }

    fn selected(variables: &[(&str, &str)], url: &str) -> String {
        match proxies(variables).select(&url.parse().unwrap()) {
            Ok(Some(proxy)) => proxy.to_string(),
            Ok(None) => "direct".to_owned(),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn the_scheme_chooses_the_variable() {
        let variables = [
            ("HTTPS_PROXY", ""),
            ("https_proxy", "user:secret@a.test:3128"),
            ("ALL_PROXY", "http://b.test"),
        ];
        assert_eq!(
            selected(&variables, "https://vault.test"),
            "http://a.test:3128 (https_proxy)"
        );
        assert_eq!(
            selected(&variables, "http://vault.test"),
            "http://b.test (ALL_PROXY)"
        );
        let with_tls = [("ALL_PROXY", "https://b.test")];
        assert!(selected(&with_tls, "https://vault.test").starts_with("https://b.test"));
        assert!(selected(&with_tls, "http://vault.test").contains("not supported"));
        assert_eq!(selected(&variables[..2], "http://vault.test"), "direct");
    }

    #[test]
    fn this_machine_its_metadata_and_its_api_server_are_never_proxied() {
        let variables = [
            ("ALL_PROXY", "proxy.test"),
            ("KUBERNETES_SERVICE_HOST", "10.96.0.1"),
        ];
        let is_direct = |host: &str| selected(&variables, &format!("http://{host}/")) == "direct";
        for host in [
            "LOCALHOST.:8200",
            "127.8.0.1",
            "[::1]",
            "[::ffff:127.0.0.1]",
            "169.254.169.254",
            "169.254.170.23",
            "[fd00:ec2::254]",
            "metadata.google.internal",
            "10.96.0.1:443",
            "kubernetes.default.svc",
        ] {
            assert!(is_direct(host), "{host}");
        }
        for host in ["10.96.0.2", "localhost.test", "[fd00::1]", "vault.svc"] {
            assert!(!is_direct(host), "{host}");
        }
    }

    #[test]
    fn no_proxy_has_domains_networks_and_ports() {
        for (list, host, is_direct) in [
            ("corp.test", "corp.test", true),
            ("other.test, CORP.test,", "vault.corp.test.", true),
            ("corp.test", "notcorp.test", false),
            (".corp.test", "vault.corp.test", true),
            ("*.corp.test", "vault.corp.test", true),
            ("vault.test:8200", "vault.test:8200", true),
            ("vault.test:443", "vault.test", true),
            ("vault.test:8200", "vault.test", false),
            ("10.0.0.0/8", "10.1.2.3:6443", true),
            ("10.0.0.0/8", "11.1.2.3", false),
            ("10.1.2.3:6443", "10.1.2.3:6443", true),
            ("[2001:db8::1]:6443", "[2001:db8::1]:6443", true),
            ("2001:db8::1:443", "[2001:db8::1:443]", true),
            ("2001:db8::/32", "[2001:db8::1]", true),
            ("a.test,*", "10.1.2.3", true),
            (",, ,.,:443,é", "vault.test", false),
        ] {
            let variables = [("HTTPS_PROXY", "proxy.test"), ("no_proxy", list)];
            let outcome = selected(&variables, &format!("https://{host}/"));
            assert_eq!(outcome == "direct", is_direct, "{list} and {host}");
        }
    }

    #[test]
    fn an_unusable_variable_fails_only_the_calls_that_need_it() {
        for (value, reason) in [
            ("socks5://u:secret@proxy.test", "the scheme socks5"),
            ("http://u:secret@proxy.test:port", "is not the URL"),
        ] {
            let variables = [("HTTPS_PROXY", value), ("NO_PROXY", "exempt.test")];
            let error = selected(&variables, "https://vault.test");
            assert!(error.starts_with("HTTPS_PROXY") && error.contains(reason));
            assert!(!error.contains("secret"));
            assert_eq!(selected(&variables, "https://exempt.test"), "direct");
        }
    }
}
