//! The client of AWS Private CA.

use crate::{
    ConfigError, ExternalCa, IntermediateRequest, IssueError, LeafRequest,
    backend::{Load, Machine, Source, reason},
};
use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_aws::{Arn, Client, Credentials, Request, ServiceError, Url};
use ikada_model::{
    mesh::external_ca::{self, common_name},
    pem::certificates,
};
use ikada_pki::{PemPair, parse_chain};
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::time::{Duration, SystemTime};

/// The DER of the OID `rsaEncryption`, which is near the start of an RSA key.
const RSA: [u8; 9] = [0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x01];
/// The pauses while AWS signs, in milliseconds. The caller's deadline usually comes before the
/// last.
const POLLS: [u64; 12] = [
    100, 200, 400, 800, 1000, 1000, 2000, 2000, 4000, 8000, 16_000, 30_000,
];
/// The errors that concern only one request.
const REFUSALS: [&str; 4] = [
    "MalformedCSRException",
    "InvalidArgsException",
    "ValidationException",
    "RequestFailedException",
];

pub(crate) struct AcmPca {
    machine: &'static Machine,
    client: Client,
    endpoint: Url,
    arn: String,
    partition: String,
    region: String,
    common_name: String,
    ca_cert: Option<Source>,
    keys: Option<(Source, Source)>,
    /// The signing algorithm that fits the CA's key, and when the CA expires. [`ExternalCa::chain`]
    /// sets them.
    signer: Mutex<Option<(&'static str, SystemTime)>>,
}

/// A call that failed, with AWS's code if it gave one.
struct Failure {
    code: String,
    text: String,
}

impl From<Failure> for IssueError {
    fn from(Failure { code, text }: Failure) -> Self {
        if REFUSALS.contains(&code.as_str()) {
            IssueError::Refused(text)
        } else {
            IssueError::Unavailable(text)
        }
    }
}

/// The `Certificate` of a response and its `CertificateChain`.
fn with_chain(answer: &Value) -> String {
    ["Certificate", "CertificateChain"]
        .into_iter()
        .filter_map(|field| answer[field].as_str())
        .map(certificates)
        .collect()
}

impl AcmPca {
    pub fn new(
        machine: &'static Machine,
        endpoint: Option<Url>,
        conf: external_ca::AcmPca,
        load: Load<'_>,
    ) -> Result<Self, ConfigError> {
        let Arn {
            partition, region, ..
        } = Arn::parse(&conf.arn).ok_or(ConfigError::InvalidArn)?;
        let keys = conf.auth.aws_credentials.as_ref().map(|keys| {
            Ok::<_, ConfigError>((load(&keys.access_key)?, load(&keys.access_key_secret)?))
        });
        Ok(Self {
            machine,
            client: Client::new(&machine.aws),
            endpoint: endpoint.map_or_else(
                || {
                    machine
                        .aws
                        .endpoint("acm-pca", region)
                        .map_err(ConfigError::Endpoint)
                },
                Ok,
            )?,
            partition: partition.to_owned(),
            region: region.to_owned(),
            ca_cert: conf.ca_cert.as_ref().map(load).transpose()?,
            keys: keys.transpose()?,
            arn: conf.arn,
            common_name: conf.common_name,
            signer: Mutex::default(),
        })
    }

    async fn credentials(&self) -> anyhow::Result<Credentials> {
        match &self.keys {
            Some((id, secret)) => Ok(Credentials::new(&id.read()?, &secret.read()?)),
            None => self.machine.aws_credentials.credentials().await,
        }
    }

    async fn call(&self, action: &str, mut body: Value) -> Result<Value, Failure> {
        let credentials = self.credentials().await.map_err(|e| Failure {
            code: String::new(),
            text: format!("{e:#}"),
        })?;
        body["CertificateAuthorityArn"] = self.arn.as_str().into();
        let request = Request::json(
            self.endpoint.clone(),
            &format!("ACMPrivateCA.{action}"),
            &body,
        );
        let response = self
            .client
            .send(&request.sign(&credentials, &self.region, "acm-pca", SystemTime::now()))
            .await;
        response
            .and_then(|response| response.json())
            .map_err(|e| Failure {
                code: e
                    .downcast_ref::<ServiceError>()
                    .map(|e| e.code.clone())
                    .unwrap_or_default(),
                text: reason(
                    &format!("{action}: {e:#}"),
                    &[
                        &credentials.access_key_id,
                        credentials.session_token.as_deref().unwrap_or_default(),
                    ],
                ),
            })
    }

