//! The address of a collector, and the TLS configuration for it.

use crate::TlsError;
use http::HeaderMap;
use ikada_pki::{
    certificates_der, private_key_der,
    tls::{Trust, client_config},
};
use reqwest::Url;
use rustls::{
    ClientConfig,
    sign::{CertifiedKey, SingleCertAndKey},
};
use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

/// The largest certificate or key file, in bytes.
const MAX_FILE: u64 = 4 << 20;

/// A collector and the protocol to use with it. It has no `Debug`, because the URL can hold a
/// password.
pub struct Destination {
    /// The path is ignored with gRPC. A user and a password are sent as basic authentication.
    pub url: Url,
    /// A Unix socket that is dialled in place of the URL's host.
    pub socket: Option<PathBuf>,
    pub is_grpc: bool,
    pub headers: HeaderMap,
    pub is_gzip: bool,
    /// The time for one attempt.
    pub timeout: Duration,
    /// An `https` URL needs it.
    pub ca_file: Option<PathBuf>,
    pub client_certificate: Option<PathBuf>,
    pub client_key: Option<PathBuf>,
}

/// The modification times of the CA file, the client certificate and the client key.
pub(crate) type FileTimes = [Option<SystemTime>; 3];

impl Destination {
    /// The default of `OTEL_EXPORTER_OTLP_TIMEOUT`.
    pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

    /// A collector that takes uncompressed protobuf over HTTP.
    pub fn new(url: Url) -> Destination {
        Destination {
            url,
            socket: None,
            is_grpc: false,
            headers: HeaderMap::new(),
            is_gzip: false,
            timeout: Destination::DEFAULT_TIMEOUT,
            ca_file: None,
            client_certificate: None,
            client_key: None,
        }
    }

    pub(crate) fn file_times(&self) -> FileTimes {
        [&self.ca_file, &self.client_certificate, &self.client_key].map(|file| {
            file.as_ref()?
                .metadata()
                .and_then(|file| file.modified())
                .ok()
        })
    }

    pub(crate) fn tls(
        &self,
        open_file: fn(&Path) -> io::Result<File>,
    ) -> Result<ClientConfig, TlsError> {
        if self.url.scheme() != "https" {
            // The HTTP client needs a configuration. It never uses this one, because redirects stay
            // within the scheme.
            return client_config(Trust::Anything).map_err(TlsError::Provider);
        }
        let ca_file = self.ca_file.as_ref().ok_or(TlsError::NoCaBundle)?;
        let mut config = load(open_file, ca_file, |pem| client_config(Trust::Bundle(pem)))?;
        config.alpn_protocols = vec![if self.is_grpc { "h2" } else { "http/1.1" }.into()];
        match (&self.client_certificate, &self.client_key) {
            (Some(certificate), Some(key)) => {
                let chain = load(open_file, certificate, certificates_der)?;
                let key = load(open_file, key, private_key_der)?;
                let identity = CertifiedKey::from_der(chain, key, config.crypto_provider())
                    .map_err(TlsError::Identity)?;
                config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(identity));
            }
            (None, None) => {}
            _ => return Err(TlsError::IncompleteIdentity),
        }
        Ok(config)
    }
}

fn load<T>(
    open_file: fn(&Path) -> io::Result<File>,
    path: &Path,
    parse: impl FnOnce(&str) -> Result<T, ikada_pki::Error>,
) -> Result<T, TlsError> {
    let pem = open_file(path)
        .and_then(|file| ikada_fs::read_text_up_to(file, MAX_FILE))
        .map_err(|error| TlsError::Read {
            path: path.to_owned(),
            error,
        })?;
    parse(&pem).map_err(|error| TlsError::Invalid {
        path: path.to_owned(),
        error,
    })
}
