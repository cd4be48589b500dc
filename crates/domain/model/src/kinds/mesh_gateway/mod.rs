//! MeshGateway: what is known of it, and the typed view of its canonical spec.

mod backends;
mod edge_rules;
mod rules;
pub(super) mod selectors;

pub use super::data_source::DataSource;
pub use backends::{
    BackendTls, DirectBackend, MAX_DIRECT_BACKENDS, MAX_ENDPOINTS, UdpBackend, UdpListener,
};

use super::{KindSpec, dataplane::Tags};
use crate::{
    duration::GoDuration,
    kind::Kind,
    protobuf::{Proto, Unread},
    resource::{Resource, View},
};
use serde::Deserialize;
use std::sync::Arc;

/// A MeshGateway defines the listeners of builtin gateways.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default)]
#[proto("kuma.mesh.v1alpha1.MeshGateway")]
pub struct MeshGateway {
    /// The gateway Dataplanes that it applies to, by their tags.
    #[proto(1)]
    pub selectors: Vec<Selector>,
    /// The tags of all its listeners. They override those of the Dataplane.
    #[proto(2)]
    pub tags: Tags,
    /// The configuration.
    #[proto(3)]
    pub conf: Option<Conf>,
}

/// One of several ways to be selected.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Proto)]
#[serde(default)]
#[proto("kuma.mesh.v1alpha1.Selector")]
pub struct Selector {
    /// The tags that must all match. The value `*` matches any value.
    #[serde(rename = "match")]
    #[proto(1)]
    pub tags: Tags,
}

/// `conf`
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.MeshGateway.Conf")]
pub struct Conf {
    /// The listeners. Those on one port have different host names, and the same protocol or HTTPS
    /// and TLS.
    #[proto(2)]
    pub listeners: Vec<Listener>,
    /// The backends that the gateway calls by their addresses, in place of the services that its
    /// routes name. Only Ikada has this field.
    #[proto(1000)]
    pub direct_backends: Vec<Arc<DirectBackend>>,
    /// The certificate with its key that the gateway presents to direct backends with `tls`. Only
    /// Ikada has this field.
    #[proto(1001)]
    pub backend_client_certificate: Option<Arc<DataSource>>,
    /// The listeners that forward UDP. Only Ikada has this field.
    #[proto(1002)]
    pub udp_listeners: Vec<UdpListener>,
}

/// What a listener speaks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Deserialize, Proto)]
#[serde(rename_all = "UPPERCASE")]
#[allow(missing_docs)]
#[proto("kuma.mesh.v1alpha1.MeshGateway.Listener.Protocol")]
pub enum Protocol {
    /// It was not said, which is refused.
    #[default]
    None,
    Tcp,
    #[proto(3)]
    Tls,
    Http,
    Https,
}

/// `conf.listeners[]`
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.MeshGateway.Listener")]
pub struct Listener {
    /// The host name, which may begin with `*.`. The default is any.
    #[proto(1)]
    pub hostname: String,
    /// The port to listen on.
    #[proto(2)]
    pub port: u32,
    /// The protocol of the listener.
    #[proto(3)]
    pub protocol: Protocol,
    /// The TLS settings, for HTTPS and TLS.
    #[proto(4)]
    pub tls: Option<Tls>,
    /// The tags by which routes and policies select the listener.
    #[proto(5)]
    pub tags: Tags,
    /// Offers the listener to the proxies of other meshes, in place of outside clients.
    #[proto(6)]
    pub cross_mesh: bool,
    /// The limits of the listener.
    #[proto(7)]
    pub resources: Option<Resources>,
    /// Requires the PROXY protocol, version 1 or 2, and takes the client's address from it. Only
    /// Ikada has this field.
    #[proto(1000)]
    pub proxy_protocol: bool,
    /// The number of proxies in front of the gateway whose `X-Forwarded-For` and
    /// `X-Forwarded-Proto` are trusted. Only Ikada has this field.
    #[proto(1001)]
    pub num_trusted_hops: u32,
    /// The networks whose clients may set retries and timeouts with `x-envoy-` headers. The default
    /// is none. Only Ikada has this field.
    #[proto(1002)]
    pub internal_cidrs: Vec<String>,
    /// What happens to a path with `%2F` or `%5C`. Only Ikada has this field.
    #[proto(1003)]
    pub escaped_slashes_action: EscapedSlashesAction,
    /// What happens to a header with an underscore in its name. Only Ikada has this field.
    #[proto(1004)]
    pub headers_with_underscores_action: UnderscoresAction,
    /// Translates gRPC-Web requests to gRPC. Only Ikada has this field.
    #[proto(1005)]
    pub grpc_web: bool,
    /// The `Strict-Transport-Security` header of an HTTPS listener. Only Ikada has this field.
    #[proto(1006)]
    pub hsts: Option<Hsts>,
    /// Connects to the backend of a TCP listener without waiting for the client's first bytes. Only
    /// Ikada has this field.
    #[proto(1007)]
    pub server_first: bool,
}

/// What happens to a path with an escaped slash or backslash.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Proto)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
#[proto("ikada.MeshGateway.EscapedSlashesAction")]
pub enum EscapedSlashesAction {
    /// The client is redirected to the unescaped path with status 307.
    #[default]
    UnescapeAndRedirect,
    /// The unescaped path is routed.
    UnescapeAndForward,
    /// The path is routed as it is.
    KeepUnchanged,
    /// The request gets status 400.
    RejectRequest,
}

