//! MeshGateway as it is written.

use super::{Listener, MeshGateway, Protocol, TlsMode, backends, edge_rules, selectors};
use crate::{
    checks::{self, EMPTY},
    ident,
    meta::ValidateContext,
    policy::common,
    violation::{Path, Violations},
};
use serde_json::Value;
use std::collections::{HashMap, HashSet};

/// In bytes.
pub(super) const MAX_HOSTNAME: usize = 253;
const MAX_CERTIFICATES: usize = 2;

pub fn validate(_: &ValidateContext<'_>, spec: &Value, out: &mut Violations) {
    let Some(gateway) = common::read::<MeshGateway>(spec, out) else {
        return;
    };
    selectors::validate(&gateway.selectors, out);
    selectors::own_tags(&gateway.tags, &Path::of("tags"), out);
    let at = Path::of("conf");
    let Some(conf) = &gateway.conf else {
        return out.add(at, EMPTY);
    };
    backends::validate(conf, &at, out);
    let at = at.field("listeners");
    let listeners = gateway.listeners();
    if listeners.is_empty() && conf.udp_listeners.is_empty() {
        out.add(&at, EMPTY);
    }
    // Proxies of other meshes know a gateway by the tags that select it.
    if listeners.iter().any(|l| l.cross_mesh) && gateway.selectors.len() > 1 {
        out.add(
            Path::of("selectors").index(1),
            "there can be at most one selector",
        );
    }
    let mut ports: HashMap<u32, Port<'_>> = HashMap::new();
    listeners
        .iter()
        .for_each(|l| ports.entry(l.port).or_default().add(l));
    for (i, l) in listeners.iter().enumerate() {
        let at = at.index(i);
        listener(l, &at, out);
        if let Some(port) = ports.get(&l.port) {
            port.check(l, &at, out);
        }
    }
}

fn listener(l: &Listener, at: &Path, out: &mut Violations) {
    if let Err(e) = check_hostname(&l.hostname) {
        out.add(at.field("hostname"), e);
    }
    checks::port(&at.field("port"), l.port.into(), out);
    selectors::own_tags(&l.tags, &at.field("tags"), out);
    let at_protocol = at.field("protocol");
    let at_tls = at.field("tls");
    match l.protocol {
        Protocol::None => out.add(at_protocol, EMPTY),
        Protocol::Https if l.cross_mesh => {
            out.add(at_protocol, "protocol is not supported with crossMesh")
        }
        Protocol::Https => match &l.tls {
            None => out.add(&at_tls, EMPTY),
            Some(tls) if tls.mode == TlsMode::Passthrough => out.add(
                at_tls.field("mode"),
                "mode is not supported on HTTPS listeners",
            ),
            Some(_) => {}
        },
        Protocol::Tcp | Protocol::Tls | Protocol::Http => {}
    }
    let Some(tls) = &l.tls else { return };
    if l.cross_mesh {
        return out.add(at_tls, "must be empty with crossMesh");
    }
    match (tls.mode, tls.certificates.len()) {
        (TlsMode::None, _) => out.add(at_tls.field("mode"), EMPTY),
        (TlsMode::Terminate, 0) => out.add(
            at_tls.field("certificates"),
            "cannot be empty in TLS termination mode",
        ),
        (TlsMode::Terminate, n) if n > MAX_CERTIFICATES => out.add(
            at_tls.field("certificates"),
            "cannot have more than 2 certificates",
        ),
        _ => {}
    }
}

fn check_hostname(hostname: &str) -> Result<(), &'static str> {
    if hostname.len() > MAX_HOSTNAME {
        return Err("must be at most 253 characters");
    }
    match hostname.strip_prefix("*.") {
        _ if matches!(hostname, "" | "*") => Ok(()),
        Some(domain) if !ident::is_rfc1123_subdomain(domain) => Err("invalid wildcard domain"),
        None if !ident::is_rfc1123_subdomain(hostname) => Err("invalid hostname"),
        _ => Ok(()),
    }
}

/// The listeners of one port, which have to agree.
#[derive(Default)]
struct Port<'a> {
    first: Option<&'a Listener>,
    protocols: HashSet<Protocol>,
    /// How often each is there.
    hostnames: HashMap<&'a str, usize>,
    limits: HashSet<u32>,
    is_cross_mesh: bool,
}

fn limit(l: &Listener) -> Option<u32> {
    l.resources.map(|r| r.connection_limit).filter(|n| *n > 0)
}

impl<'a> Port<'a> {
    fn add(&mut self, l: &'a Listener) {
        self.first.get_or_insert(l);
        self.protocols.insert(l.protocol);
        *self.hostnames.entry(&l.hostname).or_default() += 1;
        self.limits.extend(limit(l));
        self.is_cross_mesh |= l.cross_mesh;
    }

    /// Whether the server name of a client chooses exactly one listener.
    fn is_divided_by_sni(&self) -> bool {
        let has_sni = |protocol: &Protocol| matches!(protocol, Protocol::Https | Protocol::Tls);
        let has_two_defaults = self.hostnames.contains_key("") && self.hostnames.contains_key("*");
        self.protocols.iter().all(has_sni) && !self.is_cross_mesh && !has_two_defaults
    }

