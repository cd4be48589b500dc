//! The proxies of Pods, which present the token of their service account.
//!
//! Such a token names one Pod, and counts only for the resource that was derived from the Pod with
//! that uid. No other token counts for that resource.

use super::{AuthError, Authentication};
use crate::Proxies;
use async_trait::async_trait;
use ikada_model::ProxyId;
use ikada_pki::token::unverified_claims;
use ikada_world::World;
use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::sync::broadcast::error::RecvError;

/// How long a request waits for the resource of its Pod. A proxy gives up a bootstrap request after
/// 10 s.
const LONGEST_WAIT: Duration = Duration::from_secs(8);
/// How often a stream looks for its resource in an incomplete store.
const LISTING_POLL: Duration = Duration::from_millis(500);
/// The most requests that wait at a time. Further ones fail at once, and their proxies try again.
pub(super) const MAX_WAITING: usize = 1024;

/// The Pod that a token was issued to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pod {
    /// The name of its proxy: `NAME.NAMESPACE`.
    pub name: String,
    pub uid: String,
}

/// Verifies the tokens of service accounts. It is called twice for each stream, so it should cache
/// its answers.
#[async_trait]
pub trait PodAuthenticator: Send + Sync {
    async fn verify(&self, token: &str) -> Result<Pod, AuthError>;
}

/// Whether a token claims to be that of a service account.
pub(crate) fn is_of_service_account(token: &str) -> bool {
    unverified_claims(token).is_some_and(|claims| {
        claims["sub"]
            .as_str()
            .is_some_and(|subject| subject.starts_with("system:serviceaccount:"))
    })
}

impl Authentication {
    /// Verifies the credential if it is the token of a service account, and this zone has a
    /// cluster.
    pub(super) async fn pod(&self, credential: &str) -> Result<Option<Pod>, AuthError> {
        match self
            .pods
            .get()
            .filter(|_| is_of_service_account(credential))
        {
            Some(pods) => self.limited(pods.verify(credential)).await.map(Some),
            None => Ok(None),
        }
    }

    /// Checks that the stored resource is that of the Pod with this uid, or with `None` that it is
    /// no Pod's.
    pub(super) fn check_pod(
        &self,
        world: &World,
        id: &ProxyId,
        uid: Option<&str>,
    ) -> Result<(), AuthError> {
        match world.get(&id.key()) {
            Some(stored) if self.pods.get().is_some() && stored.kubernetes_uid() != uid => {
                Err(if uid.is_some() {
                    AuthError::OtherPod(id.clone())
                } else {
                    AuthError::PodTokenRequired(id.clone())
                })
            }
            _ => Ok(()),
        }
    }
}

impl Proxies {
    /// Accepts the tokens of service accounts from now on. Only the first call has an effect.
    pub fn authenticate_pods(&self, authenticator: Arc<dyn PodAuthenticator>) {
        self.authentication.pods.set(authenticator).ok();
    }

    /// Waits while an incomplete store lacks the resource of an authenticated Pod. Each stream that
    /// is closed instead doubles Envoy's backoff, up to 30 s.
    pub(crate) async fn await_listing_of_pod(&self, id: &ProxyId) {
        let Ok(_permit) = self.authentication.waiting.try_acquire() else {
            return;
        };
        let key = id.key();
        let may_appear = || {
            let world = self.store.world();
            world.get(&key).is_none() && !self.is_store_complete(&world)
        };

        while may_appear() && !self.stopping.load(Ordering::Relaxed) {
            tokio::time::sleep(LISTING_POLL).await;
        }
    }

    /// Waits a short time for a proxy's resource, because a sidecar can start before the kubelet
    /// has reported the address of its Pod. With a `uid`, the resource of an earlier Pod with the
    /// same name does not count. Returns whether the resource is there.
    pub async fn await_pod(&self, id: &ProxyId, uid: Option<&str>) -> bool {
        let key = id.key();
        let is_there = || {
            self.store
                .world()
                .get(&key)
                .is_some_and(|stored| uid.is_none() || stored.kubernetes_uid() == uid)
        };
        let may_be_pod = self.authentication.pods.get().is_some() && id.name.contains('.');
        if let Some(_permit) = self
            .authentication
            .waiting
            .try_acquire()
            .ok()
            .filter(|_| may_be_pod)
        {
            let mut changes = self.store.subscribe();
            let arrival = async {
                while !is_there() && !matches!(changes.recv().await, Err(RecvError::Closed)) {}
            };
            tokio::time::timeout(LONGEST_WAIT, arrival).await.ok();
        }
        is_there()
    }
}
