//! Whether the proxies that a policy selects have it. Whether it can act on them at all is a matter
//! of admission's warnings.

use crate::{
    proxy::{ProxyHealth, Visibility, insight_of, recorded_error},
    zone::{Gap, ZoneHealth},
};
use ikada_api_types::health::{HealthState, HealthStatus};
use ikada_model::{Kind, Resource, labels::ORIGIN};
use ikada_world::World;
use ikada_zone_state::kuma;
use std::{collections::BTreeMap, sync::Arc};

/// The Dataplanes of a mesh, by what is known about their configuration.
pub struct Rollout<'w> {
    /// Those that are connected and have reported no error, by their zone.
    in_sync: BTreeMap<&'w str, Vec<&'w Resource>>,
    /// Those that lack their configuration or whose health is unknown.
    in_doubt: Vec<(&'w Resource, ProxyHealth)>,
    /// The world of a global, whose zones may lack its policies.
    global: Option<&'w World>,
}

impl<'w> Rollout<'w> {
    /// It reads every proxy of the mesh, so call it off the async runtime.
    pub fn of(world: &'w World, visibility: &'w Visibility, mesh: &str) -> Self {
        Rollout::among(world, visibility, world.list_in(Kind::Dataplane, mesh))
    }

    /// The same for the policies that select no other proxies than these.
    pub fn among(
        world: &'w World,
        visibility: &'w Visibility,
        proxies: impl Iterator<Item = &'w Arc<Resource>>,
    ) -> Self {
        let mut rollout = Rollout {
            in_sync: BTreeMap::new(),
            in_doubt: Vec::new(),
            global: visibility.zone.is_none().then_some(world),
        };
        for proxy in proxies {
            let health = visibility.proxy(world, proxy);
            if !health.is_connected() {
                rollout.in_doubt.extend(
                    matches!(health, ProxyHealth::Unknown(_)).then_some((&**proxy, health)),
                );
                continue;
            }
            match insight_of(world, proxy).and_then(recorded_error) {
                // The revisions of a zone are not those of its global.
                Some(ProxyHealth::Rejects { error, .. }) if visibility.zone.is_none() => {
                    rollout.in_doubt.push((
                        proxy,
                        ProxyHealth::Rejects {
                            error,
                            acked_revision: None,
                        },
                    ));
                }
                // A duplicate name takes the place of a NACK in the insight, so it may hide one.
                Some(fault) => rollout.in_doubt.push((proxy, fault)),
                None => rollout
                    .in_sync
                    .entry(visibility.zone_of(proxy))
                    .or_default()
                    .push(proxy),
            }
        }
        rollout
    }

    /// The health of a policy. `selects` says whether it selects a Dataplane.
    ///
    /// A NACK does not say which policy caused it. A proxy that has sent one keeps the policies
    /// that it had ACKed, and lacks all later versions.
    pub fn policy(&self, policy: &Resource, selects: impl Fn(&Resource) -> bool) -> HealthStatus {
        let mut lacking = 0_usize;
        let mut first_error = None;
        let mut doubt = None;
        let mut is_applied = false;
        for (proxy, health) in self.in_doubt.iter().filter(|(proxy, _)| selects(proxy)) {
            match health {
                ProxyHealth::Rejects {
                    acked_revision: Some(acked),
                    ..
                } if *acked >= policy.version => is_applied = true,
                ProxyHealth::Rejects {
                    acked_revision: Some(_),
                    error,
                } => {
                    lacking += 1;
                    first_error.get_or_insert((proxy.display_name(), error));
                }
                _ => doubt = doubt.or(Some((proxy.display_name(), health))),
            }
        }
        // A zone has its own policies, whatever the global sends it.
        let global = self.global.filter(|_| policy.label(ORIGIN) != Some("zone"));
        let mut missing = None;
        let mut unconfirmed = None;
        for (zone, proxy) in self.in_sync.iter().filter_map(|(zone, proxies)| {
            Some((zone, proxies.iter().find(|proxy| selects(proxy))?))
        }) {
            match global.and_then(|world| ZoneHealth::of(world, zone).gap(world, policy)) {
                Some(Gap::Missing(why)) => missing = missing.or(Some((zone, why))),
                Some(Gap::Possible(why)) => {
                    unconfirmed = unconfirmed.or(Some((proxy.display_name(), why)))
                }
                None => is_applied = true,
            }
        }
        let state_if_lacking = if is_applied || unconfirmed.is_some() {
            HealthState::Degraded
        } else {
            HealthState::Failing
        };
        if let Some((zone, why)) = missing {
            return state_if_lacking.because(format!("the zone {zone:?} lacks it: {why}"));
        }
        if let Some(why) = self
            .global
            .and_then(|world| kuma::unenforced(world, policy))
        {
            return HealthState::Degraded.because(why);
        }
        match (first_error, doubt, unconfirmed) {
            (Some((name, error)), ..) => {
                let who = if lacking == 1 {
                    format!("the proxy {name:?} lacks it")
                } else {
                    format!("{lacking} proxies lack it, such as {name:?}")
                };
                state_if_lacking.because(format!("{who}: {error}"))
            }
            (_, Some((name, health)), _) => {
                let state = if health.is_connected() {
                    HealthState::Degraded
                } else {
                    HealthState::Unknown
                };
                state.because(format!(
                    "the proxy {name:?} may lack it, because {}",
                    health.status().reason
                ))
            }
            (.., Some((name, why))) => HealthState::Unknown
                .because(format!("the proxy {name:?} may lack it, because {why}")),
            _ if is_applied => HealthStatus::HEALTHY,
            _ => HealthState::Unknown.because("it selects no connected proxy"),
        }
    }
}
