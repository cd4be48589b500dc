//! The zones, their services and their zone proxies, and which proxies to read.

use ikada_api_types::service_map::ZoneProxyRole;
use ikada_health::{UnknownReason, Visibility};
use ikada_model::{Key, Kind, MeshService, Resource};
use ikada_traffic::{Destination, Directory, Hop, ProxyStats, ZoneProxy};
use ikada_world::World;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The clients that one round reads in all zones together, and the least and most of each zone.
const CLIENTS: usize = 2000;
const CLIENTS_OF_ZONE: (usize, usize) = (20, 200);
const ZONE_PROXIES_OF_ZONE: usize = 16;

/// A proxy whose counters are evidence.
#[derive(Clone)]
pub struct Witness {
    /// The proxy.
    pub resource: Arc<Resource>,
    /// Its zone.
    pub zone: String,
    /// What it does, unless it is a client.
    pub role: Option<ZoneProxyRole>,
}

/// What is known about a zone.
#[derive(Default)]
pub(super) struct Zone {
    /// The Dataplanes that this control plane has of it.
    pub(super) proxies: usize,
    pub(super) unknown: Option<UnknownReason>,
    /// Those that are connected. The services take turns in this list.
    clients: Vec<Witness>,
    zone_proxies: Vec<Witness>,
}

/// What a control plane knows about its zones without asking a proxy.
pub struct Topology {
    pub(super) zones: BTreeMap<String, Zone>,
    pub(super) meshes: BTreeMap<String, Directory>,
    /// The zone proxies that are known not to be connected.
    pub(super) offline: BTreeSet<Key>,
    world: Arc<World>,
    pub(super) is_global: bool,
}

fn has_several_zones(world: &World, visibility: &Visibility) -> bool {
    let Some(own) = &visibility.zone else {
        return world.list(Kind::Zone).nth(1).is_some();
    };
    let mut all = world
        .list(Kind::ZoneIngress)
        .chain(world.list(Kind::MeshService));
    all.any(|resource| !["", own].contains(&visibility.zone_of(resource)))
}

impl Topology {
    /// It is `None` unless there are several zones. It reads every Dataplane, so call it off the
    /// async runtime.
    pub fn of(world: &Arc<World>, visibility: &Visibility) -> Option<Topology> {
        if !has_several_zones(world, visibility) {
            return None;
        }
        let is_connected = |proxy: &Resource| visibility.last_report(world, proxy).is_connected();
        let mut zones: BTreeMap<String, Zone> = BTreeMap::new();
        let mut meshes = BTreeMap::new();
        let mut offline = BTreeSet::new();
        let mut clients = Vec::new();
        let mut seen = BTreeSet::new();
        for mesh in world.list(Kind::Mesh).map(|mesh| mesh.name()) {
            let directory = Directory::of(world, mesh, visibility.zone.as_deref());
            for node in &directory.nodes {
                zones.entry(node.zone.clone()).or_default();
            }
            let mut turns: BTreeMap<usize, usize> = BTreeMap::new();
            for proxy in &directory.proxies {
                let zone = &directory.nodes[proxy.node].zone;
                zones.entry(zone.clone()).or_default().proxies += 1;
                if is_connected(&proxy.resource) {
                    let turn = turns.entry(proxy.node).or_default();
                    *turn += 1;
                    clients.push((*turn, witness(&proxy.resource, zone, None)));
                }
            }
            for proxy in &directory.zone_proxies.all {
                let zone = zones.entry(proxy.zone.clone()).or_default();
                let key = &proxy.resource.key;
                let is_known = proxy.is_envoy() && visibility.covers(&proxy.zone);
                if !is_known || !seen.insert(key.clone()) {
                    continue;
                }
                if is_connected(&proxy.resource) {
                    let found = witness(&proxy.resource, &proxy.zone, Some(proxy.role));
                    zone.zone_proxies.push(found);
                } else {
                    offline.insert(key.clone());
                }
            }
            meshes.insert(mesh.to_owned(), directory);
        }
        clients.sort_by_key(|(turn, _)| *turn);
        for (_, client) in clients {
            let zone = zones.entry(client.zone.clone()).or_default();
            zone.clients.push(client);
        }
        let is_disabled = |name: &str| {
            let zone = world.find(Kind::Zone, "", name);
            zone.is_some_and(|zone| zone.spec.value()["enabled"] == false)
        };
        zones.retain(|name, _| !name.is_empty() && !is_disabled(name));
        for (name, zone) in &mut zones {
            zone.unknown = visibility.unknown_reason(world, name);
        }
        Some(Topology {
            zones,
            meshes,
            offline,
            world: world.clone(),
            is_global: visibility.zone.is_none(),
        })
    }

