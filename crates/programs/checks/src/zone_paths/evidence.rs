//! What two readings of a proxy say about the zone proxies that it connects to.

use super::topology::{Topology, Witness};
use ikada_api_types::{
    service_map::{NodeKind, ZoneProxyRole},
    zone_paths::ZonePath,
};
use ikada_traffic::{
    Counters, Destination, Directory, EndpointChange, Endpoints, Hop, ProxyStats, stat_name,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};

/// One reading of a proxy.
pub struct PathReading {
    /// When it was taken.
    pub at: Instant,
    /// The proxy's statistics.
    pub stats: ProxyStats,
    /// Its endpoints. Those of an ingress are not needed.
    pub endpoints: Endpoints,
}

/// What became of a proxy's calls to one address. Of several, the last one counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Outcome {
    /// Data was sent on an open connection, and none came back.
    Unanswered,
    /// The calls fail, but the service behind the ingress explains that.
    FailsBehind,
    Refused,
    TimedOut,
    Works,
}

/// An address on the path to a zone.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Gate {
    pub(super) to: String,
    pub(super) role: ZoneProxyRole,
    pub(super) address: String,
}

/// An outcome with its circumstances.
#[derive(Clone, Debug)]
pub(super) struct Observation {
    pub(super) outcome: Outcome,
    pub(super) at: Instant,
    /// The address has carried a call of this proxy at some time.
    pub(super) has_worked: bool,
    pub(super) service: String,
}

/// A zone proxy that calls have needed, and that does not exist or has no address.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Lack {
    pub(super) to: String,
    pub(super) role: ZoneProxyRole,
    pub(super) service: String,
}

/// The destinations to which the ingresses of a zone cannot pass calls, each with that zone.
pub(super) type Troubled = BTreeSet<(String, Destination)>;

/// Two readings of one proxy.
#[derive(Clone, Copy)]
pub(super) struct Span<'a> {
    pub(super) topology: &'a Topology,
    pub(super) witness: &'a Witness,
    pub(super) earlier: &'a PathReading,
    pub(super) later: &'a PathReading,
}

/// What happened in one cluster.
struct Cluster<'a> {
    directory: &'a Directory,
    destination: &'a Destination,
    total: &'a Counters,
    change: Counters,
    /// Calls waited for a connection at both readings.
    is_waiting: bool,
}

impl<'a> Span<'a> {
    fn clusters(self) -> impl Iterator<Item = (String, Cluster<'a>)> {
        let all = self.later.stats.clusters.iter();
        all.filter_map(move |(name, now)| {
            let (directory, destination) = self.topology.destination(self.witness, name)?;
            let before = self.earlier.stats.clusters.get(name);
            let cluster = Cluster {
                directory,
                destination,
                total: &now.counters,
                change: before.map_or(now.counters, |it| now.counters.since(&it.counters)),
                is_waiting: now.waiting > 0 && before.is_some_and(|it| it.waiting > 0),
            };
            Some((stat_name(name), cluster))
        })
    }

    /// For an ingress, the destinations to which it could not pass a call.
    pub(super) fn troubled(self) -> impl Iterator<Item = (String, Destination)> {
        let failing = self.clusters().filter(|(_, cluster)| {
            let change = &cluster.change;
            cluster.is_waiting || change.failed_connections > 0 || change.no_endpoint > 0
        });
        failing.map(move |(_, it)| (self.witness.zone.clone(), it.destination.clone()))
    }

    fn gate(self, change: &EndpointChange<'_>, cluster: &Cluster<'_>) -> Option<Gate> {
        let own = self.witness.zone.as_str();
        let mut egresses = cluster.directory.zone_proxies.of_hop(Hop {
            role: ZoneProxyRole::Egress,
            zone: own,
        });
        let hops = cluster.directory.hops(own, cluster.destination);
        let is_egress = self.witness.role.is_none()
            && hops.iter().any(|hop| hop.role == ZoneProxyRole::Egress)
            && egresses.any(|egress| egress.is_at(change.address));
        let zone = &change.endpoint.zone;
        let to = match is_egress {
            _ if zone != own && self.topology.zones.contains_key(zone) => zone,
            true => ZonePath::EXTERNAL,
            false => return None,
        };
        Some(Gate {
            to: to.to_owned(),
            role: if is_egress {
                ZoneProxyRole::Egress
            } else {
                ZoneProxyRole::Ingress
            },
            address: change.address.to_owned(),
        })
    }

