//! HTTP calls to Vault: its TLS settings, its headers and its errors.

use crate::{
    ConfigError, IssueError,
    backend::{Load, Source, reason},
};
use anyhow::Context;
use ikada_model::{
    JsonExt,
    mesh::external_ca::{VaultAuth, VaultServer},
};
use ikada_pki::tls::{SYSTEM_CA_PATHS, Trust, client_config};
use parking_lot::Mutex;
use reqwest::{
    Client, Method, StatusCode, Url,
    dns::{Addrs, Name, Resolve, Resolving},
};
use rustls::{
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    sign::{CertifiedKey, SingleCertAndKey},
};
use serde_json::Value;
use std::{sync::Arc, time::Duration};

const MAX_RESPONSE: usize = 1 << 20;
/// The caller has a shorter deadline. This one ends the calls that nobody waits for.
const TIMEOUT: Duration = Duration::from_secs(120);

/// A call that failed. It has a status if Vault answered.
pub struct Failure {
    pub status: Option<StatusCode>,
    pub text: String,
}

impl From<IssueError> for Failure {
    fn from(error: IssueError) -> Self {
        Self {
            status: None,
            text: error.to_string(),
        }
    }
}

impl From<Failure> for IssueError {
    fn from(failure: Failure) -> Self {
        IssueError::Unavailable(failure.text)
    }
}

/// The texts of the trusted CAs, the client certificate and its key.
type TlsTexts = [Option<String>; 3];

pub struct Transport {
    address: Url,
    namespace: String,
    server_name: String,
    skip_verify: bool,
    tls: [Option<Source>; 3],
    /// It is replaced when a file has changed.
    client: Mutex<Option<(TlsTexts, Client)>>,
}

/// Resolves `tls.serverName`, which stands in the URL, to the host of the address.
struct FixedHost(String);

impl Resolve for FixedHost {
    fn resolve(&self, _: Name) -> Resolving {
        let host = self.0.clone();
        Box::pin(async move { Ok(Box::new(tokio::net::lookup_host((host, 0)).await?) as Addrs) })
    }
}

impl Transport {
    pub fn new(address: Url, conf: &VaultServer, load: Load<'_>) -> Result<Self, ConfigError> {
        let (cert, key) = match &conf.auth {
            Some(VaultAuth::Tls {
                client_cert,
                client_key,
                ..
            }) => (Some(load(client_cert)?), Some(load(client_key)?)),
            _ => (None, None),
        };
        // An IP address would replace the host without asking the resolver.
        let server_name = Some(conf.tls.server_name.clone())
            .filter(|name| address.host_str() != Some(name.as_str()))
            .unwrap_or_default();
        let mut named = address.clone();
        if !server_name.is_empty()
            && (named.set_host(Some(&server_name)).is_err() || named.domain().is_none())
        {
            return Err(ConfigError::InvalidServerName);
        }
        let tls = [conf.tls.ca_cert.as_ref().map(load).transpose()?, cert, key];
        Ok(Self {
            address,
            namespace: conf.namespace.clone(),
            server_name,
            skip_verify: conf.tls.skip_verify,
            tls,
            client: Mutex::default(),
        })
    }

