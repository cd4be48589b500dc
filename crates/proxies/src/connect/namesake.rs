//! Two proxies with one name. The one that was started last has it: a stream that begins anew takes the place of any other. One that comes back,
//! because its stream was ended for that, is sent away for as long as the other is connected; else the two would end each other's streams and
//! replace the stored Dataplane for ever. Both are named in the log and in the insight.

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

/// Envoy comes back within 30 seconds. One that was not seen for so long is gone, or has another name.
const FORGOTTEN: Duration = Duration::from_secs(90);

/// Another proxy that wants the name of this one.
pub(crate) struct Namesake {
    /// For people.
    pub text: String,
    seen: Instant,
}

/// Where a proxy says that it is, and where it calls from.
fn place(brought: &str, peer: Option<IpAddr>) -> String {
    let said = serde_json::from_str::<Value>(brought).ok().and_then(|v| v.pointer("/networking/address")?.as_str().map(str::to_owned));
    let said = said.unwrap_or_else(|| "an unknown address".to_owned());
    match peer {
        Some(peer) if peer.to_string() != said => format!("{said} (calling from {peer})"),
        _ => said,
    }
}

fn text(id: &ProxyId, has_it: &str, wants_it: &str) -> String {
    format!(
        "two proxies are called {id}: the one at {has_it}, which was started last, keeps the name; the one at {wants_it} is turned away until its \
         Dataplane has a name of its own"
    )
}

impl Proxies {
    /// A proxy comes back with this Dataplane. Refused when another one has its name.
    pub(crate) fn check_name(self: &Arc<Self>, id: &ProxyId, brought: &str, peer: Option<SocketAddr>) -> Result<(), Status> {
        let peer = peer.map(|p| p.ip().to_canonical());
        let text = match self.connected(id).filter(|p| !p.handle.is_ended()) {
            Some(other) => {
                let other_place = {
                    let state = other.state.lock();
                    let theirs = state.node_metadata.brought().unwrap_or_default();
                    if theirs == brought && (peer.is_none() || other.peer == peer) {
                        return Ok(());
                    }
                    place(theirs, other.peer)
                };
                let text = text(id, &other_place, &place(brought, peer));
                self.remember(&other, &text);
                text
            }
            None => {
                let Some(there) = self.elsewhere(&self.store.world(), id, brought) else { return Ok(()) };
                let text = text(id, &there, &place(brought, peer));
                tracing::warn!("{text}");
                text
            }
        };
        Err(Status::already_exists(text))
    }

    /// Where the proxy is that is connected to another node with another address.
    fn elsewhere(&self, world: &World, id: &ProxyId, brought: &str) -> Option<String> {
        let newest = subscriptions(world.get(&id.insight())?).last().filter(|s| s.connect_time.is_some() && s.disconnect_time.is_none())?;
        let stored = world.get(&id.key())?.spec.parsed();
        let stored = stored.pointer("/networking/address")?.as_str()?;
        let brought = serde_json::from_str::<Value>(brought).ok()?;
        let other = brought.pointer("/networking/address").and_then(Value::as_str) != Some(stored);
        (other && *newest.control_plane_instance_id != *self.options.instance_id)
            .then(|| format!("{stored} (connected to {})", newest.control_plane_instance_id))
    }

    /// Tells of it once, until the other one has not been seen for a while.
    fn remember(self: &Arc<Self>, proxy: &Arc<Proxy>, text: &str) {
        let before = {
            let mut state = proxy.state.lock();
            let before = state.namesake.replace(Namesake { text: text.to_owned(), seen: Instant::now() });
            state.insight_dirty |= before.as_ref().is_none_or(|n| n.text != text);
            before
        };
        if before.as_ref().is_none_or(|n| n.text != text) {
            tracing::warn!("{text}");
            self.progress.insight_wake.notify_one();
        }
        if before.is_none() {
            tokio::spawn(forget(Arc::downgrade(self), proxy.me.clone()));
        }
    }
}

async fn forget(proxies: Weak<Proxies>, proxy: Weak<Proxy>) {
    loop {
        tokio::time::sleep(FORGOTTEN).await;
        let (Some(proxies), Some(proxy)) = (proxies.upgrade(), proxy.upgrade()) else { return };
        let mut state = proxy.state.lock();
        if state.namesake.as_ref().is_none_or(|n| n.seen.elapsed() >= FORGOTTEN) {
            state.namesake = None;
            state.insight_dirty = true;
            proxies.progress.insight_wake.notify_one();
            return;
        }
    }
}
