//! The calls that proxies reject by themselves. The proxy that counts them is their place, and its
//! counter gives the reason, so no other part of the diagnosis looks at them.
//!
//! A proxy that turns strangers away does its job. That is an incident with the severity `ok`,
//! unless a client of the mesh fails by it.

use super::{Analysis, CallingProxy, RecentCalls, chains::OwnFailures, fault::PLACES};
use crate::{
    ClusterStats, RejectionReason as Reason,
    graph::is_passthrough,
    silence::MIN_ANSWERS,
    top::{
        received,
        tally::{Tally, Upstream},
    },
};
use ikada_api_types::{
    check::Severity, incident::IncidentCause as Cause, send::HopRole, service_map::NodeKind,
};
use ikada_model::Kind;
use std::collections::BTreeMap;

/// For so long after passthrough was changed, the calls that it stops may have worked before.
const NEW_PASSTHROUGH_SECONDS: i64 = 3600;

/// The positions of the faults of instances, by their node and their reason.
type InstanceFaults = BTreeMap<(usize, Reason), usize>;

/// The rates of rejected calls that can be an outage, by the position of their fault, and by the
/// nodes of their client and their service.
type BrokenCalls = BTreeMap<(usize, (usize, usize)), f64>;

/// What is rejected, Envoy's counter for it, and what to do.
struct RejectionText {
    what: &'static str,
    counter: &'static str,
    fix: &'static str,
}

fn text(reason: Reason) -> RejectionText {
    let (what, counter, fix) = match reason {
        Reason::Upgrade => (
            "WebSocket and other upgrades",
            "downstream_rq_ws_on_non_ws_route",
            "Set networking.webSockets to true in the Mesh, or give the service's port the \
             protocol tcp.",
        ),
        Reason::InvalidPath => (
            "requests with an invalid path",
            "downstream_rq_failed_path_normalization",
            "Correct the path in the client. It may have an escaped slash.",
        ),
        Reason::HeaderTimeout => (
            "requests whose headers come too late",
            "downstream_rq_header_timeout",
            "If the calls are wanted, raise requestHeadersTimeout in a MeshTimeout.",
        ),
        Reason::InvalidHttp => (
            "requests that it cannot read as HTTP",
            "downstream_cx_protocol_error",
            "Correct the client's protocol or headers, or give the service's port the protocol \
             tcp.",
        ),
        Reason::Overload => (
            "calls for lack of memory",
            "downstream_rq_overload_close or downstream_cx_overload_reject",
            "Give the proxy more memory, or add instances.",
        ),
        Reason::NoAuthorization => (
            "requests for which OPA gives no decision",
            "ext_authz.error",
            "Read the proxy's log, which says why the authorization fails.",
        ),
        Reason::NoRateLimitService => (
            "requests for which the rate limit service gives no decision",
            "ratelimit.error",
            "Repair the rate limit service or its Redis.",
        ),
        Reason::Passthrough => (
            "calls that passthrough does not allow",
            "no_filter_chain_match, downstream_cx_no_route or rq_direct_response",
            "If the calls are wanted, allow their destination in a MeshPassthrough.",
        ),
        Reason::NoFilterChain => (
            "connections for a port, a name or a protocol that it does not serve",
            "no_filter_chain_match",
            "If the calls are wanted, declare their port or their host name.",
        ),
        Reason::ConnectionLimit => (
            "connections beyond its limit",
            "downstream_cx_overflow or downstream_global_cx_overflow",
            "Raise the limit, or add instances.",
        ),
        Reason::NoRoute => (
            "requests that match no route",
            "no_route",
            "If the calls are wanted, add a route for them.",
        ),
        Reason::Other => (
            "requests before it routes them",
            "downstream_rq_total, and not in rq_total",
            "Log %RESPONSE_CODE_DETAILS% with a MeshAccessLog, which gives Envoy's reason.",
        ),
    };
    RejectionText { what, counter, fix }
}

fn has_worked(cluster: &ClusterStats) -> bool {
    let total = &cluster.counters;
    let failed = total.client_errors.saturating_add(total.server_errors);

    total.requests.saturating_sub(failed) >= MIN_ANSWERS
}