    fn client(&self) -> anyhow::Result<Client> {
        let [ca, cert, key] = self
            .tls
            .each_ref()
            .map(|source| source.as_ref().map(Source::read).transpose());
        let texts = [ca?, cert?, key?];
        let mut kept = self.client.lock();
        if let Some((_, client)) = kept.as_ref().filter(|(before, _)| *before == texts) {
            return Ok(client.clone());
        }
        let [ca, cert, key] = &texts;
        let mut config = if self.skip_verify || self.address.scheme() == "http" {
            client_config(Trust::Anything)?
        } else {
            let bundle = ca.clone().or_else(|| {
                SYSTEM_CA_PATHS
                    .iter()
                    .find_map(|path| std::fs::read_to_string(path).ok())
            });
            client_config(Trust::Bundle(
                &bundle.context("this system has no trusted CAs: set tls.caCert")?,
            ))
            .context("tls.caCert")?
        };
        if let (Some(cert), Some(key)) = (cert, key) {
            let chain = CertificateDer::pem_slice_iter(cert.as_bytes())
                .collect::<Result<_, _>>()
                .ok()
                .context("clientCert is not PEM")?;
            let key = PrivateKeyDer::from_pem_slice(key.as_bytes())
                .ok()
                .context("clientKey is not a key in PEM")?;
            let pair = CertifiedKey::from_der(chain, key, config.crypto_provider())
                .context("clientCert and clientKey")?;
            config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(pair));
        }
        let mut builder =
            ikada_net::http_client::builder(config, "ikada-cp", |_| false).timeout(TIMEOUT);
        if !self.server_name.is_empty() {
            builder = builder.dns_resolver(Arc::new(FixedHost(
                self.address
                    .host_str()
                    .unwrap_or_default()
                    .trim_matches(['[', ']'])
                    .to_owned(),
            )));
        }
        Ok(kept.insert((texts, builder.build()?)).1.clone())
    }

    async fn exchange(
        &self,
        path: &str,
        token: &str,
        body: Option<&Value>,
    ) -> anyhow::Result<(StatusCode, String)> {
        let mut url = self.address.clone();
        url.set_path(&format!(
            "{}/v1/{path}",
            self.address.path().trim_end_matches('/')
        ));
        if !self.server_name.is_empty() {
            url.set_host(Some(&self.server_name))?;
        }
        let request = self.client()?.request(
            if body.is_some() {
                Method::POST
            } else {
                Method::GET
            },
            url,
        );
        let headers = [
            ("host", self.address.authority()),
            ("x-vault-request", "true"),
            ("x-vault-token", token),
            ("x-vault-namespace", &self.namespace),
        ];
        let mut request = headers
            .into_iter()
            .filter(|(_, value)| !value.is_empty())
            .fold(request, |request, (name, value)| {
                request.header(name, value)
            });
        if let Some(body) = body {
            request = request.json(body);
        }
        let mut response = request.send().await.map_err(reqwest::Error::without_url)?;
        let text =
            ikada_net::http_client::read_body(&mut response, MAX_RESPONSE, |_| Ok(())).await?;
        Ok((
            response.status(),
            String::from_utf8_lossy(&text).into_owned(),
        ))
    }

    /// Sends a POST if there is a body, and otherwise a GET. A failure's text has neither the token
    /// nor the other `credentials`.
    pub async fn text(
        &self,
        path: &str,
        token: &str,
        body: Option<&Value>,
        credentials: &[&str],
    ) -> Result<String, Failure> {
        let (status, text) = match self.exchange(path, token, body).await {
            Ok((status, text)) if status.is_success() => return Ok(text),
            Ok((status, text)) => {
                let answer: Value = serde_json::from_str(&text).unwrap_or_default();
                let errors = answer["errors"].texts();
                (
                    Some(status),
                    errors.fold(
                        format!("Vault answered {} to {path}", status.as_u16()),
                        |text, error| format!("{text}: {error}"),
                    ),
                )
            }
            Err(e) => (
                None,
                format!(
                    "cannot call Vault at {}: {e:#}",
                    self.address.origin().ascii_serialization()
                ),
            ),
        };
        Err(Failure {
            status,
            text: reason(&text, &[credentials, &[token]].concat()),
        })
    }

    pub async fn json(
        &self,
        path: &str,
        token: &str,
        body: Option<&Value>,
        credentials: &[&str],
    ) -> Result<Value, Failure> {
        let text = self.text(path, token, body, credentials).await?;
        serde_json::from_str(&text).map_err(|_| Failure {
            status: None,
            text: format!("Vault's response to {path} is not JSON"),
        })
    }
}
