//! What the cluster's status says when many proxies have lost their connections.
//!
//! The nodes cannot tell a dead load balancer from machines that were switched off. The status
//! therefore fails only for some minutes, and then says that it does not know.

use ikada_api_types::cluster_status::Health;
use ikada_checks::are_many_absent;
use ikada_health::{ProxyHealth, Survey};
use ikada_model::{
    DataplaneInsight, Key, ProxyId, Timestamp, kinds::zone_proxy_insight::ZoneProxyInsight,
};
use ikada_world::World;

/// By this time a proxy has moved to another node, or has been deregistered after its stop.
const GRACE_SECONDS: i64 = 20;
/// It is shorter than the five minutes for which the Ansible role waits between two nodes.
const RECENT_SECONDS: i64 = 240;

/// A large part of the zone's proxies is not connected.
pub(super) struct AbsentProxies {
    absent: usize,
    connected: usize,
    is_recent: bool,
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
        let lasting = || ages.iter().filter(|age| **age >= GRACE_SECONDS);
        let recent = lasting().filter(|age| **age < RECENT_SECONDS).count();
        let are_all_absent = connected == 0 && absent > 0;

        (are_all_absent || are_many_absent(lasting().count(), connected)).then(|| Self {
            absent,
            connected,
            is_recent: are_many_absent(recent, connected),
        })
    }

    pub(super) fn warning(&self) -> String {
        format!(
            "{} of {} proxies have stopped or cannot reach the nodes: run `ikadactl check`",
            self.absent,
            self.absent + self.connected
        )
    }

    /// Replaces the verdict of a cluster whose members are healthy.
    pub(super) fn amend(&self, health: &mut Health) {
        if health.healthy {
            let verdict = if self.is_recent {
                "degraded"
            } else {
                "unknown"
            };
            health.summary = health.summary.replacen("healthy", verdict, 1);
            health.healthy = !self.is_recent;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_recent_loss_of_many_proxies_fails_the_status() {
        for (connected, ages, verdict, passes) in [
            (0, vec![], "healthy", true),
            (3, vec![5, 5], "healthy", true),
            (1, vec![60], "healthy", true),
            (100, vec![60, 60], "healthy", true),
            (3, vec![60, 60], "degraded", false),
            (0, vec![60, 60], "degraded", false),
            (0, vec![5, 5], "unknown", true),
            (3, vec![240, 240], "unknown", true),
            (3, vec![60, 9000, 9000], "unknown", true),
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
            assert_eq!(health.healthy, passes, "{connected} {ages:?}");
        }
    }
}
