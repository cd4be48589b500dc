//! Blocking work that ends when its client has gone.

use crate::base::error::{ApiError, title};
use ikada_policy::deadline::Waiter;

/// Runs `work` on the blocking pool. Dropping the future [interrupts](ikada_policy::deadline) it.
///
/// # Errors
/// The work has panicked.
pub async fn while_awaited<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ApiError> {
    let waiter = Waiter::default();
    let awaited = waiter.awaited_work();

    ikada_shares::spawn_blocking(move || awaited.run(work))
        .await
        .map_err(|e| ApiError::internal(title::GET, e))?
        .ok_or_else(|| ApiError::internal(title::GET, "the work was interrupted"))
}