/// What happens to a header with an underscore in its name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Proto)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
#[proto("ikada.MeshGateway.HeadersWithUnderscoresAction")]
pub enum UnderscoresAction {
    /// The request gets status 400.
    #[default]
    RejectRequest,
    /// The header is removed.
    DropHeader,
    /// The header is forwarded.
    Allow,
}

/// `conf.listeners[].hsts`
#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("ikada.MeshGateway.Hsts")]
pub struct Hsts {
    /// Leaves the header to the backends.
    #[proto(1)]
    pub disabled: bool,
    /// How long browsers use only HTTPS. The default is 365 days, and zero makes them forget the
    /// host.
    #[proto(2)]
    pub max_age: Option<GoDuration>,
    /// Whether that also holds for subdomains. The default is true.
    #[proto(3)]
    pub include_sub_domains: Option<bool>,
    /// Consents to the preload lists of browsers.
    #[proto(4)]
    pub preload: bool,
}

/// `conf.listeners[].tls.frontendValidation`
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("ikada.MeshGateway.FrontendValidation")]
pub struct FrontendValidation {
    /// The CAs, in PEM, of which one must have issued the client's certificate.
    #[proto(1)]
    pub ca_certificate_refs: Vec<DataSource>,
    /// What happens to a client without such a certificate.
    #[proto(2)]
    pub mode: FrontendValidationMode,
}

/// What happens to a client without a valid certificate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Proto)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
#[proto("ikada.MeshGateway.FrontendValidationMode")]
pub enum FrontendValidationMode {
    /// It is rejected.
    #[default]
    AllowValidOnly,
    /// It is accepted.
    AllowInsecureFallback,
}

/// Where TLS ends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Proto)]
#[serde(rename_all = "UPPERCASE")]
#[proto("kuma.mesh.v1alpha1.MeshGateway.TLS.Mode")]
pub enum TlsMode {
    /// It was not said, which is refused.
    #[default]
    None,
    /// At the gateway.
    Terminate,
    /// Behind it.
    Passthrough,
}

/// `conf.listeners[].tls`
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.MeshGateway.TLS.Conf")]
pub struct Tls {
    /// Whether the gateway terminates TLS or passes it through.
    #[proto(1)]
    pub mode: TlsMode,
    /// The certificate with its key. There may be two, with different types of key.
    #[proto(2)]
    pub certificates: Vec<DataSource>,
    /// This field is reserved.
    #[proto(3)]
    pub options: Unread<Option<TlsOptions>>,
    /// Requires a certificate of each client. Only Ikada has this field.
    #[proto(1000)]
    pub frontend_validation: Option<FrontendValidation>,
}

/// `conf.listeners[].resources`
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.MeshGateway.Listener.Resources")]
pub struct Resources {
    /// The maximum number of connections on the port. Zero means no limit.
    #[proto(1)]
    pub connection_limit: u32,
}

/// This field is reserved.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.MeshGateway.TLS.Options")]
pub struct TlsOptions {}

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate: rules::validate,
    ..KindSpec::message::<MeshGateway>(Kind::MeshGateway)
};

impl View for MeshGateway {
    const KIND: Kind = Kind::MeshGateway;

    fn parse(resource: &Resource) -> Option<Self> {
        resource.parse_spec()
    }
}

impl Protocol {
    /// As it is written.
    pub fn as_str(self) -> &'static str {
        match self {
            Protocol::None => "NONE",
            Protocol::Tcp => "TCP",
            Protocol::Tls => "TLS",
            Protocol::Http => "HTTP",
            Protocol::Https => "HTTPS",
        }
    }
}

impl Hsts {
    const YEAR: GoDuration = GoDuration::from_secs(365 * 86_400);

    /// The value of the header, unless it is disabled.
    pub fn header(&self) -> Option<String> {
        let subdomains = if self.include_sub_domains == Some(false) {
            ""
        } else {
            "; includeSubDomains"
        };
        let preload = if self.preload { "; preload" } else { "" };
        (!self.disabled).then(|| {
            format!(
                "max-age={}{subdomains}{preload}",
                self.max_age.unwrap_or(Self::YEAR).secs()
            )
        })
    }
}

impl Listener {
    /// Whether it presents certificates of its own.
    pub fn terminates_tls(&self) -> bool {
        self.protocol == Protocol::Https
            || self.protocol == Protocol::Tls
                && self
                    .tls
                    .as_ref()
                    .is_some_and(|tls| tls.mode == TlsMode::Terminate)
    }

    /// `tls.frontendValidation`
    pub fn frontend_validation(&self) -> Option<&FrontendValidation> {
        self.tls.as_ref()?.frontend_validation.as_ref()
    }
}

impl MeshGateway {
    /// `conf.listeners`, or none.
    pub fn listeners(&self) -> &[Listener] {
        self.conf.as_ref().map_or(&[], |c| &c.listeners)
    }

    /// `conf.directBackends`, or none.
    pub fn direct_backends(&self) -> &[Arc<DirectBackend>] {
        self.conf.as_ref().map_or(&[], |c| &c.direct_backends)
    }

    /// `conf.backendClientCertificate`
    pub fn backend_client_certificate(&self) -> Option<&Arc<DataSource>> {
        self.conf.as_ref()?.backend_client_certificate.as_ref()
    }

    /// `conf.udpListeners`, or none.
    pub fn udp_listeners(&self) -> &[UdpListener] {
        self.conf.as_ref().map_or(&[], |c| &c.udp_listeners)
    }
}
