//! The proxies that a question is about, and what their control plane knows without asking them.

use ikada_api_types::service_map::ZoneCoverage;
use ikada_health::{ProxyHealth, Visibility, tunnels::TunnelHealth, zone::ZoneHealth};
use ikada_model::{Key, Resource, dataplane::JoinStage};
use ikada_traffic::{
    Directory,
    diagnosis::{FailedCall, MeshEvidence, ProxyEvidence, ProxyReading, ProxyState},
    top::{Focus, Rows},
};
use ikada_world::World;
use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};
use tokio::time::Instant;

const MAX_ZONE_PROXIES: usize = 64;
/// An offline proxy may still serve, so some are asked. Most will take the whole timeout.
const MAX_OFFLINE: usize = 32;

pub type ProxyReadings = HashMap<Key, ProxyReading>;

/// One mesh, or a part of it.
pub struct MeshScope {
    pub world: Arc<World>,
    pub mesh: String,
    pub directory: Arc<Directory>,
    pub focus: Focus,
    /// In the order in which to read them. Zone proxies come first, because only they can tell
    /// which instance behind them is dead.
    pub proxies: Vec<ScopedProxy>,
    /// The caller may view the page `/clusters`.
    pub views_endpoints: bool,
    /// See [`MeshEvidence::sent`].
    pub sent: Option<FailedCall>,
    visibility: Visibility,
}

pub struct ScopedProxy {
    pub resource: Arc<Resource>,
    pub zone: String,
    /// Its index in the directory. A zone proxy has none.
    pub index: Option<usize>,
    /// It serves a service that the question is about, or is a zone proxy.
    pub is_instance: bool,
    /// Its zone is connected to the global.
    pub is_in_reach: bool,
    pub health: ProxyHealth,
}

impl ScopedProxy {
    pub fn is_readable(&self) -> bool {
        self.is_in_reach && self.health.is_connected()
    }

    pub fn is_offline(&self) -> bool {
        self.is_in_reach
            && matches!(
                self.health,
                ProxyHealth::Disconnected | ProxyHealth::NodeLost
            )
    }

    fn state(&self) -> ProxyState {
        match self.health {
            _ if self.is_offline() => ProxyState::Offline,
            _ if !self.is_readable() => ProxyState::Unknown,
            ProxyHealth::NotReady { .. } => ProxyState::NotReady,
            _ => ProxyState::Ready,
        }
    }
}

impl MeshScope {
    /// `may_view` says which zone proxies the caller may read. It blocks.
    pub fn new(
        world: Arc<World>,
        visibility: &Visibility,
        mesh: &str,
        directory: Arc<Directory>,
        focus: Focus,
        may_view: &dyn Fn(&Resource) -> bool,
    ) -> MeshScope {
        let mut zones: BTreeMap<String, bool> = BTreeMap::new();
        let mut scoped = |resource: &Arc<Resource>, zone: &str, index: Option<usize>| {
            let is_connected =
                || visibility.zone.is_some() || ZoneHealth::of(&world, zone).is_connected;
            ScopedProxy {
                resource: resource.clone(),
                zone: zone.to_owned(),
                index,
                is_instance: index.is_none_or(|it| {
                    directory.proxies[it]
                        .inbound_nodes
                        .iter()
                        .any(|node| focus.is_serving(*node))
                }),
                is_in_reach: *zones.entry(zone.to_owned()).or_insert_with(is_connected),
                health: visibility.last_report(&world, resource),
            }
        };

        let zone_proxies = directory.zone_proxies.iter().filter(|proxy| {
            let is_covered = visibility.covers(&proxy.zone) && focus.covers(&proxy.zone);
            proxy.is_envoy() && is_covered && may_view(&proxy.resource)
        });
        let mut proxies: Vec<_> = zone_proxies
            .take(MAX_ZONE_PROXIES)
            .map(|proxy| scoped(&proxy.resource, &proxy.zone, None))
            .collect();
        for index in focus.proxies(&directory) {
            ikada_policy::deadline::check();
            let proxy = &directory.proxies[index];
            proxies.push(scoped(
                &proxy.resource,
                &directory.nodes[proxy.node].zone,
                Some(index),
            ));
        }

        MeshScope {
            world,
            mesh: mesh.to_owned(),
            directory,
            focus,
            proxies,
            views_endpoints: true,
            sent: None,
            visibility: visibility.clone(),
        }
    }

