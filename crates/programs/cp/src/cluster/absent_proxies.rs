//! What the cluster's status says when many proxies have lost their connections.
//!
//! The nodes cannot tell a dead load balancer from machines that were switched off. The status
//! therefore says that it does not know. It succeeds, because the nodes can safely be restarted.

use ikada_api_types::cluster_status::Health;
use ikada_checks::are_many_absent;
use ikada_health::{ProxyHealth, Survey};
use ikada_model::{
    DataplaneInsight, Key, ProxyId, Timestamp, kinds::zone_proxy_insight::ZoneProxyInsight,
};
use ikada_world::World;

/// By this time a proxy has moved to another node, or has been deregistered after its stop.
const GRACE_SECONDS: i64 = 20;

/// A large part of the zone's proxies is not connected.
pub(super) struct AbsentProxies {
    absent: usize,
    connected: usize,
}

fn disconnect_time(world: &World, proxy: &Key) -> Option<Timestamp> {
    let insight = world.get(&ProxyId::of(proxy)?.insight())?;
    let streams = match insight.view::<DataplaneInsight>() {
        Some(insight) => &insight.subscriptions[..],
        None => &insight.view::<ZoneProxyInsight>()?.subscriptions[..],
    };
    streams
        .iter()
        .filter_map(|stream| Timestamp::parse(stream.disconnect_time.as_deref()?).ok())
        .max()
}

impl AbsentProxies {
    /// It reads the insight of every offline proxy, so call it off the async runtime.
    pub(super) fn find(world: &World, survey: &Survey, now: Timestamp) -> Option<Self> {
        let zone = survey.zones.get(survey.visibility.zone.as_ref()?)?;
        let ages: Vec<i64> = survey
            .meshes
            .values()
            .flat_map(|mesh| &mesh.unhealthy)
            .filter(|(_, health)| *health == ProxyHealth::Disconnected)
            .filter_map(|(proxy, _)| disconnect_time(world, proxy))
            .map(|left| now.seconds() - left.seconds())
            .collect();
        Self::from_ages(zone.connected, zone.lost, &ages)
    }

    /// `ages` has the seconds since each absent proxy left, where that is known.
    fn from_ages(connected: usize, absent: usize, ages: &[i64]) -> Option<Self> {
        let lasting = ages.iter().filter(|age| **age >= GRACE_SECONDS).count();
        let are_all_absent = connected == 0 && absent > 0;

        let is_reported = are_all_absent || are_many_absent(lasting, connected);
        is_reported.then_some(Self { absent, connected })
    }

    pub(super) fn warning(&self, is_overloaded: bool) -> String {
        let state = if is_overloaded {
            "are not connected, and may be waiting for an overloaded node"
        } else {
            "have stopped or cannot reach the nodes: run `ikadactl check`"
        };
        format!(
            "{} of {} proxies {state}",
            self.absent,
            self.absent + self.connected
        )
    }

    /// Changes only the summary of a healthy cluster, because scripts rely on the field `healthy`.
    pub(super) fn amend(&self, health: &mut Health) {
        if health.healthy {
            health.summary = health.summary.replacen("healthy", "unknown", 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_loss_of_many_proxies_is_reported_but_does_not_fail_the_status() {
        for (connected, ages, verdict) in [
            (0, vec![], "healthy"),
            (3, vec![5, 5], "healthy"),
            (1, vec![60], "healthy"),
            (100, vec![60, 60], "healthy"),
            (3, vec![60, 60], "unknown"),
            (0, vec![60, 60], "unknown"),
            (0, vec![5, 5], "unknown"),
            (3, vec![60, 9000, 9000], "unknown"),
        ] {
            let mut health = Health {
                healthy: true,
                summary: "healthy: 3 of 3 voters answer".to_owned(),
                ..Health::default()
            };

            if let Some(absent) = AbsentProxies::from_ages(connected, ages.len(), &ages) {
                absent.amend(&mut health);
            }

            assert!(health.summary.starts_with(verdict), "{connected} {ages:?}");
            assert!(health.healthy, "{connected} {ages:?}");
        }
    }
}
