//! Where a request comes from: a program on this machine, somebody behind a proxy, or a page in a
//! browser.

use crate::base::error::ApiError;
use axum::extract::ConnectInfo;
use http::{HeaderMap, Method, Uri, Version, header, request::Parts};
use std::net::{IpAddr, SocketAddr};

/// Marks requests that came over the server's Unix socket; the server inserts it.
#[derive(Clone, Copy, Debug)]
pub struct OverSocket {
    /// The process at the other end runs as root or as the user of this one: it could read the data
    /// directory as well.
    pub owner: bool,
}

/// Marks requests that came over TLS; the server inserts it. Links then say `https`.
#[derive(Clone, Copy, Debug)]
pub struct OverTls;

/// Marks requests from this machine that a proxy has sent, or a user other than root and the
/// server's own; the server inserts it.
#[derive(Clone, Copy, Debug)]
pub struct Unprivileged;

/// Whether proxies put this header into what they pass on.
fn tells_of_a_proxy(name: &str) -> bool {
    matches!(
        name,
        "forwarded" | "via" | "cdn-loop" | "x-host" | "x-scheme"
    ) || [
        "x-forwarded",
        "x-original-",
        "x-envoy-",
        "x-proxy",
        "proxy-",
    ]
    .iter()
    .any(|start| name.starts_with(start))
        || ["-ip", "clientip", "socketip"]
            .iter()
            .any(|end| name.ends_with(end))
}

/// Whether a proxy has passed this request on.
pub fn is_forwarded(headers: &HeaderMap) -> bool {
    headers.keys().any(|name| tells_of_a_proxy(name.as_str()))
}

/// `localhost` or a name below it; a trailing dot is tolerated.
fn is_localhost_name(host: &str) -> bool {
    let host = host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase();
    host == "localhost" || host.ends_with(".localhost")
}

/// An IP address, with or without brackets.
fn address(host: &str) -> Option<IpAddr> {
    let host = host.strip_suffix('.').unwrap_or(host);
    host.strip_prefix('[')
        .and_then(|h| h.strip_suffix(']'))
        .unwrap_or(host)
        .parse()
        .ok()
}

fn is_loopback_host(host: &str) -> bool {
    is_localhost_name(host) || address(host).is_some_and(|ip| ip.to_canonical().is_loopback())
}

/// Host and port of `host[:port]`. `None` when the port is there and is not one.
fn host_port(authority: &str) -> Option<(&str, Option<u16>)> {
    if let Some(rest) = authority.strip_prefix('[') {
        let (host, after) = rest.split_once(']')?;
        return match after.strip_prefix(':') {
            Some(p) => Some((host, Some(port(p)?))),
            None => after.is_empty().then_some((host, None)),
        };
    }
    match authority.split_once(':') {
        // An IPv6 address without brackets has no port.
        Some((_, p)) if p.contains(':') => Some((authority, None)),
        Some((h, p)) => Some((h, Some(port(p)?))),
        None => Some((authority, None)),
    }
}

fn port(text: &str) -> Option<u16> {
    text.bytes()
        .all(|b| b.is_ascii_digit())
        .then(|| text.parse().ok())
        .flatten()
}

/// The server's name as the client wrote it. HTTP/2 carries it in `:authority`.
pub fn host<'a>(uri: &'a Uri, headers: &'a HeaderMap) -> Option<&'a str> {
    let mut hosts = headers.get_all(header::HOST).iter();
    match (hosts.next(), hosts.next()) {
        (None, _) => uri.authority().map(|a| a.as_str()),
        (Some(host), None) => host.to_str().ok(),
        _ => None,
    }
}

/// Whether a browser sent this for a page of another site.
fn from_another_site(headers: &HeaderMap) -> bool {
    headers
        .get_all("sec-fetch-site")
        .iter()
        .any(|v| v != "same-origin" && v != "none")
}

/// Whether the page that sent this, if it was one, came from the very server that it asks.
fn from_own_page(authority: &str, headers: &HeaderMap) -> bool {
    if from_another_site(headers) {
        return false;
    }
    let Some((host, own_port)) = host_port(authority) else {
        return false;
    };
    headers.get_all(header::ORIGIN).iter().all(|origin| {
        let origin = origin.to_str().unwrap_or("");
        let (default, rest) = match (
            origin.strip_prefix("http://"),
            origin.strip_prefix("https://"),
        ) {
            (Some(r), _) => (80, r),
            (_, Some(r)) => (443, r),
            _ => return false,
        };
        if rest.contains(['@', '/', '?', '#']) {
            return false;
        }
        host_port(rest).is_some_and(|(h, p)| {
            h.eq_ignore_ascii_case(host) && p.unwrap_or(default) == own_port.unwrap_or(default)
        })
    })
}