    /// Each address that the proxy has ever tried, with what happened there between the readings.
    ///
    /// A span that is not `recent` is dated by its beginning. If it has both successes and
    /// failures, it does not tell which came last.
    pub(super) fn observations(
        self,
        troubled: &Troubled,
        is_recent: bool,
    ) -> BTreeMap<Gate, Option<Observation>> {
        let clusters: BTreeMap<String, Cluster<'_>> = self.clusters().collect();
        let mut all: BTreeMap<Gate, Option<Observation>> = BTreeMap::new();
        for change in self.later.endpoints.since(&self.earlier.endpoints) {
            let cluster = clusters.get(change.cluster);
            let found = cluster.and_then(|cluster| Some((cluster, self.gate(&change, cluster)?)));
            let Some((cluster, gate)) = found else {
                continue;
            };
            let is_excused = || {
                troubled.contains(&(gate.to.clone(), cluster.destination.clone()))
                    || (self.topology).is_unavailable(cluster.directory, cluster.destination)
            };
            let outcome = match outcome(&change, cluster) {
                Some(Outcome::Works) if change.has_failed && !is_recent => None,
                Some(Outcome::Refused | Outcome::TimedOut) if is_excused() => {
                    Some(Outcome::FailsBehind)
                }
                outcome => outcome,
            };
            let known = all.entry(gate).or_default();
            if outcome > known.as_ref().map(|it| it.outcome) {
                *known = outcome.map(|outcome| Observation {
                    outcome,
                    at: if is_recent {
                        self.later.at
                    } else {
                        self.earlier.at
                    },
                    has_worked: change.endpoint.calls > 0,
                    service: cluster.destination.name().to_owned(),
                });
            }
        }
        all
    }

    /// For a client, the zone proxies that its calls have needed and that are missing now.
    pub(super) fn lacks(self) -> BTreeSet<Lack> {
        let own = self.witness.zone.as_str();
        let mut all = BTreeSet::new();
        for (_, cluster) in self.clusters() {
            let directory = cluster.directory;
            let Some(target) = directory.target(cluster.destination) else {
                continue;
            };
            let mut members = directory.with_members(target.node).into_iter();
            let is_needed = if directory.nodes[target.node].kind == NodeKind::External {
                cluster.total.no_endpoint > 0
            } else {
                // Calls to a service with instances in this zone may never need another.
                cluster.change.no_endpoint > 0 || members.all(|it| directory.nodes[it].zone != own)
            };
            let hops = directory.hops(own, cluster.destination);
            let ingresses = hops.iter().filter(|hop| hop.role == ZoneProxyRole::Ingress);
            let mut zones: Vec<&str> = ingresses.map(|hop| hop.zone).collect();
            if zones.is_empty() {
                zones.push(ZonePath::EXTERNAL);
            }
            for hop in hops.iter().filter(|_| is_needed) {
                let mut proxies = directory.zone_proxies.of_hop(*hop);
                if proxies.any(|proxy| proxy.dialled.is_some()) {
                    continue;
                }
                let is_behind = |to: &&&str| hop.role == ZoneProxyRole::Egress || **to == hop.zone;
                all.extend(zones.iter().filter(is_behind).map(|to| Lack {
                    to: (*to).to_owned(),
                    role: hop.role,
                    service: cluster.destination.name().to_owned(),
                }));
            }
        }
        all
    }
}

/// An open connection proves nothing, because Envoy counts it from its first packet. Only a call
/// that got a connection, together with data that came back, does.
fn outcome(change: &EndpointChange<'_>, cluster: &Cluster<'_>) -> Option<Outcome> {
    let counted = &cluster.change;
    let endpoint = change.endpoint;
    let is_stalled = change.is_stalled && cluster.is_waiting && counted.received_bytes == 0;
    let is_avoided = (endpoint.is_ejected && endpoint.failed_connections > 0)
        || (endpoint.fails_health_check && counted.unanswered_health_checks > 0);
    let has_failed = change.has_failed || is_avoided;
    match () {
        () if change.is_used && counted.received_bytes > 0 => Some(Outcome::Works),
        () if is_stalled || (has_failed && counted.connect_timeouts > 0) => Some(Outcome::TimedOut),
        () if change.has_failed => Some(Outcome::Refused),
        () if is_avoided && cluster.total.connect_timeouts > 0 => Some(Outcome::TimedOut),
        () if is_avoided => Some(Outcome::Refused),
        () if change.is_used && counted.sent_bytes > 0 => Some(Outcome::Unanswered),
        () => None,
    }
}
