//! Compares the calls that a change affects with the time before it, as their clients count them.

use crate::{
    destinations::Destination,
    directory::{Directory, Target, inbounds},
    meter::Recent,
    stats::{ClusterStats, ProxyStats},
    top::tally::{self, Upstream},
    vanishing::{Loss, Rate},
};
use ikada_api_types::{
    explain::Verdict,
    service_map::NodeKind,
    watched_write::{CallCounts, CallVerdict, WatchedCall},
};
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    time::{Duration, Instant},
};

/// Fewer calls than this cannot show that a change is harmless.
pub const MIN_CALLS: u64 = 20;
/// A rise needs this many failures after the change, and this many calls before it.
const MIN_FAILURES: u64 = 5;
/// The share of failures must rise by this much, and by this many standard errors. The second limit
/// is high because a watch compares many calls many times, and a false alarm undoes a good change.
const MIN_RISE: f64 = 0.02;
const MIN_STANDARD_ERRORS: f64 = 4.0;
/// A rise of this much that may still be chance is not called harmless.
const DOUBTFUL_RISE: f64 = 0.1;

/// What a change does to the proxies of a mesh. A proxy is named by its index in the directory.
#[derive(Default)]
pub struct Affected {
    /// The proxies whose outbounds change, with the destinations of those. `None` stands for all.
    pub clients: HashMap<usize, Option<BTreeSet<Destination>>>,
    /// The proxies whose inbounds change.
    pub servers: BTreeSet<usize>,
    /// Whether an ingress or an egress changes.
    pub zone_proxies: bool,
    /// The clients and services between which the change denies some or all calls, by the names in
    /// its preview.
    pub denials: HashMap<(String, String), Verdict>,
    /// The proxies that would no longer reach some destinations, with those.
    pub losses: HashMap<usize, BTreeMap<Destination, Loss>>,
    /// The name that the preview has for each proxy's service.
    pub names: Vec<String>,
    /// It is `None` if the preview has examined everything.
    pub unexamined: Option<Unexamined>,
}

/// What a change may do to the calls that its preview has not examined. They all count as affected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unexamined {
    MayFail,
    /// The change has a permission, so a new denial may be what its author wants.
    MayBeDenied,
}

impl Affected {
    /// Whether a server or a zone proxy may change, so that any client's calls may be affected.
    pub fn reaches_any_client(&self) -> bool {
        !self.servers.is_empty() || self.zone_proxies || self.unexamined.is_some()
    }

    fn changes_outbound(&self, client: usize, destination: &Destination) -> bool {
        self.clients.get(&client).is_some_and(|wanted| {
            wanted
                .as_ref()
                .is_none_or(|wanted| wanted.contains(destination))
        })
    }

    fn changes_server(&self, target: &Target) -> bool {
        let mut inbounds = target.inbounds.iter();
        inbounds.any(|(server, _)| self.servers.contains(server))
    }

    fn loss(&self, client: usize, destination: &Destination) -> Option<Loss> {
        self.losses.get(&client)?.get(destination).copied()
    }

    fn covers(
        &self,
        directory: &Directory,
        client: usize,
        destination: &Destination,
        target: &Target,
    ) -> bool {
        let from = &directory.nodes[directory.proxies[client].node];
        let to = &directory.nodes[target.node];
        self.unexamined.is_some()
            || self.changes_outbound(client, destination)
            || self.loss(client, destination).is_some()
            || self.changes_server(target)
            || (self.zone_proxies && (to.kind == NodeKind::External || to.zone != from.zone))
    }

