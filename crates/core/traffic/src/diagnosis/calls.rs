//! Gives the failures of each client to the faults on their path.

use super::{
    Analysis, CallingProxy, MIN_FAILURES, MIN_SHARE, ProxyReading, ProxyState, RECENT_SECONDS,
    RecentCalls, ZonePair,
    chains::{OwnFailures, are_enough},
    connections::symptom,
    fault::{PLACES, place_in_zone},
};
use crate::{
    Destination, Route,
    graph::is_passthrough,
    silence::{ClusterSilence, MIN_ANSWERS},
    top::tally::{Tally, Upstream},
};
use ikada_api_types::{
    check::Severity, incident::IncidentCause as Cause, send::HopRole, service_map::NodeKind,
    top::FailureSymptom as Symptom,
};
use std::collections::{BTreeMap, BTreeSet};

/// The calls of one proxy to one cluster.
struct ClientCalls<'a> {
    caller: CallingProxy<'a>,
    reading: &'a ProxyReading,
    client: usize,
    cluster_name: &'a str,
    /// Passthrough has none.
    destination: Option<&'a Destination>,
    node: usize,
    recent: RecentCalls,
    silence: ClusterSilence<'a>,
}

/// The calls of all proxies of one client to one service.
#[derive(Clone, Copy, Default)]
struct LineTotals {
    calls_per_second: f64,
    failed_per_second: f64,
    failures: f64,
}

impl LineTotals {
    fn has_failed_share(self, share: f64) -> bool {
        self.failures >= MIN_FAILURES && self.failed_per_second >= share * self.calls_per_second
    }
}

impl ClientCalls<'_> {
    fn failed(&self) -> f64 {
        self.recent
            .tally
            .symptoms()
            .iter()
            .fold(0.0, |sum, it| sum + it.1)
    }

    /// The calls per second that fail, or that have begun since the last answer if those are more.
    fn failed_or_unanswered(&self) -> f64 {
        if !self.silence.has_unanswered_calls() {
            return self.failed();
        }

        let seconds = self.silence.seconds.min(self.recent.seconds);
        let window = self.caller.meter.latest(seconds);
        let begun = window.recent(self.cluster_name).counters.attempts;
        self.failed().max(begun as f64 / window.seconds())
    }

    /// Whether they explain the failures that their client is blamed for. If it only hangs, no
    /// rate can be compared, and they must hang too.
    fn account_for(&self, blamed_per_second: f64) -> bool {
        let rate = self.failed_or_unanswered();
        let hangs = self.silence.is_hang() || self.silence.has_unanswered_calls();

        rate > 0.0 && are_enough(rate, blamed_per_second) && (blamed_per_second > 0.0 || hangs)
    }

    /// Whether more than a few calls have succeeded since the proxy's start.
    fn has_worked(&self) -> bool {
        let cluster = self.silence.cluster;
        let total = &cluster.counters;
        let failed = total
            .client_errors
            .saturating_add(total.server_errors)
            .saturating_add(total.grpc_denials);

        if cluster.is_http {
            total.requests.saturating_sub(failed) >= MIN_ANSWERS
        } else {
            total.received_bytes > 0
        }
    }

    fn line(&self) -> (usize, usize) {
        (self.caller.directory.proxies[self.client].node, self.node)
    }

    fn route(&self) -> Option<Route> {
        Some(Route {
            client: self.client,
            destination: self.destination?.clone(),
        })
    }

    /// Envoy's counters of failures that have risen, by their own names.
    fn envoys_reasons(&self) -> Option<String> {
        let window = self.caller.meter.latest(self.recent.seconds);
        let recent = window.recent(self.cluster_name);
        let counted = &recent.counters;
        let resets = if self.silence.cluster.is_http {
            "upstream_rq_rx_reset"
        } else {
            "upstream_cx_destroy_remote_with_active_rq"
        };

        let events = [
            ("upstream_cx_none_healthy", counted.no_endpoint),
            ("upstream_cx_connect_fail", counted.failed_connections),
            ("upstream_cx_connect_timeout", counted.connect_timeouts),
            ("upstream_cx_overflow", counted.connection_overflows),
            (
                "upstream_cx_destroy_local_with_active_rq",
                counted.abandoned_connections,
            ),
            (resets, counted.resets),
            ("upstream_rq_pending_overflow", counted.request_overflows),
            ("upstream_rq_timeout", counted.timeouts),
            ("upstream_rq_cancelled", counted.cancelled),
            ("downstream_rq_rx_reset", counted.client_resets),
            ("downstream_rq_tx_reset", counted.cut_answers),
        ];
        let mut counts = BTreeMap::from(events.map(|(name, count)| (name.to_owned(), count)));
        if self.silence.has_unanswered_calls() {
            let opened = recent.opened_in_cluster as u64;
            counts.insert("upstream_rq_active".to_owned(), opened);
        }
        for (status, count) in recent.statuses.iter().filter(|it| it.0 >= 400) {
            let sum = counts.entry(format!("upstream_rq_{status}")).or_default();
            *sum = sum.saturating_add(*count);
        }
        counts.retain(|_, count| *count > 0);

        let parts = Vec::from_iter(
            counts
                .iter()
                .map(|(name, count)| format!("{name} +{count}")),
        );
        (!parts.is_empty()).then(|| {
            format!(
                "In {:.0} s, the Envoy of {} has counted {}.",
                window.seconds(),
                self.caller.resource.display_name(),
                parts.join(", ")
            )
        })
    }
}