/// Whether a request comes from a program on this machine, or a page of this server in a browser
/// here, and from nobody who borrows it: neither through a proxy nor from a page of somebody else.
pub fn is_local(parts: &Parts) -> bool {
    let headers = &parts.headers;
    if is_forwarded(headers) || parts.extensions.get::<Unprivileged>().is_some() {
        return false;
    }
    if let Some(socket) = parts.extensions.get::<OverSocket>() {
        // A browser cannot open it, so a page that asks is behind a proxy.
        return socket.owner
            && !headers.contains_key(header::ORIGIN)
            && !headers.contains_key("sec-fetch-site");
    }
    let peer = parts
        .extensions
        .get::<ConnectInfo<SocketAddr>>()
        .map(|c| c.0);
    // nginx speaks HTTP/1.0 to what is behind it unless it is told otherwise, and adds no header.
    // Programs have not for twenty years.
    if !peer.is_some_and(|p| ikada_model::forwarding::is_local_peer(p.ip()))
        || parts.version < Version::HTTP_11
    {
        return false;
    }
    let Some(authority) = host(&parts.uri, headers) else {
        return false;
    };
    host_port(authority).is_some_and(|(host, _)| is_loopback_host(host))
        && from_own_page(authority, headers)
}

/// Whether a certificate's name (`*` stands for one label) is this host.
fn names(name: &str, host: &str) -> bool {
    let host = host.strip_suffix('.').unwrap_or(host);
    match name.strip_prefix("*.") {
        Some(parent) => host
            .split_once('.')
            .is_some_and(|(label, rest)| !label.is_empty() && rest.eq_ignore_ascii_case(parent)),
        None => name.eq_ignore_ascii_case(host),
    }
}

/// Refuses what a page in a browser asks for under a name that is not this server's. Its owner may
/// have pointed the name at this machine, and then the browser takes page and server for one.
/// `known` are the names in the server's certificate. Not for who proved who they are: a page of
/// somebody else has no token.
///
/// # Errors
/// 403.
pub fn check_page(parts: &Parts, is_confidential: bool, known: &[String]) -> Result<(), ApiError> {
    let reads = matches!(parts.method, Method::GET | Method::HEAD | Method::OPTIONS);
    let page = parts.headers.contains_key(header::ORIGIN) || from_another_site(&parts.headers);
    if !page || (reads && !is_confidential) {
        return Ok(());
    }
    let authority = host(&parts.uri, &parts.headers).unwrap_or("");
    let name = host_port(authority).map_or("", |(host, _)| host);
    if is_localhost_name(name) || address(name).is_some() || known.iter().any(|k| names(k, name)) {
        return Ok(());
    }
    Err(ApiError::denied(format!(
        "a browser request uses the host name {authority:?}, which is not in this server's \
         certificate: use localhost, an IP address or a name of the certificate, or send a user \
         token"
    )))
}

