//! What the reports that proxies upload have in common: who may send one, and whose clock counts.

use crate::{Proxies, Proxy, ProxyId, authentication::Grant};
use ikada_model::Timestamp;
use std::{net::SocketAddr, sync::Arc};
use tonic::Status;

/// A smaller difference between the clocks may be the request's own delay.
const TOLERATED_OFFSET_NANOS: i64 = 2_000_000_000;

impl Proxies {
    /// Returns the proxy that a report is about, and what the report's token grants.
    ///
    /// # Errors
    /// The token could not open a stream of this proxy, or its stream does not come from `peer`.
    pub(super) async fn reporting_proxy(
        &self,
        id: &ProxyId,
        token: Option<&str>,
        peer: Option<SocketAddr>,
    ) -> Result<(Arc<Proxy>, Grant), Status> {
        let principal = self.authenticate(id, token).await?;
        self.authorize(id, &principal, None)?;

        // A clone of the machine has the same token.
        let proxy = self
            .connected(id)
            .filter(|proxy| peer == proxy.peer.map(|ip| SocketAddr::new(ip, proxy.peer_port)))
            .ok_or_else(|| Status::unavailable("the proxy has no stream on this connection"))?;
        Ok((proxy, principal.grant))
    }
}

/// Moves times from a proxy's clock, which showed `sent`, to this node's.
pub(super) fn correct_times<'a>(
    times: impl Iterator<Item = &'a mut Timestamp>,
    sent: Timestamp,
    now: Timestamp,
) {
    let offset = now.0.saturating_sub(sent.0);
    let is_tolerated = offset.saturating_abs() <= TOLERATED_OFFSET_NANOS;
    let offset = if is_tolerated { 0 } else { offset };
    let latest = now.0.saturating_add(TOLERATED_OFFSET_NANOS);

    for time in times {
        time.0 = time.0.saturating_add(offset).min(latest).max(1);
    }
}
