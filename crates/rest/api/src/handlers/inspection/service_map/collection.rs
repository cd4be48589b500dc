//! The tasks that compute the maps of the meshes that somebody is looking at.

use super::{faults, verdicts::Verdicts, zone_proxies};
use crate::{
    base::{
        collector::{MeshScope, ProxyReadings, ReadPace},
        error::ApiError,
        state::ApiState,
    },
    handlers::inspection::explain::explainer,
};
use http::StatusCode;
use ikada_api_types::service_map::{MapStatistics, NodeKind, ServiceMap, ZoneCoverage};
use ikada_health::Survey;
use ikada_model::now;
use ikada_shares::{Holder, Permit, Pool};
use ikada_topology::ZoneProxy;
use ikada_traffic::{
    Directory, Graph, Proxy, sample,
    top::{Focus, plain_text},
};
use ikada_world::World;
use parking_lot::Mutex;
use std::{
    collections::{HashMap, HashSet, hash_map::Entry},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::{Semaphore, watch},
    time::{Instant, sleep_until, timeout},
};

/// The time between two maps. Envoy updates its latency statistics at the same interval.
const INTERVAL: Duration = Duration::from_secs(5);
/// The second reading comes sooner, because there are no rates without it.
const FIRST_INTERVAL: Duration = Duration::from_secs(2);
/// A collection ends when it has had no request for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the first request waits for the first readings, and then for any map.
const READINGS_TIMEOUT: Duration = Duration::from_secs(2);
const MAP_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_MESHES: usize = 32;
/// The proxies that are read. A mesh with more services has one of each read, up to the limit.
const SAMPLE: usize = 500;
const MAX_SAMPLE: usize = 5000;
/// How long a proxy that has failed gives way to the others of its service.
const FAILURE_MEMORY: Duration = Duration::from_secs(120);
const MAX_EDGES: usize = 25_000;
/// The users of one collection that are remembered. Further ones are audited at each request.
const MAX_USERS: usize = 1024;

#[derive(Clone, Default)]
struct Latest {
    map: Option<Arc<ServiceMap>>,
    /// The first map has only the resources. Later ones have statistics.
    is_complete: bool,
}

/// The viewers of one mesh.
struct Viewers {
    latest: watch::Receiver<Latest>,
    last_request: Instant,
    /// The last request of a user who may view statistics.
    last_permitted_request: Option<Instant>,
    users: HashSet<String>,
    /// The collection counts towards the share of its first viewer.
    _permit: Permit,
}

/// The collections of one node.
pub(super) struct ServiceMaps {
    meshes: Mutex<HashMap<String, Viewers>>,
    collections: Pool,
    /// One mesh at a time does each of these, so that the limits of a collection hold for the node.
    reading: Semaphore,
    computing: Semaphore,
    evaluating: Arc<Semaphore>,
}

/// One request's view of a collection.
pub(super) struct View {
    latest: watch::Receiver<Latest>,
    /// This is the user's first request with statistics in this collection.
    pub(super) is_new_user: bool,
}

fn unavailable(detail: &str) -> ApiError {
    ApiError::new(
        StatusCode::SERVICE_UNAVAILABLE,
        "Could not compute the service map",
        detail,
    )
}

impl View {
    pub(super) async fn latest(mut self) -> Result<Arc<ServiceMap>, ApiError> {
        let is_complete = timeout(
            READINGS_TIMEOUT,
            self.latest.wait_for(|latest| latest.is_complete),
        )
        .await
        .is_ok();
        if !is_complete {
            let _ = timeout(
                MAP_TIMEOUT,
                self.latest.wait_for(|latest| latest.map.is_some()),
            )
            .await;
        }
        let map = self.latest.borrow().map.clone();
        map.ok_or_else(|| unavailable("the map is not ready yet; try again"))
    }
}

impl Default for ServiceMaps {
    fn default() -> Self {
        ServiceMaps {
            meshes: Mutex::default(),
            collections: Pool::new(MAX_MESHES),
            reading: Semaphore::new(1),
            computing: Semaphore::new(1),
            evaluating: Arc::new(Semaphore::new(1)),
        }
    }
}

impl ServiceMaps {
    /// Joins or starts the collection of a mesh. `user` is set if the caller may view statistics:
    /// without such a viewer, no proxy is read.
    pub(super) fn view(
        &self,
        state: &Arc<ApiState>,
        mesh: &str,
        user: Option<&str>,
    ) -> Result<View, ApiError> {
        let mut meshes = self.meshes.lock();
        meshes.retain(|_, viewers| viewers.latest.has_changed().is_ok());
        let start = |permit| {
            let (sender, latest) = watch::channel(Latest::default());
            let collection = Collection::new(state.clone(), mesh.to_owned());
            tokio::spawn(
                state
                    .stop
                    .clone()
                    .run_until_cancelled_owned(collection.run(sender)),
            );
            Viewers {
                latest,
                last_request: Instant::now(),
                last_permitted_request: None,
                users: HashSet::new(),
                _permit: permit,
            }
        };
        let busy = |full| {
            unavailable(&format!(
                "the maps of too many other meshes are open: {full}; close one, or ask another node"
            ))
        };
        let viewers = match meshes.entry(mesh.to_owned()) {
            Entry::Occupied(open) => open.into_mut(),
            Entry::Vacant(place) => {
                let permit = self.collections.try_acquire(Holder::current());
                place.insert(start(permit.map_err(busy)?))
            }
        };
        viewers.last_request = Instant::now();
        let is_new_user = user.is_some_and(|user| !viewers.users.contains(user));
        if let Some(user) = user {
            viewers.last_permitted_request = Some(viewers.last_request);
            if viewers.users.len() < MAX_USERS {
                viewers.users.insert(user.to_owned());
            }
        }
        Ok(View {
            latest: viewers.latest.clone(),
            is_new_user,
        })
    }

