//! Resolves a conflict between two proxies with one name. The one that was started last keeps it: a new proxy's stream replaces any other, and a
//! proxy that only reconnects is rejected while the other is connected. Otherwise the two would close each other's streams and overwrite the stored
//! Dataplane for ever. The log and the insight name both.

use crate::{Proxies, Proxy, ProxyId, subscriptions};

use ikada_world::World;
use serde_json::Value;
use std::{
    net::{IpAddr, SocketAddr},
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::time::Instant;
use tonic::Status;

/// Envoy reconnects within 30 seconds. A proxy that was not seen for this long has stopped or has another name.
const EXPIRY: Duration = Duration::from_secs(90);

/// Another proxy connects with the name of this one.
pub(crate) struct NameConflict {
    /// The text for the log and the insight.
    pub text: String,
    seen: Instant,
}

/// Describes the address in a proxy's Dataplane, and the one that it connects from.
fn describe(sent: &str, peer: Option<IpAddr>) -> String {
    let address = serde_json::from_str::<Value>(sent).ok().and_then(|v| v.pointer("/networking/address")?.as_str().map(str::to_owned));
    let address = address.unwrap_or_else(|| "an unknown address".to_owned());
    match peer {
        Some(peer) if peer.to_string() != address => format!("{address} (calling from {peer})"),
        _ => address,
    }
}

fn text(id: &ProxyId, has_it: &str, wants_it: &str) -> String {
    format!(
        "two proxies are called {id}: the one at {has_it}, which was started last, keeps the name; the one at {wants_it} is turned away until its \
         Dataplane has a name of its own"
    )
}

impl Proxies {
    /// Rejects a proxy that reconnects with this Dataplane if another proxy has its name.
    pub(crate) fn check_name(self: &Arc<Self>, id: &ProxyId, sent: &str, peer: Option<SocketAddr>) -> Result<(), Status> {
        let peer = peer.map(|p| p.ip().to_canonical());
        let text = match self.connected(id).filter(|p| !p.handle.is_ended()) {
            Some(other) => {
                let other_address = {
                    let state = other.state.lock();
                    let theirs = state.node_metadata.dataplane().unwrap_or_default();
                    if theirs == sent && (peer.is_none() || other.peer == peer) {
                        return Ok(());
                    }
                    describe(theirs, other.peer)
                };
                let text = text(id, &other_address, &describe(sent, peer));
                self.report_conflict(&other, &text);
                text
            }
            None => {
                let Some(there) = self.elsewhere(&self.store.world(), id, sent) else { return Ok(()) };
                let text = text(id, &there, &describe(sent, peer));
                tracing::warn!("{text}");
                text
            }
        };
        Err(Status::already_exists(text))
    }

    /// Describes a proxy with this name and another address that is connected to another node.
    fn elsewhere(&self, world: &World, id: &ProxyId, sent: &str) -> Option<String> {
        let newest = subscriptions(world.get(&id.insight())?).last().filter(|s| s.connect_time.is_some() && s.disconnect_time.is_none())?;
        let stored = world.get(&id.key())?.spec.parsed();
        let stored = stored.pointer("/networking/address")?.as_str()?;
        let sent = serde_json::from_str::<Value>(sent).ok()?;
        let other = sent.pointer("/networking/address").and_then(Value::as_str) != Some(stored);
        (other && *newest.control_plane_instance_id != *self.options.instance_id)
            .then(|| format!("{stored} (connected to {})", newest.control_plane_instance_id))
    }

    /// Reports a conflict once, until the other proxy has not been seen for a while.
    fn report_conflict(self: &Arc<Self>, proxy: &Arc<Proxy>, text: &str) {
        let before = {
            let mut state = proxy.state.lock();
            let before = state.name_conflict.replace(NameConflict { text: text.to_owned(), seen: Instant::now() });
            state.insight_dirty |= before.as_ref().is_none_or(|n| n.text != text);
            before
        };
        if before.as_ref().is_none_or(|n| n.text != text) {
            tracing::warn!("{text}");
            self.progress.insight_wake.notify_one();
        }
        if before.is_none() {
            tokio::spawn(clear_when_expired(Arc::downgrade(self), proxy.me.clone()));
        }
    }
}

async fn clear_when_expired(proxies: Weak<Proxies>, proxy: Weak<Proxy>) {
    loop {
        tokio::time::sleep(EXPIRY).await;
        let (Some(proxies), Some(proxy)) = (proxies.upgrade(), proxy.upgrade()) else { return };
        let mut state = proxy.state.lock();
        if state.name_conflict.as_ref().is_none_or(|n| n.seen.elapsed() >= EXPIRY) {
            state.name_conflict = None;
            state.insight_dirty = true;
            proxies.progress.insight_wake.notify_one();
            return;
        }
    }
}
