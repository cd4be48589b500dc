//! The client of cert-manager. It reaches the API server through [`Requests`], which only a zone on
//! Kubernetes has.

use crate::{
    ChainSource, ConfigError, ExternalCa, IntermediateRequest, IssueError, LeafRequest,
    backend::{Load, Source, reason},
};
use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_model::{
    JsonExt,
    mesh::external_ca::{self, common_name},
    pem::certificates,
};
use ikada_pki::PemPair;
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::{
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

/// Without `caCert`, only an answer shows the root. A request is made for it when the last answer
/// is this old.
const ROOT_AGE: Duration = Duration::from_secs(600);
/// The lifetime of the certificate of such a request. cert-manager's issuers take none below an
/// hour.
const ROOT_REQUEST_LIFETIME: Duration = Duration::from_secs(3600);
const LEAF_USAGES: [&str; 3] = ["digital signature", "server auth", "client auth"];
const CA_USAGES: [&str; 3] = ["digital signature", "cert sign", "crl sign"];

static REQUESTS: OnceLock<Arc<dyn Requests>> = OnceLock::new();

/// The CertificateRequests of the system namespace.
#[async_trait::async_trait]
pub trait Requests: Send + Sync {
    /// Creates one with this `spec`, and returns its `status` once that [is final](is_final). It is
    /// deleted also if the call is dropped.
    async fn submit(&self, spec: Value) -> Result<Value, IssueError>;
}

/// Gives the process its cluster. Only the first call has an effect.
pub fn install(requests: Arc<dyn Requests>) {
    REQUESTS.get_or_init(|| requests);
}

fn condition<'a>(status: &'a Value, kind: &str) -> &'a Value {
    status["conditions"]
        .items()
        .iter()
        .find(|condition| condition["type"] == kind)
        .unwrap_or(&Value::Null)
}

/// The condition that ends a request without a certificate.
fn failure(status: &Value) -> Option<&Value> {
    let rejected = ["Denied", "InvalidRequest"]
        .into_iter()
        .map(|kind| condition(status, kind))
        .find(|condition| condition["status"] == "True");
    rejected.or_else(|| {
        Some(condition(status, "Ready"))
            .filter(|ready| ready["reason"] == "Failed" || ready["reason"] == "Denied")
    })
}

/// Whether cert-manager has finished with a request.
pub fn is_final(status: &Value) -> bool {
    failure(status).is_some() || condition(status, "Ready")["status"] == "True"
}

/// Why a request is not final.
pub fn pending_reason(status: &Value) -> String {
    match condition(status, "Ready")["message"].as_str() {
        Some(message) => reason(message, &[]),
        None if condition(status, "Approved").is_null() => {
            "nothing has approved it; check that cert-manager runs".to_owned()
        }
        None => "no issuer has taken it".to_owned(),
    }
}

fn pem(field: &Value) -> String {
    certificates(&String::from_utf8_lossy(
        &STANDARD
            .decode(field.as_str().unwrap_or_default())
            .unwrap_or_default(),
    ))
}

pub(crate) struct CertManager {
    conf: external_ca::CertManager,
    ca_cert: Option<Source>,
    /// The CAs in the last answer, and when that came. It is empty without `status.ca`.
    last_chain: Mutex<Option<(String, Instant)>>,
}

impl CertManager {
    pub fn new(conf: external_ca::CertManager, load: Load<'_>) -> Result<Self, ConfigError> {
        Ok(Self {
            ca_cert: conf.ca_cert.as_ref().map(load).transpose()?,
            conf,
            last_chain: Mutex::default(),
        })
    }

