//! What the control plane's configuration says about bootstraps.

pub use ikada_config_types::envoy::BootstrapParams;

/// The certificate of the data-plane server, as it is shown to the proxy that asks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServerCertificate<'a> {
    /// What a proxy that brings no CA is to trust (PEM).
    pub pem: &'a str,
    /// IP addresses and DNS names it is valid for, as text.
    pub sans: Vec<String>,
    /// A TLS client that dials the host of the request accepts it.
    pub names_host: bool,
}
