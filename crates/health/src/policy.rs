//! Whether the proxies that a policy selects have it. Whether it can act on them at all is a matter of admission's warnings.

use crate::proxy::{ProxyHealth, Vantage, insight_of, recorded_error};
use ikada_api_types::health::{HealthState, HealthStatus};
use ikada_model::{Kind, Resource, labels::ORIGIN};
use ikada_world::World;

/// The Dataplanes of a mesh, by what is known about their configuration.
pub struct Rollout<'w> {
    /// Those that are connected, and have reported no error.
    in_sync: Vec<&'w Resource>,
    /// Those that lack their configuration or whose health is unknown.
    in_doubt: Vec<(&'w Resource, ProxyHealth)>,
    /// The connected ones whose zone may lack the global's policies, with the reason.
    out_of_sync: Vec<(&'w Resource, &'static str)>,
}

impl<'w> Rollout<'w> {
    /// It reads every proxy of the mesh, so call it off the async runtime.
    pub fn of(world: &'w World, vantage: &Vantage, mesh: &str) -> Self {
        let mut rollout = Rollout { in_sync: Vec::new(), in_doubt: Vec::new(), out_of_sync: Vec::new() };
        for proxy in world.list_in(Kind::Dataplane, mesh) {
            let health = vantage.proxy(world, proxy);
            if !health.is_connected() {
                rollout.in_doubt.extend(matches!(health, ProxyHealth::Unknown(_)).then_some((&**proxy, health)));
                continue;
            }
            rollout.out_of_sync.extend(vantage.out_of_sync(world, vantage.zone_of(proxy)).map(|why| (&**proxy, why)));
            match insight_of(world, proxy).and_then(recorded_error) {
                // The revisions of a zone are not those of its global.
                Some(ProxyHealth::Rejects { error, .. }) if vantage.zone.is_none() => {
                    rollout.in_doubt.push((proxy, ProxyHealth::Rejects { error, acked_revision: None }));
                }
                // A duplicate name takes the place of a NACK in the insight, so it may hide one.
                Some(fault) => rollout.in_doubt.push((proxy, fault)),
                None => rollout.in_sync.push(proxy),
            }
        }
        rollout
    }

    /// The health of a policy. `selects` says whether it selects a Dataplane.
    ///
    /// A NACK does not say which policy caused it. A proxy that has sent one keeps the policies that it had ACKed, and lacks all later versions.
    pub fn policy(&self, policy: &Resource, selects: impl Fn(&Resource) -> bool) -> HealthStatus {
        let (mut lacking, mut first_error, mut doubt, mut is_applied) = (0_usize, None, None, false);
        for (proxy, health) in self.in_doubt.iter().filter(|(proxy, _)| selects(proxy)) {
            match health {
                ProxyHealth::Rejects { acked_revision: Some(acked), .. } if *acked >= policy.version => is_applied = true,
                ProxyHealth::Rejects { acked_revision: Some(_), error } => {
                    lacking += 1;
                    first_error.get_or_insert((proxy.display_name(), error));
                }
                _ => doubt = doubt.or(Some((proxy.display_name(), health))),
            }
        }
        let is_applied = is_applied || self.in_sync.iter().any(|proxy| selects(proxy));
        match (first_error, doubt) {
            (Some((name, error)), _) => {
                let who = if lacking == 1 { format!("the proxy {name:?} lacks it") } else { format!("{lacking} proxies lack it, such as {name:?}") };
                (if is_applied { HealthState::Degraded } else { HealthState::Failing }).because(format!("{who}: {error}"))
            }
            (None, Some((name, health))) => {
                let state = if health.is_connected() { HealthState::Degraded } else { HealthState::Unknown };
                state.because(format!("the proxy {name:?} may lack it, because {}", health.status().reason))
            }
            // A zone has its own policies, whatever the global sends it.
            (None, None) if is_applied => match self.out_of_sync.iter().find(|(proxy, _)| policy.label(ORIGIN) != Some("zone") && selects(proxy)) {
                Some((proxy, why)) => HealthState::Unknown.because(format!("the proxy {:?} may lack it, because {why}", proxy.display_name())),
                None => HealthStatus::HEALTHY,
            },
            (None, None) => HealthState::Unknown.because("it selects no connected proxy"),
        }
    }
}
