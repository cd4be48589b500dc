//! Finds the proxies that died while their node was down. No node saw their streams close, so none
//! has deregistered them.

use crate::{ProxyId, subscriptions};
use ikada_model::{ProxyKind, Resource};
use ikada_world::World;
use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

/// The field of an insight which says that `ikada-dp` has registered the proxy, and registers it
/// again whenever it returns.
pub(crate) const SELF_REGISTERED: &str = "selfRegistered";

/// Since when the leader has seen each such proxy offline, with the version of its insight. The
/// times in the insights are not used, because they also count an outage of the control plane.
#[derive(Default)]
pub(crate) struct Absences(HashMap<ProxyId, (u64, Instant)>);

impl Absences {
    /// Returns the proxies that have stayed away for `timeout` while most others were connected,
    /// with the versions of their resources.
    pub(crate) fn abandoned(
        &mut self,
        world: &World,
        now: Instant,
        timeout: Duration,
    ) -> Vec<(ProxyId, u64)> {
        let is_online = |insight: &Resource| {
            subscriptions(insight)
                .iter()
                .any(|s| s.disconnect_time.is_none())
        };
        let (online, offline): (Vec<_>, Vec<_>) = ProxyKind::ALL
            .into_iter()
            .flat_map(|kind| world.list(kind.insight()))
            .partition(|i| is_online(i));
        let before = std::mem::take(&mut self.0);
        let absent: Vec<_> = offline
            .into_iter()
            .filter(|insight| insight.spec.parsed()[SELF_REGISTERED] == true)
            .collect();
        // If most proxies are away, the network or the control plane may be at fault.
        if absent.len() > online.len() {
            return Vec::new();
        }
        for insight in absent {
            let Some(id) = ProxyId::of(&insight.key) else {
                continue;
            };
            let since = before
                .get(&id)
                .filter(|(version, _)| *version == insight.version)
                .map_or(now, |(_, since)| *since);
            self.0.insert(id, (insight.version, since));
        }
        let late = self
            .0
            .iter()
            .filter(|(_, (_, since))| now.duration_since(*since) >= timeout);
        late.filter_map(|(id, _)| {
            Some((
                id.clone(),
                world
                    .get(&id.key())
                    .filter(|r| r.kubernetes_uid().is_none())?
                    .version,
            ))
        })
        .collect()
    }
}