    /// All proxies of a mesh. It blocks.
    pub fn whole(world: Arc<World>, visibility: &Visibility, mesh: &str) -> MeshScope {
        let directory = Arc::new(Directory::of(&world, mesh, visibility.zone.as_deref()));
        MeshScope::new(
            world,
            visibility,
            mesh,
            directory,
            Focus::default(),
            &|_| true,
        )
    }

    /// The positions of the connected proxies that `is_chosen` accepts, and of some offline ones.
    pub fn choose(&self, mut is_chosen: impl FnMut(usize, &ScopedProxy) -> bool) -> Vec<usize> {
        let all = || self.proxies.iter().enumerate();
        let connected =
            all().filter(|(position, proxy)| proxy.is_readable() && is_chosen(*position, proxy));
        let offline = all()
            .filter(|(_, proxy)| proxy.is_offline())
            .take(MAX_OFFLINE);

        connected
            .chain(offline)
            .map(|(position, _)| position)
            .collect()
    }

    /// Removes what only `/clusters` has told, unless the caller may view that page.
    pub fn restrict(&self, readings: &mut ProxyReadings) {
        if self.views_endpoints {
            return;
        }
        for reading in readings.values_mut() {
            reading.connections = Arc::default();
            reading.ingresses.clear();
        }
    }

    pub(super) fn evidence<'a>(&'a self, readings: &'a ProxyReadings) -> MeshEvidence<'a> {
        let directory = &*self.directory;
        let mut evidence = MeshEvidence {
            world: &self.world,
            mesh: &self.mesh,
            directory,
            focus: &self.focus,
            proxies: vec![ProxyEvidence::default(); directory.proxies.len()],
            zone_proxies: vec![ProxyEvidence::default(); directory.zone_proxies.len()],
            offline_zones: Default::default(),
            tunnels: TunnelHealth::of(&self.world, &self.visibility),
            sent: self.sent.as_ref(),
            now: Instant::now().into_std(),
        };

        let knows_health = self.visibility.is_current && self.visibility.has_insights;
        for proxy in &self.proxies {
            let known = ProxyEvidence {
                state: if knows_health {
                    proxy.state()
                } else {
                    ProxyState::Unknown
                },
                reading: readings.get(&proxy.resource.key),
            };
            if !proxy.is_in_reach {
                evidence.offline_zones.insert(proxy.zone.clone());
            }

            if let Some(index) = proxy.index {
                evidence.proxies[index] = known;
                continue;
            }
            for (listed, entry) in directory
                .zone_proxies
                .iter()
                .zip(&mut evidence.zone_proxies)
            {
                if listed.resource.key == proxy.resource.key {
                    *entry = known;
                }
            }
        }
        evidence
    }

    /// The rows of `top`. The proxies with rates stand for those that have not been read yet.
    pub fn rows(&self, readings: &ProxyReadings, limit: usize) -> Rows {
        let mut meters = Vec::new();
        for proxy in &self.proxies {
            let reading = readings.get(&proxy.resource.key);
            let meter = reading.and_then(|it| it.meter.as_deref());
            let may_have_calls = proxy.is_readable() && reading.is_none_or(|it| it.error.is_none());

            if let Some(index) = proxy.index
                && (may_have_calls || meter.is_some())
            {
                meters.push((index, meter));
            }
        }

        Rows::new(&self.directory, &self.focus, &meters, limit)
    }

    /// How many proxies of each zone the rates come from.
    pub fn coverage(&self, readings: &ProxyReadings) -> Vec<ZoneCoverage> {
        let mut zones: BTreeMap<&str, ZoneCoverage> = BTreeMap::new();

        for proxy in self.proxies.iter().filter(|it| it.index.is_some()) {
            let zone = zones.entry(&proxy.zone).or_insert_with(|| ZoneCoverage {
                name: proxy.zone.clone(),
                connected: proxy.is_in_reach,
                ..ZoneCoverage::default()
            });
            zone.proxies += 1;
            zone.mesh_scope += usize::from(JoinStage::reported(&proxy.resource.labels).is_some());
            zone.online += usize::from(proxy.health.is_connected());

            let Some(reading) = readings
                .get(&proxy.resource.key)
                .filter(|_| proxy.is_readable())
            else {
                continue;
            };
            zone.sampled += 1;
            zone.read += usize::from(reading.has_rates());
            zone.failed += usize::from(reading.error.is_some());
            zone.truncated +=
                usize::from(reading.meter.as_ref().is_some_and(|it| it.is_truncated()));
            if zone.error.is_none() {
                zone.error.clone_from(&reading.error);
            }
        }
        zones.into_values().collect()
    }
}
