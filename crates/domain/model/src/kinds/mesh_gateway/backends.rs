//! The servers that a gateway calls by their addresses, without the mesh's mTLS.

use super::{Conf, DataSource, edge_rules, rules::MAX_HOSTNAME};
use crate::{
    checks::{self, EMPTY},
    ident,
    protobuf::Proto,
    violation::{Path, Violations},
};
use serde::Deserialize;
use std::{collections::HashSet, net::SocketAddr};

/// The most items of `conf.directBackends`.
pub const MAX_DIRECT_BACKENDS: usize = 4096;
/// The most endpoints of one backend.
pub const MAX_ENDPOINTS: usize = 1024;
const MAX_UDP_LISTENERS: usize = 1024;
const MAX_UDP_BACKENDS: usize = 16;
const MAX_SUBJECT_ALT_NAMES: usize = 8;

/// `conf.directBackends[]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("ikada.MeshGateway.DirectBackend")]
pub struct DirectBackend {
    /// The name by which routes refer to it as a MeshService.
    #[proto(1)]
    pub name: String,
    /// The namespace of those references. It needs `port`.
    #[proto(2)]
    pub namespace: String,
    /// The port of those references, if they have one.
    #[proto(3)]
    pub port: u32,
    /// Sends requests with HTTP/2, as gRPC needs. The default is HTTP/1.1.
    #[proto(4)]
    pub http2: bool,
    /// The IP addresses with their ports, such as `10.0.0.1:8080`.
    #[proto(5)]
    pub endpoints: Vec<String>,
    /// Connects with TLS, unless the listener passes the client's own TLS through.
    #[proto(6)]
    pub tls: Option<BackendTls>,
}

/// `conf.directBackends[].tls`
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("ikada.MeshGateway.BackendTLS")]
pub struct BackendTls {
    /// The SNI. The server's certificate must have this name, unless `subjectAltNames` is set.
    #[proto(1)]
    pub hostname: String,
    /// The CAs, in PEM, of which one must have issued the server's certificate.
    #[proto(2)]
    pub ca_certificate_refs: Vec<DataSource>,
    /// Trusts the CAs of the gateway's machine, in place of `caCertificateRefs`.
    #[proto(3)]
    pub system_ca_certificates: bool,
    /// The DNS names and URIs, of which the server's certificate must have one.
    #[proto(4)]
    pub subject_alt_names: Vec<String>,
}

/// `conf.udpListeners[]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("ikada.MeshGateway.UDPListener")]
pub struct UdpListener {
    /// The port to listen on.
    #[proto(1)]
    pub port: u32,
    /// The backends among which the clients are divided.
    #[proto(2)]
    pub backends: Vec<UdpBackend>,
}

/// `conf.udpListeners[].backends[]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("ikada.MeshGateway.UDPBackend")]
pub struct UdpBackend {
    /// Its share of the clients. The default is 1.
    #[proto(1)]
    pub weight: Option<u32>,
    /// The IP addresses with their ports. Without any, its share is dropped.
    #[proto(2)]
    pub endpoints: Vec<String>,
}

impl DirectBackend {
    /// The `kuma.io/service` under which policies and statistics know it. In a namespace, it is the
    /// one that the Service's port has with sidecars.
    pub fn service(&self) -> String {
        if self.namespace.is_empty() {
            self.name.clone()
        } else {
            format!("{}_{}_svc_{}", self.name, self.namespace, self.port)
        }
    }

    fn validate(&self, at: &Path, out: &mut Violations) {
        let is_name = |name: &str| {
            let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
            name.len() <= MAX_HOSTNAME && name.bytes().all(is_allowed)
        };
        if self.name.is_empty() {
            out.add(at.field("name"), EMPTY);
        }
        for (field, name) in [("name", &self.name), ("namespace", &self.namespace)] {
            if !is_name(name) {
                out.add(
                    at.field(field),
                    "must have at most 253 letters, digits, dashes, underscores and dots",
                );
            }
        }
        if self.port > 0 || !self.namespace.is_empty() {
            checks::port(&at.field("port"), self.port.into(), out);
        }
        endpoints(&self.endpoints, at, out);
        if let Some(tls) = &self.tls {
            out.add_under(&at.field("tls"), tls.violations());
        }
    }
}

