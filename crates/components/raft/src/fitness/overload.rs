//! Tells the other members whether proxies wait at this node, in the responses to their pings.
//!
//! Pings use an open connection, so this arrives even while a member is too busy for a new one.
//! Raft does not act on it. It only delays the verdict that a node is stale.

use crate::{peer::proto, store::RaftStore};
use ikada_api_types::cluster_status::{NodeOverload, OverloadLimit};

/// The proxies that a node has not admitted yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WaitingProxies {
    /// At least one has waited for a second.
    pub has_any: bool,
    /// Set once they wait for long.
    pub overload: Option<NodeOverload>,
}

impl From<NodeOverload> for proto::Overload {
    fn from(overload: NodeOverload) -> proto::Overload {
        let mut limits = OverloadLimit::ALL.into_iter();
        let limit = limits.find(|(limit, _)| *limit == overload.limit);
        proto::Overload {
            limit: limit.map(|(_, name)| name.to_owned()).unwrap_or_default(),
            waiting_proxies: overload.waiting_proxies.try_into().unwrap_or(u32::MAX),
        }
    }
}

impl proto::Overload {
    /// Returns `None` for a limit that only a later release knows.
    fn parse(&self) -> Option<NodeOverload> {
        let mut limits = OverloadLimit::ALL.into_iter();
        let (limit, _) = limits.find(|(_, name)| *name == self.limit)?;
        Some(NodeOverload {
            limit,
            waiting_proxies: self.waiting_proxies.try_into().ok()?,
        })
    }
}

impl RaftStore {
    /// Sets what this node reports from now on.
    pub fn report_waiting_proxies(&self, waiting: WaitingProxies) {
        *self.health.waiting_proxies.lock() = waiting;
    }

    /// Whether proxies wait at this node, or at a member that has responded recently.
    pub fn has_waiting_proxies(&self) -> bool {
        let mut reports = self.peers.reports.current().into_values();
        self.health.waiting_proxies.lock().has_any
            || reports.any(|report| report.has_waiting_proxies)
    }

    /// The same, unless the memory or a setting is known to hold them back.
    pub(super) fn do_proxies_wait_for_cpu(&self) -> bool {
        let own = *self.health.waiting_proxies.lock();
        let others = self.peers.reports.current().into_values();
        let others = others.map(|report| WaitingProxies {
            has_any: report.has_waiting_proxies,
            overload: report.overload.and_then(|overload| overload.parse()),
        });
        others
            .chain([own])
            .any(|it| it.has_any && it.overload.is_none_or(NodeOverload::delays_answers))
    }

    /// The overload of this node, or that which a member has reported recently.
    pub fn overload_of(&self, node: u64) -> Option<NodeOverload> {
        if node == self.identity.node {
            return self.health.waiting_proxies.lock().overload;
        }

        self.peers.reports.current_of(node)?.overload?.parse()
    }
}
