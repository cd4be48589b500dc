//! Names the cause of one call of `ikadactl why --send`. Envoy's answer says where that call ended,
//! and the faults on its path say why.

use super::{Analysis, CallingProxy, calls::causes_of};
use crate::Route;
use ikada_api_types::{
    incident::IncidentCause as Cause,
    send::{Diagnosis, HopFailure, HopRole},
    top::FailureSymptom as Symptom,
};
use std::collections::BTreeSet;

/// A call that was sent, and did not succeed.
pub struct FailedCall {
    pub route: Route,
    pub end: Diagnosis,
}

impl FailedCall {
    fn has_found_no_endpoint(&self) -> bool {
        self.end.cause == Some(HopFailure::NoHealthyEndpoint)
    }

    /// Whether the endpoints of a proxy may explain it, even if no other call fails there.
    pub fn needs_endpoints_of(&self, proxy: CallingProxy<'_>) -> bool {
        self.has_found_no_endpoint() && proxy.index.is_none_or(|it| it == self.route.client)
    }

    /// The cause, if the end of the call shows it.
    fn own_cause(&self) -> Option<Cause> {
        let role = self.end.hop.as_ref()?.role;

        Some(match (self.end.cause?, role) {
            (HopFailure::Denied, _) => Cause::Denied,
            (HopFailure::Timeout, _) => Cause::Timeout,
            (HopFailure::RateLimit, _) => Cause::RateLimit,
            (HopFailure::FaultInjection, _) => Cause::FaultInjection,
            (HopFailure::CircuitBreaker, _) => Cause::CircuitBreaker,
            (HopFailure::Missing, _) => Cause::ProxyMissing,
            (HopFailure::ErrorStatus, _) => Cause::ApplicationErrors,
            (HopFailure::NoRoute | HopFailure::ProxyAnswer, HopRole::ClientSidecar) => {
                Cause::NoRoute
            }
            (HopFailure::ConnectionRefused, HopRole::Application) => Cause::ApplicationDown,
            (HopFailure::ConnectionClosed, HopRole::Application) => Cause::ApplicationCloses,
            (HopFailure::ConnectionRefused, _) => Cause::ProxyUnreachable,
            _ => return None,
        })
    }

    /// What its client has seen. It is `None` if no other fault can be behind its own cause.
    fn symptom(&self) -> Option<Symptom> {
        match self.end.cause {
            None | Some(HopFailure::Timeout) => Some(Symptom::Timeout),
            Some(HopFailure::CircuitBreaker) => Some(Symptom::CircuitBreaker),
            Some(
                HopFailure::Denied
                | HopFailure::RateLimit
                | HopFailure::FaultInjection
                | HopFailure::ErrorStatus
                | HopFailure::ProxyAnswer,
            ) => None,
            Some(_) => Some(Symptom::ConnectionFailed),
        }
    }
}

impl Analysis<'_> {
    /// Returns the faults that explain the call.
    pub(super) fn explain_sent_call(&mut self, call: &FailedCall) -> BTreeSet<usize> {
        let directory = self.evidence.directory;
        let Some(node) = directory.target(&call.route.destination).map(|it| it.node) else {
            return BTreeSet::new();
        };
        let members = directory.with_members(node);
        let own_cause = call.own_cause();
        let symptom = call.symptom();

        for member in &members {
            if symptom == Some(Symptom::ConnectionFailed) && self.lacks_instances(*member) {
                self.add_missing_instance(*member);
            }
        }

        let causes = symptom.map_or(own_cause.as_slice(), |it| causes_of(it));
        let mut found =
            self.faults_on_path(self.evidence.zone_of(call.route.client), &members, causes);
        let service = self.called_service(node);
        found.retain(|it| {
            symptom.is_none_or(|symptom| self.is_met(*it, call.route.client, &service, symptom))
        });
        if call.has_found_no_endpoint() {
            self.explain_by_health_check(call.route.client, node, true, &mut found);
        }

        // An unknown end may be that of a call which has succeeded.
        if found.is_empty() && call.end.cause.is_some() {
            let position = self.add(
                own_cause.unwrap_or(Cause::Unknown),
                "sent",
                call.end.summary.clone(),
            );
            self.link_node(position, node);

            let incident = &mut self.fault(position).incident;
            incident.places.extend(call.end.hop.clone());
            found.insert(position);
        }

        for position in &found {
            self.fault(*position).route = Some(call.route.clone());
        }
        found
    }
}