    /// Whether the viewers of a mesh want statistics. Without viewers it ends the collection, and
    /// returns `None`.
    fn wants_statistics(&self, mesh: &str) -> Option<bool> {
        let mut meshes = self.meshes.lock();
        let viewers = meshes.get(mesh)?;
        if viewers.last_request.elapsed() > IDLE_TIMEOUT {
            meshes.remove(mesh);
            return None;
        }
        Some(
            viewers
                .last_permitted_request
                .is_some_and(|at| at.elapsed() <= IDLE_TIMEOUT),
        )
    }
}

/// What the task of one mesh keeps between two maps.
struct Collection {
    state: Arc<ApiState>,
    mesh: String,
    world: Arc<World>,
    directory: Arc<Directory>,
    /// The revision of the world that the directory is from.
    revision: Option<u64>,
    /// Whether each proxy of the directory is connected to its zone.
    is_online: Vec<bool>,
    /// The same for each zone proxy, where that is known.
    is_zone_proxy_online: Vec<Option<bool>>,
    scope: Option<Arc<MeshScope>>,
    /// The positions in the scope of the proxies to read.
    chosen: Vec<usize>,
    /// How often they were read.
    rounds: usize,
    survey: Option<Arc<Survey>>,
    readings: ProxyReadings,
    verdicts: Verdicts,
}

impl Collection {
    fn new(state: Arc<ApiState>, mesh: String) -> Self {
        Collection {
            world: state.replicator.world(),
            state,
            mesh,
            directory: Arc::default(),
            revision: None,
            is_online: Vec::new(),
            is_zone_proxy_online: Vec::new(),
            scope: None,
            chosen: Vec::new(),
            rounds: 0,
            survey: None,
            readings: ProxyReadings::new(),
            verdicts: Verdicts::default(),
        }
    }

    /// It ends without viewers, or if a computation has panicked. The next request then starts
    /// another.
    async fn run(mut self, sender: watch::Sender<Latest>) -> Option<()> {
        let maps = self.state.handler_state::<ServiceMaps>();
        loop {
            let started = Instant::now();
            let wants_statistics = maps.wants_statistics(&self.mesh)?;
            let is_first = self.revision.is_none();
            let publish = sender.clone();
            self.survey = Some(self.state.survey().await?);
            let prepare = move |collection: &mut Collection| {
                collection.refresh(wants_statistics);
                if is_first {
                    publish.send_replace(Latest {
                        map: Some(Arc::new(collection.map(false))),
                        is_complete: false,
                    });
                }
            };
            self = self.compute(&maps, prepare).await?;
            if wants_statistics {
                let _turn = maps.reading.acquire().await;
                self.rounds += 1;
                if let Some((collector, scope)) =
                    self.state.collector.as_ref().zip(self.scope.as_ref())
                {
                    self.readings = collector.read(scope, &self.chosen, ReadPace::MAP).await;
                }
            }
            let publish = sender.clone();
            let finish = move |collection: &mut Collection| {
                publish.send_replace(Latest {
                    map: Some(Arc::new(collection.map(true))),
                    is_complete: true,
                });
            };
            self = self.compute(&maps, finish).await?;
            let interval = if self.rounds == 1 {
                FIRST_INTERVAL
            } else {
                INTERVAL
            };
            // A round that takes the whole interval must not keep the node and the proxies busy
            // without a pause.
            sleep_until((started + interval).max(Instant::now() + FIRST_INTERVAL / 2)).await;
        }
    }

    async fn compute(
        mut self,
        maps: &ServiceMaps,
        work: impl FnOnce(&mut Collection) + Send + 'static,
    ) -> Option<Collection> {
        let _turn = maps.computing.acquire().await;
        let work = move || {
            work(&mut self);
            self
        };
        ikada_shares::spawn_blocking(work).await.ok()
    }