    fn denial(
        &self,
        directory: &Directory,
        client: usize,
        destination: &Destination,
        target: &Target,
    ) -> Option<Verdict> {
        let name = |(server, position): &(usize, usize)| {
            inbounds(&directory.proxies[*server].resource)[*position]
                .service()
                .unwrap_or(self.names[*server].as_str())
        };
        let services = target.servers.iter().map(name).chain([destination.name()]);
        services
            .filter_map(|service| {
                self.denials
                    .get(&(self.names[client].clone(), service.to_owned()))
            })
            .min()
            .copied()
            .or_else(|| {
                let may_be_meant = self.unexamined == Some(Unexamined::MayBeDenied);
                (may_be_meant && !self.changes_server(target)).then_some(Verdict::Unknown)
            })
    }
}

/// The calls between two nodes for which the preview has predicted the same.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Edge {
    from: usize,
    to: usize,
    denial: Option<Verdict>,
    loss: Option<Loss>,
}

/// The last reading of one proxy.
struct Reading {
    epoch: u64,
    uptime_seconds: u64,
    totals: BTreeMap<Edge, CallCounts>,
    /// For each cluster that has had some, the calls that were given up, and its last reading.
    abandoned: BTreeMap<String, (u64, ClusterStats)>,
    is_first: bool,
}

#[derive(Default)]
struct Periods {
    /// From the start of the clients' Envoys to the change.
    lifetime: CallCounts,
    /// The last seconds of that.
    before: CallCounts,
    after: CallCounts,
    /// Whether the change may have sent these calls here from another service.
    may_be_rerouted: bool,
}

/// The affected calls of one mesh.
pub struct Comparison {
    directory: Directory,
    affected: Affected,
    readings: HashMap<usize, Reading>,
    /// The proxies whose Envoy was replaced. Their counters jump when the old Envoy's are added, so
    /// they are left out.
    restarted: BTreeSet<usize>,
    edges: BTreeMap<Edge, Periods>,
    has_changed: bool,
    /// When the rounds of readings ended that begin and end the current period.
    period: Option<(Instant, Instant)>,
    /// The length of the period before the change.
    time_before: Duration,
}

fn counts(cluster: &ClusterStats) -> CallCounts {
    let counters = &cluster.counters;
    if cluster.is_http {
        // Envoy counts its own answer to a failed gRPC call in both ways.
        let errors = counters.server_errors.max(counters.grpc_errors);
        let denials = counters.forbidden.max(counters.grpc_denials);
        return CallCounts {
            calls: counters.requests,
            errors,
            denials,
        };
    }
    CallCounts {
        calls: counters.calls(),
        errors: counters
            .failed_connections
            .saturating_add(counters.no_endpoint),
        denials: 0,
    }
}

fn add(sum: &mut CallCounts, more: CallCounts) {
    let calls = sum.calls.saturating_add(more.calls);
    let errors = sum.errors.saturating_add(more.errors);
    *sum = CallCounts {
        calls,
        errors,
        denials: sum.denials.saturating_add(more.denials),
    };
}

/// What was counted between two readings. It is nothing if a counter has fallen, because a cluster
/// was removed.
fn between(earlier: CallCounts, later: CallCounts) -> Option<CallCounts> {
    let calls = later.calls.checked_sub(earlier.calls)?;
    let errors = later.errors.checked_sub(earlier.errors)?;
    Some(CallCounts {
        calls,
        errors,
        denials: later.denials.checked_sub(earlier.denials)?,
    })
}

/// The failures of one kind among some calls.
#[derive(Clone, Copy)]
struct Share {
    failures: u64,
    calls: u64,
}

impl Share {
    fn value(self) -> f64 {
        self.failures.min(self.calls) as f64 / self.calls.max(1) as f64
    }

    /// This is the z-test for two proportions.
    fn is_clearly_above(self, earlier: Share) -> bool {
        let pooled = Share {
            failures: self.failures.saturating_add(earlier.failures),
            calls: self.calls.saturating_add(earlier.calls),
        }
        .value();
        let standard_error = (pooled
            * (1.0 - pooled)
            * (1.0 / self.calls.max(1) as f64 + 1.0 / earlier.calls.max(1) as f64))
            .sqrt();
        let rise = self.value() - earlier.value();
        self.failures >= MIN_FAILURES
            && earlier.calls >= MIN_FAILURES
            && rise >= MIN_RISE
            && rise >= MIN_STANDARD_ERRORS * standard_error
    }
}

