//! The `conf` of a generated MeshGateway.

use crate::{certificates::SecretRef, spec::gateway::Protocol};
use serde::Serialize;
use std::{net::SocketAddr, ops::Not};

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Conf<'a> {
    pub listeners: Vec<MeshListener<'a>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub udp_listeners: Vec<UdpListener>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub direct_backends: Vec<DirectBackend<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backend_client_certificate: Option<SecretRef>,
}

impl Conf<'_> {
    /// Names what Kuma's translation of the same Gateway would lack.
    pub(super) fn features_beyond_kuma(&self) -> impl Iterator<Item = &'static str> {
        let has_streams = !self.udp_listeners.is_empty()
            || self
                .listeners
                .iter()
                .any(|it| !matches!(it.protocol, Protocol::Http | Protocol::Https));
        let validates_clients = self.listeners.iter().any(|listener| {
            matches!(
                listener.tls,
                Some(ListenerTls::Terminate {
                    frontend_validation: Some(_),
                    ..
                })
            )
        });
        let backends = &self.direct_backends;
        let has_tls = backends.iter().any(|it| it.tls.is_some());
        let has_plain = backends
            .iter()
            .any(|it| it.tls.is_none() && !it.endpoints.is_empty());

        let features = [
            has_streams.then_some("TLS, TCP and UDP listeners"),
            validates_clients.then_some("the CAs of spec.tls.frontend"),
            has_tls.then_some("BackendTLSPolicies"),
            has_plain.then_some("backends without a sidecar"),
        ];
        features.into_iter().flatten()
    }
}

#[derive(Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct MeshListener<'a> {
    pub port: i32,
    pub protocol: Protocol,
    pub hostname: &'a str,
    pub tags: Tags<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls: Option<ListenerTls>,
    #[serde(skip_serializing_if = "Not::not")]
    pub cross_mesh: bool,
    #[serde(skip_serializing_if = "Not::not")]
    pub server_first: bool,
}

/// The tags of a listener, or those by which a route selects listeners.
#[derive(Clone, Default, Serialize)]
pub(crate) struct Tags<'a> {
    #[serde(rename = "gateways.kuma.io/listener-name")]
    pub listener: &'a str,
    #[serde(rename = "gateways.kuma.io/listener-port")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<String>,
    /// The TLSRoute that serves the host name.
    #[serde(rename = "gateways.kuma.io/route")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub route: Option<String>,
}

#[derive(Clone, Serialize)]
#[serde(
    tag = "mode",
    rename_all = "UPPERCASE",
    rename_all_fields = "camelCase"
)]
pub(super) enum ListenerTls {
    Passthrough,
    Terminate {
        certificates: Vec<SecretRef>,
        #[serde(skip_serializing_if = "Option::is_none")]
        frontend_validation: Option<FrontendValidation>,
    },
}

#[derive(Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct FrontendValidation {
    pub ca_certificate_refs: Vec<SecretRef>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mode: Option<&'static str>,
}

#[derive(Serialize)]
pub(super) struct UdpListener {
    pub port: i32,
    pub backends: Vec<UdpBackend>,
}

#[derive(Serialize)]
pub(super) struct UdpBackend {
    pub weight: u64,
    pub endpoints: Vec<SocketAddr>,
}

#[derive(Clone, Serialize)]
pub(super) struct DirectBackend<'a> {
    pub name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<i32>,
    #[serde(skip_serializing_if = "Not::not")]
    pub http2: bool,
    pub endpoints: Vec<SocketAddr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls: Option<BackendTls<'a>>,
}

#[derive(Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct BackendTls<'a> {
    pub hostname: &'a str,
    pub ca_certificate_refs: Vec<SecretRef>,
    #[serde(skip_serializing_if = "Not::not")]
    pub system_ca_certificates: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub subject_alt_names: Vec<&'a str>,
}
