//! Computes the rows of `ikadactl top` from the meters of a mesh's proxies.

mod focus;
mod machines;
pub mod plain_text;
pub(crate) mod tally;

pub use focus::{Focus, FocusError};
pub use machines::shared_machines;

use crate::{
    destinations::{Destination, stat_name},
    directory::{Directory, Proxy},
    graph::{Route, inbound_clusters, is_passthrough, nodes_of},
    meter::{Meter, MeterWindow},
    rejection::RejectionReason,
    stats::Rejection,
};
use ikada_api_types::{
    batch::ResourceId,
    service_map::{NodeKind, ZoneCoverage},
    top::{
        FailureSymptom as Symptom, MeasuredAt, ServiceRef, TopClient, TopInstance, TopService,
        TopZone,
    },
};
use ikada_model::{Dataplane, Resource, url::join_host_port};
use std::collections::{BTreeMap, BTreeSet};
use tally::{Status, Tally, Upstream};

/// The calls from a client to a service.
pub struct Line {
    /// Its row, without policies.
    pub row: TopClient,
    /// The calls with the most failures. Passthrough has none.
    pub route: Option<Route>,
    /// The service's instances deny calls, and the client's proxy passes these on as TCP. It cannot
    /// tell a denied connection from a short one.
    pub may_be_denied: bool,
    /// Some of the calls go to the addresses of instances.
    pub is_by_address: bool,
}

/// The rows of a question, each list with the worst first.
pub struct Rows {
    /// The services.
    pub services: Vec<TopService>,
    /// The clients.
    pub lines: Vec<Line>,
    /// The instances, each with the index of its proxy.
    pub instances: Vec<(usize, TopInstance)>,
    /// The zones that send or receive these calls, without their coverage.
    pub zones: BTreeMap<String, TopZone>,
    /// The rows beyond the limit.
    pub omitted: usize,
}

#[derive(Default)]
struct Calls {
    tally: Tally,
    is_http: bool,
    is_by_address: bool,
    /// The proxy with the most failures, their rate, and what it calls.
    worst: Option<(usize, f64, Option<Route>)>,
}

/// A resource by its name in its zone.
pub fn name_in_zone(resource: &Resource) -> ResourceId {
    ResourceId {
        name: resource.display_name().to_owned(),
        ..ResourceId::from(&resource.key)
    }
}

/// A node of the directory, as the API names it.
pub fn service_ref(directory: &Directory, node: usize) -> ServiceRef {
    let node = &directory.nodes[node];
    ServiceRef {
        id: node.id.clone(),
        name: node.name.clone(),
        zone: node.zone.clone(),
        kind: node.kind,
    }
}

