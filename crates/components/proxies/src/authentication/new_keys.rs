//! Moves proxies to the newest signing key, and records which keys each one depends on.
//!
//! A stream is bound to the key of the token with which it was opened. So when a proxy checks in
//! with a token of a newer key, its stream is closed, and the next one proves that the token works.
//! The old key can then be deleted without any effect.

use super::{
    enrollment::{bound_name, renewable_validity},
    zone_proxy_keys::ZoneProxyKey,
};
use crate::{Proxies, Proxy, ProxyId, progress::insight::Subscription};
use ikada_api_types::ca::Awaited;
use ikada_ca::rotation::{DeletedProxies, KeyReceipt, absent};
use ikada_enroll::{
    check_in::{CA_DIR_FEATURE, ENROLLED_FOR, FOLLOWS_CA_FEATURE},
    login::PRINCIPAL,
};
use ikada_model::{Key, Kind, Timestamp, labels, now};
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
/// An enrollment token that lasts this long is taken for that of an autoscaling group.
const GROUP_ENROLLMENT: Duration = Duration::from_secs(7 * 24 * 3600);

/// How a proxy has got its token.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum TokenOrigin {
    Login,
    GroupEnrollment,
    Other,
}

impl TokenOrigin {
    pub fn of(token: Option<&str>) -> TokenOrigin {
        let claims = token.and_then(unverified_claims).unwrap_or_default();
        if claims.get(PRINCIPAL).is_some() {
            TokenOrigin::Login
        } else if claims[ENROLLED_FOR].as_u64() >= Some(GROUP_ENROLLMENT.as_secs()) {
            TokenOrigin::GroupEnrollment
        } else {
            TokenOrigin::Other
        }
    }
}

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

fn expiry((_, end): (i64, i64)) -> Timestamp {
    Timestamp(end.saturating_mul(1_000_000_000))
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
    /// What its insight says about its keys.
    pub(crate) fn key_receipt(&self, subscription: &Subscription) -> KeyReceipt {
        let signed_by = self.grant.signing_key().map(|key| key.name().to_owned());
        let logs_in = self.token_origin == TokenOrigin::Login;
        let renewable_validity = *self.renewable_validity.lock();
        let is_pod = self.grant.pod.is_some();
        let features = &self.metadata().features;

        KeyReceipt {
            signed_by,
            token_id: self.grant.token_id().map(str::to_owned),
            token_expiry: renewable_validity.or(self.token_validity).map(expiry),
            logs_in,
            is_of_group: self.token_origin != TokenOrigin::Other,
            renews: logs_in || renewable_validity.is_some(),
            follows_ca: features.contains(FOLLOWS_CA_FEATURE),
            has_ca_dir: features.contains(CA_DIR_FEATURE),
            server_cas: subscription.server_cas.clone(),
            ends_with_resource: subscription.is_stopping || is_pod,
            never_returns: subscription.leaves || is_pod,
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
        let world = self.store.world();
        let counts = |insight: &Key| match mesh {
            Some(mesh) => *insight.mesh == *mesh,
            // A rotation of the cluster's keys says more about those that have a record.
            None => ProxyId::of(insight).is_none_or(|id| world.get(&absent::key(&id)).is_none()),
        };

        let deleted = self.authentication.new_keys.deleted.lock();
        deleted.with_certificate(counts, now())
    }

    /// Stores the id of an enrollment token, so that a rotation can name it. The token works
    /// without that, as it must while the store accepts no writes.
    pub(super) async fn record_enrollment(&self, scope: &KeyScope, token: &str) {
        let claims = unverified_claims(token).unwrap_or_default();
        let kid = key_id(token).unwrap_or_default();
        let id = claims["jti"].as_str().unwrap_or_default();
        let (mesh, signed_by) = match scope {
            KeyScope::Dataplane { mesh } => (mesh.clone(), Some(scope.secret_name(&kid))),
            _ => {
                let world = self.store.world();
                let key = ZoneProxyKey::find(&world, &kid);
                (String::new(), key.map(|it| it.stored.name().to_owned()))
            }
        };
        let purposes = [
            &claims["Tags"][labels::TAG_SERVICE][0],
            &claims["Workload"],
            &claims["Scope"][0],
        ];
        let purpose = purposes.iter().find_map(|it| it.as_str());

        let name = format!("{id} ({})", purpose.unwrap_or(&mesh));
        let receipt = KeyReceipt {
            signed_by,
            token_id: Some(id.to_owned()),
            token_expiry: renewable_validity(token).map(expiry),
            ..KeyReceipt::default()
        };
        let ops = Vec::from_iter(absent::on_enrollment(name, mesh, receipt));
        if let Err(error) = self.store.propose_ops(ops).await {
            tracing::warn!(id, %error, "no rotation will name this enrollment token");
        }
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
