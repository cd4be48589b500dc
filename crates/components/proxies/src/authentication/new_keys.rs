//! Moves proxies to the newest signing key, and records which keys each one depends on.
//!
//! A stream is bound to the key of the token with which it was opened. So when a proxy checks in
//! with a token of a newer key, its stream is closed, and the next one proves that the token works.
//! The old key can then be deleted without any effect.

use super::{enrollment::bound_name, zone_proxy_keys::ZoneProxyKey};
use crate::{Proxies, Proxy, ProxyId};
use ikada_api_types::ca::Awaited;
use ikada_ca::rotation::{DeletedProxies, KeyReceipt};
use ikada_enroll::check_in::FOLLOWS_CA_FEATURE;
use ikada_model::{Key, Kind, now};
use ikada_pki::token::{KeyScope, key_id, unverified_claims};
use ikada_world::{Change, World};
use parking_lot::Mutex;
use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::time::{Instant, sleep_until};
use tonic::Status;

/// A node closes at most one stream in this time, so that a new key causes no storm of reconnects.
const REOPEN_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(crate) struct NewKeys {
    /// The version of the latest signing key that has replaced another, or 0.
    version: AtomicU64,
    last_reopening: Mutex<Option<Instant>>,
    deleted: Mutex<DeletedProxies>,
}

/// The keys of dataplane tokens in the mesh of a Secret.
fn scope_of(secret: &Key) -> KeyScope {
    KeyScope::Dataplane {
        mesh: secret.mesh.to_string(),
    }
}

impl NewKeys {
    pub(crate) fn read_version(&self, world: &World) {
        let of_dataplanes = world
            .list(Kind::Secret)
            .filter(|secret| scope_of(&secret.key).serial_of(secret.name()) > Some(1))
            .map(|secret| secret.version);
        let of_zone_proxies = ZoneProxyKey::all(world)
            .into_iter()
            .filter(|key| key.serial > 1)
            .map(|key| key.stored.version);

        let latest = of_dataplanes.chain(of_zone_proxies).max();
        self.version.store(latest.unwrap_or(0), Relaxed);
    }

    pub(crate) fn follow(&self, change: &Change) {
        self.deleted.lock().follow(change);
    }

    fn next_reopening(&self) -> Instant {
        let now = Instant::now();
        let mut last = self.last_reopening.lock();
        let next = last.map_or(now, |last| now.max(last + REOPEN_INTERVAL));
        *last = Some(next);
        next
    }
}

impl Proxy {
    /// What its insight says about its keys. The caller has the lock of its state.
    pub(crate) fn key_receipt(&self, server_cas: Option<&str>, is_stopping: bool) -> KeyReceipt {
        let signed_by = self.grant.signing_key().map(|key| key.name().to_owned());
        // Only the token of a login has a stored key and no validity.
        let logs_in = signed_by.is_some() && self.token_validity.is_none();
        KeyReceipt {
            signed_by,
            renews: logs_in || self.renewable_validity.lock().is_some(),
            follows_ca: self.metadata().features.contains(FOLLOWS_CA_FEATURE),
            server_cas: server_cas.map(str::to_owned),
            ends_with_resource: is_stopping || self.grant.pod.is_some(),
        }
    }
}

impl Proxies {
    /// Changes when proxies are to get tokens of a new key. It is 0 if no key was ever replaced.
    pub fn signing_keys_version(&self) -> u64 {
        self.authentication.new_keys.version.load(Relaxed)
    }

    /// The proxies of one mesh, or of all, whose Dataplane was deleted although they may still run.
    pub fn deleted_with_certificate(&self, mesh: Option<&str>) -> Awaited {
        let deleted = self.authentication.new_keys.deleted.lock();
        deleted.with_certificate(mesh, now())
    }

    /// Whether this control plane would now sign a token with a newer stored key.
    pub fn has_old_key(&self, token: &str) -> bool {
        let world = self.store.world();
        let scope = unverified_claims(token).and_then(|claims| KeyScope::of_claims(&claims));
        let Some((scope, kid)) = scope.zip(key_id(token)) else {
            return false;
        };

        let is_stored = match &scope {
            KeyScope::Dataplane { mesh } => world
                .find(Kind::Secret, mesh, &scope.secret_name(&kid))
                .is_some(),
            KeyScope::Zone => ZoneProxyKey::find(&world, &kid).is_some(),
            KeyScope::User => false,
        };
        is_stored
            && self.signing_keys_version() > 0
            && (self.signing_key(&world, &scope)).is_ok_and(|newest| newest.kid() != kid)
    }

    /// Takes note of the keys with which a proxy checks in. `named` is the proxy, unless its token
    /// names it. `server_cas` is the id of those that it has saved.
    ///
    /// Returns false if the proxy has no stream on this node yet, and has to check in again.
    pub async fn note_keys(
        &self,
        named: Option<&ProxyId>,
        token: Option<&str>,
        server_cas: Option<String>,
        peer: Option<SocketAddr>,
    ) -> bool {
        let proxy = match named {
            Some(id) => self.connected(id),
            None if self.signing_keys_version() == 0 => None,
            None => token.and_then(|token| self.bound_proxy(token)),
        };
        // A rejected clone has the same name, and maybe the same token.
        let source = peer.map(|peer| peer.ip().to_canonical());
        let Some(proxy) = proxy.filter(|it| it.peer == source && !it.handle.is_ended()) else {
            return false;
        };
        let Ok(principal) = self.authenticate(&proxy.id, token).await else {
            return false;
        };
        if self.authorize(&proxy.id, &principal, None).is_err() {
            return false;
        }

        if named.is_some() {
            let mut state = proxy.state.lock();
            let is_news = state.subscription.server_cas != server_cas;
            state.subscription.server_cas = server_cas;
            drop(state);
            if is_news {
                self.insight_changed(&proxy);
            }
        }

        let keys = [&principal.grant, &proxy.grant].map(|it| it.signing_key().map(|key| &key.key));
        if matches!(keys, [Some(new), Some(old)] if new != old) {
            self.reopen(proxy);
        }
        true
    }

    fn bound_proxy(&self, token: &str) -> Option<Arc<Proxy>> {
        let scope = KeyScope::of_claims(&unverified_claims(token)?)?;
        self.connected_as(&scope, &bound_name(token)?).pop()
    }

    fn reopen(&self, proxy: Arc<Proxy>) {
        let turn = self.authentication.new_keys.next_reopening();
        tokio::spawn(async move {
            sleep_until(turn).await;
            tracing::debug!(proxy = %proxy.id, "closing the stream of a token with an old key");
            let reason = "the proxy has a token of a new key: connect again with it";
            proxy.handle.end(Status::unavailable(reason));
        });
    }
}
