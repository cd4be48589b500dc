//! URLs and addresses with ports, as far as the rules of kinds look at them.

use crate::checks::has_sound_escapes;
use std::{fmt::Display, net::Ipv6Addr};

/// The parts of a request URI, i.e. of an absolute URI or a path. A `#` has no meaning there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestUri<'a> {
    /// As written, without the colon.
    pub scheme: &'a str,
    /// What follows the scheme where that is no `/`, as in `mailto:somebody`.
    pub opaque: &'a str,
    /// Before the `@`.
    pub user: Option<&'a str>,
    /// With the brackets of an IPv6 address.
    pub host: &'a str,
    /// Digits, or nothing.
    pub port: &'a str,
    /// After the authority.
    pub path: &'a str,
    /// After the `?`.
    pub query: &'a str,
}

impl<'a> RequestUri<'a> {
    /// Accepts what Go's `url.ParseRequestURI` accepts.
    pub fn parse(text: &'a str) -> Option<Self> {
        if text.is_empty() || text.contains(|c: char| c.is_ascii_control()) {
            return None;
        }
        let (scheme, rest) = split_scheme(text)?;
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let uri = RequestUri {
            scheme,
            query,
            ..RequestUri::default()
        };
        if !rest.starts_with('/') {
            return (!scheme.is_empty()).then_some(RequestUri {
                opaque: rest,
                ..uri
            });
        }
        let Some(rest) = rest.strip_prefix("//").filter(|_| !scheme.is_empty()) else {
            return has_escapes(rest).then_some(RequestUri { path: rest, ..uri });
        };
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let (user, address) = authority
            .rsplit_once('@')
            .map_or((None, authority), |(user, address)| (Some(user), address));
        let (host, port) = split_port(address)?;
        let host_ok = !host.contains([' ', '#', '%', '\\', '^', '`', '{', '|', '}']);
        (host_ok && has_escapes(path)).then_some(RequestUri {
            user,
            host,
            port,
            path,
            ..uri
        })
    }
}

/// The scheme, "" when there is none, and what follows it.
fn split_scheme(text: &str) -> Option<(&str, &str)> {
    let Some(end) =
        text.find(|c: char| !(c.is_ascii_alphanumeric() || matches!(c, '+' | '-' | '.')))
    else {
        return Some(("", text));
    };
    let (scheme, rest) = text.split_at(end);
    match rest.strip_prefix(':') {
        Some(_) if scheme.is_empty() => None,
        Some(rest) if scheme.starts_with(|c: char| c.is_ascii_alphabetic()) => Some((scheme, rest)),
        _ => Some(("", text)),
    }
}

/// Host and port of `host:port` or `[v6]:port`, as Go's `net.SplitHostPort` reads them: the host
/// without brackets, the port whatever it is.
pub fn split_host_port(text: &str) -> Option<(&str, &str)> {
    let (host, port) = text.rsplit_once(':')?;
    let host = match host.strip_prefix('[') {
        Some(rest) => rest.strip_suffix(']')?,
        None if host.contains([':', '[', ']']) => return None,
        None => host,
    };
    if port.contains(['[', ']']) {
        None
    } else {
        Some((host, port))
    }
}

/// `host:port`, or `[host]:port` for an IPv6 address, as Go's `net.JoinHostPort` writes them.
pub fn join_host_port(host: &str, port: impl Display) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

/// `host:port` that can be connected to.
pub fn is_host_port(text: &str) -> bool {
    split_host_port(text)
        .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok_and(|p| p > 0))
}

/// Host and port in a URL, where the port may be missing and the host keeps its brackets. `None`:
/// the port is no number, or a bracket is missing.
fn split_port(address: &str) -> Option<(&str, &str)> {
    let colon = if address.starts_with('[') {
        address.rfind(']')? + 1
    } else {
        address.rfind(':').unwrap_or(address.len())
    };
    let (host, port) = address.split_at(colon);
    let port = if port.is_empty() {
        port
    } else {
        port.strip_prefix(':')?
    };
    port.bytes()
        .all(|b| b.is_ascii_digit())
        .then_some((host, port))
}

/// Every `%` is followed by two hexadecimal digits. Blanks are fine.
fn has_escapes(path: &str) -> bool {
    has_sound_escapes(&path.replace(' ', ""))
}