/// The nodes and instances behind a called node.
pub(super) struct CalledService {
    members: BTreeSet<usize>,
    /// Each is a node and the index of a proxy.
    instances: Vec<(usize, usize)>,
    received: Tally,
    /// The zones in which it has a ready instance without a fault.
    healthy_zones: BTreeSet<String>,
    /// A ready instance was asked, and has not answered.
    has_doubtful_instance: bool,
    /// Each instance's sidecar would report a hang.
    is_watched: bool,
    /// The symptoms that its instances have been searched for.
    searched: BTreeSet<Symptom>,
}

/// The causes that can give a client this symptom.
pub(super) fn causes_of(symptom: Symptom) -> &'static [Cause] {
    use Cause::*;

    match symptom {
        Symptom::Denied => &[Denied],
        Symptom::RateLimit => &[RateLimit],
        Symptom::InjectedFault => &[FaultInjection],
        Symptom::Rejected => &[ProxyRejects],
        Symptom::NoRoute => &[NoRoute, ZoneDrained],
        Symptom::Application | Symptom::Unknown | Symptom::Other => &[
            ApplicationErrors,
            ApplicationCloses,
            ApplicationDown,
            FaultInjection,
            Denied,
            RateLimit,
            ProxyUnreachable,
            TunnelMissing,
            TunnelBroken,
            LargePacketsLost,
        ],
        Symptom::Timeout | Symptom::Unanswered => &[
            ApplicationHangs,
            ProxyUnreachable,
            ZoneUnreachable,
            TunnelBroken,
            LargePacketsLost,
            FaultInjection,
            Timeout,
        ],
        Symptom::CircuitBreaker => &[ApplicationHangs, ProxyUnreachable, CircuitBreaker],
        Symptom::NoHealthyEndpoint | Symptom::ConnectionFailed | Symptom::Closed => &[
            ProxyUnreachable,
            ApplicationDown,
            ApplicationCloses,
            ApplicationHangs,
            LargePacketsLost,
            CertificateRejected,
            WrongClock,
            NoInstance,
            ProxyMissing,
            WrongAddress,
            TunnelMissing,
            TunnelBroken,
            ZoneUnreachable,
            ZoneDrained,
            UnknownName,
            ApplicationErrors,
        ],
    }
}