/// What has reached a proxy, by the node of each inbound. A gateway has what it forwarded.
pub(crate) fn received(
    directory: &Directory,
    proxy: &Proxy,
    window: MeterWindow<'_>,
) -> BTreeMap<usize, Tally> {
    let nodes = nodes_of(proxy).into_iter();
    let mut all: BTreeMap<usize, Tally> = nodes.map(|node| (node, Tally::default())).collect();
    let inbounds = inbound_clusters(proxy);
    let is_gateway = directory.nodes[proxy.node].kind == NodeKind::Gateway;
    let unread = Tally::default();
    let is_backend = |cluster: &str| !directory.destinations(cluster).is_empty();
    let gateway_listener = match proxy.resource.view::<Dataplane>() {
        Some(dataplane) if is_gateway => stat_name(&dataplane.identifying_service()),
        _ => String::new(),
    };

    for cluster in window.meter.clusters() {
        let (node, upstream) = match inbounds.get(&stat_name(cluster.0)) {
            Some(position) => (proxy.inbound_nodes[*position], Upstream::Application),
            None if *cluster.0 == gateway_listener && !cluster.1.is_called() => {
                let tally = Tally::of_gateway_listener(window, cluster, is_backend);
                all.entry(proxy.node).or_default().add(&tally, 1.0);
                continue;
            }
            None if is_gateway && is_backend(cluster.0) => {
                (proxy.node, Upstream::Instances(&unread))
            }
            None => continue,
        };
        let tally = Tally::of(window, cluster, upstream);
        all.entry(node).or_default().add(&tally, 1.0);
    }

    for reason in [
        RejectionReason::NoFilterChain,
        RejectionReason::ConnectionLimit,
        RejectionReason::Overload,
    ] {
        let rate = window.rejected(&Rejection::Connection(reason)) as f64 / window.seconds();
        all.entry(proxy.node).or_default().reject_for(reason, rate);
    }

    let mut reject = |node: usize, rejection: Rejection| {
        let (status, cause) = match rejection {
            Rejection::DeniedRequest(_) => (Status::Forbidden, Symptom::Denied),
            Rejection::DeniedConnection(_) => (Status::Closed, Symptom::Denied),
            Rejection::LimitedRequest => (Status::TooManyRequests, Symptom::RateLimit),
            Rejection::LimitedConnection => (Status::Closed, Symptom::RateLimit),
            _ => return,
        };
        let rate = window.rejected(&rejection) as f64 / window.seconds();
        all.entry(node).or_default().reject(status, cause, rate);
    };
    reject(proxy.node, Rejection::LimitedRequest);
    reject(proxy.node, Rejection::LimitedConnection);
    for (name, position) in inbounds {
        let node = proxy.inbound_nodes[position];
        reject(node, Rejection::DeniedRequest(name.clone()));
        // With unified names, the listener has the name of its cluster.
        reject(node, Rejection::DeniedConnection(name));
    }
    if let Some(Dataplane { networking, .. }) = proxy.resource.view() {
        for (inbound, node) in networking.inbound.iter().zip(&proxy.inbound_nodes) {
            let address = networking.inbound_address(inbound);
            let address = join_host_port(address, inbound.port);
            let listener = stat_name(&format!("inbound:{address}"));
            reject(*node, Rejection::DeniedConnection(listener));
        }
    }

    all.values_mut().for_each(|tally| tally.is_read = true);
    all
}

/// Sorts, and keeps the first `limit`.
fn worst<K>(all: &mut Vec<K>, tally: impl Fn(&K) -> &Tally, limit: usize, omitted: &mut usize) {
    all.sort_by(|a, b| tally(a).worst_first(tally(b)));
    *omitted += all.len().saturating_sub(limit);
    all.truncate(limit);
}

/// The proxies that have rates.
struct Sample<'a> {
    directory: &'a Directory,
    focus: &'a Focus,
    /// Each with its index, and the number of proxies that it stands for.
    proxies: Vec<(usize, &'a Meter, f64)>,
}

