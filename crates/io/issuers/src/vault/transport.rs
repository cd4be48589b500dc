//! HTTP calls to Vault: its TLS settings, its headers, the redirect of a standby, and its errors.

use crate::{
    ConfigError, IssueError,
    backend::{Load, Source, reason},
};
use anyhow::{Context, bail, ensure};
use ikada_model::{
    JsonExt,
    mesh::external_ca::{VaultAuth, VaultServer},
};
use ikada_net::{
    http_client::{read_body, system_cas},
    lookup,
    outgoing::{Redirects, Route, Rules, is_downgrade},
};
use ikada_pki::tls::{Trust, client_config};
use parking_lot::Mutex;
use reqwest::{
    Client, Response, StatusCode, Url,
    dns::{Addrs, Name, Resolve, Resolving},
    header::LOCATION,
};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use serde_json::Value;
use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, SystemTime},
};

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

/// The client certificate in use, and its key.
#[derive(Default)]
struct ClientPair {
    cert: Option<String>,
    key: Option<String>,
    /// Its file has a certificate that must not replace it.
    is_file_rejected: bool,
}

impl ClientPair {
    /// Takes what the files have now, unless that would replace a working certificate by one that
    /// is not valid. Returns the certificate and the key to use.
    fn follow(&mut self, cert: Option<String>, key: Option<String>) -> [Option<String>; 2] {
        let outcome = match (&self.cert, &cert) {
            (Some(current), Some(new)) if current != new => {
                ikada_pki::check_replacement(current, new, &[], SystemTime::now())
            }
            _ => Ok(()),
        };

        match &outcome {
            Ok(()) => {
                self.cert = cert;
                self.key = key;
            }
            Err(_) if self.is_file_rejected => {}
            Err(error) => tracing::warn!(%error, "keeping the former client certificate for Vault"),
        }
        self.is_file_rejected = outcome.is_err();
        [self.cert.clone(), self.key.clone()]
    }
}

pub struct Transport {
    address: Url,
    /// The other nodes to which a standby may redirect.
    allowed_addresses: Vec<Url>,
    namespace: String,
    server_name: String,
    skip_verify: bool,
    tls: [Option<Source>; 3],
    /// The client of each node, by its origin. It is replaced when a file has changed.
    clients: Mutex<BTreeMap<String, (TlsTexts, Client)>>,
    client_pair: Mutex<ClientPair>,
}

/// Resolves `tls.serverName`, which stands in the URL, to the host of the address.
struct FixedHost(String);

impl Resolve for FixedHost {
    fn resolve(&self, _: Name) -> Resolving {
        let host = self.0.clone();
        Box::pin(async move { Ok(Box::new(lookup::resolve(&host, 0).await?.into_iter()) as Addrs) })
    }
}

fn api_url(node: &Url, path: &str) -> Url {
    let mut url = node.clone();
    url.set_path(&format!("{}/v1/{path}", node.path().trim_end_matches('/')));
    url
}

