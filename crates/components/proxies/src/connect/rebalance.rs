//! Chooses the proxies that this node releases so that they connect to another node.
//!
//! xDS cannot redirect a client. A released proxy dials again, and one that knows only this node
//! comes back.

use crate::{Proxies, Proxy, ProxyId};
use std::{
    collections::HashMap,
    net::SocketAddr,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

/// A proxy that came back this often stays. A load balancer in front of three nodes returns one
/// proxy in 27 that often.
const ATTEMPTS: u8 = 3;
/// The time in which a released proxy is expected to find a node. Envoy's backoff reaches
/// 30 s when it dials a node that is down.
const RETURN: Duration = Duration::from_secs(120);

/// The proxies that were released.
#[derive(Default)]
pub(crate) struct Releases {
    attempts: HashMap<ProxyId, u8>,
    /// The stream of each proxy in the last round.
    last_round: HashMap<ProxyId, u64>,
}

impl Proxy {
    /// Whether its token is still valid when it has found a node. An open stream outlives its
    /// token, but a new one is rejected.
    pub(super) fn can_return(&self, now: SystemTime) -> bool {
        let latest = (now + RETURN)
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_secs();
        self.token_validity
            .is_none_or(|(_, end)| u64::try_from(end).is_ok_and(|end| end > latest))
    }
}

impl Proxies {
    /// The number of connected proxies.
    pub fn count(&self) -> usize {
        self.table.lock().len()
    }

    /// Starts a round, and returns the addresses of up to `wanted` proxies whose connections the
    /// caller is to close. Proxies that were never released come first. One that waits for its
    /// first configuration, or whose token has expired, is left alone.
    pub fn release(&self, wanted: usize) -> Vec<SocketAddr> {
        let mut candidates = self.all();
        let now = SystemTime::now();
        candidates.retain(|proxy| {
            proxy.snapshot.borrow().is_some() && !proxy.handle.is_ended() && proxy.can_return(now)
        });
        let mut releases = self.connect.releases.lock();
        let attempts = |proxy: &Proxy| releases.attempts.get(&proxy.id).copied().unwrap_or(0);
        candidates.retain(|proxy| attempts(proxy) < ATTEMPTS);
        candidates.sort_by_cached_key(|proxy| attempts(proxy));
        candidates.truncate(wanted);
        releases.last_round = candidates
            .iter()
            .map(|proxy| (proxy.id.clone(), proxy.stream_id))
            .collect();
        for proxy in &candidates {
            *releases.attempts.entry(proxy.id.clone()).or_default() += 1;
        }
        candidates
            .iter()
            .filter_map(|proxy| Some(SocketAddr::new(proxy.peer?, proxy.peer_port)))
            .collect()
    }

    /// Ends a round. It forgets the proxies that are elsewhere, so the record is never larger than
    /// the table of connected proxies.
    pub fn end_release(&self) {
        let table = self.table.lock();
        let mut releases = self.connect.releases.lock();
        releases.last_round.clear();
        releases.attempts.retain(|id, _| table.contains_key(id));
    }

    /// Makes all proxies candidates again, because the nodes that they can reach have changed.
    pub fn forget_releases(&self) {
        self.connect.releases.lock().attempts = HashMap::new();
    }

    /// Whether this node has closed the proxy's connection. Such a proxy is known to run.
    pub(super) fn was_released(&self, proxy: &Proxy) -> bool {
        self.connect.releases.lock().last_round.get(&proxy.id) == Some(&proxy.stream_id)
    }
}
