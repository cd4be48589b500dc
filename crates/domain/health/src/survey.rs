//! The health of all proxies and services. It takes one pass over the proxies, and keeps only those
//! that are not healthy.

use crate::{
    proxy::{ProxyHealth, UnknownReason, Visibility},
    service::{self, Member},
};
use ikada_api_types::health::ServiceHealth;
use ikada_model::{Dataplane, Key, Kind};
use ikada_world::World;
use std::collections::BTreeMap;

/// The health of everything at one index of the log.
pub struct Survey {
    /// What the node could know.
    pub visibility: Visibility,
    /// The index of the world.
    pub index: u64,
    /// The meshes by name. The zone ingresses and egresses are under the empty name.
    pub meshes: BTreeMap<String, MeshSurvey>,
    /// The zones that have proxies.
    pub zones: BTreeMap<String, ZoneProxies>,
}

/// The proxies and services of one mesh.
#[derive(Default)]
pub struct MeshSurvey {
    /// The number of healthy proxies.
    pub healthy: usize,
    /// The other proxies, in the order of their keys.
    pub unhealthy: Vec<(Key, ProxyHealth)>,
    /// The services, in the order of their zones and names.
    pub services: Vec<ServiceHealth>,
}

/// The proxies of one zone, in all meshes.
#[derive(Default)]
pub struct ZoneProxies {
    pub total: usize,
    pub connected: usize,
    /// Those that were connected once, and are not now.
    pub lost: usize,
    /// Why their health is unknown.
    pub unknown_reason: Option<UnknownReason>,
}

impl MeshSurvey {
    /// Finds a service.
    pub fn service(&self, zone: &str, name: &str) -> Option<&ServiceHealth> {
        self.services.get(
            self.services
                .binary_search_by(|service| {
                    (service.zone.as_str(), service.name.as_str()).cmp(&(zone, name))
                })
                .ok()?,
        )
    }

    fn add(&mut self, zone: &mut ZoneProxies, proxy: &Key, health: ProxyHealth) {
        zone.total += 1;
        zone.connected += usize::from(health.is_connected());
        match health {
            ProxyHealth::Healthy => {
                self.healthy += 1;
                return;
            }
            ProxyHealth::Unknown(why) => zone.unknown_reason = Some(why),
            ProxyHealth::Disconnected | ProxyHealth::NodeLost => zone.lost += 1,
            _ => {}
        }
        self.unhealthy.push((proxy.clone(), health));
    }
}

impl Survey {
    /// It reads every proxy, so call it off the async runtime.
    pub fn of(world: &World, visibility: Visibility) -> Survey {
        let mut meshes = BTreeMap::<String, MeshSurvey>::new();
        let mut zones = BTreeMap::<&str, ZoneProxies>::new();
        for mesh in world.list(Kind::Mesh) {
            let dataplanes = world
                .list_in(Kind::Dataplane, mesh.name())
                .filter_map(|resource| Some((&**resource, resource.view::<Dataplane>()?)));
            let members: Vec<Member<'_>> = dataplanes
                .map(|(resource, dataplane)| Member {
                    resource,
                    dataplane,
                    zone: visibility.zone_of(resource),
                    health: visibility.proxy(world, resource),
                })
                .collect();
            let mut survey = MeshSurvey {
                services: service::of_mesh(world, &visibility, mesh, &members),
                ..MeshSurvey::default()
            };
            for member in members {
                survey.add(
                    zones.entry(member.zone).or_default(),
                    &member.resource.key,
                    member.health,
                );
            }
            meshes.insert(mesh.name().to_owned(), survey);
        }
        for proxy in world
            .list(Kind::ZoneIngress)
            .chain(world.list(Kind::ZoneEgress))
            .filter(|proxy| visibility.covers(visibility.zone_of(proxy)))
        {
            meshes.entry(String::new()).or_default().add(
                zones.entry(visibility.zone_of(proxy)).or_default(),
                &proxy.key,
                visibility.proxy(world, proxy),
            );
        }
        let zones = zones
            .into_iter()
            .map(|(name, proxies)| (name.to_owned(), proxies))
            .collect();
        Survey {
            visibility,
            index: world.index(),
            meshes,
            zones,
        }
    }
}
