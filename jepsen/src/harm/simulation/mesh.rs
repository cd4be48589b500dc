//! What the callers' Envoys do: priorities, retries, ejections and the timeouts of connections.

use super::{
    AttemptOutcome, CLIENT, CallHop, CallRouting, ModelDefect, TICKS_PER_SECOND, Tick,
    health::HealthModel,
};
use crate::{
    facts::ServiceProtocol,
    harm::{
        Second,
        fault::FaultConditions,
        layout::{ChainLayout, InstanceSet, MAX_INSTANCES},
        scenario::HarmStep,
    },
    rng::Rng,
};

const MAX_RETRIES: usize = 5;
const MAX_TCP_ATTEMPTS: usize = 5;
const ATTEMPTS_PER_PRIORITY: usize = 2;
const CONNECT_TIMEOUT: Tick = 5 * TICKS_PER_SECOND;
/// A connection with unacknowledged data closes after this time.
const TCP_USER_TIMEOUT: Tick = 20 * TICKS_PER_SECOND;
/// A call through an ingress sends a ping on a connection that has been quiet for this time.
const PING_IDLE_TIME: Tick = 5 * TICKS_PER_SECOND;
const PING_TIMEOUT: Tick = 5 * TICKS_PER_SECOND;
const FAILURES_TO_EJECT: usize = 3;
/// An ejection lasts for up to twice this time.
const EJECTION_TIME: Tick = 10 * TICKS_PER_SECOND;

/// What one caller knows about one endpoint.
#[derive(Clone, Copy, Default)]
struct EndpointState {
    failures: usize,
    ejected_until: Tick,
    /// When the pooled connection last received something. It is `None` without a connection.
    last_answer: Option<Tick>,
    /// When that connection closes, unless the instance is in reach again.
    closes_at: Option<Tick>,
}

#[derive(Clone, Copy, Default)]
struct CallerState {
    endpoints: [EndpointState; MAX_INSTANCES],
    /// When the last of its ejections ends.
    ejections_end: Tick,
    /// Where it continues in each priority of each service.
    turns: [[usize; 3]; 3],
}

pub struct MeshRouting<'a> {
    layout: &'a ChainLayout,
    defect: Option<ModelDefect>,
    health: HealthModel<'a>,
    callers: [CallerState; CLIENT + 1],
    rng: Rng,
}

