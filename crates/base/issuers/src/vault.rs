//! The client of Vault's PKI engine.

mod login;
mod session;
mod transport;

use crate::{
    ConfigError, ExternalCa, IntermediateRequest, IssueError, LeafRequest,
    backend::{Load, Machine},
};
use ikada_aws::Url;
use ikada_model::mesh::external_ca::{VaultServer, common_name};
use ikada_pki::PemPair;
use login::Login;
use serde_json::{Value, json};
use session::Session;
use std::time::Duration;
use transport::Transport;

pub(crate) struct Vault {
    session: Session,
    pki: String,
    role: String,
    common_name: String,
}

impl Vault {
    pub fn new(
        machine: &'static Machine,
        address: Url,
        conf: VaultServer,
        load: Load<'_>,
    ) -> Result<Self, ConfigError> {
        let session = Session::new(
            Transport::new(address, &conf, load)?,
            Login::new(machine, conf.auth.as_ref(), load)?,
        );
        let path = |text: &str| text.trim_matches('/').to_owned();
        Ok(Self {
            session,
            pki: path(&conf.pki),
            role: path(&conf.role),
            common_name: conf.common_name,
        })
    }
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
        let body = json!({
            "csr": request.csr_pem,
            "common_name": request.common_name,
            "exclude_cn_from_sans": true,
            "uri_sans": uri_sans(std::slice::from_ref(&request.uri))?,
            "ttl": ttl(request.lifetime),
            "max_path_length": 0,
        });
        certificates(
            &self
                .session
                .write(&format!("{}/root/sign-intermediate", self.pki), &body)
                .await?,
        )
    }

    async fn keep_alive(&self) -> Result<Option<Duration>, IssueError> {
        self.session.keep_alive().await
    }
}
