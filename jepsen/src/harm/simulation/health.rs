//! How the health of an instance gets from its sidecar, through the node, to its callers.

use super::ModelDefect;
use crate::{
    facts::ServiceProtocol,
    harm::{
        Second,
        fault::FaultConditions,
        layout::{InstanceSet, SERVICES},
        scenario::{HarmStep, ProbeReply},
    },
    mesh::ApplicationState,
};
use ikada_instance_health::{
    ApplicationWatch, CallCounts, InstanceHealth, PROBE_TIMEOUT, PortKind, PortReading,
    ProbeOutcome, READING_INTERVAL, ignores_suspicions,
};
use std::{
    mem,
    time::{Duration, Instant},
};

const READING_SECONDS: Second = READING_INTERVAL.as_secs() as Second;
const PROBE_SECONDS: Second = PROBE_TIMEOUT.as_secs() as Second;
/// Envoy reports this often while its node takes it for ready, and otherwise every second.
const READY_REPORT_SECONDS: Second = 5;
const RECONNECT_SECONDS: Second = 5;
/// A proxy that falls silent alone is deleted after this time.
const LONE_ABSENCE_SECONDS: Second = 25;
const SHARED_ABSENCE_SECONDS: Second = 60;
/// That is if fewer than half of the service's instances are connected.
const MASS_ABSENCE_SECONDS: Second = 900;
/// For [`ModelDefect::SuspicionRemovesForFiveMinutes`].
const REMOVAL_SECONDS: Second = 300;

/// The endpoints of a service: the ready ones of the callers' zone, those of the other zone, and
/// the last resorts.
pub type EndpointPriorities = [InstanceSet; 3];

struct SimulatedSidecar {
    kind: PortKind,
    watch: ApplicationWatch,
    calls: CallCounts,
    probe_start: Option<Second>,
    probe: Option<ProbeOutcome>,
    is_booting: bool,
    /// Shifts its readings and reports against those of the others.
    phase: Second,
    connected_from: Second,
    /// For how long its running node has not heard of it.
    absence: Second,
    removed_until: Second,
    /// What its node has stored. It is `None` after a deletion.
    stored: Option<InstanceHealth>,
    /// What the callers have.
    published: Option<InstanceHealth>,
}

pub struct HealthModel<'a> {
    step: &'a HarmStep,
    defect: Option<ModelDefect>,
    /// Only the differences from it matter.
    start: Instant,
    sidecars: Vec<SimulatedSidecar>,
    pub endpoints: [EndpointPriorities; SERVICES.len()],
}

