//! Calls an external CA within a time limit, and verifies its answers. Nothing that proxies would
//! reject gets past this module.

use crate::{ConfigError, ExternalCa, IntermediateRequest, IssueError, LeafRequest};
use ikada_ca::{
    external::{External, Intermediate},
    mesh_ca,
};
use ikada_pki::{Ca, ExternalLeaf, LeafFlaw, PemPair};
use ikada_shares::{Holder, Pool};
use ikada_world::World;
use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

/// The limit of one call, unless the backend has `dpCert.requestTimeout`.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
/// The lifetime of a certificate that nobody gets.
const TRIAL_LIFETIME: Duration = Duration::from_secs(600);

impl From<LeafFlaw> for IssueError {
    fn from(flaw: LeafFlaw) -> Self {
        match flaw {
            LeafFlaw::OtherRoot => IssueError::Unavailable(flaw.to_string()),
            LeafFlaw::Unusable(_) => IssueError::Unusable(flaw.to_string()),
        }
    }
}

pub(crate) fn timeout(external: &External) -> Duration {
    external
        .backend
        .request_timeout()
        .filter(|limit| !limit.is_zero())
        .unwrap_or(DEFAULT_TIMEOUT)
}

pub(crate) async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, IssueError>>,
) -> Result<T, IssueError> {
    tokio::time::timeout(limit, call).await.unwrap_or_else(|_| {
        Err(IssueError::Unavailable(format!(
            "the CA has not answered within {limit:?}"
        )))
    })
}

/// Makes a client with the Secrets of this world.
pub(crate) fn client(
    world: &World,
    external: &External,
) -> Result<Arc<dyn ExternalCa>, ConfigError> {
    let resolve = |source: &serde_json::Value| mesh_ca::source_text(world, external.mesh(), source);
    crate::connect(
        &external.backend.kind,
        external
            .backend
            .conf
            .as_ref()
            .unwrap_or(&serde_json::Value::Null),
        &resolve,
    )
}

pub(crate) async fn root(ca: &dyn ExternalCa, limit: Duration) -> Result<String, IssueError> {
    ikada_pki::anchor(&within(limit, ca.chain()).await?)
        .map_err(|e| IssueError::Unavailable(format!("the chain of the CA cannot be used: {e}")))
}

pub(crate) async fn leaf(
    ca: &dyn ExternalCa,
    request: &LeafRequest,
    root: &str,
    limit: Duration,
) -> Result<ExternalLeaf, IssueError> {
    Ok(ExternalLeaf::verify(
        within(limit, ca.issue(request)).await?,
        &request.uris,
        root,
        SystemTime::now(),
    )?)
}

pub(crate) async fn trial_leaf(
    ca: &dyn ExternalCa,
    external: &External,
    root: &str,
) -> Result<(), IssueError> {
    let (uris, tags) = external.trial_names();
    let lifetime = mesh_ca::lifetime(&external.backend);
    leaf(
        ca,
        &LeafRequest {
            uris,
            tags,
            lifetime,
        },
        root,
        timeout(external),
    )
    .await
    .map(drop)
}

/// Has a new key signed as the intermediate of a zone, and tries it out.
pub(crate) async fn intermediate(
    ca: &dyn ExternalCa,
    external: &External,
    zone: &str,
    root: String,
    lifetime: Duration,
) -> Result<Intermediate, IssueError> {
    let unusable = |e: ikada_pki::Error| {
        IssueError::Unusable(format!(
            "the intermediate that the CA has signed cannot be used: {e}"
        ))
    };
    // A common name has at most 64 characters.
    let common_name: String = format!("Ikada {zone} {}", external.domain)
        .chars()
        .take(64)
        .collect();
    let uri = format!("spiffe://{}", external.domain);
    let (csr_pem, key) =
        ikada_pki::signing_request(&common_name, std::slice::from_ref(&uri)).map_err(unusable)?;
    let answer = within(
        timeout(external),
        ca.sign_intermediate(&IntermediateRequest {
            csr_pem,
            common_name,
            uri,
            lifetime,
        }),
    )
    .await?;
    let chain = ikada_model::pem::certificates(&answer);
    let now = SystemTime::now();
    let uris = external.trial_names().0;
    if ca.limits_path_length() && ikada_pki::path_length(&chain) != Some(0) {
        return Err(IssueError::Unusable(
            "the intermediate that the CA has signed lacks the path length 0".to_owned(),
        ));
    }
    let trial = Ca::from_pem(&chain, &key)
        .and_then(|ca| ca.chained_certificate(&uris, TRIAL_LIFETIME, now))
        .map_err(unusable)?;
    let pair = PemPair {
        cert_pem: trial.chain_pem,
        key_pem: trial.key_pem,
    };
    ExternalLeaf::verify(pair, &uris, &root, now)
        .map_err(|flaw| IssueError::Unusable(flaw.to_string()))?;
    let expires = ikada_pki::parse_chain(&chain)
        .map_err(unusable)?
        .iter()
        .map(|c| c.not_after)
        .min()
        .unwrap_or(now);
    Ok(Intermediate {
        chain,
        key,
        root,
        configuration: external.configuration(),
        signed: now.into(),
        expires: expires.into(),
    })
}

/// The trials at a time. Each generates a key, and may wait for a CA that its writer has chosen.
static TRIALS: Pool = Pool::with_share(64, 2);

/// Why an external CA has failed its trial.
#[derive(Debug, thiserror::Error)]
pub enum TrialError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Issue(#[from] IssueError),
    #[error("its credential cannot be kept alive: {cause}")]
    KeepAlive { cause: IssueError },
}

/// Has a CA issue a certificate that nobody gets, or sign such an intermediate. Returns its root,
/// or why it cannot issue.
///
/// It asks for the real lifetime, which a CA may refuse. The key is dropped.
pub async fn trial(world: &World, external: &External) -> Result<String, TrialError> {
    let _turn = TRIALS.acquire(Holder::current()).await;
    let ca = client(world, external)?;
    let root = root(&*ca, timeout(external)).await?;
    match external.backend.intermediate() {
        Some(lifetime) => {
            intermediate(&*ca, external, "trial", root.clone(), lifetime).await?;
        }
        None => trial_leaf(&*ca, external, &root).await?,
    }
    within(timeout(external), ca.keep_alive())
        .await
        .map(|_| root)
        .map_err(|cause| TrialError::KeepAlive { cause })
}