    /// The proxies to read in each zone: its zone proxies, the clients that are known to call other
    /// zones, and further clients, which differ from round to round.
    pub(super) fn witnesses(
        &self,
        is_known: impl Fn(&Key) -> bool,
        round: usize,
    ) -> Vec<Vec<Witness>> {
        let (least, most) = CLIENTS_OF_ZONE;
        let limit = (CLIENTS / self.zones.len().max(1)).clamp(least, most);
        let of_zone = |zone: &Zone| {
            let (known, mut others): (Vec<&Witness>, Vec<&Witness>) = zone
                .clients
                .iter()
                .partition(|it| is_known(&it.resource.key));
            let skipped = round.wrapping_mul(limit / 2) % others.len().max(1);
            others.rotate_left(skipped);
            let clients = known.into_iter().take(limit / 2).chain(others).take(limit);
            let zone_proxies = zone.zone_proxies.iter().take(ZONE_PROXIES_OF_ZONE);
            zone_proxies.chain(clients).cloned().collect()
        };
        let readable = self.zones.values();
        let readable = readable.filter(|zone| zone.unknown != Some(UnknownReason::ZoneOffline));
        readable.map(of_zone).collect()
    }

    /// The mesh and the destination that a cluster of a proxy leads to.
    pub(super) fn destination(
        &self,
        witness: &Witness,
        cluster: &str,
    ) -> Option<(&Directory, &Destination)> {
        if witness.resource.kind() == Kind::Dataplane {
            let directory = self.meshes.get(witness.resource.mesh())?;
            return Some((directory, directory.destinations(cluster).first()?));
        }
        let mut meshes = self.meshes.values();
        meshes
            .find_map(|directory| Some((directory, directory.destination_at_zone_proxy(cluster)?)))
    }

    /// Whether a proxy has called something that takes a zone proxy, or is one.
    pub fn is_involved(&self, witness: &Witness, stats: &ProxyStats) -> bool {
        let crosses = |cluster: &String| {
            let found = self.destination(witness, cluster);
            found.is_some_and(|(mesh, to)| !mesh.hops(&witness.zone, to).is_empty())
        };
        witness.role.is_some() || stats.clusters.keys().any(crosses)
    }

    /// Whether a destination is a MeshService without a healthy instance.
    pub(super) fn is_unavailable(&self, directory: &Directory, destination: &Destination) -> bool {
        let state = || {
            let node = &directory.nodes[directory.target(destination)?.node];
            let resource = self.world.get(&node.resource.as_ref()?.key()?)?;
            Some(resource.view::<MeshService>()?.state.as_str())
        };
        state() == Some("Unavailable")
    }

    /// The zone proxies of a group, in any mesh. They may repeat.
    pub(super) fn of_hop<'a>(&'a self, hop: Hop<'a>) -> impl Iterator<Item = &'a ZoneProxy> {
        let meshes = self.meshes.values();
        meshes.flat_map(move |directory| directory.zone_proxies.of_hop(hop))
    }
}

fn witness(resource: &Arc<Resource>, zone: &str, role: Option<ZoneProxyRole>) -> Witness {
    Witness {
        resource: resource.clone(),
        zone: zone.to_owned(),
        role,
    }
}
