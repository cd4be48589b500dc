//! Resolves a conflict between two proxies with one name, on whichever nodes they are. The one that
//! was started last keeps it: a new proxy's stream ends any other, and a proxy that only reconnects
//! is rejected while the other is connected. Otherwise the two would close each other's streams and
//! overwrite the stored Dataplane for ever. The log and the insight name both.
//!
//! The insight says who has the name: the proxy of its newest subscription. A registration that
//! replaces a Dataplane adds its subscription in the same command, so no node sees the new
//! Dataplane with the old holder. Across nodes, two proxies differ if their `networking` does. The
//! address that they call from proves nothing there, because one proxy can reach each node from
//! another.

use crate::{
    Proxies, Proxy, ProxyId, connect::metadata::DATAPLANE, progress::insight::Subscription,
    subscriptions,
};
use ikada_enroll::check_in::original_name;
use ikada_model::{Json, Labels, Resource, Timestamp, now};
use ikada_world::{Expect, Op, Put, World};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::{
    net::{IpAddr, SocketAddr},
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::time::Instant;
use tonic::Status;

/// Envoy reconnects within 30 seconds. A proxy that was not seen for this long has stopped or has
/// another name.
const EXPIRY: Duration = Duration::from_secs(90);
/// A conflict that goes on is written again after this long.
const REFRESH: Duration = Duration::from_secs(45);
/// A larger Dataplane might not fit into one entry together with its insight.
const MAX_WITH_INSIGHT: usize = 256 << 10;
/// The field of the insight.
pub(crate) const FIELD: &str = "nameConflict";

/// Another proxy connects with the name of this one.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct NameConflict {
    address: String,
    other_address: String,
    last_seen: String,
    /// When this node has last heard of it.
    #[serde(skip, default = "Instant::now")]
    noticed: Instant,
}

impl NameConflict {
    fn new(address: String, other_address: String) -> NameConflict {
        NameConflict {
            address,
            other_address,
            last_seen: now().to_string(),
            noticed: Instant::now(),
        }
    }

    fn of(insight: &Resource) -> Option<NameConflict> {
        insight
            .spec
            .text()
            .contains(FIELD)
            .then(|| NameConflict::deserialize(&insight.spec.parsed()[FIELD]).ok())?
    }

    fn time(&self) -> Timestamp {
        Timestamp::parse(&self.last_seen).unwrap_or_default()
    }

    fn is_recent(&self) -> bool {
        u128::from(now().0.abs_diff(self.time().0)) < REFRESH.as_nanos()
    }

    /// The text for the log and the insight.
    pub fn text(&self, id: &ProxyId) -> String {
        format!(
            "two proxies are called {id}: the one at {}, which was started last, keeps the name; \
             the one at {} is turned away until its Dataplane has a name of its own",
            self.address, self.other_address
        )
    }
}

fn networking(sent: &str) -> Value {
    serde_json::from_str::<Value>(sent)
        .ok()
        .and_then(|mut sent| sent.get_mut("networking").map(Value::take))
        .unwrap_or_default()
}

/// Describes the address in a proxy's Dataplane, and the one that it connects from.
fn describe(networking: &Value, peer: Option<IpAddr>) -> String {
    let address = networking["address"]
        .as_str()
        .unwrap_or("an unknown address");
    match peer {
        Some(peer) if peer.to_string() != address => format!("{address} (calling from {peer})"),
        _ => address.to_owned(),
    }
}

/// The `networking` that the proxy of the newest subscription has sent. `None` if it has sent no
/// Dataplane.
fn holder_networking(insight: &Resource) -> Option<Value> {
    Some(networking(
        insight.spec.parsed()["metadata"][DATAPLANE].as_str()?,
    ))
}

fn newest_connect_time(insight: &Resource) -> Option<Timestamp> {
    Timestamp::parse(subscriptions(insight).last()?.connect_time.as_deref()?).ok()
}

