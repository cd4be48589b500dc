//! Finds out whether an external CA can issue, before a write or a rotation relies on it.

use crate::{
    ChainSource, ConfigError, IssueError, NameConstraints,
    chain::ForbiddenName,
    client::{Client, connect},
};
use ikada_ca::external::External;
use ikada_model::{Dataplane, Key, Kind};
use ikada_shares::{Holder, Pool};
use ikada_world::World;
use std::sync::OnceLock;

/// The trials at a time. Each generates a key, and may wait for a CA that its writer has chosen.
static TRIALS: Pool = Pool::with_share(64, 2);
static HAS_PEERS: OnceLock<Box<dyn Fn() -> bool + Send + Sync>> = OnceLock::new();

/// Tells the trials of this process whether other nodes or zones will use the same credentials.
/// Only the first call has an effect.
pub fn install_peers(has_peers: impl Fn() -> bool + Send + Sync + 'static) {
    HAS_PEERS.get_or_init(|| Box::new(has_peers));
}

/// Why an external CA has failed its trial.
#[derive(Debug, thiserror::Error)]
pub enum TrialError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Issue(#[from] IssueError),
    #[error("its credential cannot be kept alive: {cause}")]
    KeepAlive { cause: IssueError },
    #[error("its chain does not end in a root: import the root there")]
    NoRoot,
    #[error(transparent)]
    Proxy(#[from] ForbiddenProxy),
}

/// The name constraints of a CA leave a proxy without a certificate.
#[derive(Debug, thiserror::Error)]
#[error("{proxy} can get no certificate: {cause}")]
pub struct ForbiddenProxy {
    proxy: Key,
    cause: ForbiddenName,
}

/// Checks the proxies of a mesh against the name constraints in the chain of its CA. Each tag of a
/// proxy is a URI in its certificate, so a trial certificate does not show that all are allowed.
///
/// # Errors
/// The first proxy that has a forbidden name.
pub fn check_proxies(
    world: &World,
    external: &External,
    chain: &str,
) -> Result<(), ForbiddenProxy> {
    let constraints = NameConstraints::of(chain);
    if external.owner.kind != Kind::Mesh || constraints.is_empty() {
        return Ok(());
    }
    for proxy in world.list_in(Kind::Dataplane, external.mesh()) {
        let Some(spec) = proxy.view::<Dataplane>() else {
            continue;
        };
        let services = spec.identities(&proxy.labels);
        let uris = ikada_pki::workload_uris(external.mesh(), &services, &spec.tag_set());
        constraints.check(&uris).map_err(|cause| ForbiddenProxy {
            proxy: proxy.key.clone(),
            cause,
        })?;
    }
    Ok(())
}

/// Has a CA issue a certificate that nobody gets, or sign such an intermediate. Returns its root.
///
/// It asks for the real lifetime, which a CA may refuse. The key is dropped.
///
/// # Errors
/// The CA cannot issue, or proxies could not use what it issues.
pub async fn trial(world: &World, external: &External) -> Result<String, TrialError> {
    let _turn = TRIALS.acquire(Holder::current()).await;
    let timeout = external.backend.request_timeout();
    let client = Client::new(connect(world, external)?, timeout);
    let shown = client.shown_chain().await;
    if let Ok(shown) = &shown {
        client.expect(shown);
    }
    if HAS_PEERS.get().is_some_and(|has_peers| has_peers()) {
        client.within(client.ca.check_further_login()).await?;
    }
    let expected = match client.ca.chain_source() {
        ChainSource::DefaultIssuer => client.probe(external).await?,
        ChainSource::Signer | ChainSource::Configuration => shown?,
    };
    if external.owner.kind == Kind::MeshIdentity && !expected.ends_in_a_root() {
        return Err(TrialError::NoRoot);
    }
    let root = expected.anchor();
    let signer = match external.backend.intermediate() {
        Some(lifetime) => {
            let signed = client.intermediate(external, "trial", &root, lifetime);
            signed.await?.signer
        }
        None => client.trial_leaf(external, Some(&root)).await?.signer,
    };
    check_proxies(world, external, &signer.pem())?;
    match client.within(client.ca.keep_alive()).await {
        Ok(_) => Ok(root),
        Err(cause) => Err(TrialError::KeepAlive { cause }),
    }
}
