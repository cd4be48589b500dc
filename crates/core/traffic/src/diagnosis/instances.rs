//! The faults that the sidecar of an instance sees: those of its application, and its own policies.

use super::{
    Analysis, ProxyState, RECENT_SECONDS, RecentCalls,
    fault::{FailingInstance, PLACES, place_in_zone},
};
use crate::{
    Meter, Rejection,
    graph::{inbound_clusters, nodes_of},
    report::ApplicationState,
    stat_name,
    top::received,
};
use ikada_api_types::{
    incident::IncidentCause as Cause, send::HopRole, service_map::NodeKind,
    top::FailureSymptom as Symptom,
};
use ikada_model::{labels::GRACE_PERIOD, mesh_service::MeshService};

/// What a fault of an application does to its calls. Their mix changes as the application dies.
const OF_APPLICATION: [Symptom; 3] = [
    Symptom::Application,
    Symptom::Closed,
    Symptom::ConnectionFailed,
];

/// What the counters of an inbound say beyond its rates.
#[derive(Default)]
struct InboundSigns {
    hang: Option<String>,
    /// Calls wait long, whether or not that is usual.
    is_stalled: bool,
    has_connect_timeouts: bool,
    /// TCP connections end without an answer, but so late that their clients may have given up.
    has_long_connections: bool,
    /// For some seconds, their clients have been the first to close them.
    are_connections_given_up: bool,
}