    /// Returns the certificate, and those of the CAs above it.
    async fn sign(
        &self,
        csr_pem: &str,
        is_ca: bool,
        lifetime: Duration,
    ) -> Result<String, IssueError> {
        let missing = "only a zone on Kubernetes can call cert-manager, and a global needs caCert";
        let requests = REQUESTS
            .get()
            .ok_or_else(|| IssueError::Unavailable(missing.to_owned()))?;
        let issuer = &self.conf.issuer_ref;
        let or = |given: &str, default: &str| {
            if given.is_empty() {
                default.to_owned()
            } else {
                given.to_owned()
            }
        };
        let spec = json!({
            "request": STANDARD.encode(csr_pem),
            "issuerRef": {
                "name": issuer.name,
                "kind": or(&issuer.kind, "Issuer"),
                "group": or(&issuer.group, "cert-manager.io"),
            },
            "duration": format!("{}s", lifetime.as_secs()),
            "isCA": is_ca,
            "usages": if is_ca { CA_USAGES } else { LEAF_USAGES },
        });
        let status = requests.submit(spec).await?;
        if let Some(condition) = failure(&status) {
            let [why, message] = ["reason", "message"].map(|field| condition[field].text());
            return Err(IssueError::Refused(reason(
                &format!("cert-manager has not signed the request: {why}: {message}"),
                &[],
            )));
        }
        let mut chain = pem(&status["certificate"]);
        let root = pem(&status["ca"]);
        // Some issuers return only the certificate itself, and `caCert` has the CAs above it.
        let above = self
            .ca_cert
            .as_ref()
            .map(Source::read)
            .transpose()?
            .unwrap_or_else(|| root.clone());
        for der in ikada_pki::certificates_der(&above).unwrap_or_default() {
            if !ikada_pki::certificates_der(&chain).is_ok_and(|known| known.contains(&der)) {
                chain.push_str(&ikada_pki::certificate_pem(&der));
            }
        }
        let all = ikada_pki::certificates_der(&chain).unwrap_or_default();
        let authorities = all.iter().skip(1).filter(|_| !root.is_empty());
        let authorities = authorities.map(|der| ikada_pki::certificate_pem(der));
        *self.last_chain.lock() = Some((authorities.collect(), Instant::now()));
        Ok(chain)
    }

    async fn new_leaf(
        &self,
        name: &str,
        uris: &[String],
        lifetime: Duration,
    ) -> Result<PemPair, IssueError> {
        let made = ikada_pki::signing_request_with_dns(name, uris, &self.conf.dns_names);
        let (csr_pem, key_pem) = made.map_err(|e| IssueError::Refused(e.to_string()))?;
        Ok(PemPair {
            cert_pem: self.sign(&csr_pem, false, lifetime).await?,
            key_pem,
        })
    }
}

#[async_trait::async_trait]
impl ExternalCa for CertManager {
    async fn chain(&self) -> Result<String, IssueError> {
        if let Some(source) = &self.ca_cert {
            return Ok(certificates(&source.read()?));
        }
        let is_known = self
            .last_chain
            .lock()
            .as_ref()
            .is_some_and(|(_, at)| at.elapsed() < ROOT_AGE);
        if !is_known {
            self.new_leaf("Ikada trial", &[], ROOT_REQUEST_LIFETIME)
                .await?;
        }
        let last = self.last_chain.lock().clone().map(|(chain, _)| chain);
        last.filter(|chain| !chain.is_empty()).ok_or_else(|| {
            IssueError::Unusable(
                "the issuer does not return its CA in status.ca: set caCert".to_owned(),
            )
        })
    }

    fn chain_source(&self) -> ChainSource {
        match self.ca_cert {
            Some(_) => ChainSource::Configuration,
            None => ChainSource::Signer,
        }
    }

    async fn issue(&self, request: &LeafRequest) -> Result<PemPair, IssueError> {
        let name = common_name(&self.conf.common_name, &request.tags)
            .map_err(|e| IssueError::Refused(format!("commonName: {e}")))?;
        self.new_leaf(&name, &request.uris, request.lifetime).await
    }

    async fn sign_intermediate(&self, request: &IntermediateRequest) -> Result<String, IssueError> {
        self.sign(&request.csr_pem, true, request.lifetime).await
    }

    /// A CertificateRequest has no field for it.
    fn limits_path_length(&self) -> bool {
        false
    }
}
