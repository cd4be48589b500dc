//! Validates the fields of a listener that Kuma lacks.

use super::{DataSource, Hsts, Listener, Protocol};
use crate::{
    checks::{self, EMPTY},
    policy::common,
    violation::{Path, Violations},
};

const MAX_HOPS: u32 = 16;
const MAX_CIDRS: usize = 64;
const MAX_CA_REFS: usize = 8;

/// The fields of the HTTP connection manager, each with whether two listeners differ in it.
fn http_fields(a: &Listener, b: &Listener) -> impl Iterator<Item = &'static str> + use<> {
    let all = [
        ("numTrustedHops", a.num_trusted_hops != b.num_trusted_hops),
        ("internalCidrs", a.internal_cidrs != b.internal_cidrs),
        (
            "escapedSlashesAction",
            a.escaped_slashes_action != b.escaped_slashes_action,
        ),
        (
            "headersWithUnderscoresAction",
            a.headers_with_underscores_action != b.headers_with_underscores_action,
        ),
        ("grpcWeb", a.grpc_web != b.grpc_web),
    ];
    all.into_iter()
        .filter_map(|(name, differs)| differs.then_some(name))
}

/// `first` is the first listener of the same port.
pub(super) fn validate(l: &Listener, first: &Listener, at: &Path, out: &mut Violations) {
    if l.proxy_protocol != first.proxy_protocol {
        out.add(
            at.field("proxyProtocol"),
            "must be the same for all listeners of this port",
        );
    }
    if l.cross_mesh && l.proxy_protocol {
        out.add(at.field("proxyProtocol"), "must not be set with crossMesh");
    }
    if l.server_first && (l.protocol != Protocol::Tcp || l.cross_mesh) {
        out.add(
            at.field("serverFirst"),
            "needs the protocol TCP, without crossMesh",
        );
    }
    match l.protocol {
        // Without TLS they share one filter chain.
        Protocol::Http => http_fields(l, first).for_each(|name| {
            out.add(
                at.field(name),
                "must be the same for all HTTP listeners of this port",
            )
        }),
        Protocol::Tcp | Protocol::Tls => {
            http_fields(l, &Listener::default())
                .for_each(|name| out.add(at.field(name), "needs the protocol HTTP or HTTPS"));
        }
        Protocol::Https | Protocol::None => {}
    }
    if l.num_trusted_hops > MAX_HOPS {
        out.add(
            at.field("numTrustedHops"),
            format!("must be at most {MAX_HOPS}"),
        );
    }
    if l.internal_cidrs.len() > MAX_CIDRS {
        out.add(
            at.field("internalCidrs"),
            format!("must have at most {MAX_CIDRS} items"),
        );
    }
    for (i, _) in l
        .internal_cidrs
        .iter()
        .enumerate()
        .filter(|(_, cidr)| !checks::is_cidr(cidr))
    {
        out.add(
            at.field("internalCidrs").index(i),
            "must be a network such as 10.0.0.0/8",
        );
    }
    match &l.hsts {
        Some(_) if l.protocol != Protocol::Https => {
            out.add(at.field("hsts"), "needs the protocol HTTPS")
        }
        Some(conf) => hsts(conf, &at.field("hsts"), out),
        None => {}
    }
    client_certificates(l, &at.field("tls").field("frontendValidation"), out);
}

fn hsts(conf: &Hsts, at: &Path, out: &mut Violations) {
    common::duration_not_negative(conf.max_age, &at.field("maxAge"), out);
    if conf.disabled
        && *conf
            != (Hsts {
                disabled: true,
                ..Hsts::default()
            })
    {
        out.add(
            at.field("disabled"),
            "cannot be set together with other fields",
        );
    }
    if conf.preload
        && (conf.include_sub_domains == Some(false)
            || conf
                .max_age
                .is_some_and(|age| age.secs() < Hsts::YEAR.secs()))
    {
        out.add(
            at.field("preload"),
            "needs includeSubDomains and a maxAge of at least 8760h",
        );
    }
}

fn client_certificates(l: &Listener, at: &Path, out: &mut Violations) {
    let Some(conf) = l.frontend_validation() else {
        return;
    };
    if !l.terminates_tls() {
        out.add(at, "needs an HTTPS or TLS listener that terminates TLS");
    }
    ca_certificates(
        &conf.ca_certificate_refs,
        &at.field("caCertificateRefs"),
        out,
    );
}

pub(super) fn ca_certificates(all: &[DataSource], at: &Path, out: &mut Violations) {
    match all.len() {
        0 => out.add(at, EMPTY),
        n if n > MAX_CA_REFS => out.add(at, format!("must have at most {MAX_CA_REFS} items")),
        _ => {}
    }
    for (i, one) in all.iter().enumerate() {
        source(one, &at.index(i), out);
    }
}

pub(super) fn source(source: &DataSource, at: &Path, out: &mut Violations) {
    let forms = [&source.secret, &source.inline, &source.inline_string];
    if forms.into_iter().flatten().all(String::is_empty) {
        out.add(at, "must have secret, inline or inlineString");
    }
}