impl<'a> Analysis<'a> {
    pub(super) fn explain_calls(&mut self) {
        let directory = self.evidence.directory;
        let mut services = BTreeMap::new();
        let mut lines = BTreeMap::<_, LineTotals>::new();
        let mut failing = Vec::new();
        let mut doubtful = BTreeMap::<_, Vec<_>>::new();

        for (caller, reading) in self.callers.clone() {
            let Some(client) = caller.index else { continue };

            for cluster in caller.meter.clusters() {
                let destination = caller.destination(cluster.0);
                let node = match destination.and_then(|it| directory.target(it)) {
                    Some(target) => target.node,
                    None if is_passthrough(cluster.0) => directory.passthrough,
                    None => continue,
                };

                let service = services
                    .entry(node)
                    .or_insert_with(|| self.called_service(node));
                let upstream = Upstream::of(&directory.nodes[node], &service.received);
                let calls = ClientCalls {
                    caller,
                    reading,
                    client,
                    cluster_name: cluster.0,
                    destination,
                    node,
                    recent: RecentCalls::of(caller.meter, |window| {
                        Tally::of(window, cluster, upstream)
                    }),
                    silence: caller.meter.silence(cluster.0, cluster.1),
                };
                let line = lines.entry(calls.line()).or_default();
                line.calls_per_second += calls.recent.tally.calls;
                line.failed_per_second += calls.failed();
                line.failures += calls.recent.count(calls.failed());
                if calls.recent.tally.has_failures() || calls.silence.has_requests() {
                    failing.push(calls);
                } else if calls.silence.has_begun {
                    self.result.is_provisional |= calls.silence.has_unanswered_calls()
                        && calls.silence.seconds < RECENT_SECONDS;
                    doubtful.entry(client).or_default().push(calls);
                }
            }
        }

        for calls in failing {
            let line = lines[&calls.line()];
            let is_explained = self.is_incident(&calls, line)
                && services
                    .get_mut(&calls.node)
                    .is_some_and(|it| self.explain_client(&calls, line, it, false));
            if !is_explained {
                doubtful.entry(calls.client).or_default().push(calls);
            }
        }

        self.explain_calls_of_blamed(&mut doubtful, &lines, &mut services);

        for calls in doubtful.values().flatten() {
            if calls.silence.has_silent_connections() && self.fails_calls(calls.client) {
                self.explain_silent_connections(calls, &services[&calls.node]);
            }
        }
    }

    /// Calls that are no incident by themselves become one if they account for what their client
    /// is blamed for. That can add a fault further on, whose instances are examined in turn.
    fn explain_calls_of_blamed(
        &mut self,
        doubtful: &mut BTreeMap<usize, Vec<ClientCalls<'a>>>,
        lines: &BTreeMap<(usize, usize), LineTotals>,
        services: &mut BTreeMap<usize, CalledService>,
    ) {
        let mut position = 0;

        while position < self.result.faults.len() {
            for (client, failed) in self.blamed_instances(position) {
                let Some(own_calls) = doubtful.get_mut(&client) else {
                    continue;
                };

                for calls in own_calls.extract_if(.., |it| it.account_for(failed)) {
                    if let Some(service) = services.get_mut(&calls.node)
                        && !service.members.contains(&calls.line().0)
                    {
                        self.explain_client(&calls, lines[&calls.line()], service, true);
                    }
                }
            }
            position += 1;
        }
    }

    /// No counter tells an idle TCP connection from one that waits. It counts as waiting only if
    /// its server is known to hang.
    fn explain_silent_connections(&mut self, calls: &ClientCalls<'_>, service: &CalledService) {
        if !service.healthy_zones.is_empty() {
            return;
        }

        let hang = [Cause::ApplicationHangs];
        let faults = self.faults_on_path(calls.caller.zone, &service.members, &hang);
        for position in &faults {
            let sentence = format!(
                "The open connections from {} to {} have had no answer for {:.0} s.",
                calls.caller.resource.display_name(),
                self.service_name(calls.node),
                calls.silence.seconds
            );

            let fault = self.fault(*position);
            fault.add_evidence(sentence);
            fault.nodes.insert(calls.node);
            fault.proxies.insert(calls.client);
            fault.lines.insert(calls.line());
            fault.route = fault.route.take().or_else(|| calls.route());
        }

        let failures = OwnFailures {
            per_second: 0.0,
            are_waiting: true,
            faults,
        };
        self.add_own_failures(calls, service, &failures);
    }

    /// The calls between the instances of one service explain nothing.
    fn add_own_failures(
        &mut self,
        calls: &ClientCalls<'_>,
        service: &CalledService,
        failures: &OwnFailures,
    ) {
        if !failures.faults.is_empty() && !service.members.contains(&calls.line().0) {
            let sum = self.own_failures.entry(calls.client).or_default();
            sum.add(failures);
        }
    }

    pub(super) fn called_service(&self, node: usize) -> CalledService {
        let members = self.evidence.directory.with_members(node);
        let mut instances = Vec::new();
        let mut received = Tally::default();

        for member in &members {
            for index in self.instances.get(member).into_iter().flatten() {
                instances.push((*member, *index));
                if let Some(calls) = self.received.get(&(*member, *index)) {
                    received.add(&calls.tally, 1.0);
                }
            }
        }

        let known = || {
            instances
                .iter()
                .map(|(_, index)| self.evidence.proxies[*index])
        };
        let healthy = instances.iter().filter(|(_, index)| {
            self.evidence.proxies[*index].state == ProxyState::Ready
                && !self.of_proxy.contains_key(index)
        });

        CalledService {
            healthy_zones: healthy
                .map(|it| self.evidence.zone_of(it.1).to_owned())
                .collect(),
            has_doubtful_instance: known()
                .any(|it| it.is_doubtful() && it.state == ProxyState::Ready),
            is_watched: !instances.is_empty()
                && known().all(|it| it.report().is_some_and(|it| it.application.is_some())),
            members,
            instances,
            received,
            searched: BTreeSet::new(),
        }
    }