impl Periods {
    fn judge(&self, failures: fn(&CallCounts) -> u64) -> CallVerdict {
        let [lifetime, before, after] =
            [self.lifetime, self.before, self.after].map(|counts| Share {
                failures: failures(&counts),
                calls: counts.calls,
            });
        // The lifetime has far more calls than the last seconds, but it would blame the change for
        // an outage that began just before it.
        let is_above_lifetime =
            before.value() <= lifetime.value() && after.is_clearly_above(lifetime);
        // Calls that the change has sent to another service have no past. Any other new calls might
        // have failed without the change too.
        let is_new =
            self.may_be_rerouted && lifetime.calls < MIN_FAILURES && lifetime.failures == 0;
        let is_new_and_broken = is_new && after.calls >= MIN_CALLS && after.value() >= 0.5;
        if after.is_clearly_above(before) || is_above_lifetime || is_new_and_broken {
            return CallVerdict::Worse;
        }
        let earlier = if before.calls >= MIN_FAILURES {
            before
        } else {
            lifetime
        };
        if after.calls < MIN_CALLS || after.value() - earlier.value() >= DOUBTFUL_RISE {
            CallVerdict::TooLittleTraffic
        } else {
            CallVerdict::NotWorse
        }
    }

    fn verdict(&self, predicted: Option<Verdict>) -> CallVerdict {
        let errors = self.judge(|counts| counts.errors);
        match predicted {
            None => errors.min(self.judge(|counts| counts.denials)),
            // An egress denies by closing the connection, which the client counts as an error.
            Some(Verdict::Denied | Verdict::Unreachable) => CallVerdict::DeniedAsPredicted,
            Some(_) if self.after.denials > 0 => errors.min(CallVerdict::DeniedAsPredicted),
            Some(_) => errors,
        }
    }
}

impl Comparison {
    /// Starts without readings.
    pub fn new(directory: Directory, affected: Affected) -> Comparison {
        Comparison {
            directory,
            affected,
            readings: HashMap::new(),
            restarted: BTreeSet::new(),
            edges: BTreeMap::new(),
            has_changed: false,
            period: None,
            time_before: Duration::ZERO,
        }
    }

    /// The services and proxies of the mesh.
    pub fn directory(&self) -> &Directory {
        &self.directory
    }

    /// What the change does.
    pub fn affected(&self) -> &Affected {
        &self.affected
    }

    /// Whether a proxy's calls count. They do if it was read twice before the change, and its Envoy
    /// was not replaced.
    pub fn compares(&self, client: usize) -> bool {
        self.readings
            .get(&client)
            .is_some_and(|reading| !reading.is_first)
            && !self.restarted.contains(&client)
    }

