//! `uri.parse` and `uri.is_valid`, which split a URL as Go's `net/url` does. The crate `url`
//! follows browsers instead, and normalizes hosts and paths.

use super::{
    args::{Args, Defined, Outcome, object, require, succeeds, utf8},
    encoding::unescape,
};
use std::net::Ipv6Addr;

/// The signs that a host may have unescaped.
const IN_HOST: &[u8] = b"-._~!$&'()*+,;=:[]<>\"";
const IN_USER: &[u8] = b"-._~!$&'()*+,;=:%@";
const IN_PATH: &[u8] = b"-._~$&+,/:;=@";

#[derive(Default)]
struct Uri<'a> {
    scheme: String,
    hostname: Vec<u8>,
    port: &'a str,
    path: Vec<u8>,
    escaped_path: &'a str,
    query: &'a str,
    fragment: Vec<u8>,
}

fn is_among(byte: u8, signs: &[u8]) -> bool {
    byte.is_ascii_alphanumeric() || signs.contains(&byte)
}

/// Returns the bytes that are written as percent escapes.
fn escaped_bytes(text: &str) -> impl Iterator<Item = u8> {
    let escapes = text.split('%').skip(1);
    escapes.filter_map(|after| u8::from_str_radix(after.get(..2)?, 16).ok())
}

fn unescape_host(host: &str, may_be_escaped: fn(u8) -> bool) -> Outcome<Vec<u8>> {
    let is_allowed = |byte: u8| !byte.is_ascii() || byte == b'%' || is_among(byte, IN_HOST);
    require(host.bytes().all(is_allowed))?;
    require(escaped_bytes(host).all(|byte| byte == b'%' || may_be_escaped(byte)))?;
    unescape(host)
}

/// Reads what stands between brackets: an IPv6 address with an optional zone.
fn ip_literal(literal: &str) -> Outcome<Vec<u8>> {
    let (address, zone) = literal.split_at(literal.find("%25").unwrap_or(literal.len()));
    address.parse::<Ipv6Addr>().defined()?;
    require(zone != "%25" && !zone.contains('['))?;
    let zone = unescape_host(zone, |byte| byte == b' ' || is_among(byte, IN_HOST))?;
    Ok([address.as_bytes(), &zone].concat())
}

impl<'a> Uri<'a> {
    fn parse(text: &'a str) -> Outcome<Self> {
        let (text, fragment) = text.split_once('#').unwrap_or((text, ""));
        require(!text.contains(|c: char| c.is_ascii_control()))?;
        let (mut rest, query) = text.split_once('?').unwrap_or((text, ""));
        let mut uri = Uri {
            query,
            fragment: unescape(fragment)?,
            ..Uri::default()
        };
        if let Some((scheme, after)) = rest.split_once(':').filter(|it| !it.0.contains('/')) {
            require(scheme.starts_with(|c: char| c.is_ascii_alphabetic()))?;
            require(scheme.bytes().all(|byte| is_among(byte, b"+-.")))?;
            uri.scheme = scheme.to_ascii_lowercase();
            // What follows the scheme of `mailto:a@example.com` is no path.
            rest = if after.starts_with('/') { after } else { "" };
        }
        if let Some(after) = rest.strip_prefix("//")
            && !(uri.scheme.is_empty() && after.starts_with('/'))
        {
            let (authority, path) = after.split_at(after.find('/').unwrap_or(after.len()));
            uri.read_authority(authority)?;
            rest = path;
        }
        uri.path = unescape(rest)?;
        uri.escaped_path = rest;
        Ok(uri)
    }

    fn read_authority(&mut self, authority: &'a str) -> Outcome<()> {
        let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));
        require(user.bytes().all(|byte| is_among(byte, IN_USER)))?;
        unescape(user)?;
        if let Some(bracketed) = host.strip_prefix('[') {
            let (literal, after) = bracketed.rsplit_once(']').defined()?;
            self.hostname = ip_literal(literal)?;
            self.port = after.strip_prefix(':').unwrap_or(after);
            require(after.is_empty() || after.starts_with(':'))?;
        } else {
            let (name, port) = host.rsplit_once(':').unwrap_or((host, ""));
            let is_http = ["http", "https"].contains(&self.scheme.as_str());
            require(!(name.contains('[') || is_http && name.contains(':')))?;
            self.hostname = unescape_host(name, |byte| !byte.is_ascii())?;
            self.port = port;
        }
        require(self.port.bytes().all(|byte| byte.is_ascii_digit()))
    }

    /// OPA gives the path as it was written, unless Go would have escaped it in the same way.
    fn raw_path(&self) -> Vec<u8> {
        let escape = |&byte: &u8| match is_among(byte, IN_PATH) {
            true => char::from(byte).to_string(),
            false => format!("%{byte:02X}"),
        };
        if String::from_iter(self.path.iter().map(escape)) == self.escaped_path {
            self.path.clone()
        } else {
            self.escaped_path.into()
        }
    }
}

pub(super) fn is_valid(args: Args<'_>) -> Outcome {
    let text = args.text(0).ok().filter(|text| !text.is_empty());
    succeeds(text.defined().and_then(Uri::parse))
}

pub(super) fn parse(args: Args<'_>) -> Outcome {
    let uri = Uri::parse(args.text(0)?)?;
    let parts = [
        ("raw_path", uri.raw_path()),
        ("scheme", uri.scheme.into()),
        ("hostname", uri.hostname),
        ("port", uri.port.into()),
        ("path", uri.path),
        ("raw_query", uri.query.into()),
        ("fragment", uri.fragment),
    ];
    let present = parts.into_iter().filter(|(_, part)| !part.is_empty());
    let fields = present.map(|(name, part)| Ok((name, utf8(part)?.into())));
    Ok(object(fields.collect::<Outcome<Vec<_>>>()?))
}
