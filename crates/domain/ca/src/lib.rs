//! The certificate authorities that are stored in the `World`: where they are kept, how they are
//! generated, and how a mesh rotates its CA. `ikada-pki` does the cryptography.

pub mod external;
pub mod identity_ca;
mod issuer;
pub mod mesh_ca;
pub mod rotation;
pub mod version_key;

pub use issuer::Issuer;

use ikada_model::Violation;
use ikada_shares::{Holder, Pool};
use std::time::Duration;

/// The GlobalSecret with the CA of Envoy's admin listeners: the PEM certificate, then the PEM key.
pub const ENVOY_ADMIN_CA: &str = "envoy-admin-ca";

/// Limits the keys that are generated at a time. Each takes a core, some for a second.
static KEYS: Pool = Pool::new(2);
/// How long a request waits for a permit.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a CA or a key was not generated or changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CaError {
    /// The request breaks these rules.
    #[error("{}", .0.iter().map(Violation::to_string).collect::<Vec<_>>().join("; "))]
    Invalid(Vec<Violation>),
    /// The cryptography failed.
    #[error("{0}")]
    Failed(String),
    /// Other requests hold all permits.
    #[error("too many keys are being generated; try again")]
    Busy,
}

/// Runs slow cryptography on the blocking pool, a few jobs at a time.
///
/// # Errors
/// The job failed, or did not get a permit in time.
pub async fn generate<T: Send + 'static>(
    job: impl FnOnce() -> ikada_pki::Result<T> + Send + 'static,
) -> Result<T, CaError> {
    let turn = KEYS.acquire(Holder::current());
    let Ok(permit) = tokio::time::timeout(PERMIT_TIMEOUT, turn).await else {
        return Err(CaError::Busy);
    };
    let job = move || {
        // The permit lasts as long as the job, also when the client has gone.
        let _permit = permit;
        job()
    };
    let done = tokio::task::spawn_blocking(job)
        .await
        .map_err(|e| CaError::Failed(format!("a key could not be generated: {e}")))?;
    done.map_err(|e| CaError::Failed(e.to_string()))
}