    /// Adds a reading of a proxy. Its first one only says where its counters stand.
    pub fn add(&mut self, client: usize, stats: &ProxyStats) {
        // Without its earlier calls, a client that has always failed would look like a rise.
        if self.has_changed && !self.compares(client) {
            return;
        }
        let directory = &self.directory;
        let mut totals = BTreeMap::<Edge, CallCounts>::new();
        let mut abandoned = BTreeMap::new();
        for (name, cluster) in &stats.clusters {
            let Some((destination, target)) = directory
                .destinations_of(client, name)
                .next()
                .and_then(|to| Some((to, directory.target(to)?)))
            else {
                continue;
            };
            if self.affected.covers(directory, client, destination, target) {
                let edge = Edge {
                    from: directory.proxies[client].node,
                    to: target.node,
                    denial: self.affected.denial(directory, client, destination, target),
                    loss: self.affected.loss(client, destination),
                };
                add(totals.entry(edge).or_default(), counts(cluster));

                if cluster.counters.client_resets > 0 {
                    let earlier = self
                        .readings
                        .get(&client)
                        .and_then(|it| it.abandoned.get(name));
                    let (known, before) = earlier.cloned().unwrap_or_default();
                    let new = tally::abandoned(
                        cluster,
                        &Recent::between(&before, cluster),
                        Upstream::External,
                    );
                    let count = known.saturating_add(new as u64);

                    add(
                        totals.entry(edge).or_default(),
                        CallCounts {
                            calls: count,
                            errors: count,
                            denials: 0,
                        },
                    );
                    abandoned.insert(name.clone(), (count, cluster.clone()));
                }

                self.edges.entry(edge).or_default().may_be_rerouted |=
                    self.affected.changes_outbound(client, destination);
            }
        }
        if let Some(last) = self.readings.get(&client) {
            if stats.epoch != last.epoch || stats.uptime_seconds < last.uptime_seconds {
                self.restarted.insert(client);
            }
            for (edge, total) in totals.iter().filter(|_| !self.restarted.contains(&client)) {
                let new = between(last.totals.get(edge).copied().unwrap_or_default(), *total);
                add(
                    &mut self.edges.entry(*edge).or_default().after,
                    new.unwrap_or_default(),
                );
            }
        }
        let is_first = !self.readings.contains_key(&client);
        self.readings.insert(
            client,
            Reading {
                epoch: stats.epoch,
                uptime_seconds: stats.uptime_seconds,
                totals,
                abandoned,
                is_first,
            },
        );
    }

    /// Notes when a round of readings has ended, which gives the calls a rate.
    pub fn end_round(&mut self, now: Instant) {
        let start = self.period.map_or(now, |(start, _)| start);
        self.period = Some((start, now));
    }

    fn time_of_period(&self) -> Duration {
        self.period
            .map_or(Duration::ZERO, |(start, end)| end - start)
    }

    fn begin_period(&mut self) {
        self.period = self.period.map(|(_, end)| (end, end));
    }

    /// Takes all readings so far as the time before the change.
    pub fn mark_change(&mut self) {
        self.has_changed = true;
        self.time_before = self.time_of_period();
        self.begin_period();
        for (edge, total) in self.readings.values().flat_map(|reading| &reading.totals) {
            add(&mut self.edges.entry(*edge).or_default().lifetime, *total);
        }
        self.edges
            .values_mut()
            .for_each(|periods| periods.before = std::mem::take(&mut periods.after));
    }

    /// Forgets the calls since the change, because some of them still met the old configuration.
    pub fn mark_acknowledged(&mut self) {
        self.begin_period();
        self.edges
            .values_mut()
            .for_each(|periods| periods.after = CallCounts::default());
    }

    fn has_vanished(&self, edge: &Edge, periods: &Periods) -> bool {
        let failures = periods.before.errors.saturating_add(periods.before.denials);
        let before = Rate {
            calls: periods.before.calls.saturating_sub(failures),
            time: self.time_before,
        };
        let after = Rate {
            calls: periods.after.calls,
            time: self.time_of_period(),
        };
        // A client can lose its listener because it is denied, which is the purpose of the change.
        edge.denial != Some(Verdict::Denied)
            && edge.loss.is_some_and(|loss| loss.is_seen(before, after))
    }

    /// The affected calls that were ever made.
    pub fn calls<'a>(&'a self, mesh: &'a str) -> impl Iterator<Item = WatchedCall> + 'a {
        self.edges.iter().map(move |(edge, periods)| {
            let vanished = self.has_vanished(edge, periods);
            WatchedCall {
                mesh: mesh.to_owned(),
                client: self.directory.nodes[edge.from].name.clone(),
                service: self.directory.nodes[edge.to].name.clone(),
                before: periods.before,
                after: periods.after,
                verdict: if vanished {
                    CallVerdict::Worse
                } else {
                    periods.verdict(edge.denial)
                },
                vanished,
            }
        })
    }
}