    fn check(&self, l: &Listener, at: &Path, out: &mut Violations) {
        if self.protocols.len() > 1 && !self.is_divided_by_sni() {
            out.add(at, "protocol conflicts with other listeners on this port");
        }
        if self
            .hostnames
            .get(l.hostname.as_str())
            .is_some_and(|n| *n > 1)
        {
            out.add(at, "multiple listeners for hostname on this port");
        }
        if limit(l).is_some() && self.limits.len() > 1 {
            out.add(
                at.field("resources").field("connectionLimit"),
                "conflicting values for this port",
            );
        }
        edge_rules::validate(l, self.first.unwrap_or(l), at, out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::mesh_gateway::KIND;
    use serde_json::json;

    fn found(spec: Value) -> Vec<String> {
        let mut out = Violations::new();
        validate(
            &ValidateContext::default(),
            &KIND.canonical(&spec).unwrap(),
            &mut out,
        );
        out.into_iter().map(|v| v.to_string()).collect()
    }
    fn with(listeners: Value) -> Vec<String> {
        let selector = json!({"match": {"kuma.io/service": "edge"}});
        found(json!({"selectors": [selector], "conf": {"listeners": listeners}}))
            .iter()
            .map(|v| v.replace("conf.listeners", ""))
            .collect()
    }

    #[test]
    fn selectors_and_tags() {
        let listener = json!({
            "port": 80,
            "protocol": "HTTP",
            "crossMesh": true,
            "tags": {"kuma.io/zone": "z"},
        });
        assert_eq!(
            found(json!({
                "selectors": [{}, {"match": {"kuma.io/service": "*"}}],
                "conf": {"listeners": [listener]},
            })),
            [
                "selectors[0].match: must have at least one tag",
                "selectors[0].match: mandatory tag \"kuma.io/service\" is missing",
                "selectors[1]: there can be at most one selector",
                "conf.listeners[0].tags[\"kuma.io/zone\"]: tag name must not be \"kuma.io/zone\"",
            ]
        );
        assert_eq!(
            found(json!({"conf": {}})),
            [
                "selectors: must have at least one element",
                "conf.listeners: cannot be empty"
            ]
        );
    }

    #[test]
    fn hostnames() {
        let with =
            |hostname: &str| with(json!([{"port": 80, "protocol": "HTTP", "hostname": hostname}]));
        for good in ["", "*", "*.example.com", "a-1.example.com"] {
            assert_eq!(with(good), Vec::<String>::new(), "{good}");
        }
        for (bad, error) in [
            ("*.", "invalid wildcard domain"),
            ("*x.com", "invalid hostname"),
            ("Example.com", "invalid hostname"),
        ] {
            assert_eq!(with(bad), [format!("[0].hostname: {error}")]);
        }
    }

    #[test]
    fn tls() {
        let with = |listener: Value| {
            let mut whole = json!({"port": 443, "protocol": "HTTPS"});
            whole
                .as_object_mut()
                .unwrap()
                .extend(listener.as_object().unwrap().clone());
            with(json!([whole]))
        };
        let secret = json!({"secret": "s"});
        assert_eq!(with(json!({})), ["[0].tls: cannot be empty"]);
        assert_eq!(with(json!({"tls": {}})), ["[0].tls.mode: cannot be empty"]);
        assert_eq!(
            with(json!({"tls": {"mode": "TERMINATE", "certificates": [secret, secret, secret]}})),
            ["[0].tls.certificates: cannot have more than 2 certificates"]
        );
        assert_eq!(
            with(json!({"protocol": "HTTP", "crossMesh": true, "tls": {"mode": "TERMINATE"}})),
            ["[0].tls: must be empty with crossMesh"]
        );
        assert_eq!(
            with(json!({"protocol": "TLS", "tls": {"mode": "PASSTHROUGH"}})),
            Vec::<String>::new()
        );
    }

    #[test]
    fn fields_that_kuma_lacks() {
        let tls = |mode: &str, cas: Value| {
            json!({
                "mode": mode,
                "certificates": [{"secret": "s"}],
                "frontendValidation": {"caCertificateRefs": cas},
            })
        };
        let ca = json!([{"secret": "ca"}]);
        for (protocol, mut listener, field) in [
            ("HTTP", json!({"numTrustedHops": 17}), "numTrustedHops"),
            (
                "HTTP",
                json!({"internalCidrs": ["10.0.0.0/8", "10.0.0.1"]}),
                "internalCidrs[1]",
            ),
            (
                "HTTP",
                json!({"crossMesh": true, "proxyProtocol": true}),
                "proxyProtocol",
            ),
            ("HTTP", json!({"hsts": {}}), "hsts"),
            (
                "HTTP",
                json!({"tls": tls("TERMINATE", ca.clone())}),
                "tls.frontendValidation",
            ),
            (
                "TCP",
                json!({"grpcWeb": true, "proxyProtocol": true}),
                "grpcWeb",
            ),
            (
                "TLS",
                json!({"tls": tls("PASSTHROUGH", ca.clone())}),
                "tls.frontendValidation",
            ),
            (
                "TLS",
                json!({"tls": tls("TERMINATE", json!([]))}),
                "tls.frontendValidation.caCertificateRefs",
            ),
            (
                "HTTPS",
                json!({"tls": tls("TERMINATE", json!([{"file": "/ca"}]))}),
                "tls.frontendValidation.caCertificateRefs[0]",
            ),
            (
                "HTTPS",
                json!({
                    "tls": tls("TERMINATE", ca.clone()),
                    "hsts": {"preload": true, "maxAge": "24h"},
                }),
                "hsts.preload",
            ),
            (
                "HTTPS",
                json!({
                    "tls": tls("TERMINATE", ca.clone()),
                    "hsts": {"disabled": true, "maxAge": "0s"},
                }),
                "hsts.disabled",
            ),
        ] {
            listener["port"] = json!(1);
            listener["protocol"] = json!(protocol);
            let found = with(json!([listener]));
            assert!(
                found.len() == 1 && found[0].starts_with(&format!("[0].{field}: ")),
                "{field}: {found:?}"
            );
        }
        let pair = |protocol: &str| {
            let plain = json!({
                "port": 1,
                "protocol": protocol,
                "tls": {"mode": "TERMINATE", "certificates": [{"secret": "s"}]},
            });
            let mut other = plain.clone();
            other["hostname"] = json!("a");
            other["proxyProtocol"] = json!(true);
            other["escapedSlashesAction"] = json!("KEEP_UNCHANGED");
            with(json!([plain, other])).len()
        };
        assert_eq!((pair("HTTP"), pair("HTTPS")), (2, 1));
    }

    #[test]
    fn https_and_tls_share_a_port_if_their_host_names_differ() {
        let tls = json!({"mode": "TERMINATE", "certificates": [{"secret": "s"}]});
        let beside_https = |protocol: &str, hostname: &str| {
            with(json!([
                {"port": 1, "protocol": "HTTPS", "tls": tls},
                {"port": 1, "protocol": protocol, "hostname": hostname},
            ]))
        };
        assert!(beside_https("TLS", "a").is_empty());
        for (protocol, hostname) in [("TLS", ""), ("TLS", "*"), ("TCP", "a")] {
            assert_eq!(beside_https(protocol, hostname).len(), 2);
        }
    }

    #[test]
    fn mistakes_in_direct_backends_and_udp_listeners_are_named() {
        let tls = json!({"hostname": "*.a", "subjectAltNames": ["*.a", "spiffe://a/b", ""]});
        let conf = json!({
            "backendClientCertificate": {"file": "/key"},
            "directBackends": [
                {"name": "a", "endpoints": ["[::1]:1", "10.0.0.1", "host:1", "10.0.0.1:0"]},
                {"name": "a", "tls": tls},
                {"namespace": "b", "endpoints": vec![""; 1025]},
            ],
            "udpListeners": [{"port": 1}, {"port": 1, "backends": [{"endpoints": ["a"]}]}],
        });
        let all = found(json!({"selectors": [{"match": {"kuma.io/service": "a"}}], "conf": conf}));
        assert_eq!(
            Vec::from_iter(all.iter().filter_map(|one| one.split(':').next())),
            [
                "conf.backendClientCertificate",
                "conf.directBackends[0].endpoints[1]",
                "conf.directBackends[0].endpoints[2]",
                "conf.directBackends[0].endpoints[3]",
                "conf.directBackends[1].tls.hostname",
                "conf.directBackends[1].tls.caCertificateRefs",
                "conf.directBackends[1].tls.subjectAltNames[2]",
                "conf.directBackends[1]",
                "conf.directBackends[2].name",
                "conf.directBackends[2].port",
                "conf.directBackends[2].endpoints",
                "conf.udpListeners[1].port",
                "conf.udpListeners[1].backends[0].endpoints[0]",
            ]
        );
    }

    #[test]
    fn listeners_of_a_port_agree() {
        let listener = |port: u32, hostname: &str, limit: u32| {
            json!({
                "port": port,
                "protocol": "HTTP",
                "hostname": hostname,
                "resources": {"connectionLimit": limit},
            })
        };
        assert_eq!(
            with(json!([
                listener(80, "a", 1),
                listener(80, "b", 0),
                listener(81, "a", 2)
            ])),
            Vec::<String>::new()
        );
        assert_eq!(
            with(json!([
                listener(80, "a", 1),
                listener(80, "a", 2),
                listener(80, "b", 0)
            ])),
            [
                "[0]: multiple listeners for hostname on this port",
                "[0].resources.connectionLimit: conflicting values for this port",
                "[1]: multiple listeners for hostname on this port",
                "[1].resources.connectionLimit: conflicting values for this port",
            ]
        );
    }
}