impl<'a> Sample<'a> {
    fn new(
        directory: &'a Directory,
        focus: &'a Focus,
        meters: &[(usize, Option<&'a Meter>)],
    ) -> Sample<'a> {
        let with_rates = |meter: Option<&'a Meter>| meter.filter(|meter| meter.has_rates());
        // A single Dataplane that is named as the client does not stand for its service.
        let group = |index: usize| (directory.proxies[index].node, focus.is_client(index));
        let mut counts: BTreeMap<(usize, bool), (f64, f64)> = BTreeMap::new();
        for (index, meter) in meters {
            let (wanted, measured) = counts.entry(group(*index)).or_default();
            *wanted += 1.0;
            *measured += f64::from(u8::from(with_rates(*meter).is_some()));
        }
        let scaled = |(index, meter): &(usize, Option<&'a Meter>)| {
            let (wanted, measured) = counts.get(&group(*index))?;
            Some((*index, with_rates(*meter)?, wanted / measured))
        };
        Sample {
            directory,
            focus,
            proxies: meters.iter().filter_map(scaled).collect(),
        }
    }

    /// The calls by the node of the client and that of the service.
    fn lines(&self, served: &BTreeMap<usize, Tally>) -> BTreeMap<(usize, usize), Calls> {
        let directory = self.directory;
        let mut behind: BTreeMap<usize, Tally> = BTreeMap::new();
        let mut lines: BTreeMap<(usize, usize), Calls> = BTreeMap::new();
        for (index, meter, scale) in self.proxies.iter().copied() {
            for cluster in meter.clusters().filter(|_| self.focus.is_client(index)) {
                let destination = directory.destinations_of(index, cluster.0).next();
                let target = destination.and_then(|destination| directory.target(destination));
                let passthrough = || is_passthrough(cluster.0).then_some(directory.passthrough);
                let to = target.map(|target| target.node).or_else(passthrough);
                let Some(to) = to.filter(|to| self.focus.is_called(*to)) else {
                    continue;
                };
                let instances = behind.entry(to).or_insert_with(|| self.behind(to, served));
                let tally = Tally::of(
                    meter.window(),
                    cluster,
                    Upstream::of(&directory.nodes[to], instances),
                );
                if !cluster.1.is_called() && !tally.is_active() {
                    continue;
                }

                let from = directory.proxies[index].node;
                let calls = lines.entry((from, to)).or_default();
                calls.tally.add(&tally, scale);
                calls.is_http |= cluster.1.is_http;
                calls.is_by_address |= destination.is_some_and(Destination::is_by_address);
                if calls.worst.as_ref().is_none_or(|it| it.1 < tally.failed()) {
                    let route = destination.map(|destination| Route {
                        client: index,
                        destination: destination.clone(),
                    });
                    calls.worst = Some((index, tally.failed(), route));
                }
            }
        }
        lines
    }

    /// One line for each client and each name that it cannot resolve.
    fn failed_lookups(&self) -> Vec<Line> {
        let mut sums: BTreeMap<(usize, &str), (usize, Tally)> = BTreeMap::new();
        for (index, meter, scale) in self.proxies.iter().filter(|it| self.focus.is_client(it.0)) {
            for name in meter.unresolved_names() {
                let key = (self.directory.proxies[*index].node, name);
                let (_, sum) = sums.entry(key).or_insert((*index, Tally::default()));
                sum.add(&Tally::of_lookups(meter.window(), name), *scale);
            }
        }

        sums.retain(|_, (_, tally)| tally.is_active());
        let lines = sums.into_iter().map(|((from, name), (index, tally))| Line {
            row: TopClient {
                client: service_ref(self.directory, from),
                service: ServiceRef {
                    id: format!("unresolved//{name}"),
                    name: name.to_owned(),
                    zone: String::new(),
                    kind: NodeKind::Passthrough,
                },
                proxy: self.directory.proxies[index].resource.name().to_owned(),
                rates: tally.rates(),
            },
            route: None,
            may_be_denied: false,
            is_by_address: false,
        });
        lines.collect()
    }

    /// What has reached the instances behind a node.
    fn behind(&self, node: usize, served: &BTreeMap<usize, Tally>) -> Tally {
        let mut sum = Tally::default();
        for member in self.directory.with_members(node) {
            served.get(&member).inspect(|tally| sum.add(tally, 1.0));
        }
        sum
    }
}

impl Rows {
    /// `meters` has the proxies that should be read, by their index in the directory. Those with
    /// rates stand for the others of their service. Each list gets at most `limit` rows.
    pub fn new(
        directory: &Directory,
        focus: &Focus,
        meters: &[(usize, Option<&Meter>)],
        limit: usize,
    ) -> Rows {
        let sample = Sample::new(directory, focus, meters);
        let mut served: BTreeMap<usize, Tally> = BTreeMap::new();
        let mut instances = Vec::new();
        for (index, meter, scale) in sample.proxies.iter().copied() {
            for (node, tally) in received(directory, &directory.proxies[index], meter.window()) {
                served.entry(node).or_default().add(&tally, scale);
                if focus.has_service() || tally.has_failures() {
                    instances.push((index, node, tally));
                }
            }
        }
        let mut lines = Vec::from_iter(sample.lines(&served));
        let called: BTreeSet<usize> = lines.iter().map(|((_, to), _)| *to).collect();
        let members = |node: &usize| directory.with_members(*node);
        let reached: BTreeSet<usize> = called.iter().flat_map(members).collect();
        let is_shown = |node: usize| match (focus.has_service(), focus.has_client()) {
            (false, true) => reached.contains(&node),
            _ => focus.is_serving(node),
        };
        instances.retain(|(_, node, _)| is_shown(*node));

        let mut zones: BTreeMap<&str, [Tally; 2]> = BTreeMap::new();
        let mut services: BTreeMap<usize, (MeasuredAt, Tally)> = BTreeMap::new();
        let mut called_by_address = BTreeSet::new();
        for ((from, to), calls) in &lines {
            if calls.is_by_address {
                called_by_address.insert(*to);
            }
            services.entry(*to).or_default().1.add(&calls.tally, 1.0);
            let [sent, _] = zones.entry(&directory.nodes[*from].zone).or_default();
            sent.add(&calls.tally, 1.0);
        }
        for (node, tally) in served.iter().filter(|(node, _)| is_shown(**node)) {
            let [_, received] = zones.entry(&directory.nodes[*node].zone).or_default();
            received.add(tally, 1.0);

            // A client that calls by address counts connections, and sees only their failures.
            let clients_can_tell = services.get(node).is_some_and(|(_, sent)| {
                sent.has_failures() || (sent.is_active() && !called_by_address.contains(node))
            });
            if tally.is_active() && !clients_can_tell && !focus.has_client() {
                services.insert(*node, (MeasuredAt::Instances, tally.clone()));
            }
        }

        let mut omitted = 0;
        let mut services = Vec::from_iter(services);
        worst(&mut services, |(_, (_, tally))| tally, limit, &mut omitted);
        worst(&mut lines, |(_, calls)| &calls.tally, limit, &mut omitted);
        worst(&mut instances, |(.., tally)| tally, limit, &mut omitted);
        let service = |(node, (measured_at, tally)): (usize, (MeasuredAt, Tally))| TopService {
            service: service_ref(directory, node),
            measured_at,
            rates: tally.rates(),
        };
        let line = |((from, to), calls): ((usize, usize), Calls)| {
            let (proxy, _, route) = calls.worst?;
            let denies = || {
                let instances = sample.behind(to, &served);
                instances.has(Status::Closed, Symptom::Denied)
                    || (calls.is_by_address && instances.has(Status::Forbidden, Symptom::Denied))
            };
            Some(Line {
                row: TopClient {
                    client: service_ref(directory, from),
                    service: service_ref(directory, to),
                    proxy: directory.proxies[proxy].resource.name().to_owned(),
                    rates: calls.tally.rates(),
                },
                route,
                may_be_denied: (calls.is_by_address || !calls.is_http)
                    && calls.tally.is_active()
                    && denies(),
                is_by_address: calls.is_by_address,
            })
        };
        let instance = |(index, node, tally): (usize, usize, Tally)| {
            let proxy = &directory.proxies[index];
            let row = TopInstance {
                name: proxy.resource.display_name().to_owned(),
                proxy: proxy.resource.name().to_owned(),
                address: proxy.address(node).unwrap_or_default(),
                service: service_ref(directory, node),
                rates: tally.rates(),
            };
            (index, row)
        };
        let mut rows = Rows {
            services: services.into_iter().map(service).collect(),
            lines: lines.into_iter().filter_map(line).collect(),
            instances: instances.into_iter().map(instance).collect(),
            zones: BTreeMap::new(),
            omitted,
        };

        if !focus.has_service() {
            rows.lines.extend(sample.failed_lookups());
            rows.lines
                .sort_by(|a, b| b.row.rates.failed.total_cmp(&a.row.rates.failed));
            rows.omitted += rows.lines.len().saturating_sub(limit);
            rows.lines.truncate(limit);
        }

        for (name, [sent, received]) in zones {
            let zone = rows.zone(name);
            zone.sent = sent.rates();
            zone.received = received.rates();
        }
        let is_named = |node: usize| focus.has_service() && focus.is_serving(node);
        for (index, node) in directory.nodes.iter().enumerate() {
            if node.remote && (reached.contains(&index) || is_named(index)) {
                rows.zone(&node.zone).remote = true;
            }
        }
        rows
    }

    /// Finds or adds the row of a zone.
    pub fn zone(&mut self, name: &str) -> &mut TopZone {
        self.zones
            .entry(name.to_owned())
            .or_insert_with(|| TopZone {
                coverage: ZoneCoverage {
                    name: name.to_owned(),
                    ..ZoneCoverage::default()
                },
                ..TopZone::default()
            })
    }
}
