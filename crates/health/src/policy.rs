//! Whether the proxies that a policy selects have it. Whether it can act on them at all is a matter of admission's warnings.

use crate::proxy::{ProxyHealth, Vantage};
use ikada_api_types::health::{HealthState, HealthStatus};
use ikada_model::{Kind, Resource};
use ikada_world::World;

/// The Dataplanes of a mesh, by what is known about their configuration.
pub struct Rollout<'w> {
    /// Those that are connected, and have reported no error.
    in_sync: Vec<&'w Resource>,
    /// Those that lack their configuration or whose health is unknown.
    in_doubt: Vec<(&'w Resource, ProxyHealth)>,
}

impl<'w> Rollout<'w> {
    /// It reads every proxy of the mesh, so call it off the async runtime.
    pub fn of(world: &'w World, vantage: &Vantage, mesh: &str) -> Self {
        let mut rollout = Rollout { in_sync: Vec::new(), in_doubt: Vec::new() };
        for proxy in world.list_in(Kind::Dataplane, mesh) {
            match vantage.proxy(world, proxy) {
                health @ (ProxyHealth::Rejects { .. } | ProxyHealth::Unknown(_)) => rollout.in_doubt.push((proxy, health)),
                health if health.is_connected() => rollout.in_sync.push(proxy),
                _ => {}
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
            (None, None) if is_applied => HealthStatus::HEALTHY,
            (None, None) => HealthState::Unknown.because("it selects no connected proxy"),
        }
    }
}