impl Analysis<'_> {
    pub(super) fn examine_instances(&mut self) {
        let evidence = self.evidence;
        let directory = evidence.directory;

        for (index, proxy) in directory.proxies.iter().enumerate() {
            for node in nodes_of(proxy) {
                self.instances.entry(node).or_default().push(index);

                if let Some(meter) = evidence.proxies[index].meter()
                    && directory.nodes[node].kind != NodeKind::Gateway
                {
                    self.examine_instance(node, index, meter);
                }
            }
        }

        for (node, known) in directory.nodes.iter().enumerate() {
            let has_stopped = !self.instances.contains_key(&node)
                && evidence.focus.covers(&known.zone)
                && !known.remote
                && evidence
                    .resource(node)
                    .is_some_and(|it| it.label(GRACE_PERIOD).is_some());
            if has_stopped {
                let position = self.add_missing_instance(node);
                let fault = self.fault(position);
                fault.is_general = true;
                fault.add_evidence(
                    "Its last sidecar has left, so its own calls are unknown too.".to_owned(),
                );
            }
        }
    }

    fn examine_instance(&mut self, node: usize, index: usize, meter: &Meter) {
        let directory = self.evidence.directory;
        let proxy = &directory.proxies[index];
        let name = proxy.resource.display_name();

        let calls = RecentCalls::of(meter, |window| {
            received(directory, proxy, window)
                .remove(&node)
                .unwrap_or_default()
        });
        let mut symptoms = calls.tally.symptoms();
        symptoms.retain(|(_, rate)| self.is_significant(&calls, *rate));
        if calls.tally.calls > 2.0 * calls.tally.failed() {
            self.result.answering.insert(node);
        }
        self.received.insert((node, index), calls);

        if let Some(cause) = meter
            .report()
            .and_then(|it| verdict_of_sidecar(it.application?))
        {
            let sentence =
                format!("The sidecar {name} has found that, and taken it out of service.");
            self.add_at_instance(cause, node, index, sentence);
        } else if let Some(sentence) = self.inbound_signs(node, index, meter).hang {
            self.add_at_instance(Cause::ApplicationHangs, node, index, sentence);
        }

        for (symptom, _) in symptoms {
            self.explain_at_instance(node, index, symptom);
        }

        let rejected = meter
            .latest(RECENT_SECONDS)
            .rejected(&Rejection::Certificate);
        if rejected > 0 {
            let summary = format!("The sidecar {PLACES} rejects the certificates of its clients.");
            self.add_rejected_certificates(index, HopRole::ServerSidecar, node, summary, rejected);
        }
    }

    fn inbound_signs(&self, node: usize, index: usize, meter: &Meter) -> InboundSigns {
        let proxy = &self.evidence.directory.proxies[index];
        let inbounds = inbound_clusters(proxy);
        let mut signs = InboundSigns::default();

        for (name, cluster) in meter.clusters() {
            if inbounds
                .get(&stat_name(name))
                .is_none_or(|it| proxy.inbound_nodes[*it] != node)
            {
                continue;
            }

            let silence = meter.silence(name, cluster);
            signs.is_stalled |= silence.is_hang();
            signs.has_connect_timeouts |= meter.window().recent(name).counters.connect_timeouts > 0;
            signs.has_long_connections |= !cluster.is_http && !silence.are_connections_brief();
            signs.are_connections_given_up |= silence.are_connections_given_up();
            if silence.is_hang() && !silence.may_be_long_polls() && !silence.may_be_streams() {
                signs.hang = Some(format!(
                    "{} has answered no call for {:.0} s, and {} wait. It usually takes {:.0} ms.",
                    proxy.resource.display_name(),
                    silence.seconds,
                    silence.waiting(),
                    cluster.usual_millis
                ));
            } else if silence.hung_connections() > 0 {
                signs.hang = Some(format!(
                    "{} has sent no byte for {:.0} s, and {} new connections wait.",
                    proxy.resource.display_name(),
                    silence.seconds,
                    silence.hung_connections()
                ));
            }
        }
        signs
    }

    /// Names the cause of a symptom, if the instance has counted it.
    pub(super) fn explain_at_instance(
        &mut self,
        node: usize,
        index: usize,
        symptom: Symptom,
    ) -> Option<usize> {
        let meter = self.evidence.proxies[index].meter()?;
        let calls = self.received.get(&(node, index))?;
        let symptoms = calls.tally.symptoms();
        let (_, rate) = symptoms.iter().find(|it| it.0 == symptom && it.1 > 0.0)?;

        let own_faults = self.of_proxy.get(&index).into_iter().flatten().copied();
        let known = own_faults
            .filter(|it| self.result.faults[*it].nodes.contains(&node))
            .find(|it| is_of_application(self.cause(*it)));
        let main = symptoms
            .iter()
            .map(|it| it.0)
            .find(|it| OF_APPLICATION.contains(it));
        let signs = self.inbound_signs(node, index, meter);

        let (cause, what) = match symptom {
            Symptom::Denied => (Cause::Denied, "were denied"),
            Symptom::RateLimit => (Cause::RateLimit, "were over the limit"),
            Symptom::InjectedFault => (Cause::FaultInjection, "were aborted"),
            _ if known.is_some() => return known,
            _ if signs.is_stalled => return None,
            Symptom::Timeout => (Cause::Timeout, "timed out"),
            Symptom::CircuitBreaker => (Cause::CircuitBreaker, "were over the limit"),
            _ if main != Some(symptom) => return None,
            Symptom::Application => (Cause::ApplicationErrors, "got an error"),
            Symptom::ConnectionFailed if signs.has_connect_timeouts => {
                (Cause::ApplicationHangs, "were not accepted")
            }
            Symptom::ConnectionFailed => (Cause::ApplicationDown, "were refused"),
            // An application that exits closes all its connections once.
            Symptom::Closed if !signs.has_long_connections && *rate >= calls.tally.calls / 2.0 => {
                (Cause::ApplicationCloses, "were closed")
            }
            Symptom::Closed if signs.are_connections_given_up => (
                Cause::ApplicationHangs,
                "got no byte before their client gave up",
            ),
            _ => return None,
        };

        let name = self.evidence.directory.proxies[index]
            .resource
            .display_name();
        let sentence = format!("At {name}, {} {what}.", calls.describe(*rate));
        Some(self.add_at_instance(cause, node, index, sentence))
    }

    /// A delay fails no call by itself, so it counts only for calls that have ended too late.
    pub(super) fn explain_by_delay(&mut self, node: usize, index: usize) -> Option<usize> {
        let calls = self
            .received
            .get(&(node, index))
            .filter(|it| it.tally.delayed > 0.0)?;
        let name = self.evidence.directory.proxies[index]
            .resource
            .display_name();

        let count = calls.count(calls.tally.delayed);
        let sentence = format!(
            "At {name}, {count} calls in {:.0} s were delayed.",
            calls.seconds
        );
        Some(self.add_at_instance(Cause::FaultInjection, node, index, sentence))
    }

    fn add_at_instance(
        &mut self,
        cause: Cause,
        node: usize,
        index: usize,
        sentence: String,
    ) -> usize {
        let what = match cause {
            Cause::ApplicationErrors => "answers with errors",
            Cause::ApplicationHangs => "does not answer its calls",
            Cause::ApplicationCloses => "closes connections without an answer",
            Cause::ApplicationDown => "does not listen",
            Cause::Denied => "denies calls",
            Cause::RateLimit => "limits the rate of calls",
            Cause::FaultInjection => "injects faults",
            Cause::Timeout => "ends calls with a timeout",
            _ => "rejects calls with a circuit breaker",
        };
        let (part, role) = if is_of_application(cause) {
            ("application", HopRole::Application)
        } else {
            ("sidecar", HopRole::ServerSidecar)
        };

        let summary = format!(
            "The {part} of {} {what} at {PLACES}.",
            self.service_name(node)
        );
        let position = self.add(cause, &self.evidence.directory.nodes[node].id, summary);
        self.link_node(position, node);
        self.link_proxy(position, index, role);

        let is_unready = self.evidence.proxies[index].state == ProxyState::NotReady;
        let instance = FailingInstance {
            node,
            place: self.place_of_proxy(index, role),
            evidence: sentence.clone(),
        };
        let fault = self.fault(position);
        fault.may_follow = cause != Cause::ApplicationDown && !fault.is_deliberate();
        fault.instances.entry(index).or_insert(instance);
        fault.is_in_health = is_unready && (fault.is_in_health || fault.instance.is_none());
        fault.instance = Some(index);
        fault.add_evidence(sentence);
        position
    }

    /// Whether a service is known to have nothing that could take a call.
    pub(super) fn lacks_instances(&self, node: usize) -> bool {
        let service = &self.evidence.directory.nodes[node];
        if service.remote {
            let resource = self
                .evidence
                .resource(node)
                .and_then(|it| it.view::<MeshService>());
            return resource.is_some_and(|it| it.state.as_str() == "Unavailable");
        }

        service.kind == NodeKind::Service
            && service.members.is_empty()
            && !self.instances.contains_key(&node)
    }

    pub(super) fn add_missing_instance(&mut self, node: usize) -> usize {
        let service = &self.evidence.directory.nodes[node];
        let what = if service.remote {
            "ready instance"
        } else {
            "instance"
        };

        let summary = format!("The service {} has no {what}.", self.service_name(node));
        let position = self.add(Cause::NoInstance, &service.id, summary);
        self.link_node(position, node);

        let fault = self.fault(position);
        fault.is_in_health = true;
        fault.add_place(place_in_zone(HopRole::Application, &service.zone));
        position
    }
}

fn is_of_application(cause: Cause) -> bool {
    matches!(
        cause,
        Cause::ApplicationErrors
            | Cause::ApplicationHangs
            | Cause::ApplicationCloses
            | Cause::ApplicationDown
    )
}

fn verdict_of_sidecar(state: ApplicationState) -> Option<Cause> {
    match state {
        ApplicationState::InService => None,
        ApplicationState::Down => Some(Cause::ApplicationDown),
        ApplicationState::Hangs => Some(Cause::ApplicationHangs),
        ApplicationState::Errors => Some(Cause::ApplicationErrors),
        ApplicationState::Closes => Some(Cause::ApplicationCloses),
    }
}
