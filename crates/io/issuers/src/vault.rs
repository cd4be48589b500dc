//! The client of Vault's PKI engine.

mod login;
mod session;
mod transport;

use crate::{
    ChainSource, ConfigError, ExternalCa, IntermediateRequest, IssueError, LeafRequest,
    backend::{Load, Machine, Source},
    chain::CLOCK_SKEW,
};
use ikada_aws::Url;
use ikada_model::mesh::external_ca::{VaultAuth, VaultServer, common_name};
use ikada_pki::PemPair;
use login::Login;
use serde_json::{Value, json};
use session::Session;
use std::{sync::Arc, time::Duration};
use transport::Transport;

/// By default, Vault lets its issuers and their certificates begin this long ago.
const DEFAULT_BACKDATING: Duration = Duration::from_secs(30);

pub(crate) struct Vault {
    session: Arc<Session>,
    signs_intermediates: bool,
    pki: String,
    role: String,
    common_name: String,
}

impl Vault {
    pub fn new(
        machine: &'static Machine,
        address: Url,
        conf: VaultServer,
        signs_intermediates: bool,
        load: Load<'_>,
    ) -> Result<Self, ConfigError> {
        let key = login_key(&address, &conf, load)?;
        let session = Session::new(
            Transport::new(address, &machine.allowed_addresses, &conf, load)?,
            Login::new(machine, conf.auth.as_ref(), load)?,
        );
        let path = |text: &str| text.trim_matches('/').to_owned();
        Ok(Self {
            session: match key {
                Some(key) => session.share(key),
                None => Arc::new(session),
            },
            signs_intermediates,
            pki: path(&conf.pki),
            role: path(&conf.role),
            common_name: conf.common_name,
        })
    }
}

/// A hash of all that an AppRole's login depends on. Other methods can log in any number of times.
fn login_key(
    address: &Url,
    conf: &VaultServer,
    load: Load<'_>,
) -> Result<Option<[u8; 32]>, ConfigError> {
    let Some(VaultAuth::AppRole {
        role_id,
        secret_id,
        path,
    }) = &conf.auth
    else {
        return Ok(None);
    };
    let tls = &conf.tls;
    let mut parts = vec![
        json!([address.as_str(), conf.agent_address, conf.namespace, path]),
        json!([tls.skip_verify, tls.server_name]),
    ];
    for source in [role_id, secret_id].into_iter().chain(&tls.ca_cert) {
        parts.push(match load(source)? {
            Source::Text(text) => json!({"text": text}),
            Source::File(path) => json!({"file": path.to_string_lossy()}),
        });
    }
    Ok(Some(ikada_pki::sha256(json!(parts).to_string().as_bytes())))
}

/// Vault takes the URIs as one string, so a comma would add another.
fn uri_sans(uris: &[String]) -> Result<String, IssueError> {
    match uris.iter().find(|uri| uri.contains(',')) {
        Some(uri) => Err(IssueError::Refused(format!(
            "Vault cannot issue for {uri:?}, since it has a comma"
        ))),
        None => Ok(uris.join(",")),
    }
}

fn ttl(lifetime: Duration) -> String {
    format!("{}s", lifetime.as_secs().max(1))
}

fn field(data: &Value, name: &str) -> Result<String, IssueError> {
    data[name]
        .as_str()
        .map(|pem| format!("{}\n", pem.trim()))
        .ok_or_else(|| IssueError::Unavailable(format!("Vault's response has no {name}")))
}

/// The new certificate, and then those of the CA that signed it.
fn certificates(data: &Value) -> Result<String, IssueError> {
    let own = field(data, "certificate")?;
    let chain = data["ca_chain"]
        .as_array()
        .map_or(std::slice::from_ref(&data["issuing_ca"]), Vec::as_slice);
    let above = chain
        .iter()
        .filter_map(Value::as_str)
        .map(|pem| format!("{}\n", pem.trim()))
        .filter(|pem| *pem != own);
    Ok(std::iter::once(own.clone()).chain(above).collect())
}

#[async_trait::async_trait]
impl ExternalCa for Vault {
    async fn chain(&self) -> Result<String, IssueError> {
        // Before version 1.11, Vault has no chain for a root.
        for endpoint in ["ca_chain", "ca/pem"] {
            let pem = ikada_model::pem::certificates(
                &self
                    .session
                    .read_public(&format!("{}/{endpoint}", self.pki))
                    .await?,
            );
            if !pem.is_empty() {
                return Ok(pem);
            }
        }
        Err(IssueError::Unavailable(format!(
            "Vault has no CA at the mount {:?}",
            self.pki
        )))
    }

    /// A role may name any issuer of the mount. `root/sign-intermediate` takes the default one.
    fn chain_source(&self) -> ChainSource {
        if self.signs_intermediates {
            ChainSource::Signer
        } else {
            ChainSource::DefaultIssuer
        }
    }

    /// Vault generates the key, since the policy that Kong Mesh documents allows `issue` and not
    /// `sign`.
    async fn issue(&self, request: &LeafRequest) -> Result<PemPair, IssueError> {
        let mut body = json!({
            "uri_sans": uri_sans(&request.uris)?,
            "ttl": ttl(request.lifetime),
            "private_key_format": "pkcs8",
        });
        if !self.common_name.is_empty() {
            body["common_name"] = common_name(&self.common_name, &request.tags)
                .map_err(|e| IssueError::Refused(format!("commonName: {e}")))?
                .into();
        }
        let data = self
            .session
            .write(&format!("{}/issue/{}", self.pki, self.role), &body)
            .await?;
        Ok(PemPair {
            cert_pem: certificates(&data)?,
            key_pem: field(&data, "private_key")?,
        })
    }

    async fn sign_intermediate(&self, request: &IntermediateRequest) -> Result<String, IssueError> {
        let mut body = json!({
            "csr": request.csr_pem,
            "common_name": request.common_name,
            "exclude_cn_from_sans": true,
            "uri_sans": uri_sans(std::slice::from_ref(&request.uri))?,
            "ttl": ttl(request.lifetime),
            "max_path_length": 0,
            "not_before_duration": ttl(CLOCK_SKEW),
        });
        let path = format!("{}/root/sign-intermediate", self.pki);
        let data = match self.session.write(&path, &body).await {
            // An intermediate may not begin before its issuer, which is then only minutes old.
            Err(IssueError::Refused(why)) if why.contains("notBefore") => {
                body["not_before_duration"] = ttl(DEFAULT_BACKDATING).into();
                self.session.write(&path, &body).await
            }
            outcome => outcome,
        };
        certificates(&data?)
    }

    async fn check_further_login(&self) -> Result<(), IssueError> {
        self.session.check_further_login().await
    }

    async fn keep_alive(&self) -> Result<Option<Duration>, IssueError> {
        self.session.keep_alive().await
    }
}
