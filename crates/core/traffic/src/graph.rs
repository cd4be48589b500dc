//! Adds the calls between services to a directory.

use crate::{
    destinations::{Destination, stat_name},
    directory::{Directory, Proxy, inbounds},
    meter::{Meter, Sum},
    zone_proxies::hop_id,
};
use ikada_api_types::service_map::{EdgeState, MapEdge, MapNode, MapProxy, NodeKind};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

/// The most routes of one edge that are kept to evaluate permissions.
const MAX_ROUTES: usize = 4;

/// One proxy's calls to one destination.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    /// The index of the proxy in the directory.
    pub client: usize,
    /// What it calls.
    pub destination: Destination,
}

/// The services of a mesh and the calls between them.
pub struct Graph {
    /// The nodes, in the order of the directory.
    pub nodes: Vec<MapNode>,
    /// The edges without their verdicts, each with some of the routes that it stands for.
    pub edges: Vec<(MapEdge, Vec<Route>)>,
    /// The number of edges beyond the limit. Declared edges are left out first, then the least
    /// busy.
    pub omitted_edges: usize,
}

#[derive(Default)]
struct Calls {
    sum: Sum,
    is_observed: bool,
    is_declared: bool,
    routes: Vec<Route>,
}

impl Calls {
    fn add_route(&mut self, directory: &Directory, client: usize, destination: &Destination) {
        let variant = |index: usize| directory.proxies[index].variant;
        let is_known = self.routes.iter().any(|route| {
            route.destination == *destination && variant(route.client) == variant(client)
        });
        if !is_known && self.routes.len() < MAX_ROUTES {
            self.routes.push(Route {
                client,
                destination: destination.clone(),
            });
        }
    }

    fn state(&self) -> EdgeState {
        match (self.is_observed, self.sum.is_active()) {
            (false, _) => EdgeState::Declared,
            (true, false) => EdgeState::Idle,
            (true, true) => EdgeState::Active,
        }
    }
}

pub(crate) fn is_passthrough(cluster: &str) -> bool {
    let name = stat_name(cluster);
    [
        "outbound_passthrough_",
        "self_transparentproxy_passthrough_outbound_",
        "meshpassthrough_",
    ]
    .iter()
    .any(|prefix| name.starts_with(prefix))
}

/// The position of the inbound for each cluster through which a proxy reaches its application, in
/// both styles of names.
pub(crate) fn inbound_clusters(proxy: &Proxy) -> BTreeMap<String, usize> {
    let named = inbounds(&proxy.resource)
        .iter()
        .enumerate()
        .flat_map(|(position, inbound)| {
            [
                format!("localhost_{}", inbound.workload_port()),
                stat_name(&format!("self_inbound_dp_{}", inbound.section())),
            ]
            .map(|name| (name, position))
        });
    named.collect()
}

pub(crate) fn nodes_of(proxy: &Proxy) -> BTreeSet<usize> {
    proxy
        .inbound_nodes
        .iter()
        .copied()
        .chain([proxy.node])
        .collect()
}