    /// Takes the current resources, and chooses the proxies to read.
    fn refresh(&mut self, wants_statistics: bool) {
        self.world = self.state.replicator.world();
        let world = &self.world;

        if self.revision.replace(world.revision()) != Some(world.revision()) {
            self.directory = explainer(&self.state).directory(world, &self.mesh);
        }
        let is_online = |proxy: &Proxy| {
            self.survey.as_ref().is_some_and(|survey| {
                survey
                    .visibility
                    .last_report(world, &proxy.resource)
                    .is_connected()
            })
        };
        self.is_online = self.directory.proxies.iter().map(is_online).collect();
        let is_online = |proxy: &ZoneProxy| {
            let visibility = &self.survey.as_ref()?.visibility;
            let is_known = proxy.is_envoy()
                && visibility.covers(&proxy.zone)
                && visibility.unknown_reason(world, &proxy.zone).is_none();
            is_known.then(|| {
                visibility
                    .last_report(world, &proxy.resource)
                    .is_connected()
            })
        };
        let zone_proxies = &self.directory.zone_proxies;
        self.is_zone_proxy_online = zone_proxies.iter().map(is_online).collect();
        self.scope = self.survey.as_ref().map(|survey| {
            Arc::new(MeshScope::new(
                world.clone(),
                &survey.visibility,
                &self.mesh,
                self.directory.clone(),
                Focus::default(),
                &|_| true,
            ))
        });
        if wants_statistics {
            self.chosen = self.choose().unwrap_or_default();
        } else {
            self.readings.clear();
            self.rounds = 0;
        }
    }

    /// A proxy stays in the sample while it answers, because a rate needs two readings. One that
    /// fails gives way to another.
    fn choose(&self) -> Option<Vec<usize>> {
        let scope = self.scope.as_ref()?;
        let known = self.state.collector.as_ref()?.cached(scope, FAILURE_MEMORY);
        let rank = |proxy: &Proxy| match known.get(&proxy.resource.key) {
            Some(reading) if reading.meter.is_some() => 0,
            Some(reading) if reading.error.is_some() => 2,
            _ => 1,
        };

        let mut is_readable = vec![false; self.directory.proxies.len()];
        for proxy in &scope.proxies {
            if let Some(index) = proxy.index {
                is_readable[index] = proxy.is_readable();
            }
        }

        let sample: HashSet<usize> =
            sample(&self.directory, &is_readable, rank, SAMPLE, MAX_SAMPLE)
                .into_iter()
                .collect();
        Some(scope.choose(|_, proxy| proxy.index.is_none_or(|index| sample.contains(&index))))
    }

    fn map(&mut self, with_verdicts: bool) -> ServiceMap {
        let meters: Vec<_> = self
            .directory
            .proxies
            .iter()
            .map(|proxy| self.readings.get(&proxy.resource.key)?.meter.as_deref())
            .collect();
        let mut graph = Graph::new(&self.directory, &self.is_online, &meters, MAX_EDGES);
        if with_verdicts {
            let explainer = explainer(&self.state);
            let turns = self.state.handler_state::<ServiceMaps>().evaluating.clone();
            self.verdicts.update(
                explainer,
                self.world.clone(),
                self.directory.clone(),
                &graph,
                turns,
            );
        }
        self.verdicts.annotate(&self.directory, &mut graph);
        let services = self
            .survey
            .as_ref()
            .and_then(|survey| survey.meshes.get(&self.mesh));
        for node in graph
            .nodes
            .iter_mut()
            .filter(|node| matches!(node.kind, NodeKind::Service | NodeKind::Gateway))
        {
            node.health = services
                .and_then(|mesh| mesh.service(&node.zone, &node.name))
                .map(|service| service.health.clone());
        }
        plain_text::add_callers(&self.directory, &self.world, &mut graph.nodes, now());

        let mut edges: Vec<_> = graph.edges.into_iter().map(|(edge, _)| edge).collect();
        let mut found = Vec::new();
        if let Some((collector, scope)) = self.state.collector.as_ref().zip(self.scope.as_ref())
            && self.rounds > 0
        {
            found = collector.diagnose(scope, &self.readings).faults;
            faults::annotate_edges(scope, &self.readings, &found, &mut edges);
            faults::annotate_nodes(scope, &found, &mut graph.nodes);
        }

        let is_online = &self.is_zone_proxy_online;
        ServiceMap {
            zone_proxies: zone_proxies::groups(
                &self.directory,
                is_online,
                &self.readings,
                &found,
                &edges,
            ),
            time: now().0 / 1_000_000,
            statistics: if self.rounds < 2 {
                MapStatistics::Starting
            } else {
                MapStatistics::Live
            },
            nodes: graph.nodes,
            edges,
            omitted_edges: graph.omitted_edges,
            zones: self.coverage(),
        }
    }

    /// The failures include those of the proxies that have given way.
    fn coverage(&self) -> Vec<ZoneCoverage> {
        let Some(scope) = &self.scope else {
            return Vec::new();
        };
        let mut zones = scope.coverage(&self.readings);

        if let Some(collector) = &self.state.collector {
            let asked = scope.coverage(&collector.cached(scope, FAILURE_MEMORY));
            for (zone, asked) in zones.iter_mut().zip(asked) {
                zone.failed = asked.failed;
                zone.error = asked.error;
            }
        }
        zones
    }
}