impl BackendTls {
    /// Why a MeshGateway with these settings is rejected.
    pub fn violations(&self) -> Violations {
        let mut out = Violations::new();
        let is_host = |name: &str| name.len() <= MAX_HOSTNAME && ident::is_rfc1123_subdomain(name);
        if !is_host(&self.hostname) {
            out.add("hostname", "must be a host name without a wildcard");
        }
        let at = Path::of("caCertificateRefs");
        if self.system_ca_certificates != self.ca_certificate_refs.is_empty() {
            out.add(&at, "set either this field or systemCaCertificates");
        } else if !self.system_ca_certificates {
            edge_rules::ca_certificates(&self.ca_certificate_refs, &at, &mut out);
        }
        let at = Path::of("subjectAltNames");
        let names = at_most(
            &self.subject_alt_names,
            MAX_SUBJECT_ALT_NAMES,
            &at,
            &mut out,
        );
        for (i, name) in names.iter().enumerate() {
            let is_uri = name.contains("://") && name.len() <= MAX_HOSTNAME;
            if !is_uri && !is_host(name.strip_prefix("*.").unwrap_or(name)) {
                out.add(
                    at.index(i),
                    "must be a host name or a URI of at most 253 characters",
                );
            }
        }
        out
    }
}

/// Returns the items to validate, which are none if the list is too long.
fn at_most<'a, T>(items: &'a [T], limit: usize, at: &Path, out: &mut Violations) -> &'a [T] {
    if items.len() <= limit {
        return items;
    }
    out.add(at, format!("must have at most {limit} items"));
    &[]
}

fn endpoints(all: &[String], backend: &Path, out: &mut Violations) {
    let at = backend.field("endpoints");
    for (i, endpoint) in at_most(all, MAX_ENDPOINTS, &at, out).iter().enumerate() {
        let parsed = endpoint.parse::<SocketAddr>();
        if !parsed.is_ok_and(|address| address.port() > 0) {
            out.add(
                at.index(i),
                "must be an IP address with a port, such as 10.0.0.1:8080 or [fd00::1]:8080",
            );
        }
    }
}

pub(super) fn validate(conf: &Conf, at: &Path, out: &mut Violations) {
    if let Some(source) = &conf.backend_client_certificate {
        edge_rules::source(source, &at.field("backendClientCertificate"), out);
    }
    let list = at.field("directBackends");
    let backends = at_most(&conf.direct_backends, MAX_DIRECT_BACKENDS, &list, out);
    let mut seen = HashSet::new();
    for (i, backend) in backends.iter().enumerate() {
        backend.validate(&list.index(i), out);
        if !seen.insert((&backend.name, &backend.namespace, backend.port)) {
            out.add(
                list.index(i),
                "another item has the same name, namespace and port",
            );
        }
    }
    udp_listeners(&conf.udp_listeners, &at.field("udpListeners"), out);
}

fn udp_listeners(all: &[UdpListener], list: &Path, out: &mut Violations) {
    let mut ports = HashSet::new();
    for (i, listener) in at_most(all, MAX_UDP_LISTENERS, list, out)
        .iter()
        .enumerate()
    {
        let at = list.index(i);
        checks::port(&at.field("port"), listener.port.into(), out);
        if !ports.insert(listener.port) {
            out.add(at.field("port"), "another UDP listener has this port");
        }
        let at = at.field("backends");
        let backends = at_most(&listener.backends, MAX_UDP_BACKENDS, &at, out);
        for (i, backend) in backends.iter().enumerate() {
            endpoints(&backend.endpoints, &at.index(i), out);
        }
    }
}