/// Longest address, in characters.
const MAX_CHARS: usize = 2082;

/// Where a collector of logs or traces is: a host, with or without a port, or a URL. A name that
/// stands alone needs a dot.
pub fn is_collector(text: &str) -> bool {
    const SCHEMES: [&str; 7] = ["http", "https", "tcp", "udp", "ws", "wss", "ftp"];
    if text.len() <= 3 || text.chars().count() > MAX_CHARS || text.contains(char::is_whitespace) {
        return false;
    }
    let rest = SCHEMES
        .iter()
        .find_map(|scheme| text.strip_prefix(scheme)?.strip_prefix("://"))
        .unwrap_or(text);
    let (authority, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    let address = authority
        .rsplit_once('@')
        .map_or(authority, |(_, address)| address);
    let Some((host, port)) = split_port(address) else {
        return false;
    };
    let known_host = match host.strip_prefix('[') {
        Some(v6) => v6
            .strip_suffix(']')
            .is_some_and(|v6| v6.parse::<Ipv6Addr>().is_ok()),
        None => is_host(host),
    };
    known_host
        && port.len() <= 5
        && !address.ends_with(':')
        && has_sound_escapes(path)
        && text.contains(['.', ':'])
}

/// An IPv4 address, or a name whose labels begin and end with letters or digits.
fn is_host(host: &str) -> bool {
    let is_label = |label: &str| {
        let inner = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_');
        label.len() <= 63
            && label.bytes().all(inner)
            && !label.is_empty()
            && !label.starts_with(['-', '_'])
            && !label.ends_with(['-', '_'])
    };
    host.strip_suffix('.')
        .unwrap_or(host)
        .split('.')
        .all(is_label)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_uris() {
        let full = RequestUri {
            scheme: "http",
            user: Some("u:p"),
            host: "[::1]",
            port: "80",
            path: "/a b",
            query: "c=d",
            ..RequestUri::default()
        };
        assert_eq!(RequestUri::parse("http://u:p@[::1]:80/a b?c=d"), Some(full));
        let opaque = RequestUri {
            scheme: "http",
            opaque: "8126",
            ..RequestUri::default()
        };
        assert_eq!(RequestUri::parse("http:8126"), Some(opaque));
        assert_eq!(
            RequestUri::parse("//a/b").map(|u| (u.host, u.path)),
            Some(("", "//a/b"))
        );
        assert_eq!(
            RequestUri::parse("http://a:").map(|u| (u.host, u.port)),
            Some(("a", ""))
        );
        for bad in [
            "",
            "name",
            "1a:b",
            ":a",
            "http://a:b/",
            "http://a:80#x",
            "http://a/%2",
            "http://[::1/",
            "http://a b/",
            "a\n",
        ] {
            assert_eq!(RequestUri::parse(bad), None, "{bad:?}");
        }
    }

    #[test]
    fn hosts_and_ports() {
        assert_eq!(split_host_port("kibana:1234"), Some(("kibana", "1234")));
        assert_eq!(split_host_port("[::1]:80"), Some(("::1", "80")));
        assert_eq!(split_host_port("a:b:c"), None);
        assert_eq!(split_host_port("kibana"), None);
        assert!(
            is_host_port("otel:4317")
                && !is_host_port("otel:0")
                && !is_host_port("otel:http")
                && !is_host_port(":4317")
        );
    }

    #[test]
    fn collectors() {
        for good in [
            "127.0.0.1:5000",
            "google.com",
            "logstash:5000",
            "http://logs.com",
            "tcp://logs",
            "http://jaeger-collector.mesh-observability:9411/api/v2/spans?a=b#c",
            "https://user:pass@a.b",
            "[::1]:5000",
        ] {
            assert!(is_collector(good), "{good}");
        }
        for bad in [
            "",
            "a.b",
            "not_valid_url",
            "logstash",
            "sql://a.b",
            "http://a b",
            "http://a:b",
            "a.b:123456",
            "http://",
            "[::1:80",
            "::1:80",
            "-a.b.c",
            ".a.b",
            "a.b..",
            "a.b:",
        ] {
            assert!(!is_collector(bad), "{bad}");
        }
    }
}