/// The instance of the newest subscription, if that is open.
fn serving_instance(insight: &Resource) -> Option<&str> {
    subscriptions(insight)
        .last()
        .filter(|s| s.connect_time.is_some() && s.disconnect_time.is_none())
        .map(|s| &*s.control_plane_instance_id)
}

/// The write that makes a new stream the holder of its name. `None` if the registration `put`
/// replaces no other Dataplane.
pub(crate) fn claim(
    world: &World,
    id: &ProxyId,
    put: &Put,
    sent: &str,
    subscription: &mut Subscription,
) -> Option<Op> {
    world
        .get(&id.key())
        .filter(|stored| stored.spec != put.spec && sent.len() <= MAX_WITH_INSIGHT)?;
    let stored = world.get(&id.insight());
    let mut spec = stored.map_or_else(|| json!({}), |stored| stored.spec.parsed());
    subscription.succeed(
        &mut spec,
        stored.and_then(|stored| newest_connect_time(stored)),
    );
    spec.as_object_mut()?.remove(FIELD);
    if !spec["metadata"].is_object() {
        spec["metadata"] = json!({});
    }
    spec["metadata"][DATAPLANE] = sent.into();
    let expect = stored.map_or(Expect::Absent, |stored| Expect::Version(stored.version));
    Some(Op::Put(Put {
        owner: Some(id.key()),
        expect,
        ..Put::new(id.insight(), Labels::new(), Json::from_value(&spec))
    }))
}

impl Proxies {
    /// Rejects a proxy that reconnects with this Dataplane if another proxy has its name.
    pub(crate) fn check_name(
        self: &Arc<Self>,
        id: &ProxyId,
        sent: &str,
        peer: Option<SocketAddr>,
    ) -> Result<(), Status> {
        let peer = peer.map(|p| p.ip().to_canonical());
        let world = self.store.world();
        let conflict = match self
            .connected(id)
            .filter(|p| !p.handle.is_ended() && !self.end_if_replaced(&world, p))
        {
            Some(other) => {
                let (holder, is_known) = {
                    let state = other.state.lock();
                    let theirs = state.node_metadata.dataplane().unwrap_or_default();
                    if theirs == sent && (peer.is_none() || other.peer == peer) {
                        return Ok(());
                    }
                    (
                        describe(&networking(theirs), other.peer),
                        state
                            .name_conflict
                            .as_ref()
                            .is_some_and(NameConflict::is_recent),
                    )
                };
                let conflict = NameConflict::new(holder, describe(&networking(sent), peer));
                if !is_known {
                    self.report_conflict(&other, conflict.clone());
                }
                conflict
            }
            None => {
                let is_elsewhere = |insight: &&Arc<Resource>| {
                    serving_instance(insight)
                        .is_some_and(|instance| instance != self.options.instance_id)
                };
                let Some(insight) = world.get(&id.insight()).filter(is_elsewhere) else {
                    return Ok(());
                };
                let own = networking(sent);
                let Some(theirs) = holder_networking(insight).filter(|theirs| *theirs != own)
                else {
                    return Ok(());
                };
                let conflict = NameConflict::new(describe(&theirs, None), describe(&own, peer));
                self.report_elsewhere(id, insight, &conflict);
                conflict
            }
        };
        Err(Status::already_exists(conflict.text(id)))
    }

    /// Ends the stream of a proxy whose name another one has taken since it connected. Returns
    /// whether it did.
    pub(crate) fn end_if_replaced(&self, world: &World, proxy: &Proxy) -> bool {
        let Some(insight) = world.get(&proxy.id.insight()) else {
            return false;
        };
        let own = {
            let state = proxy.state.lock();
            let has_successor = newest_connect_time(insight)
                .is_some_and(|newest| newest > state.subscription.connected());
            let Some(sent) = state.node_metadata.dataplane().filter(|_| has_successor) else {
                return false;
            };
            networking(sent)
        };
        let Some(theirs) = holder_networking(insight).filter(|theirs| *theirs != own) else {
            return false;
        };
        proxy.handle.end(Status::aborted(format!(
            "a proxy at {} has started with the name of this one",
            describe(&theirs, None)
        )));
        true
    }