    fn is_incident(&mut self, calls: &ClientCalls<'_>, line: LineTotals) -> bool {
        self.result.is_provisional |= calls.silence.may_be_long_within(RECENT_SECONDS);

        self.is_significant(&calls.recent, calls.failed())
            || line.has_failed_share(MIN_SHARE)
            || calls.silence.is_hang()
    }

    /// Gives the calls to their faults. Returns false if they may be usual.
    fn explain_client(
        &mut self,
        calls: &ClientCalls<'a>,
        line: LineTotals,
        service: &mut CalledService,
        is_blamed: bool,
    ) -> bool {
        let silence = calls.silence;
        let failed = calls.failed();
        let mut symptoms = calls.recent.tally.symptoms();
        if is_blamed && symptoms.is_empty() {
            symptoms.push((Symptom::Unanswered, 0.0));
        }

        // The rarer symptoms are those of a fault's first moments, or of single calls.
        let mut faults = BTreeSet::new();
        let mut unexplained = None;
        for (symptom, _) in symptoms.into_iter().filter(|it| it.1 >= failed / 4.0) {
            let found = self.faults_for(calls, service, symptom);
            if found.is_empty() && !may_be_usual(calls, service, symptom, is_blamed) {
                unexplained.get_or_insert(symptom);
            }
            faults.extend(found);
        }

        let mut are_waiting = calls.recent.tally.waiting > 0.0;
        if let Some(symptom) = unexplained
            && faults.is_empty()
        {
            faults.insert(self.add_unexplained(calls, service, symptom));
            // Long polls and streams always wait, and so do not account for the client's errors.
            are_waiting &= symptom != Symptom::Unanswered || !silence.may_be_long_polls();
        }
        for position in &faults {
            self.add_calls(*position, calls, line);
        }

        let failures = OwnFailures {
            per_second: calls.failed_or_unanswered(),
            are_waiting,
            faults,
        };
        self.add_own_failures(calls, service, &failures);
        !failures.faults.is_empty()
    }

    fn faults_for(
        &mut self,
        calls: &ClientCalls<'a>,
        service: &mut CalledService,
        symptom: Symptom,
    ) -> BTreeSet<usize> {
        if service.searched.insert(symptom) {
            self.search_instances(service, symptom);
        }

        let mut found =
            self.faults_on_path(calls.caller.zone, &service.members, causes_of(symptom));
        found.retain(|it| self.is_met(*it, calls.client, service, symptom));

        for position in self.of_proxy.get(&calls.client).into_iter().flatten() {
            let fits = match self.cause(*position) {
                Cause::WrongClock => calls
                    .destination
                    .is_some_and(|it| calls.caller.rejects_certificate(it)),
                Cause::UnknownPort => calls.destination.is_none(),
                _ => false,
            };
            if fits {
                found.insert(*position);
            }
        }

        // An egress without an endpoint answers as an application does, or closes the connection.
        if matches!(
            symptom,
            Symptom::NoHealthyEndpoint | Symptom::Application | Symptom::Unknown | Symptom::Closed
        ) {
            self.explain_by_health_check(calls.client, calls.node, false, &mut found);
        }
        if found.is_empty() {
            found.extend(self.fault_at_client(calls, service, symptom));
        }
        found
    }

    /// The faults with one of these causes that calls from a zone to these nodes can meet.
    pub(super) fn faults_on_path(
        &self,
        from: &str,
        nodes: &BTreeSet<usize>,
        causes: &[Cause],
    ) -> BTreeSet<usize> {
        let fits = |position: &usize| {
            let fault = &self.result.faults[*position];
            let is_on_path = fault.paths.is_empty() || fault.paths.iter().any(|it| it.from == from);
            is_on_path && causes.contains(&fault.incident.cause)
        };

        nodes
            .iter()
            .filter_map(|it| self.of_node.get(it))
            .flatten()
            .copied()
            .filter(fits)
            .collect()
    }

