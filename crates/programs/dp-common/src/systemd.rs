//! Reports the state of this process to systemd.

use sd_notify::NotifyState;

/// Sends a notification. It does nothing outside a unit with `Type=notify`.
pub fn notify(state: NotifyState<'_>) {
    if let Err(e) = sd_notify::notify(&[state]) {
        tracing::debug!("cannot notify systemd: {e}");
    }
}