    async fn sign(
        &self,
        csr_pem: &str,
        template: &str,
        lifetime: Duration,
    ) -> Result<String, IssueError> {
        if self.signer.lock().is_none() {
            self.chain().await?;
        }
        let (algorithm, ca_expires) = self
            .signer
            .lock()
            .ok_or_else(|| IssueError::Unavailable("the CA's certificate is unknown".to_owned()))?;
        // AWS rejects a certificate that would outlive its CA.
        let expires = SystemTime::now()
            .checked_add(lifetime)
            .map_or(ca_expires, |wanted| wanted.min(ca_expires));
        let body = json!({
            "Csr": STANDARD.encode(csr_pem),
            "SigningAlgorithm": algorithm,
            "TemplateArn": format!("arn:{}:acm-pca:::template/{template}", self.partition),
            "Validity": {
                "Type": "ABSOLUTE",
                "Value": expires.duration_since(
                    SystemTime::UNIX_EPOCH
                ).unwrap_or_default().as_secs(),
            },
        });
        let issued = self.call("IssueCertificate", body).await?;
        // The certificate is paid for, so throttling and lost connections are waited out too.
        for pause in POLLS {
            tokio::time::sleep(Duration::from_millis(pause)).await;
            match self
                .call(
                    "GetCertificate",
                    json!({"CertificateArn": issued["CertificateArn"]}),
                )
                .await
            {
                Err(failure)
                    if ["RequestInProgressException", "ThrottlingException", ""]
                        .contains(&failure.code.as_str()) => {}
                outcome => return Ok(with_chain(&outcome?)),
            }
        }
        Err(IssueError::Unavailable(
            "AWS has not finished the certificate after a minute".to_owned(),
        ))
    }
}

#[async_trait::async_trait]
impl ExternalCa for AcmPca {
    async fn chain(&self) -> Result<String, IssueError> {
        let pem = match &self.ca_cert {
            Some(source) => certificates(&source.read()?),
            None => with_chain(
                &self
                    .call("GetCertificateAuthorityCertificate", json!({}))
                    .await
                    .map_err(|e| IssueError::Unavailable(e.text))?,
            ),
        };
        let chain = parse_chain(&pem).unwrap_or_default();
        let signer = chain.first().ok_or_else(|| {
            IssueError::Unavailable("the CA has no certificate that can be read".to_owned())
        })?;
        let is_rsa = signer
            .public_key
            .windows(RSA.len())
            .take(16)
            .any(|bytes| bytes == RSA);
        *self.signer.lock() = Some((
            if is_rsa {
                "SHA256WITHRSA"
            } else {
                "SHA256WITHECDSA"
            },
            signer.not_after,
        ));
        Ok(pem)
    }

    async fn issue(&self, request: &LeafRequest) -> Result<PemPair, IssueError> {
        let name = common_name(&self.common_name, &request.tags)
            .map_err(|e| IssueError::Refused(format!("commonName: {e}")))?;
        // A certificate without a subject would need a critical SAN extension, which the template
        // decides.
        let name = if name.is_empty() {
            "Ikada proxy"
        } else {
            &name
        };
        let (csr_pem, key_pem) = ikada_pki::signing_request(name, &request.uris)
            .map_err(|e| IssueError::Refused(e.to_string()))?;
        Ok(PemPair {
            cert_pem: self
                .sign(&csr_pem, "EndEntityCertificate/V1", request.lifetime)
                .await?,
            key_pem,
        })
    }

    async fn sign_intermediate(&self, request: &IntermediateRequest) -> Result<String, IssueError> {
        self.sign(
            &request.csr_pem,
            "SubordinateCACertificate_PathLen0/V1",
            request.lifetime,
        )
        .await
    }

    /// Every node that issues has to learn that the CA's certificate was renewed.
    async fn keep_alive(&self) -> Result<Option<Duration>, IssueError> {
        self.chain().await.map(|_| None)
    }
}