    /// While healthy instances take a client's calls, those do not meet a standby zone, or an
    /// instance that is out of service.
    pub(super) fn is_met(
        &self,
        position: usize,
        client: usize,
        service: &CalledService,
        symptom: Symptom,
    ) -> bool {
        let fault = &self.result.faults[position];

        if !fault.paths.is_empty() {
            let reading = self.evidence.proxies[client].reading;
            let mut endpoints = reading.iter().flat_map(|it| it.connections.endpoints());
            return !service
                .healthy_zones
                .contains(self.evidence.zone_of(client))
                || endpoints.any(|it| {
                    it.last.is_some() && fault.paths.iter().any(|path| path.to == it.zone)
                });
        }

        let has_failures = |node: &usize| {
            let calls = fault
                .instance
                .and_then(|it| self.received.get(&(*node, it)));
            calls.is_some_and(|it| it.tally.has_failures())
        };
        !fault.is_in_health
            || service.healthy_zones.is_empty()
            || fault.nodes.iter().any(has_failures)
            || (fault.incident.cause == Cause::ProxyUnreachable
                && matches!(symptom, Symptom::ConnectionFailed | Symptom::Closed))
    }

    /// The failures of one client can be too few to stand out among all calls of an instance.
    fn search_instances(&mut self, service: &CalledService, symptom: Symptom) {
        for (node, index) in &service.instances {
            self.explain_at_instance(*node, *index, symptom);
            if matches!(symptom, Symptom::Timeout | Symptom::Unanswered) {
                self.explain_by_delay(*node, *index);
            }
        }

        for node in &service.members {
            if causes_of(symptom).contains(&Cause::NoInstance) && self.lacks_instances(*node) {
                self.add_missing_instance(*node);
            }
        }
    }

    /// The faults for which the client's own counters are the evidence.
    fn fault_at_client(
        &mut self,
        calls: &ClientCalls<'_>,
        service: &CalledService,
        symptom: Symptom,
    ) -> Option<usize> {
        let called = &self.evidence.directory.nodes[calls.node];
        let name = self.service_name(calls.node);
        // A limit is also reached when something further on hangs.
        let may_hang = calls.silence.is_hang()
            || calls.silence.hung_connections() > 0
            || service.has_doubtful_instance
            || (calls.reading.has_pending_probe()
                && !service.healthy_zones.contains(calls.caller.zone));

        let (cause, what) = match symptom {
            Symptom::NoRoute => (Cause::NoRoute, "has no route or backend for"),
            Symptom::Timeout if !may_hang => (Cause::Timeout, "reaches its timeout for"),
            Symptom::CircuitBreaker if !may_hang => (
                Cause::CircuitBreaker,
                "reaches a circuit breaker's limit for",
            ),
            Symptom::Application if called.kind == NodeKind::External => {
                let summary = format!("The external service {name} answers with errors.");
                let position = self.add(Cause::ApplicationErrors, &called.id, summary);
                self.fault(position)
                    .add_place(place_in_zone(HopRole::Application, ""));
                return Some(position);
            }
            _ => return None,
        };

        let summary = format!("The sidecar {PLACES} {what} calls to {name}.");
        let position = self.add(cause, &format!("to/{}", called.id), summary);
        self.link_proxy(position, calls.client, HopRole::ClientSidecar);
        self.fault(position).may_follow = matches!(cause, Cause::Timeout | Cause::CircuitBreaker);
        Some(position)
    }

