//! Records the [`JoinState`] that a sidecar reports in its Dataplane.
//!
//! Each stream says the stage too, so a registration has it in the same write. Otherwise a machine
//! that redirects nothing yet would be called with mTLS for a moment.

use crate::{CONFLICT_PAUSE, CONFLICT_RETRIES, Proxies, ProxyId};
use ikada_model::{Labels, ProxyKind, Resource, dataplane::JoinState, labels::JOIN_STAGE};
use ikada_world::{ProposeError, Put};
use std::net::SocketAddr;
use tonic::Status;

pub(super) fn write_stage(stage: &JoinState, labels: &mut Labels) {
    labels.insert(JOIN_STAGE.to_owned(), stage.to_string());
}

impl Proxies {
    /// Stores the stage of a sidecar whose stream came from the same `peer`. Returns a revision
    /// that has it.
    ///
    /// # Errors
    /// The token could not open a stream of this proxy, the proxy has no such stream, or the store
    /// accepts no writes.
    pub async fn record_stage(
        &self,
        id: &ProxyId,
        token: Option<&str>,
        peer: Option<SocketAddr>,
        stage: &JoinState,
    ) -> Result<u64, Status> {
        let principal = self.authenticate(id, token).await?;
        self.authorize(id, &principal, None)?;

        if stage.ports.len() > JoinState::MAX_PORTS {
            return Err(Status::invalid_argument("the stage names too many ports"));
        }

        // A clone of the machine has the same token.
        let proxy = self
            .connected(id)
            .filter(|proxy| peer == proxy.peer.map(|ip| SocketAddr::new(ip, proxy.peer_port)))
            .ok_or_else(|| Status::unavailable("the proxy has no stream on this connection"))?;
        if id.kind != ProxyKind::Dataplane || !proxy.registered {
            return Err(Status::failed_precondition(
                "only a sidecar that registers its own Dataplane has a stage",
            ));
        }

        self.relabel(id, |_, labels| write_stage(stage, labels))
            .await
    }

    /// Edits the labels of a proxy's stored resource. Returns a revision that has them. Nothing is
    /// written if they stay the same.
    pub(crate) async fn relabel(
        &self,
        id: &ProxyId,
        edit: impl Fn(&Resource, &mut Labels),
    ) -> Result<u64, Status> {
        for _ in 0..=CONFLICT_RETRIES {
            let stored = self.store.world().get(&id.key()).cloned();
            let stored =
                stored.ok_or_else(|| Status::unavailable("the proxy is not registered"))?;
            let mut put = Put::replacing(&stored, stored.spec.clone());
            edit(&stored, &mut put.labels);
            if stored.labels == put.labels {
                return Ok(stored.version);
            }

            match self.connect.registrations.put(&self.store, put).await {
                // The next round finds the version of this write.
                Ok(()) => {}
                Err(ProposeError::Rejected(_)) => tokio::time::sleep(CONFLICT_PAUSE).await,
                Err(error) => return Err(Status::unavailable(error.to_string())),
            }
        }
        Err(Status::unavailable(
            "the dataplane is being changed by others, try again",
        ))
    }
}