impl Transport {
    pub fn new(
        address: Url,
        allowed_addresses: &[Url],
        conf: &VaultServer,
        load: Load<'_>,
    ) -> Result<Self, ConfigError> {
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
            allowed_addresses: allowed_addresses.to_vec(),
            namespace: conf.namespace.clone(),
            server_name,
            skip_verify: conf.tls.skip_verify,
            tls,
            clients: Mutex::default(),
            client_pair: Mutex::default(),
        })
    }

    fn rules(&self, url: &Url) -> anyhow::Result<Rules> {
        let mut route = Route::Outside;
        // A proxy would resolve the server's name itself, in place of the address.
        if !self.server_name.is_empty() {
            if let Some(proxy) = route.proxies().select(url)? {
                bail!(
                    "tls.serverName is not supported through the proxy {proxy}: add Vault's host \
                     to NO_PROXY"
                );
            }
            route = Route::Direct;
        }
        Ok(Rules {
            route,
            redirects: Redirects::Returned,
            timeout: Some(TIMEOUT),
        })
    }

    fn client(&self, rules: Rules, url: &Url) -> anyhow::Result<Client> {
        let [ca, cert, key] = self
            .tls
            .each_ref()
            .map(|source| source.as_ref().map(Source::read).transpose());
        let [cert, key] = self.client_pair.lock().follow(cert?, key?);
        let texts = [ca?, cert, key];
        let origin = url.origin().ascii_serialization();
        let mut kept = self.clients.lock();
        if let Some((_, client)) = kept.get(&origin).filter(|(before, _)| *before == texts) {
            return Ok(client.clone());
        }
        let [ca, cert, key] = &texts;
        let mut config = if self.skip_verify || url.scheme() == "http" {
            client_config(Trust::Anything)?
        } else {
            let bundle = ca.clone().or_else(system_cas);
            client_config(Trust::Bundle(
                &bundle.context("this system has no trusted CAs: set tls.caCert")?,
            ))
            .context("tls.caCert")?
        };
        if let (Some(cert), Some(key)) = (cert, key) {
            let chain = ikada_pki::certificates_der(cert)
                .ok()
                .context("clientCert is not PEM")?;
            let key = ikada_pki::private_key_der(key)
                .ok()
                .context("clientKey is not a key in PEM")?;
            let pair = CertifiedKey::from_der(chain, key, config.crypto_provider())
                .context("clientCert and clientKey")?;
            config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(pair));
        }
        let mut builder = rules.builder(config).user_agent("ikada-cp");
        if !self.server_name.is_empty() {
            let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
            builder = builder.dns_resolver(Arc::new(FixedHost(host.to_owned())));
        }
        let client = builder.build()?;
        kept.insert(origin, (texts, client.clone()));
        Ok(client)
    }

    async fn send(&self, url: &Url, token: &str, body: Option<&Value>) -> anyhow::Result<Response> {
        let rules = self.rules(url)?;
        let client = self.client(rules, url)?;
        let mut named = url.clone();
        if !self.server_name.is_empty() {
            named.set_host(Some(&self.server_name))?;
        }
        let mut request = match body {
            Some(body) => client.post(named).json(body),
            None => client.get(named),
        };
        for (name, value) in [
            ("host", url.authority()),
            ("x-vault-request", "true"),
            ("x-vault-token", token),
            ("x-vault-namespace", &self.namespace),
        ] {
            if !value.is_empty() {
                request = request.header(name, value);
            }
        }
        Ok(rules.send(request).await?)
    }

    /// Returns the URL of the same call at the node that a redirect names. The call carries a token
    /// or a login, so that node must be one that the operator has named.
    fn redirected(&self, from: &Url, location: &str, path: &str) -> anyhow::Result<Url> {
        let to = from.join(location).context("its redirect is not a URL")?;
        let origin = to.origin().ascii_serialization();
        ensure!(
            !is_downgrade(from, &to),
            "the redirect to {origin} is not followed, since it has no TLS"
        );
        let mut known = [&self.address].into_iter().chain(&self.allowed_addresses);
        let node = known.find(|node| {
            node.origin() == to.origin() && to.path().starts_with(api_url(node, "").path())
        });
        node.map(|node| api_url(node, path)).with_context(|| {
            format!(
                "the redirect to the API at {origin} is not followed, since the setting \
                 externalCa.allowedAddresses lacks it"
            )
        })
    }

    /// Like Vault's own client, it follows one redirect, with the same method and body. A standby
    /// that cannot forward a request answers with the address of the active node.
    async fn exchange(
        &self,
        path: &str,
        token: &str,
        body: Option<&Value>,
    ) -> anyhow::Result<(StatusCode, String)> {
        let url = api_url(&self.address, path);
        let mut response = self.send(&url, token, body).await?;
        if matches!(response.status().as_u16(), 301 | 302 | 307 | 308)
            && let Some(location) = response.headers().get(LOCATION)
        {
            let active = self.redirected(&url, location.to_str()?, path)?;
            response = self.send(&active, token, body).await.with_context(|| {
                format!("it redirects to {}", active.origin().ascii_serialization())
            })?;
        }
        let text = read_body(&mut response, MAX_RESPONSE, |_| Ok(())).await?;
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

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    type Requests = Arc<Mutex<Vec<String>>>;

    /// A node that gives one answer to each request with the body `{}`, and records the requests.
    async fn node(answer: String) -> (Url, Requests) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("http://{}", listener.local_addr().unwrap());
        let seen = Requests::default();
        let requests = seen.clone();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = Vec::new();
                while !request.ends_with(b"\r\n\r\n{}") {
                    request.push(stream.read_u8().await.unwrap());
                }
                requests.lock().push(String::from_utf8(request).unwrap());
                let response = format!("HTTP/1.1 {answer}\r\nconnection: close\r\n\r\nsigned");
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        });
        (address.parse().unwrap(), seen)
    }

    async fn standby(active: &Url) -> Url {
        let answer = format!("307 Standby\r\nlocation: {active}v1/pki/sign");
        node(answer).await.0
    }

    fn transport(address: &Url, allowed: &[Url], server_name: &str) -> Transport {
        Transport {
            address: address.clone(),
            allowed_addresses: allowed.to_vec(),
            namespace: "team".to_owned(),
            server_name: server_name.to_owned(),
            skip_verify: false,
            tls: [None, None, None],
            clients: Mutex::default(),
            client_pair: Mutex::default(),
        }
    }

    async fn sign(transport: Transport) -> String {
        let body = json!({});
        let answer = transport.text("pki/sign", "s.1", Some(&body), &[]).await;
        answer.unwrap_or_else(|failure| failure.text)
    }

    #[tokio::test]
    async fn one_redirect_is_followed_to_an_allowed_address() {
        let (active, seen) = node("200 OK".to_owned()).await;
        let first = standby(&active).await;
        let second = standby(&first).await;
        let all = [active, first.clone()];

        let unlisted = sign(transport(&first, &[], "")).await;
        assert!(unlisted.contains("allowedAddresses"), "{unlisted}");
        let twice = sign(transport(&second, &all, "")).await;
        assert_eq!(twice, "Vault answered 307 to pki/sign");
        assert!(seen.lock().is_empty());

        for server_name in ["", "vault.invalid"] {
            assert_eq!(sign(transport(&first, &all, server_name)).await, "signed");
            let request = seen.lock().pop().unwrap();
            assert!(request.starts_with("POST /v1/pki/sign "));
            assert!(request.contains("token: s.1") && request.contains("namespace: team"));
            assert!(request.contains(all[0].authority()));
        }
    }

    #[test]
    fn a_client_certificate_that_is_not_valid_does_not_replace_a_working_one() {
        let now = SystemTime::now();
        let [first, early, second] = [now, now + Duration::from_secs(86_400), now].map(|at| {
            let pair = ikada_pki::self_signed_server(&["cp".to_owned()], &[], at).unwrap();
            [Some(pair.cert_pem), Some(pair.key_pem)]
        });
        let mut pair = ClientPair::default();
        let mut follow = |[cert, key]: [Option<String>; 2]| pair.follow(cert, key);

        assert_eq!(follow(first.clone()), first);
        assert_eq!(follow(early), first);
        assert_eq!(follow(second.clone()), second);
    }

    #[test]
    fn a_redirect_neither_drops_tls_nor_chooses_the_call() {
        let address = "https://a.test".parse().unwrap();
        let allowed = ["http://b.test", "https://c.test/vault/"].map(|url| url.parse().unwrap());
        let transport = transport(&address, &allowed, "");
        let target = |location| {
            let url = transport.redirected(&address, location, "pki/sign");
            url.ok().map(String::from)
        };
        assert_eq!(target("http://b.test/v1/pki/sign"), None);
        assert_eq!(target("https://c.test/other/v1/pki/sign"), None);
        assert_eq!(target("https://c.test:444/vault/v1/pki/sign"), None);
        assert_eq!(
            target("https://c.test/vault/v1/sys/seal").unwrap(),
            "https://c.test/vault/v1/pki/sign"
        );
    }
}
