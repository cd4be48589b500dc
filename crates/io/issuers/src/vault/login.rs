//! The ways to get a token from Vault.

use super::transport::Transport;
use crate::{
    ConfigError, IssueError,
    backend::{Load, Machine, Source},
};
use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_aws::Request;
use ikada_model::mesh::external_ca::{AwsLogin, VaultAuth};
use serde_json::{Value, json};
use std::time::SystemTime;

const SERVICE_ACCOUNT_TOKEN: &str = "/var/run/secrets/kubernetes.io/serviceaccount/token";

pub enum Login {
    /// The token is given. It is empty for an agent, which adds its own.
    Token(Source),
    Method(Method),
}

pub struct Method {
    mount: String,
    role: String,
    proof: Proof,
}

enum Proof {
    /// The transport presents it.
    Certificate,
    AppRole {
        role_id: Source,
        secret_id: Source,
    },
    Jwt(Source),
    AwsIam {
        machine: &'static Machine,
        server_id: String,
    },
    AwsEc2(&'static Machine),
}

impl Login {
    pub fn new(
        machine: &'static Machine,
        auth: Option<&VaultAuth>,
        load: Load<'_>,
    ) -> Result<Self, ConfigError> {
        let (path, default, role, proof) = match auth {
            None => return Ok(Self::Token(Source::Text(String::new()))),
            Some(VaultAuth::Token(token)) => return load(token).map(Self::Token),
            Some(VaultAuth::Tls { path, .. }) => (path, "cert", "", Proof::Certificate),
            Some(VaultAuth::AppRole {
                role_id,
                secret_id,
                path,
            }) => (
                path,
                "approle",
                "",
                Proof::AppRole {
                    role_id: load(role_id)?,
                    secret_id: load(secret_id)?,
                },
            ),
            Some(VaultAuth::Kubernetes { role, token, path }) => {
                let token = token
                    .as_ref()
                    .map_or_else(|| Ok(Source::File(SERVICE_ACCOUNT_TOKEN.into())), load)?;
                (path, "kubernetes", role.as_str(), Proof::Jwt(token))
            }
            Some(VaultAuth::Aws {
                kind: AwsLogin::Iam,
                role,
                iam_server_id_header,
                path,
            }) => (
                path,
                "aws",
                role.as_str(),
                Proof::AwsIam {
                    machine,
                    server_id: iam_server_id_header.clone(),
                },
            ),
            Some(VaultAuth::Aws {
                kind: AwsLogin::Ec2,
                role,
                path,
                ..
            }) => (path, "aws", role.as_str(), Proof::AwsEc2(machine)),
        };
        let mount = if path.is_empty() {
            default
        } else {
            path.trim_matches('/')
        };
        Ok(Self::Method(Method {
            mount: mount.to_owned(),
            role: role.to_owned(),
            proof,
        }))
    }
}

impl Method {
    /// Whether all nodes log in with one secret ID, whose uses Vault may limit. A file can hold
    /// another one on each node.
    pub fn has_common_secret_id(&self) -> bool {
        matches!(
            self.proof,
            Proof::AppRole {
                secret_id: Source::Text(_),
                ..
            }
        )
    }

    pub async fn log_in(&self, transport: &Transport) -> Result<String, IssueError> {
        let unavailable =
            |e: anyhow::Error| IssueError::Unavailable(format!("cannot log in to Vault: {e:#}"));
        let (mut body, credential) = match &self.proof {
            Proof::Certificate => (json!({}), String::new()),
            Proof::AppRole { role_id, secret_id } => {
                let secret_id = secret_id.read()?;
                (
                    json!({"role_id": role_id.read()?, "secret_id": secret_id}),
                    secret_id,
                )
            }
            Proof::Jwt(source) => source.read().map(|jwt| (json!({"jwt": jwt}), jwt))?,
            Proof::AwsIam { machine, server_id } => caller_identity(machine, server_id)
                .await
                .map_err(unavailable)?,
            Proof::AwsEc2(machine) => instance_identity(machine).await.map_err(unavailable)?,
        };
        if !self.role.is_empty() {
            body["role"] = self.role.as_str().into();
        }
        let answer = transport
            .json(
                &format!("auth/{}/login", self.mount),
                "",
                Some(&body),
                &[&credential],
            )
            .await?;
        let token = answer["auth"]["client_token"]
            .as_str()
            .filter(|token| !token.is_empty());
        token.map(str::to_owned).ok_or_else(|| {
            IssueError::Unavailable("Vault's response to the login has no token".to_owned())
        })
    }
}

/// A signed `GetCallerIdentity`, and the session token in it. Vault sends it to STS's global
/// endpoint unless it is configured otherwise.
async fn caller_identity(machine: &Machine, server_id: &str) -> anyhow::Result<(Value, String)> {
    let credentials = machine.aws_credentials.credentials().await?;
    let (url, region) = match machine.aws.get("AWS_ENDPOINT_URL_STS") {
        Some(url) => (url, machine.aws.region().unwrap_or("us-east-1")),
        None => ("https://sts.amazonaws.com/", "us-east-1"),
    };
    let mut request = Request::form(
        url.parse()?,
        &[("Action", "GetCallerIdentity"), ("Version", "2011-06-15")],
    );
    if !server_id.is_empty() {
        request = request.header("x-vault-aws-iam-server-id", server_id);
    }
    let request = request.sign(&credentials, region, "sts", SystemTime::now());
    let body = json!({
        "iam_http_request_method": "POST",
        "iam_request_url": STANDARD.encode(request.url.as_str()),
        "iam_request_body": STANDARD.encode(&request.body),
        "iam_request_headers": STANDARD.encode(json!(request.headers).to_string()),
    });
    Ok((body, credentials.session_token.unwrap_or_default()))
}

/// The instance's signed identity document. Vault demands the nonce of the first login at each
/// later one, so it must outlive the process.
async fn instance_identity(machine: &Machine) -> anyhow::Result<(Value, String)> {
    let document = machine
        .aws_credentials
        .instance_metadata("dynamic/instance-identity/pkcs7")
        .await?
        .replace('\n', "");
    let id = anyhow::Context::context(
        std::fs::read_to_string("/etc/machine-id"),
        "cannot read /etc/machine-id, from which the nonce is derived",
    )?;
    let nonce = STANDARD.encode(ikada_pki::sha256(
        format!("ikada vault nonce {}", id.trim()).as_bytes(),
    ));
    Ok((json!({"pkcs7": document, "nonce": nonce}), document))
}
