//! Tells the control plane what Envoy cannot count: failed lookups, the state of the application,
//! and whether the ingresses of other zones answer.

mod ingress_probes;

use crate::services::{dns, readiness::Readiness};
use ikada_instance_health::{InstanceHealth, Symptom};
use ikada_traffic::report::{ApplicationState, ReportRequest, SidecarReport};
use ingress_probes::IngressProbes;
use std::{sync::Arc, time::Instant};

pub struct SidecarReporter {
    readiness: Arc<Readiness>,
    dns: Arc<dns::Counters>,
    probes: Arc<IngressProbes>,
}

impl SidecarReporter {
    pub fn new(readiness: Arc<Readiness>, dns: Arc<dns::Counters>) -> SidecarReporter {
        SidecarReporter {
            readiness,
            dns,
            probes: Arc::default(),
        }
    }

    pub async fn report(&self, request: ReportRequest) -> SidecarReport {
        let probes = self.probes.outcomes(request.ingresses).await;
        let lookups = self.dns.lookups.lock();

        SidecarReport {
            application: self.readiness.watched_health().and_then(application_state),
            failed_lookups: lookups.failures(Instant::now()),
            lookup_errors: lookups.errors(),
            names: lookups.names(),
            probes,
        }
    }
}

fn application_state(health: InstanceHealth) -> Option<ApplicationState> {
    match health {
        InstanceHealth::Ready => Some(ApplicationState::InService),
        InstanceHealth::Stopped => Some(ApplicationState::Down),
        InstanceHealth::Suspected(Symptom::Hangs) => Some(ApplicationState::Hangs),
        InstanceHealth::Suspected(Symptom::Errors) => Some(ApplicationState::Errors),
        InstanceHealth::Suspected(Symptom::Closes) => Some(ApplicationState::Closes),
        InstanceHealth::Suspected(Symptom::Unknown) | InstanceHealth::Drained => None,
    }
}
