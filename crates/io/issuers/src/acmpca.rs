//! The client of AWS Private CA.

use crate::{
    ChainSource, ConfigError, ExternalCa, IntermediateRequest, IssueError, LeafRequest,
    backend::{Load, Machine, Source, reason},
};
use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_aws::{Arn, Client, Credentials, Request, ServiceError, Url};
use ikada_model::{
    mesh::external_ca::{self, common_name},
    pem::certificates,
};
use ikada_pki::{CertInfo, PemPair, parse_chain};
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
const WITH_RSA: &str = "SHA256WITHRSA";
const WITH_ECDSA: &str = "SHA256WITHECDSA";
/// The lifetime of a certificate that is ordered only for its chain.
const SHORT_LIFETIME: Duration = Duration::from_secs(600);
/// The longest that `dpCert.requestTimeout` lets an attempt take. The caller ends it earlier.
const TIMEOUT: Duration = Duration::from_secs(120);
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
    /// The CA that signs, as the last answer of AWS has shown it.
    signer: Mutex<Option<Signer>>,
}

/// What an order must know about the CA that signs.
#[derive(Clone, Copy)]
struct Signer {
    /// The algorithm that fits its key.
    algorithm: &'static str,
    expires: SystemTime,
}

impl Signer {
    fn of(certificate: &CertInfo) -> Signer {
        let mut parts = certificate.public_key.windows(RSA.len()).take(16);
        let is_rsa = parts.any(|bytes| bytes == RSA);
        Signer {
            algorithm: if is_rsa { WITH_RSA } else { WITH_ECDSA },
            expires: certificate.not_after,
        }
    }

    /// The certificate at this position of a chain.
    fn at(chain: &str, position: usize) -> Result<Signer, IssueError> {
        let chain = parse_chain(chain).unwrap_or_default();
        chain.get(position).map(Signer::of).ok_or_else(|| {
            IssueError::Unavailable("the CA has no certificate that can be read".to_owned())
        })
    }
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
            client: Client::new(&machine.aws).with_timeout(TIMEOUT),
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

    /// Asks AWS for the certificates of the CA.
    async fn describe(&self) -> Result<(String, Signer), IssueError> {
        let answer = self
            .call("GetCertificateAuthorityCertificate", json!({}))
            .await;
        let chain = with_chain(&answer.map_err(|e| IssueError::Unavailable(e.text))?);
        let signer = Signer::at(&chain, 0)?;
        *self.signer.lock() = Some(signer);
        Ok((chain, signer))
    }

    async fn sign(
        &self,
        csr_pem: &str,
        template: &str,
        lifetime: Duration,
    ) -> Result<String, IssueError> {
        let known = *self.signer.lock();
        let signer = match known.filter(|signer| signer.expires > SystemTime::now()) {
            Some(signer) => signer,
            None => match (self.describe().await, &self.ca_cert) {
                (Ok((_, signer)), _) => signer,
                (Err(_), Some(ca_cert)) => {
                    let guess = Signer::at(&ca_cert.read()?, 0)?;
                    return self.sign_by_guess(csr_pem, template, lifetime, guess).await;
                }
                (Err(error), None) => return Err(error),
            },
        };
        self.order(csr_pem, template, lifetime, signer).await
    }

    /// Signs where the CA's certificate may not be read, as in another account. `caCert` may have
    /// only the root, whose key type and end need not be those of the CA that signs. After a
    /// refusal, which costs nothing, a short certificate shows them.
    async fn sign_by_guess(
        &self,
        csr_pem: &str,
        template: &str,
        lifetime: Duration,
        guess: Signer,
    ) -> Result<String, IssueError> {
        let refusal = match self.order(csr_pem, template, lifetime, guess).await {
            Err(refusal @ IssueError::Refused(_)) => refusal,
            outcome => return outcome,
        };
        for algorithm in [WITH_RSA, WITH_ECDSA] {
            let attempt = Signer { algorithm, ..guess };
            match self.order(csr_pem, template, SHORT_LIFETIME, attempt).await {
                Err(IssueError::Refused(_)) => {}
                outcome => {
                    let signer = Signer::at(&outcome?, 1)?;
                    return self.order(csr_pem, template, lifetime, signer).await;
                }
            }
        }
        Err(refusal)
    }

    async fn order(
        &self,
        csr_pem: &str,
        template: &str,
        lifetime: Duration,
        signer: Signer,
    ) -> Result<String, IssueError> {
        // AWS rejects a certificate that would outlive its CA.
        let expires = SystemTime::now()
            .checked_add(lifetime)
            .map_or(signer.expires, |wanted| wanted.min(signer.expires));
        let body = json!({
            "Csr": STANDARD.encode(csr_pem),
            "SigningAlgorithm": signer.algorithm,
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
                outcome => {
                    let chain = with_chain(&outcome?);
                    *self.signer.lock() = Some(Signer::at(&chain, 1).unwrap_or(signer));
                    return Ok(chain);
                }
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
        match &self.ca_cert {
            Some(source) => Ok(certificates(&source.read()?)),
            None => Ok(self.describe().await?.0),
        }
    }

    fn chain_source(&self) -> ChainSource {
        match self.ca_cert {
            Some(_) => ChainSource::Configuration,
            None => ChainSource::Signer,
        }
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
