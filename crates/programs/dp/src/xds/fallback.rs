//! Tells the relay when a node has left a new Envoy waiting for too long.

use super::RelayDriver;
use ikada_relay::{FallbackSource, RelayEvent, SidecarRelay};
use std::{sync::Arc, time::Duration};
use tokio::time::timeout;

const LOG_TARGET: &str = "ikada_dp::first_use::last_good";

/// A node that has sent the bootstrap configuration has this long to begin with xDS. One without a
/// quorum cannot register the proxy, and never does.
const XDS_TIMEOUT: Duration = Duration::from_secs(8);

impl RelayDriver {
    /// Offers the relay an earlier configuration if the control plane leaves Envoy waiting.
    pub async fn fall_back_in_outage(self: Arc<Self>, source: FallbackSource) {
        let is_waiting = || self.is(SidecarRelay::needs_fallback);
        let is_over = || !self.is(SidecarRelay::may_fall_back);
        while !is_over() {
            self.until(|| is_waiting() || is_over()).await;
            let _ = timeout(XDS_TIMEOUT, self.until(is_over)).await;
            if is_waiting() {
                tracing::warn!(
                    target: LOG_TARGET,
                    "the control plane has sent no configuration for {XDS_TIMEOUT:?}"
                );
                return self.handle(RelayEvent::FallbackDue(source));
            }
        }
    }
}
