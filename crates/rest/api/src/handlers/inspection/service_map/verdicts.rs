//! Evaluates the permission of each edge, and keeps the results until the resources change.

use ikada_api_types::{explain::Verdict, service_map::NodeKind};
use ikada_explain::{Explainer, Permissions};
use ikada_model::Key;
use ikada_traffic::{Destination, Directory, Graph, Route};
use ikada_world::World;
use std::{
    collections::{HashMap, HashSet},
    sync::{
        Arc, OnceLock,
        mpsc::{self, Receiver, RecvTimeoutError},
    },
    time::Duration,
};
use tokio::{sync::Semaphore, time::Instant};

/// One evaluation stops after this time, and the next one continues. On a global it first computes
/// each zone's resources, which is not counted.
const TIME_LIMIT: Duration = Duration::from_secs(3);
/// A map waits this long for an evaluation that it has started. Later verdicts go into the next
/// map, so they never delay the rates.
const MAP_TIMEOUT: Duration = Duration::from_millis(500);
/// An evaluation is followed by a pause of three times its duration, up to this.
const MAX_PAUSE: Duration = Duration::from_secs(15);

/// A client and what it calls.
type RouteKey = (Key, Destination);
/// A verdict with the revision at which it was evaluated.
type Evaluated = (u64, Verdict);

/// The verdicts of a mesh's routes. After a change, a route keeps its old verdict until it has been
/// evaluated again.
#[derive(Default)]
pub(super) struct Verdicts {
    known: HashMap<RouteKey, Evaluated>,
    /// The results of the evaluation that is running.
    running: Option<Receiver<(RouteKey, Evaluated)>>,
    /// The last evaluation sets this when it ends, if it has taken long.
    paused_until: Arc<OnceLock<Instant>>,
}

fn key(directory: &Directory, route: &Route) -> RouteKey {
    (
        directory.proxies[route.client].resource.key.clone(),
        route.destination.clone(),
    )
}

fn combined(verdicts: impl Iterator<Item = Verdict>) -> Option<Verdict> {
    verdicts.reduce(|a, b| match (a, b) {
        (Verdict::Unknown, other) | (other, Verdict::Unknown) => other,
        _ if a == b => a,
        _ => Verdict::Depends,
    })
}

fn evaluate(permissions: &mut Permissions<'_>, directory: &Directory, route: &Route) -> Verdict {
    let Some(target) = directory.target(&route.destination) else {
        return Verdict::Unknown;
    };
    let client = &directory.proxies[route.client].resource;
    let node = &directory.nodes[target.node];
    if node.kind == NodeKind::External {
        return permissions.of_call(client, route.destination.name());
    }
    let verdicts = target.servers.iter().map(|(server, inbound)| {
        permissions.of_inbound(client, &directory.proxies[*server].resource, *inbound)
    });
    combined(verdicts).unwrap_or(if node.remote || !node.members.is_empty() {
        Verdict::Unknown
    } else {
        Verdict::Unreachable
    })
}

impl Verdicts {
    /// Takes the results that have arrived, and starts to evaluate the routes that are new or out
    /// of date, if `turns` has a permit. It blocks.
    pub(super) fn update(
        &mut self,
        explainer: Explainer,
        world: Arc<World>,
        directory: Arc<Directory>,
        graph: &Graph,
        turns: Arc<Semaphore>,
    ) {
        self.receive(Duration::ZERO);
        let stale = self.stale(world.revision(), &directory, graph);
        if stale.is_empty()
            || self.running.is_some()
            || self
                .paused_until
                .get()
                .is_some_and(|until| Instant::now() < *until)
        {
            return;
        }
        let Ok(turn) = turns.try_acquire_owned() else {
            return;
        };
        let (sender, results) = mpsc::channel();
        let paused_until = Arc::new(OnceLock::new());
        self.running = Some(results);
        self.paused_until = Arc::clone(&paused_until);
        ikada_shares::spawn_blocking(move || {
            let started = Instant::now();
            let mut permissions = explainer.permissions(&world);
            for route in stale {
                let evaluated = (
                    world.revision(),
                    evaluate(&mut permissions, &directory, &route),
                );
                let is_wanted = sender.send((key(&directory, &route), evaluated)).is_ok();
                if !is_wanted
                    || started.elapsed().saturating_sub(permissions.setup_time()) > TIME_LIMIT
                {
                    break;
                }
            }
            if started.elapsed() > MAP_TIMEOUT {
                paused_until
                    .get_or_init(|| Instant::now() + (3 * started.elapsed()).min(MAX_PAUSE));
            }
            drop(turn);
        });
        self.receive(MAP_TIMEOUT);
    }

    fn receive(&mut self, timeout: Duration) {
        let deadline = Instant::now() + timeout;
        while let Some(results) = &self.running {
            match results.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok((key, evaluated)) => {
                    self.known.insert(key, evaluated);
                }
                Err(RecvTimeoutError::Timeout) => return,
                Err(RecvTimeoutError::Disconnected) => self.running = None,
            }
        }
    }

    /// Forgets the routes that are gone, and returns those that need a verdict: the oldest first,
    /// and among those the ones with traffic.
    fn stale(&mut self, current: u64, directory: &Directory, graph: &Graph) -> Vec<Route> {
        let routes = graph
            .edges
            .iter()
            .flat_map(|(edge, routes)| routes.iter().map(move |route| (edge.state, route)));
        let mut routes: Vec<_> = routes
            .map(|(state, route)| (key(directory, route), state, route))
            .collect();
        let wanted: HashSet<&RouteKey> = routes.iter().map(|(key, ..)| key).collect();
        self.known.retain(|key, _| wanted.contains(key));
        let revision = |key: &RouteKey| self.known.get(key).map(|(revision, _)| *revision);
        routes.retain(|(key, ..)| revision(key) != Some(current));
        // Routes to one destination follow each other, because its configuration is generated once
        // for them all.
        routes.sort_by_cached_key(|(key, state, route)| {
            (
                revision(key),
                *state,
                directory
                    .target(&route.destination)
                    .map(|target| target.node),
            )
        });
        routes
            .into_iter()
            .map(|(.., route)| route.clone())
            .collect()
    }

    /// Gives each edge its verdict, and what to ask `_why` about it.
    pub(super) fn annotate(&self, directory: &Directory, graph: &mut Graph) {
        let verdict = |route: &Route| {
            self.known
                .get(&key(directory, route))
                .map(|(_, verdict)| *verdict)
        };
        for (edge, routes) in &mut graph.edges {
            edge.verdict = combined(routes.iter().filter_map(&verdict));
            let Some(route) = routes
                .iter()
                .min_by_key(|route| verdict(route) != Some(Verdict::Denied))
            else {
                continue;
            };
            let service = route.destination.name();
            let called = directory
                .target(&route.destination)
                .map(|target| &directory.nodes[target.node]);
            edge.client = Some(directory.proxies[route.client].resource.name().to_owned());
            edge.service = match directory.example_address(&route.destination) {
                Some(address) => Some(address.to_string()),
                None => called
                    .filter(|node| node.name != service)
                    .map(|_| service.to_owned()),
            };
        }
    }
}
