//! Evaluates the permission of each edge, and keeps the results until the resources change.

use ikada_api_types::{explain::Verdict, service_map::NodeKind};
use ikada_explain::{Explainer, Permissions};
use ikada_model::Key;
use ikada_traffic::{Destination, Directory, Graph, Route};
use ikada_world::World;
use std::{
    collections::{HashMap, HashSet},
    time::{Duration, Instant},
};

/// One update stops after this time, and the next one continues.
const TIME_LIMIT: Duration = Duration::from_secs(1);
/// An update that has reached its limit is followed by a pause this many times as long. On a global it first has to compute each zone's
/// resources, which cannot be interrupted.
const PAUSE_FACTOR: u32 = 3;

/// The verdicts of a mesh's routes. After a change, a route keeps its old verdict until it has been evaluated again.
#[derive(Default)]
pub(super) struct Verdicts {
    /// Each verdict has the revision at which it was evaluated.
    known: HashMap<(Key, Destination), (u64, Verdict)>,
    paused_until: Option<Instant>,
}

fn key(directory: &Directory, route: &Route) -> (Key, Destination) {
    (directory.proxies[route.client].resource.key.clone(), route.destination.clone())
}

fn name(destination: &Destination) -> &str {
    match destination {
        Destination::Service(name) => name,
        Destination::Resource { kri, .. } => &kri.name,
    }
}

fn combined(verdicts: impl Iterator<Item = Verdict>) -> Option<Verdict> {
    verdicts.reduce(|a, b| match (a, b) {
        (Verdict::Unknown, other) | (other, Verdict::Unknown) => other,
        _ if a == b => a,
        _ => Verdict::Depends,
    })
}

fn evaluate(permissions: &mut Permissions<'_>, directory: &Directory, route: &Route) -> Verdict {
    let Some(target) = directory.target(&route.destination) else { return Verdict::Unknown };
    let (client, node) = (&directory.proxies[route.client].resource, &directory.nodes[target.node]);
    if node.kind == NodeKind::External {
        return permissions.of_call(client, name(&route.destination));
    }
    let verdicts = target.servers.iter().map(|(server, inbound)| permissions.of_inbound(client, &directory.proxies[*server].resource, *inbound));
    combined(verdicts).unwrap_or(if node.remote || !node.members.is_empty() { Verdict::Unknown } else { Verdict::Unreachable })
}

impl Verdicts {
    /// Evaluates the routes that are new or out of date, the oldest first, and among those the ones with traffic.
    pub(super) fn update(&mut self, explainer: &Explainer, world: &World, directory: &Directory, graph: &Graph) {
        let started = Instant::now();
        let routes = graph.edges.iter().flat_map(|(edge, routes)| routes.iter().map(move |route| (edge.state, route)));
        let mut routes: Vec<_> = routes.map(|(state, route)| (key(directory, route), state, route)).collect();
        let wanted: HashSet<&(Key, Destination)> = routes.iter().map(|(key, ..)| key).collect();
        self.known.retain(|key, _| wanted.contains(key));
        if self.paused_until.is_some_and(|until| started < until) {
            return;
        }
        let revision = |key: &(Key, Destination)| self.known.get(key).map(|(revision, _)| *revision);
        routes.retain(|(key, ..)| revision(key) != Some(world.revision()));
        // Routes to one destination follow each other, because its configuration is generated once for them all.
        routes.sort_by_cached_key(|(key, state, route)| (revision(key), *state, directory.target(&route.destination).map(|target| target.node)));
        let mut permissions = explainer.permissions(world);
        for (key, _, route) in routes {
            self.known.insert(key, (world.revision(), evaluate(&mut permissions, directory, route)));
            if started.elapsed().saturating_sub(permissions.setup_time()) > TIME_LIMIT {
                break;
            }
        }
        self.paused_until = Some(started.elapsed()).filter(|took| *took > TIME_LIMIT).map(|took| Instant::now() + took * PAUSE_FACTOR);
    }

    /// Gives each edge its verdict, and what to ask `_why` about it.
    pub(super) fn annotate(&self, directory: &Directory, graph: &mut Graph) {
        let verdict = |route: &Route| self.known.get(&key(directory, route)).map(|(_, verdict)| *verdict);
        for (edge, routes) in &mut graph.edges {
            edge.verdict = combined(routes.iter().filter_map(&verdict));
            let Some(route) = routes.iter().min_by_key(|route| verdict(route) != Some(Verdict::Denied)) else { continue };
            let (service, called) = (name(&route.destination), directory.target(&route.destination).map(|target| &directory.nodes[target.node]));
            edge.client = Some(directory.proxies[route.client].resource.name().to_owned());
            edge.service = called.filter(|node| node.name != service).map(|_| service.to_owned());
        }
    }
}