impl<'a> MeshRouting<'a> {
    pub fn new(step: &'a HarmStep, defect: Option<ModelDefect>) -> MeshRouting<'a> {
        MeshRouting {
            layout: &step.layout,
            defect,
            health: HealthModel::new(step, defect),
            callers: Default::default(),
            rng: step.rng.clone(),
        }
    }

    fn is_tcp(&self, hop: &CallHop) -> bool {
        matches!(self.layout.protocols[hop.service], ServiceProtocol::Tcp)
    }

    /// Returns the priority of an attempt, and its endpoints.
    fn candidates(&self, hop: &CallHop, now: Tick) -> (usize, InstanceSet) {
        let priorities = self.health.endpoints[hop.service];
        let caller = &self.callers[hop.caller];
        if hop.attempts == 0 && now >= caller.ejections_end && !priorities[0].is_empty() {
            return (0, priorities[0]);
        }

        let all = priorities[0].union(priorities[1]).union(priorities[2]);
        let mut ejected = InstanceSet::EMPTY;
        for instance in all.iter() {
            if now < caller.endpoints[instance].ejected_until {
                ejected.insert(instance);
            }
        }
        let has_zones = !self.layout.standby_of(hop.service).is_empty();
        if ejected == all || (!has_zones && 2 * ejected.len() > all.len()) {
            return (0, all);
        }

        let mut usable = Vec::new();
        for (priority, endpoints) in priorities.into_iter().enumerate() {
            if !endpoints.without(ejected).is_empty() {
                usable.push((priority, endpoints.without(ejected)));
            }
        }
        if self.is_tcp(hop) {
            return usable[0];
        }
        usable[hop.attempts / ATTEMPTS_PER_PRIORITY % usable.len()]
    }

    /// Updates the counters of the instance's sidecar.
    fn count(&mut self, hop: &CallHop, outcome: AttemptOutcome) {
        let is_tcp = self.is_tcp(hop);
        let counters = self.health.counters(hop.instance);
        match outcome {
            AttemptOutcome::Success => counters.has_success = true,
            AttemptOutcome::Refused => counters.has_refusal = true,
            _ if is_tcp => {}
            AttemptOutcome::Error | AttemptOutcome::Unavailable => counters.errors += 1,
            AttemptOutcome::Closed => {
                counters.errors += 1;
                counters.closed += 1;
            }
            AttemptOutcome::Abandoned => counters.abandoned += 1,
            AttemptOutcome::ConnectTimeout | AttemptOutcome::Reset => {}
        }
    }

    fn note_failure(&mut self, hop: &CallHop, now: Tick) {
        let caller = &mut self.callers[hop.caller];
        let endpoint = &mut caller.endpoints[hop.instance];
        endpoint.failures += 1;
        if endpoint.failures >= FAILURES_TO_EJECT && now >= endpoint.ejected_until {
            endpoint.failures = 0;
            endpoint.ejected_until = now + EJECTION_TIME + self.rng.index(EJECTION_TIME);
            caller.ejections_end = caller.ejections_end.max(endpoint.ejected_until);
        }
    }

    fn end_connection(&mut self, hop: &CallHop, outcome: AttemptOutcome, now: Tick) -> bool {
        let is_connect_failure = match outcome {
            AttemptOutcome::Refused => {
                self.defect != Some(ModelDefect::StoppedTcpPortAcceptsHandshakes)
            }
            AttemptOutcome::ConnectTimeout => true,
            _ => false,
        };
        if is_connect_failure {
            self.note_failure(hop, now);
        } else if hop.has_arrived {
            self.callers[hop.caller].endpoints[hop.instance].failures = 0;
        }
        is_connect_failure && hop.attempts < MAX_TCP_ATTEMPTS
    }

    fn end_request(&mut self, hop: &CallHop, outcome: AttemptOutcome, now: Tick) -> bool {
        match outcome {
            AttemptOutcome::Abandoned => return false,
            AttemptOutcome::ConnectTimeout | AttemptOutcome::Reset => self.note_failure(hop, now),
            _ => {
                let endpoint = &mut self.callers[hop.caller].endpoints[hop.instance];
                endpoint.failures = 0;
                endpoint.last_answer = Some(now);
                endpoint.closes_at = None;
            }
        }

        let may_repeat =
            hop.is_get || matches!(self.layout.protocols[hop.service], ServiceProtocol::Grpc);
        let is_retried = match outcome {
            AttemptOutcome::Refused | AttemptOutcome::ConnectTimeout => true,
            AttemptOutcome::Reset => may_repeat,
            AttemptOutcome::Unavailable | AttemptOutcome::Closed => {
                may_repeat
                    && (hop.attempts == 1
                        || self.defect == Some(ModelDefect::ErrorsAreRetriedFiveTimes))
            }
            AttemptOutcome::Success | AttemptOutcome::Error | AttemptOutcome::Abandoned => false,
        };
        is_retried && hop.attempts <= MAX_RETRIES
    }
}

impl CallRouting for MeshRouting<'_> {
    fn begin_second(&mut self, second: Second, conditions: &FaultConditions) {
        self.health.begin_second(second, conditions);
    }

    fn pick(&mut self, hop: &CallHop, now: Tick) -> Option<usize> {
        let (priority, mut candidates) = if hop.is_to_standby {
            (1, self.layout.standby)
        } else {
            self.candidates(hop, now)
        };
        if candidates.is_empty() {
            return None;
        }
        if hop.attempts > 0 && !self.is_tcp(hop) && !candidates.without(hop.tried).is_empty() {
            candidates = candidates.without(hop.tried);
        }

        let turn = &mut self.callers[hop.caller].turns[hop.service][priority];
        let instance = candidates.next_from(*turn);
        *turn = instance + 1;
        Some(instance)
    }

    fn unreachable(&mut self, hop: &CallHop, now: Tick) -> Option<(Tick, AttemptOutcome)> {
        let endpoint = &mut self.callers[hop.caller].endpoints[hop.instance];
        if endpoint.closes_at.take_if(|tick| *tick <= now).is_some() {
            endpoint.last_answer = None;
        }
        let Some(last_answer) = endpoint.last_answer else {
            return Some((now + CONNECT_TIMEOUT, AttemptOutcome::ConnectTimeout));
        };

        let end = if self.layout.standby.contains(hop.instance) {
            now.max(last_answer + PING_IDLE_TIME) + PING_TIMEOUT
        } else {
            now + TCP_USER_TIMEOUT
        };
        Some((
            *endpoint.closes_at.get_or_insert(end),
            AttemptOutcome::Reset,
        ))
    }

    fn arrive(&mut self, hop: &CallHop) {
        self.health.counters(hop.instance).begun += 1;
    }

    fn end_attempt(&mut self, hop: &CallHop, outcome: AttemptOutcome, now: Tick) -> bool {
        if hop.has_arrived {
            self.count(hop, outcome);
        }
        if self.is_tcp(hop) {
            self.end_connection(hop, outcome, now)
        } else {
            self.end_request(hop, outcome, now)
        }
    }
}
