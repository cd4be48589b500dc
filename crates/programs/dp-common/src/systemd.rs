//! Reports the state of this process to systemd.

use sd_notify::NotifyState;

const LOG_TARGET: &str = "ikada_dp::run";

/// Sends a notification. It does nothing outside a unit with `Type=notify`.
pub fn notify(state: NotifyState<'_>) {
    if let Err(e) = sd_notify::notify(&[state]) {
        tracing::debug!(target: LOG_TARGET, "cannot notify systemd: {e}");
    }
}