/// The token of `Authorization: Bearer …`. `Some("")` when the header is there and holds none that
/// can be read; `None` for other schemes, which prove nothing.
pub fn bearer(headers: &HeaderMap) -> Option<&str> {
    let mut all = headers.get_all(header::AUTHORIZATION).iter();
    let first = all.next()?;
    let Ok(text) = first.to_str() else {
        return Some("");
    };
    let (scheme, token) = text.trim().split_once(' ').unwrap_or((text.trim(), ""));
    if all.next().is_some() {
        return Some("");
    }
    scheme
        .eq_ignore_ascii_case("bearer")
        .then_some(token.trim())
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::Request;

    fn parts(method: &str, headers: &[(&str, &str)]) -> Parts {
        let mut request = Request::builder().method(method).uri("/");
        for (k, v) in headers {
            request = request.header(*k, *v);
        }
        request.body(()).unwrap().into_parts().0
    }
    fn from(peer: &str, headers: &[(&str, &str)]) -> Parts {
        let mut parts = parts("GET", headers);
        parts
            .extensions
            .insert(ConnectInfo(peer.parse::<SocketAddr>().unwrap()));
        parts
    }
    fn check(peer: &str, headers: &[(&str, &str)]) -> bool {
        is_local(&from(peer, headers))
    }

    #[test]
    fn programs_and_own_pages_on_this_machine_are_local() {
        let local = "127.0.0.1:40000";
        assert!(check(local, &[("host", "localhost:5681")]));
        assert!(check("[::1]:4", &[("host", "[::1]:5681")]));
        assert!(check("127.9.9.9:4", &[("host", "127.0.0.1")]));
        assert!(check(
            local,
            &[
                ("host", "LOCALHOST.:5681"),
                ("user-agent", "curl/8"),
                ("accept", "*/*"),
                ("x-request-id", "1")
            ]
        ));
        assert!(check(
            local,
            &[
                ("host", "localhost:5681"),
                ("origin", "http://localhost:5681"),
                ("sec-fetch-site", "same-origin")
            ]
        ));
        assert!(check(
            local,
            &[("host", "localhost"), ("origin", "http://localhost:80")]
        ));
    }

    #[test]
    fn nobody_behind_a_proxy_or_on_another_page_is_local() {
        let local = "127.0.0.1:40000";
        for bad in [
            vec![("host", "localhost:")],
            vec![("host", "localhost:bad")],
            vec![("host", "cp.example.org:5681")],
            vec![("host", "localhost"), ("host", "localhost")],
            vec![],
            vec![("host", "localhost"), ("sec-fetch-site", "cross-site")],
            vec![("host", "localhost:5681"), ("origin", "null")],
            vec![
                ("host", "localhost:5681"),
                ("origin", "http://evil.example"),
            ],
            vec![
                ("host", "localhost:5681"),
                ("origin", "http://localhost:5682"),
            ],
            vec![
                ("host", "localhost:5681"),
                ("origin", "http://127.0.0.1:5681"),
            ],
            vec![
                ("host", "localhost:5681"),
                ("origin", "http://localhost:5681/"),
            ],
            vec![
                ("host", "localhost:5681"),
                ("origin", "http://me@localhost:5681"),
            ],
            vec![
                ("host", "localhost:5681"),
                ("origin", "ftp://localhost:5681"),
            ],
        ] {
            assert!(!check(local, &bad), "{bad:?}");
        }
        for name in [
            "forwarded",
            "via",
            "x-forwarded-for",
            "x-forwarded-host",
            "x-forwarded-proto",
            "x-forwarded-server",
            "x-real-ip",
            "x-client-ip",
            "x-cluster-client-ip",
            "true-client-ip",
            "cf-connecting-ip",
            "x-envoy-external-address",
            "x-original-uri",
        ] {
            for value in ["", "x"] {
                assert!(
                    !check(local, &[("host", "localhost:5681"), (name, value)]),
                    "{name}: {value:?}"
                );
            }
        }
        for peer in [
            "10.0.0.1:4",
            "127.0.0.6:4",
            "[::6]:4",
            "[::ffff:127.0.0.6]:4",
        ] {
            assert!(!check(peer, &[("host", "localhost")]), "{peer}");
        }
        assert!(!is_local(&parts("GET", &[("host", "localhost")])));
        let mut old = from(local, &[("host", "127.0.0.1:5681")]);
        old.version = Version::HTTP_10;
        assert!(!is_local(&old), "nginx as it comes");
    }

    #[test]
    fn over_the_socket_only_its_owner_is_local() {
        let over = |owner, headers: &[(&str, &str)]| {
            let mut parts = parts("GET", headers);
            parts.extensions.insert(OverSocket { owner });
            is_local(&parts)
        };
        assert!(over(true, &[("host", "ikada")]) && over(true, &[]));
        assert!(!over(false, &[("host", "localhost")]));
        assert!(!over(true, &[("x-forwarded-for", "10.0.0.1")]));
        assert!(!over(
            true,
            &[("host", "localhost"), ("origin", "http://localhost")]
        ));
    }

    #[test]
    fn a_page_writes_under_names_of_this_server_alone() {
        let known = ["cp-1".to_owned(), "*.mesh.example.com".to_owned()];
        let ask = |method: &str, is_confidential: bool, headers: &[(&str, &str)]| {
            check_page(&parts(method, headers), is_confidential, &known).is_ok()
        };
        let page = ("origin", "http://evil.example:5681");
        for host in [
            "localhost:5681",
            "127.0.0.1:5681",
            "[::1]:5681",
            "192.0.2.7",
            "CP-1:5681",
            "a.mesh.example.com",
        ] {
            assert!(ask("PUT", false, &[("host", host), page]), "{host}");
        }
        for host in [
            "evil.example:5681",
            "mesh.example.com",
            "a.b.mesh.example.com",
            "cp-1.evil.example",
            "",
            "localhost.evil.example",
        ] {
            assert!(!ask("PUT", false, &[("host", host), page]), "{host}");
            assert!(
                !ask(
                    "DELETE",
                    false,
                    &[("host", host), ("sec-fetch-site", "cross-site")]
                ),
                "{host}"
            );
            assert!(!ask("GET", true, &[("host", host), page]), "{host}");
            assert!(ask("GET", false, &[("host", host), page]), "{host}");
            assert!(
                ask("PUT", false, &[("host", host), ("sec-fetch-site", "none")]),
                "no page: {host}"
            );
        }
    }

    #[test]
    fn what_is_sent_as_a_token_is_one() {
        let token =
            |headers: &[(&str, &str)]| bearer(&parts("GET", headers).headers).map(str::to_owned);
        assert_eq!(token(&[]), None);
        assert_eq!(token(&[("authorization", "Basic eDp5")]), None);
        assert_eq!(
            token(&[("authorization", "bearer  a.b.c ")]).as_deref(),
            Some("a.b.c")
        );
        assert_eq!(token(&[("authorization", "Bearer ")]).as_deref(), Some(""));
        assert_eq!(token(&[("authorization", "Bearer")]).as_deref(), Some(""));
        assert_eq!(
            token(&[("authorization", "Bearer a"), ("authorization", "Bearer b")]).as_deref(),
            Some("")
        );
    }
}