impl Graph {
    /// `is_online` and `meters` have one entry for each proxy of the directory. The proxies of a
    /// service that have rates stand for all its connected proxies.
    pub fn new(
        directory: &Directory,
        is_online: &[bool],
        meters: &[Option<&Meter>],
        max_edges: usize,
    ) -> Graph {
        let mut nodes = directory.nodes.clone();
        let mut online = vec![0.0_f64; nodes.len()];
        let mut measured = vec![0.0_f64; nodes.len()];
        for (index, proxy) in directory.proxies.iter().enumerate() {
            for node in nodes_of(proxy) {
                let counts = &mut nodes[node].proxies;
                counts.total += 1;
                counts.online += usize::from(is_online[index]);
                counts.read += usize::from(meters[index].is_some());
            }
            online[proxy.node] += f64::from(u8::from(is_online[index]));
            measured[proxy.node] +=
                f64::from(u8::from(meters[index].is_some_and(Meter::has_rates)));
        }
        let mut sums: Vec<Sum> = nodes.iter().map(|_| Sum::default()).collect();
        let mut all: BTreeMap<(usize, usize), Calls> = BTreeMap::new();
        for (index, proxy) in directory.proxies.iter().enumerate() {
            let Some(meter) = meters[index] else { continue };
            let scale = (online[proxy.node] / measured[proxy.node].max(1.0)).max(1.0);
            let inbounds = inbound_clusters(proxy);
            let mut own: BTreeMap<usize, Sum> = BTreeMap::new();
            for node in nodes_of(proxy).into_iter().filter(|_| meter.has_rates()) {
                sums[node].mark_measured();
                own.entry(node).or_default().mark_measured();
            }
            for (cluster, stats) in meter.clusters() {
                if !stats.is_called() && stats.counters.unrouted() == 0 {
                    continue;
                }

                if let Some(position) = inbounds.get(&stat_name(cluster)) {
                    let node = proxy.inbound_nodes[*position];
                    sums[node].add(meter, cluster, scale);
                    own.entry(node).or_default().add(meter, cluster, 1.0);
                    continue;
                }
                let destination = directory.destinations_of(index, cluster).next();
                let called = destination
                    .and_then(|destination| directory.target(destination))
                    .map(|target| target.node);
                let Some(to) =
                    called.or_else(|| is_passthrough(cluster).then_some(directory.passthrough))
                else {
                    continue;
                };
                let calls = all.entry((proxy.node, to)).or_default();
                calls.is_observed = true;
                calls.sum.add(meter, cluster, scale);
                if let Some(destination) = destination {
                    calls.add_route(directory, index, destination);
                }
                // These nodes have no inbound that counts for them.
                if nodes[to].proxies.total == 0 {
                    sums[to].add(meter, cluster, scale);
                }
                if nodes[proxy.node].kind == NodeKind::Gateway {
                    sums[proxy.node].add(meter, cluster, scale);
                    own.entry(proxy.node).or_default().add(meter, cluster, 1.0);
                }
            }
            for (node, sum) in own {
                nodes[node].instances.push(MapProxy {
                    resource: (&proxy.resource.key).into(),
                    name: proxy.resource.display_name().to_owned(),
                    address: proxy.address(node),
                    online: Some(is_online[index]),
                    fault: None,
                    traffic: sum.traffic(),
                });
            }
        }
        // A thousand services that all list each other declare a million edges, so those beyond the
        // limit are only counted.
        let mut unbuilt = BTreeSet::new();
        for (index, proxy) in directory.proxies.iter().enumerate() {
            for destination in &proxy.declared {
                let Some(target) = directory.target(destination) else {
                    continue;
                };
                let pair = (proxy.node, target.node);
                if all.len() >= max_edges && !all.contains_key(&pair) {
                    unbuilt.insert(pair);
                    continue;
                }
                let calls = all.entry(pair).or_default();
                calls.is_declared = true;
                if !calls.is_observed {
                    calls.add_route(directory, index, destination);
                }
            }
        }
        nodes
            .iter_mut()
            .zip(&sums)
            .for_each(|(node, sum)| node.traffic = sum.traffic());
        let edge = |((from, to), calls): ((usize, usize), Calls)| {
            let destinations = calls.routes.iter().map(|route| &route.destination);
            let hops: BTreeSet<_> = destinations
                .flat_map(|destination| directory.hops(&nodes[from].zone, destination))
                .collect();
            let mut hops = Vec::from_iter(hops);
            hops.sort_by_key(|hop| (hop.role, hop.zone != nodes[from].zone));
            let via = hops.into_iter().map(hop_id).collect();
            let from = nodes[from].id.clone();
            let to = nodes[to].id.clone();
            (
                MapEdge {
                    from,
                    to,
                    state: calls.state(),
                    declared: calls.is_declared,
                    via,
                    traffic: calls.sum.traffic(),
                    ..MapEdge::default()
                },
                calls.routes,
            )
        };
        let mut edges: Vec<(MapEdge, Vec<Route>)> = all.into_iter().map(edge).collect();
        let omitted_edges = edges.len().saturating_sub(max_edges) + unbuilt.len();
        if edges.len() > max_edges {
            // The bits of numbers that are not negative have the order of the numbers.
            let rate = |edge: &MapEdge| {
                edge.traffic.as_ref().map_or(0.0, |t| {
                    t.http.as_ref().map_or(t.connections, |http| http.requests)
                })
            };
            edges.sort_by_key(|(edge, _)| (edge.state, Reverse(rate(edge).to_bits())));
            edges.truncate(max_edges);
        }
        Graph {
            nodes,
            edges,
            omitted_edges,
        }
    }
}