fn called_node(caller: CallingProxy<'_>, cluster: &str) -> Option<usize> {
    let directory = caller.directory;

    match caller
        .destination(cluster)
        .and_then(|it| directory.target(it))
    {
        Some(target) => Some(target.node),
        None => is_passthrough(cluster).then_some(directory.passthrough),
    }
}

impl Analysis<'_> {
    /// It needs the calls that the instances have received.
    pub(super) fn report_rejections(&mut self) {
        let at_instances = self.report_received_rejections();

        let mut broken = BrokenCalls::new();
        for (caller, _) in self.callers.clone() {
            for cluster in caller.meter.clusters() {
                self.report_sent_rejections(caller, cluster, &at_instances, &mut broken);
            }
        }

        for ((position, line), rate) in broken {
            let is_outage = rate >= self.calls_of_line(line) / 2.0;
            self.raise_rejection(position, is_outage);
        }
    }

    /// The calls per second of all proxies of one client to one service.
    fn calls_of_line(&self, (from, to): (usize, usize)) -> f64 {
        let proxies = &self.evidence.directory.proxies;
        let callers = self.callers.iter().map(|it| it.0);

        let mut sum = 0.0;
        for caller in callers.filter(|it| it.index.is_some_and(|it| proxies[it].node == from)) {
            for cluster in caller.meter.clusters() {
                if called_node(caller, cluster.0) == Some(to) {
                    let calls = RecentCalls::of(caller.meter, |window| {
                        Tally::of(window, cluster, Upstream::External)
                    });
                    sum += calls.tally.calls;
                }
            }
        }
        sum
    }

    fn report_received_rejections(&mut self) -> InstanceFaults {
        let evidence = self.evidence;
        let directory = evidence.directory;
        let mut faults = InstanceFaults::new();

        for (index, proxy) in directory.proxies.iter().enumerate() {
            let Some(meter) = evidence.proxies[index].meter() else {
                continue;
            };

            for (node, tally) in received(directory, proxy, meter.window()) {
                if tally.rejections().is_empty() {
                    continue;
                }

                let calls = RecentCalls::of(meter, |window| {
                    received(directory, proxy, window)
                        .remove(&node)
                        .unwrap_or_default()
                });
                for (reason, rate) in calls.tally.rejections() {
                    if self.is_significant(&calls, rate) {
                        let position = self.add_at_receiver(node, index, reason, &calls, rate);
                        faults.insert((node, reason), position);
                    }
                }
            }
        }
        faults
    }

    fn add_at_receiver(
        &mut self,
        node: usize,
        index: usize,
        reason: Reason,
        calls: &RecentCalls,
        rate: f64,
    ) -> usize {
        let service = &self.evidence.directory.nodes[node];
        let is_gateway = service.kind == NodeKind::Gateway;
        let summary = format!(
            "The {} of {} rejects {} at {PLACES}.",
            if is_gateway { "proxy" } else { "sidecar" },
            self.service_name(node),
            text(reason).what
        );

        let position = self.add_rejection(reason, &service.id, summary, node);
        self.add_rejecting_proxy(position, index, HopRole::ServerSidecar, reason, calls, rate);

        // No client's sidecar counts the calls to a gateway.
        if reason.is_fault_of_proxy() {
            self.raise_rejection(position, is_gateway && rate >= calls.tally.calls / 2.0);
        }
        position
    }

    fn report_sent_rejections(
        &mut self,
        caller: CallingProxy<'_>,
        cluster: (&String, &ClusterStats),
        at_instances: &InstanceFaults,
        broken: &mut BrokenCalls,
    ) -> Option<()> {
        if at_instances.is_empty() && !cluster.1.counters.may_have_rejected() {
            return None;
        }

        let directory = self.evidence.directory;
        let client = caller.index?;
        let node = called_node(caller, cluster.0)?;
        let line = (directory.proxies[client].node, node);

        let members = directory.with_members(node);
        let mut instances = Tally::default();
        for member in &members {
            for (_, calls) in self.received.range((*member, 0)..=(*member, usize::MAX)) {
                instances.add(&calls.tally, 1.0);
            }
        }
        let upstream = Upstream::of(&directory.nodes[node], &instances);
        let calls = RecentCalls::of(caller.meter, |window| Tally::of(window, cluster, upstream));
        let own = Tally::of(caller.meter.window(), cluster, Upstream::External).rejections();

        for (reason, rate) in calls.tally.rejections() {
            if !self.is_significant(&calls, rate) {
                continue;
            }

            let position = if own.contains_key(&reason) {
                self.add_at_sender(node, client, reason, &calls, rate)
            } else if let Some(position) = members
                .iter()
                .find_map(|member| at_instances.get(&(*member, reason)))
            {
                *position
            } else {
                continue;
            };

            let fault = self.fault(position);
            fault.nodes.insert(node);
            fault.proxies.insert(client);
            fault.lines.insert(line);
            fault.incident.calls += calls.tally.calls;
            fault.incident.failed += rate;

            if reason != Reason::Passthrough || self.has_passthrough_changed() {
                self.raise_rejection(position, false);
            }
            if reason != Reason::Passthrough
                && (reason.is_fault_of_proxy() || has_worked(cluster.1))
            {
                *broken.entry((position, line)).or_default() += rate;
            }

            // Calls that were always stopped do not explain why their client fails now.
            if self.fault(position).incident.severity > Severity::Ok {
                let failures = OwnFailures {
                    per_second: rate,
                    are_waiting: false,
                    faults: [position].into(),
                };
                self.own_failures.entry(client).or_default().add(&failures);
            }
        }
        Some(())
    }

    fn add_at_sender(
        &mut self,
        node: usize,
        index: usize,
        reason: Reason,
        calls: &RecentCalls,
        rate: f64,
    ) -> usize {
        let what = text(reason).what;
        let summary = match reason {
            Reason::Passthrough => format!("The sidecar {PLACES} rejects {what}."),
            _ => format!(
                "For {}, the client's sidecar {PLACES} rejects {what}.",
                self.service_name(node)
            ),
        };

        let subject = format!("to/{}", self.evidence.directory.nodes[node].id);
        let position = self.add_rejection(reason, &subject, summary, node);
        self.add_rejecting_proxy(position, index, HopRole::ClientSidecar, reason, calls, rate);
        position
    }

    fn add_rejection(
        &mut self,
        reason: Reason,
        subject: &str,
        summary: String,
        node: usize,
    ) -> usize {
        let known = self.result.faults.len();
        let position = self.add(
            Cause::ProxyRejects,
            &format!("{reason:?}/{subject}"),
            summary,
        );

        let fault = self.fault(position);
        fault.nodes.insert(node);
        if position == known {
            fault.incident.severity = Severity::Ok;
            text(reason).fix.clone_into(&mut fault.incident.fix);
        }
        position
    }

    fn add_rejecting_proxy(
        &mut self,
        position: usize,
        index: usize,
        role: HopRole,
        reason: Reason,
        calls: &RecentCalls,
        rate: f64,
    ) {
        let sentence = format!(
            "At {}, {} were rejected. Envoy counts them in {}.",
            self.evidence.directory.proxies[index]
                .resource
                .display_name(),
            calls.describe(rate),
            text(reason).counter
        );

        self.link_proxy(position, index, role);
        self.fault(position).add_evidence(sentence);
    }

    fn raise_rejection(&mut self, position: usize, is_outage: bool) {
        let least = if is_outage {
            Severity::Critical
        } else {
            Severity::Warning
        };

        let incident = &mut self.fault(position).incident;
        incident.severity = incident.severity.max(least);
    }

    /// Envoy drops the counters of a destination with its cluster, so only the time of the change
    /// can tell whether calls may have worked before. Without a policy, the Mesh decides.
    fn has_passthrough_changed(&self) -> bool {
        let world = self.evidence.world;
        let mesh = self.evidence.mesh;
        let of_policies = world
            .list_in(Kind::MeshPassthrough, mesh)
            .map(|policy| policy.modification_time)
            .max();
        let of_mesh = world
            .find(Kind::Mesh, "", mesh)
            .map(|mesh| mesh.modification_time);

        of_policies.or(of_mesh).is_some_and(|at| {
            let age = ikada_model::time::now().seconds() - at.seconds();
            age < NEW_PASSTHROUGH_SECONDS
        })
    }
}
