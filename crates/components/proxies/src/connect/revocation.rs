//! Ends the open streams of proxies whose token is revoked, whose signing key is gone, or whose
//! Dataplane got a role that the token does not allow. Such a proxy keeps its configuration, and
//! gets no update and no new certificate.

use crate::{
    Proxies, Proxy, ProxyId,
    authentication::{Grant, is_zone_proxy_key},
};
use ikada_model::Kind;
use ikada_world::ChangeSet;
use std::sync::Arc;
use tokio::sync::broadcast::error::RecvError;
use tokio_util::sync::CancellationToken;
use tonic::Status;

impl Proxies {
    /// Checks the open streams after every change that can withdraw a grant, until `stop`.
    pub async fn run_revocations(self: Arc<Self>, stop: CancellationToken) {
        let mut bus = self.store.subscribe();
        self.enforce_all_grants();
        while let Some(changes) = stop.run_until_cancelled(bus.recv()).await {
            match changes {
                Ok(changes) => self.enforce_after(&changes),
                Err(RecvError::Lagged(_)) => self.enforce_all_grants(),
                Err(RecvError::Closed) => return,
            }
        }
    }

    fn enforce_after(&self, changes: &ChangeSet) {
        let keys = || changes.policy.iter().filter_map(|change| change.key());
        let decides_roles = |key: &ikada_model::Key| {
            key.kind == Kind::MeshIdentity && self.store.world().is_v3(&key.mesh)
        };
        if keys().any(|key| {
            matches!(key.kind, Kind::Secret | Kind::GlobalSecret) && key.name.contains("-token-")
                || is_zone_proxy_key(key)
                || decides_roles(key)
        }) {
            return self.enforce_all_grants();
        }
        let changed = keys()
            .filter(|key| {
                matches!(
                    key.kind,
                    Kind::Dataplane | Kind::ZoneIngress | Kind::ZoneEgress
                )
            })
            .filter_map(ProxyId::of);
        changed
            .filter_map(|id| self.connected(&id))
            .for_each(|proxy| self.enforce_grant(&proxy));
    }

    /// The connected proxies whose tokens expire, each with the start and the end of its token's
    /// life in seconds since 1970.
    pub fn token_validities(&self) -> Vec<(ikada_model::Key, (i64, i64))> {
        self.all()
            .iter()
            .filter_map(|proxy| {
                let validity = proxy.token_validity.or(*proxy.renewable_validity.lock());
                Some((proxy.id.key(), validity?))
            })
            .collect()
    }

    /// The connected proxies that have a certificate, each with the start and the end of its life
    /// in seconds since 1970.
    pub fn certificate_validities(&self) -> Vec<(ikada_model::Key, (i64, i64))> {
        self.all()
            .iter()
            .filter_map(|proxy| Some((proxy.id.key(), proxy.certificates.validity()?)))
            .collect()
    }

    pub(crate) fn enforce_all_grants(&self) {
        let new_keys = &self.authentication.new_keys;
        new_keys.read_version(&self.store.world());

        self.all()
            .iter()
            .for_each(|proxy| self.enforce_grant(proxy));
        self.health
            .end_streams_where(|id, grant| self.check_grant(id, grant).err());
    }

    pub(crate) fn enforce_grant(&self, proxy: &Proxy) {
        if !proxy.handle.is_ended()
            && let Err(status) = self.check_grant(&proxy.id, &proxy.grant)
        {
            tracing::warn!(
                proxy = %proxy.id,
                reason = status.message(),
                "xDS stream closed because the proxy's token is no longer accepted"
            );
            proxy.handle.end(status);
        }
    }

    /// Whether a grant still holds in the current world.
    pub(crate) fn check_grant(&self, id: &ProxyId, grant: &Grant) -> Result<(), Status> {
        Ok(self
            .authentication
            .check_grant(&self.store.world(), id, grant)?)
    }
}