    /// Reacts to what other nodes have written into the insight of a connected proxy.
    pub(crate) fn follow_name(self: &Arc<Self>, proxy: &Arc<Proxy>, insight: &Resource) {
        if self.end_if_replaced(&self.store.world(), proxy) {
            return;
        }
        let is_news = |stored: &NameConflict| {
            proxy
                .state
                .lock()
                .name_conflict
                .as_ref()
                .is_none_or(|known| known.time() < stored.time())
        };
        if let Some(conflict) = NameConflict::of(insight).filter(is_news) {
            self.report_conflict(proxy, conflict);
        }
    }

    /// Tells the node of the name's holder, which keeps the insight from then on.
    fn report_elsewhere(&self, id: &ProxyId, insight: &Resource, conflict: &NameConflict) {
        if NameConflict::of(insight).is_some_and(|known| known.is_recent()) {
            return;
        }
        let mut spec = insight.spec.parsed();
        spec[FIELD] = json!(conflict);
        let put = Put {
            owner: Some(id.key()),
            expect: Expect::Version(insight.version),
            ..Put::new(id.insight(), Labels::new(), Json::from(spec))
        };
        let store = self.store.clone();
        // If this fails, the proxy's next attempt writes it.
        tokio::spawn(async move { store.propose_ops(vec![Op::Put(put)]).await.ok() });
    }

    /// Puts a conflict into the insight, until the other proxy has not been seen for a while. It is
    /// logged once.
    fn report_conflict(self: &Arc<Self>, proxy: &Arc<Proxy>, conflict: NameConflict) {
        let text = conflict.text(&proxy.id);
        let before = proxy.state.lock().name_conflict.replace(conflict);
        self.insight_changed(proxy);
        if before
            .as_ref()
            .is_none_or(|before| before.text(&proxy.id) != text)
        {
            tracing::warn!("{text}");
        }
        if before.is_none() {
            tokio::spawn(clear_when_expired(Arc::downgrade(self), proxy.me.clone()));
        }
    }

    /// The address of the proxy that is connected under this name, to a process that `is_alive`. A
    /// copy of an enrolled machine asks this before it takes the name.
    ///
    /// # Errors
    /// The token is not that of this proxy, or of one of its clones.
    pub async fn holder(
        &self,
        id: &ProxyId,
        token: &str,
        is_alive: impl Fn(&str) -> bool,
    ) -> Result<Option<String>, Status> {
        self.authenticate(id, Some(token)).await?;
        if crate::authentication::bound_name(token)
            .is_none_or(|bound| original_name(&bound) != original_name(&id.name))
        {
            return Err(Status::permission_denied(
                "the token is not valid for a proxy of this name",
            ));
        }
        let world = self.store.world();
        let is_online = world
            .get(&id.insight())
            .and_then(|insight| serving_instance(insight))
            .is_some_and(is_alive)
            || self.connected(id).is_some();
        let stored = world.get(&id.key()).filter(|_| is_online);
        Ok(stored.and_then(|stored| {
            Some(
                stored
                    .spec
                    .parsed()
                    .pointer("/networking/address")?
                    .as_str()?
                    .to_owned(),
            )
        }))
    }
}

async fn clear_when_expired(proxies: Weak<Proxies>, proxy: Weak<Proxy>) {
    loop {
        tokio::time::sleep(EXPIRY).await;
        let (Some(proxies), Some(proxy)) = (proxies.upgrade(), proxy.upgrade()) else {
            return;
        };
        let mut state = proxy.state.lock();
        if state
            .name_conflict
            .as_ref()
            .is_none_or(|n| n.noticed.elapsed() >= EXPIRY)
        {
            state.name_conflict = None;
            state.insight_dirty = true;
            proxies.progress.insight_wake.notify_one();
            return;
        }
    }
}
