//! The CA of the cluster and the certificate of this node. Every node has the CA in its own copy of
//! the state, so each issues its own certificate; nobody has to be asked, also when all
//! certificates have expired while the cluster was off.

use crate::{
    StartError,
    ca_rotation::{TrustedCas, hash_of},
    context::NodeContext,
    identity::Credentials,
    identity::NodeName,
    records,
};
use ikada_ca::node_ca::{NodeCa, NodeCaRole};
use ikada_pki::{
    Ca, CertInfo, CertificateRequest, RENEWAL_CHECK_INTERVAL, Renewal, certificate_request,
};
use ikada_raft::Role;
use ikada_world::{ProposeError, Replicator};
use std::{sync::Arc, time::Duration};
use tokio_util::sync::CancellationToken;

/// Attempts to make the CA when a node starts.
const CA_ATTEMPTS: usize = 5;
/// The bounds of the interval at which a node checks whether to renew its certificate.
const CHECK_INTERVAL: (Duration, Duration) = (Duration::from_millis(200), RENEWAL_CHECK_INTERVAL);

fn identity(e: impl std::fmt::Display) -> StartError {
    StartError::Identity(e.to_string())
}

impl NodeContext {
    fn stored_ca(&self) -> Option<NodeCa> {
        NodeCa::read(&self.store.world(), NodeCaRole::Peers)
    }

    /// The hash of the CA with which the cluster's data began. It outlasts a rotation.
    pub(crate) fn first_ca_hash(&self) -> Option<[u8; 32]> {
        let first = self.stored_ca().map(|ca| ca.first.unwrap_or(ca.cert));
        first.as_deref().and_then(hash_of).or(self.tls.ca_hash())
    }

    /// Makes the CA if this node leads and there is none.
    async fn ensure_ca(&self) -> Result<Option<NodeCa>, StartError> {
        for _ in 0..CA_ATTEMPTS {
            if let Some(stored) = self.stored_ca() {
                return Ok(Some(stored));
            }
            if self.store.status().role != Role::Leader {
                return Ok(None);
            }
            let pair = ikada_pki::cluster_ca(&self.cluster().to_string(), self.system_now())
                .map_err(identity)?;
            match self.propose(vec![records::put_ca(&pair)]).await {
                Ok(_) => tracing::info!("created the cluster CA"),
                // Another node was faster; its CA is in the world.
                Err(ProposeError::Rejected(_)) => {}
                Err(e) => tracing::warn!("cannot store the CA of the cluster: {e}"),
            }
        }
        Ok(self.stored_ca())
    }

    /// Issues this node a certificate from the CA in its own world, stores it and uses it.
    fn issue(&self, stored: &NodeCa) -> Result<(), StartError> {
        let ca = Ca::from_pair(&stored.issuer()).map_err(identity)?;
        let key = ikada_pki::generate_key().map_err(identity)?;
        let request = certificate_request(&key)
            .and_then(|der| CertificateRequest::parse(&der))
            .map_err(identity)?;
        let certificate = ca
            .node_certificate(
                &request,
                &self.identity().to_string(),
                self.certificate_life,
                self.system_now(),
            )
            .map_err(identity)?;
        let cas = format!("{}{}", stored.cert, stored.idle().unwrap_or_default());
        let credentials = Credentials::new(&certificate, &cas, &key)
            .map_err(|e| StartError::Identity(e.to_string()))?;
        self.tls
            .set(&credentials)
            .map_err(|e| StartError::Identity(e.to_string()))?;
        // In use already: a full disk must not cut a node off.
        self.dir.store(&credentials)
    }

    /// A node with a doubtful clock keeps its certificate, unless that may be what cuts it off. It
    /// needs its peers to learn that its clock is right.
    fn should_renew(&self, own: &CertInfo) -> bool {
        let now = self.system_now();
        if !Renewal::of_internal(own, self.certificate_life).is_due(now) {
            return false;
        }
        let fitness = self.store.fitness();
        let is_valid = (own.not_before..own.not_after).contains(&now);
        fitness.doubtful_clock.is_none() || (!is_valid && fitness.stale.is_some())
    }

    /// Gives this node a good certificate if it has none and can.
    pub(crate) async fn ensure_certificate(&self) -> Result<(), StartError> {
        let _turn = self.issuing.lock().await;
        let stored = self.ensure_ca().await?;
        let usable = |name: Option<NodeName>| name == Some(self.identity());
        let good = usable(self.tls.name())
            && self
                .tls
                .validity()
                .is_some_and(|own| !self.should_renew(&own));
        let own_cas = self.tls.cas().filter(|_| usable(self.tls.name()));
        let is_world_behind = |stored: &NodeCa| own_cas.is_some_and(|own| own.is_ahead_of(stored));

        match stored.filter(|stored| !is_world_behind(stored)) {
            Some(stored) if good && own_cas == TrustedCas::of_record(&stored) => Ok(()),
            Some(stored) => self.issue(&stored),
            None if good => Ok(()),
            None if usable(self.tls.name()) => {
                tracing::warn!(
                    "the certificate of this node has expired or is about to, and the cluster CA \
                     has not been replicated to it yet"
                );
                Ok(())
            }
            None => Err(StartError::Identity(
                "this node has no certificate, and its copy of the state has no CA to issue one: \
                 empty its data directory and join again with a token"
                    .to_owned(),
            )),
        }
    }

    /// Returns whether this node uses the stored CAs, and has them on its disk.
    pub(crate) async fn adopt_stored_ca(&self) -> Result<bool, StartError> {
        self.ensure_certificate().await?;

        let _turn = self.issuing.lock().await;
        let Some(stored) = self.stored_ca() else {
            return Ok(false);
        };
        let wanted = TrustedCas::of_record(&stored);
        if self.tls.cas() != wanted {
            return Ok(false);
        }
        // An earlier write may have failed.
        let saved = self.dir.credentials()?;
        if saved.as_ref().map(TrustedCas::of_credentials) != wanted {
            self.issue(&stored)?;
        }
        Ok(true)
    }

    /// Renews the certificate when it is due, and makes the CA when a cluster that has none gets
    /// its first leader.
    pub(crate) async fn run_certificates(self: Arc<Self>, stop: CancellationToken) {
        let every = (self.certificate_life / 20).clamp(CHECK_INTERVAL.0, CHECK_INTERVAL.1);
        let mut leads = self.store.leadership();
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(every) => {}
                changed = leads.changed() => if changed.is_err() { return },
            }
            let before = self.tls.validity().map(|v| v.not_after);
            match self.ensure_certificate().await {
                Ok(()) if self.tls.validity().map(|v| v.not_after) != before => {
                    tracing::info!("the certificate of this node was renewed")
                }
                Ok(()) => {}
                Err(e) => tracing::warn!("cannot renew the certificate of this node: {e}"),
            }
        }
    }
}
