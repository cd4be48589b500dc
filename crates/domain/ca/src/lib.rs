//! The certificate authorities that are stored in the `World`: where they are kept, how they are
//! generated, and how they and the signing keys are rotated. `ikada-pki` does the cryptography.

pub mod external;
pub mod identity_ca;
mod issuer;
pub mod mesh_ca;
pub mod node_ca;
pub mod rotation;
pub mod version_key;
pub mod zone_proxy_key;

pub use issuer::Issuer;

use ikada_model::{Timestamp, Violation, access::ADMIN};
use ikada_pki::token::{SigningKey, UserClaims, issue};
use ikada_shares::{Holder, Pool};
use std::time::Duration;

/// The GlobalSecret with the CA of Envoy's admin listeners: the PEM certificate, then the PEM key.
pub const ENVOY_ADMIN_CA: &str = "envoy-admin-ca";
/// The GlobalSecret with the first administrator's token.
pub const ADMIN_USER_TOKEN: &str = "admin-user-token";
/// That token is valid for ten years.
const ADMIN_TOKEN_LIFE: Duration = Duration::from_secs(24 * 365 * 10 * 3600);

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

/// Issues the first administrator's token.
///
/// # Errors
/// The key cannot sign.
pub fn admin_token(key: &SigningKey, now: Timestamp) -> ikada_pki::Result<String> {
    let claims = UserClaims {
        name: ADMIN.to_owned(),
        groups: vec![ADMIN.to_owned()],
    };
    issue(&claims, key, ADMIN_TOKEN_LIFE, now.system_time())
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