impl<'a> HealthModel<'a> {
    pub fn new(step: &'a HarmStep, defect: Option<ModelDefect>) -> HealthModel<'a> {
        let start = Instant::now();
        let mut rng = step.rng.clone();
        let sidecars = step.layout.instances.iter().map(|instance| {
            let kind = match step.layout.protocols[instance.service] {
                ServiceProtocol::Tcp => PortKind::Tcp,
                ServiceProtocol::Http | ServiceProtocol::Grpc => PortKind::Http,
            };
            SimulatedSidecar {
                kind,
                watch: ApplicationWatch::new([kind], start),
                calls: CallCounts::default(),
                probe_start: None,
                probe: None,
                is_booting: false,
                phase: rng.index(READING_SECONDS * READY_REPORT_SECONDS),
                connected_from: 0,
                absence: 0,
                removed_until: 0,
                stored: Some(InstanceHealth::Ready),
                published: Some(InstanceHealth::Ready),
            }
        });

        let mut model = HealthModel {
            step,
            defect,
            start,
            sidecars: sidecars.collect(),
            endpoints: Default::default(),
        };
        model.rank_endpoints();
        model
    }

    /// The counters of an instance's inbound since the last reading.
    pub fn counters(&mut self, instance: usize) -> &mut CallCounts {
        &mut self.sidecars[instance].calls
    }

    pub fn begin_second(&mut self, second: Second, conditions: &FaultConditions) {
        let now = self.start + Duration::from_secs(second as u64);
        if !conditions.are_nodes_down {
            self.publish(conditions);
        }

        let absent = conditions.silent.union(conditions.without_nodes);
        for instance in 0..self.sidecars.len() {
            let sidecar = &mut self.sidecars[instance];
            let reply = self.step.traits[instance].probe_reply;
            sidecar.observe(instance, conditions, reply, second, now);

            if conditions.are_nodes_down || absent.contains(instance) {
                sidecar.connected_from = second + RECONNECT_SECONDS;
            }
            if conditions.are_nodes_down {
                sidecar.absence = 0;
            } else if second >= sidecar.connected_from {
                sidecar.report(second, now, self.defect);
            } else {
                sidecar.absence += 1;
                self.delete_if_due(instance, second);
            }
        }
    }

    fn delete_if_due(&mut self, instance: usize, second: Second) {
        let mut absent = InstanceSet::EMPTY;
        for (index, sidecar) in self.sidecars.iter().enumerate() {
            if second < sidecar.connected_from {
                absent.insert(index);
            }
        }

        let layout = &self.step.layout;
        let peers = if layout.standby.contains(instance) {
            layout.standby
        } else {
            layout.local[layout.instances[instance].service]
        };
        let is_ready = |peer: &usize| self.sidecars[*peer].stored == Some(InstanceHealth::Ready);
        let connected = peers.without(absent).iter().filter(is_ready).count();

        let limit = if self.defect == Some(ModelDefect::SilenceDeletesTheLastInstance) {
            LONE_ABSENCE_SECONDS
        } else if connected == 0 {
            return;
        } else if 2 * connected < peers.len() {
            MASS_ABSENCE_SECONDS
        } else if absent.len() > 1 {
            SHARED_ABSENCE_SECONDS
        } else {
            LONE_ABSENCE_SECONDS
        };
        let sidecar = &mut self.sidecars[instance];
        if sidecar.absence >= limit {
            sidecar.stored = None;
        }
    }

    /// Gives the callers what the nodes stored a second ago.
    fn publish(&mut self, conditions: &FaultConditions) {
        let mut has_changed = false;
        for (instance, sidecar) in self.sidecars.iter_mut().enumerate() {
            let is_cut = conditions.is_standby_cut && self.step.layout.standby.contains(instance);
            if !is_cut && sidecar.published != sidecar.stored {
                sidecar.published = sidecar.stored;
                has_changed = true;
            }
        }
        if has_changed {
            self.rank_endpoints();
        }
    }

    fn rank_endpoints(&mut self) {
        let mut ready = InstanceSet::EMPTY;
        let mut suspected = InstanceSet::EMPTY;
        let mut stopped = InstanceSet::EMPTY;
        for (instance, sidecar) in self.sidecars.iter().enumerate() {
            match sidecar.published {
                Some(InstanceHealth::Ready) => ready.insert(instance),
                Some(InstanceHealth::Suspected(_)) => suspected.insert(instance),
                Some(InstanceHealth::Stopped) => stopped.insert(instance),
                Some(InstanceHealth::Drained) | None => {}
            }
        }

        for (service, priorities) in self.endpoints.iter_mut().enumerate() {
            let local = self.step.layout.local[service];
            let standby = self.step.layout.standby_of(service);
            let mut first = local.intersection(ready);
            if ignores_suspicions(first.len(), local.intersection(suspected).len()) {
                first = first.union(local.intersection(suspected));
            }

            // Behind one ingress, the standby's last resorts count only if none is ready there.
            let reachable = if standby.intersection(ready).is_empty() {
                local.union(standby)
            } else {
                local
            };
            let unready = reachable.intersection(suspected.union(stopped));
            *priorities = [first, standby.intersection(ready), unready.without(first)];
        }
    }
}

impl SimulatedSidecar {
    fn observe(
        &mut self,
        instance: usize,
        conditions: &FaultConditions,
        reply: ProbeReply,
        second: Second,
        now: Instant,
    ) {
        let is_booting = conditions.booting.contains(instance);
        if is_booting && !self.is_booting {
            self.watch = ApplicationWatch::new([self.kind], now);
            self.calls = CallCounts::default();
        }
        self.is_booting = is_booting;
        self.watch
            .observe_listeners(conditions.is_port_closed(instance));

        if let Some(start) = self.probe_start {
            let outcome = self.probe_outcome(conditions.applications[instance], reply);
            let waits = matches!(outcome, ProbeOutcome::TimedOut | ProbeOutcome::NotAccepted);
            if !waits || second >= start + PROBE_SECONDS {
                self.probe = Some(outcome);
                self.probe_start = None;
            }
        }

        if (second + self.phase).is_multiple_of(READING_SECONDS) {
            let reading = PortReading {
                calls: mem::take(&mut self.calls),
                probe: self.probe.take(),
            };
            self.watch.observe_calls(&[reading], now);
            if self.watch.needs_probe(0, now) {
                self.probe_start.get_or_insert(second);
            } else {
                self.probe_start = None;
            }
        }
    }

    /// Returns how a probe ends if the application stays in this state.
    fn probe_outcome(&self, state: ApplicationState, reply: ProbeReply) -> ProbeOutcome {
        match (state, reply) {
            (ApplicationState::Frozen, _) => ProbeOutcome::NotAccepted,
            _ if self.kind == PortKind::Tcp => ProbeOutcome::Answered,
            (ApplicationState::Healthy, ProbeReply::NotFound) => ProbeOutcome::Answered,
            (ApplicationState::Healthy, ProbeReply::Never) | (ApplicationState::Deadlocked, _) => {
                ProbeOutcome::TimedOut
            }
            _ => ProbeOutcome::Failed,
        }
    }

    fn report(&mut self, second: Second, now: Instant, defect: Option<ModelDefect>) {
        self.absence = 0;
        let is_due = !matches!(self.stored, Some(InstanceHealth::Ready))
            || (second + self.phase).is_multiple_of(READY_REPORT_SECONDS);
        if !is_due || second < self.removed_until {
            return;
        }

        let health = InstanceHealth::decode(self.watch.health(now).encode());
        self.stored = Some(health);
        if defect == Some(ModelDefect::SuspicionRemovesForFiveMinutes)
            && matches!(health, InstanceHealth::Suspected(_))
        {
            self.stored = None;
            self.removed_until = second + REMOVAL_SECONDS;
        }
    }
}