    fn add_unexplained(
        &mut self,
        calls: &ClientCalls<'_>,
        service: &CalledService,
        seen: Symptom,
    ) -> usize {
        let evidence = self.evidence;
        let nodes = &evidence.directory.nodes;
        let called = &nodes[calls.node];
        let what = match seen {
            Symptom::Timeout | Symptom::Unanswered => "get no answer in time",
            Symptom::NoHealthyEndpoint => "find no healthy endpoint",
            Symptom::ConnectionFailed => "get no connection",
            Symptom::Closed => "lose their connection",
            _ => "fail",
        };

        let summary = format!(
            "Calls from {PLACES} to {} {what}, and the cause is not known.",
            self.service_name(calls.node)
        );
        let is_new = !self
            .positions
            .contains_key(&format!("{}/{}", Cause::Unknown, called.id));
        let position = self.add(Cause::Unknown, &called.id, summary);
        let is_unconnected = matches!(seen, Symptom::NoHealthyEndpoint | Symptom::ConnectionFailed);
        let place = self.place_of_proxy(calls.client, HopRole::ClientSidecar);
        let fault = self.fault(position);
        fault.add_place(place);
        fault.may_follow |= !is_unconnected;

        // The last probe of an ingress may be older than the fault.
        let may_be_of_path = causes_of(seen).contains(&Cause::ZoneUnreachable);
        self.result.is_provisional |= calls.recent.seconds < RECENT_SECONDS
            || (may_be_of_path && !calls.reading.ingresses.is_empty());

        // Nothing shows that the path works for these calls, whatever it does for others.
        let is_lost = may_be_of_path && calls.recent.tally.failed() >= calls.recent.tally.calls;
        if is_lost && !["", calls.caller.zone].contains(&called.zone.as_str()) {
            let path = ZonePair {
                from: calls.caller.zone.to_owned(),
                to: called.zone.clone(),
            };
            self.fault(position).paths.insert(path);
        }
        if !is_new {
            return position;
        }

        let mut sentences = Vec::from_iter(calls.envoys_reasons());
        for row in self
            .result
            .endpoints
            .iter()
            .filter(|row| row.service.id == called.id)
        {
            sentences.push(format!(
                "{} {} the connections of {}.",
                row.address,
                symptom(row.timed_out),
                row.from.name
            ));
        }
        let states = service
            .instances
            .iter()
            .map(|it| evidence.proxies[it.1].state);
        let unready = states
            .filter(|state| *state == ProxyState::NotReady)
            .count();
        if unready > 0 {
            sentences.push(format!(
                "{unready} of its {} instances are not ready.",
                service.instances.len()
            ));
        }
        if service.members.iter().any(|it| nodes[*it].remote) {
            sentences.push("Only the global can read the instances in other zones.".to_owned());
        }

        let fault = self.fault(position);
        sentences.into_iter().for_each(|it| fault.add_evidence(it));
        position
    }

    fn add_calls(&mut self, position: usize, calls: &ClientCalls<'_>, line: LineTotals) {
        let failed = calls.failed();
        let recent = &calls.recent;
        let waiting = match recent.tally.waiting {
            0.0 => String::new(),
            1.0 => ", and 1 waits".to_owned(),
            count => format!(", and {count} wait"),
        };
        let outcome = if failed == 0.0 && waiting.is_empty() {
            "new calls get no answer".to_owned()
        } else {
            format!("{} failed{waiting}", recent.describe(failed))
        };
        let sentence = format!(
            "From {} to {}, {outcome}.",
            calls.caller.resource.display_name(),
            self.service_name(calls.node)
        );

        let fault = self.fault(position);
        fault.add_evidence(sentence);
        fault.nodes.insert(calls.node);
        fault.proxies.insert(calls.client);
        fault.lines.insert(calls.line());
        fault.incident.calls += recent.tally.calls;
        fault.incident.failed += failed;
        fault.breaks_calls |= if fault.incident.cause == Cause::Denied {
            calls.has_worked()
        } else {
            !recent.tally.is_mostly_rejected() || (calls.has_worked() && line.has_failed_share(0.5))
        };

        let Some(route) = calls.route() else {
            return;
        };
        fault.route.get_or_insert(route);

        let is_unexplained = fault.incident.cause == Cause::Unknown;
        let may_be_meant = fault.is_deliberate()
            || (is_unexplained
                && (recent.tally.is_mostly_rejected()
                    || (calls.silence.has_requests() && calls.silence.may_be_long_polls())));
        let is_outage = line.has_failed_share(0.5) || (calls.silence.is_hang() && !is_unexplained);
        if is_outage && !may_be_meant {
            fault.incident.severity = Severity::Critical;
        }
    }
}

/// Healthy clients give up calls too: long polls, hedged requests, and the pages that users leave.
/// A client that is blamed for failures meanwhile is not healthy.
fn may_be_usual(
    calls: &ClientCalls<'_>,
    service: &CalledService,
    symptom: Symptom,
    is_blamed: bool,
) -> bool {
    let silence = calls.silence;
    let tally = &calls.recent.tally;
    let is_minority = !is_blamed && tally.failed() < tally.calls / 2.0;

    match symptom {
        _ if calls.destination.is_none() => is_minority,
        _ if silence.hung_connections() > 0 || (is_blamed && silence.has_unanswered_calls()) => {
            false
        }
        Symptom::Unanswered if silence.is_long() => {
            service.is_watched && (silence.may_be_streams() || !silence.is_usually_quick())
        }
        Symptom::Unanswered => is_minority || silence.may_be_long_polls(),
        _ => false,
    }
}
