//! Moves calls through the applications of one side. A call runs until it has to wait.

use super::{
    AttemptOutcome, CLIENT, CallHop, CallRouting, ModelDefect, TICK_MILLIS, TICKS_PER_SECOND, Tick,
};
use crate::{
    harm::{
        CALL_TIMEOUT_SECONDS, Second,
        fault::FaultConditions,
        layout::{MAX_INSTANCES, SERVICES},
        observations::StepObservations,
        queue::WorkQueue,
        scenario::HarmStep,
    },
    mesh::ApplicationState,
};
use http::StatusCode;

const SLOW_LINK_TICKS: Tick = 2;
/// Kuma's default, for [`ModelDefect::RequestsTimeOut`].
const REQUEST_TIMEOUT_SECONDS: Second = 15;

/// What happens next to the innermost hop of a call.
#[derive(Clone, Copy)]
enum CallStage {
    Pick,
    /// It waits until the instance is in reach, or until this end.
    Unreachable(Option<(Tick, AttemptOutcome)>),
    Arrive,
    Read,
    Handle,
    Work,
    End(AttemptOutcome),
}

struct SimulatedCall {
    began: Second,
    deadline: Tick,
    /// The index of a long call.
    long_call: Option<usize>,
    hops: [CallHop; SERVICES.len()],
    depth: usize,
    stage: CallStage,
}

enum CallProgress {
    Continues(CallStage),
    WaitsUntil(Tick, CallStage),
    Ended { has_succeeded: bool },
}

pub struct CallSimulator<'a, R> {
    step: &'a HarmStep,
    routing: R,
    defect: Option<ModelDefect>,
    now: Tick,
    conditions: &'a FaultConditions,
    /// When the conditions may change next.
    next_change: Tick,
    queues: [WorkQueue; MAX_INSTANCES],
    /// The calls that continue at each tick.
    waiting: Vec<Vec<SimulatedCall>>,
    observations: StepObservations,
}

impl<'a, R: CallRouting> CallSimulator<'a, R> {
    pub fn new(step: &'a HarmStep, routing: R, defect: Option<ModelDefect>) -> Self {
        let ticks = (step.seconds() + CALL_TIMEOUT_SECONDS + 1) * TICKS_PER_SECOND;
        CallSimulator {
            step,
            routing,
            defect,
            now: 0,
            conditions: &FaultConditions::HEALTHY,
            next_change: 0,
            queues: Default::default(),
            waiting: std::iter::repeat_with(Vec::new).take(ticks).collect(),
            observations: StepObservations::new(step),
        }
    }

    pub fn run(mut self) -> StepObservations {
        let interval = TICKS_PER_SECOND / self.step.layout.calls_per_second;
        let calls_end = self.step.seconds() * TICKS_PER_SECOND;
        while self.now < self.waiting.len() {
            if self.now.is_multiple_of(TICKS_PER_SECOND) && self.now < calls_end {
                self.begin_second(self.now / TICKS_PER_SECOND);
            }
            if !self.waiting[self.now].is_empty() {
                for call in std::mem::take(&mut self.waiting[self.now]) {
                    self.advance(call);
                }
            }
            if self.now.is_multiple_of(interval) && self.now < calls_end {
                self.begin_call(self.step.is_get(self.now / interval));
            }
            self.now += 1;
        }
        self.observations
    }

    fn begin_second(&mut self, second: Second) {
        if self.now == self.next_change {
            let later = &self.step.conditions[second..];
            self.conditions = &later[0];
            self.next_change = match later.iter().position(|it| it != self.conditions) {
                Some(seconds) => self.now + seconds * TICKS_PER_SECOND,
                None => Tick::MAX,
            };
        }
        self.routing.begin_second(second, self.conditions);

        if second == HarmStep::LONG_CALLS_START {
            (0..self.step.long_calls.len()).for_each(|index| self.begin_long_call(index));
        }
    }

    fn new_call(&self, hop: CallHop, timeout: Second) -> SimulatedCall {
        SimulatedCall {
            began: self.now / TICKS_PER_SECOND,
            deadline: self.now + timeout * TICKS_PER_SECOND,
            long_call: None,
            hops: [hop; SERVICES.len()],
            depth: 0,
            stage: CallStage::Pick,
        }
    }

    fn begin_call(&mut self, is_get: bool) {
        let hop = CallHop {
            caller: CLIENT,
            is_get,
            ..CallHop::default()
        };
        let call = self.new_call(hop, CALL_TIMEOUT_SECONDS);
        self.observations.seconds[call.began].sent[0] += 1;
        self.advance(call);
    }

    fn begin_long_call(&mut self, index: usize) {
        let long_call = self.step.long_calls[index];
        let hop = CallHop {
            caller: CLIENT,
            service: long_call.service,
            is_get: true,
            is_to_standby: long_call.is_to_standby,
            ..CallHop::default()
        };
        let timeout = match self.defect {
            Some(ModelDefect::RequestsTimeOut) => REQUEST_TIMEOUT_SECONDS,
            _ => self.step.seconds() - HarmStep::LONG_CALLS_START,
        };

        let mut call = self.new_call(hop, timeout);
        call.long_call = Some(index);
        self.advance(call);
    }

    fn advance(&mut self, mut call: SimulatedCall) {
        if self.now >= call.deadline {
            for hop in &call.hops[..=call.depth] {
                self.routing
                    .end_attempt(hop, AttemptOutcome::Abandoned, self.now);
            }
            return self.record_end(&call, false);
        }

        loop {
            match self.take_stage(&mut call) {
                CallProgress::Continues(stage) => call.stage = stage,
                CallProgress::WaitsUntil(tick, stage) => {
                    call.stage = stage;
                    if tick > self.now {
                        return self.waiting[tick.min(call.deadline)].push(call);
                    }
                }
                CallProgress::Ended { has_succeeded } => {
                    return self.record_end(&call, has_succeeded);
                }
            }
        }
    }

    fn record_end(&mut self, call: &SimulatedCall, has_succeeded: bool) {
        let ended = self.now / TICKS_PER_SECOND;
        match call.long_call {
            Some(index) => self.observations.long_calls[index].has_succeeded = has_succeeded,
            None if has_succeeded && !self.step.awaits_repair(call.began, ended) => {}
            None => self.observations.seconds[call.began].failed += 1,
        }
    }

    fn take_stage(&mut self, call: &mut SimulatedCall) -> CallProgress {
        use CallProgress::*;
        let hop = &mut call.hops[call.depth];
        let instance = hop.instance;
        match call.stage {
            CallStage::Pick => match self.routing.pick(hop, self.now) {
                Some(instance) => self.send(hop, instance),
                None => self.end_hop(call, false),
            },
            CallStage::Unreachable(_) if self.is_in_reach(hop) => Continues(CallStage::Arrive),
            CallStage::Unreachable(Some((end, outcome))) if end <= self.next_change => {
                WaitsUntil(end, CallStage::End(outcome))
            }
            CallStage::Unreachable(_) => WaitsUntil(self.next_change, call.stage),
            CallStage::Arrive => {
                hop.has_arrived = true;
                self.routing.arrive(hop);
                Continues(if self.conditions.is_port_closed(instance) {
                    CallStage::End(AttemptOutcome::Refused)
                } else {
                    CallStage::Read
                })
            }
            CallStage::Read => self.read(call, instance),
            CallStage::Handle => self.handle(call, instance),
            CallStage::Work => self.call_dependency(call, instance),
            CallStage::End(outcome) if self.routing.end_attempt(hop, outcome, self.now) => {
                Continues(CallStage::Pick)
            }
            CallStage::End(outcome) => {
                self.end_hop(call, matches!(outcome, AttemptOutcome::Success))
            }
        }
    }

    fn send(&mut self, hop: &mut CallHop, instance: usize) -> CallProgress {
        hop.instance = instance;
        hop.attempts += 1;
        hop.tried.insert(instance);
        hop.has_arrived = false;

        if !self.is_in_reach(hop) {
            let end = self.routing.unreachable(hop, self.now);
            CallProgress::Continues(CallStage::Unreachable(end))
        } else if self.conditions.slow.contains(instance) {
            CallProgress::WaitsUntil(self.now + SLOW_LINK_TICKS, CallStage::Arrive)
        } else {
            CallProgress::Continues(CallStage::Arrive)
        }
    }

    fn is_in_reach(&self, hop: &CallHop) -> bool {
        let silent = self.conditions.silent;
        let is_cut =
            self.conditions.is_standby_cut && self.step.layout.standby.contains(hop.instance);
        !(is_cut || silent.contains(hop.instance) || silent.contains(hop.caller))
    }

    fn read(&mut self, call: &SimulatedCall, instance: usize) -> CallProgress {
        if let ApplicationState::Frozen = self.conditions.applications[instance] {
            return CallProgress::WaitsUntil(self.next_change, CallStage::Read);
        }

        match call.long_call {
            Some(index) => self.observations.long_calls[index].arrivals += 1,
            None => self.observations.seconds[call.began].arrivals[instance] += 1,
        }
        self.handle(call, instance)
    }

    fn handle(&mut self, call: &SimulatedCall, instance: usize) -> CallProgress {
        use CallProgress::*;
        match self.conditions.applications[instance] {
            ApplicationState::Healthy | ApplicationState::Stopping => {}
            ApplicationState::Frozen | ApplicationState::Deadlocked => {
                return WaitsUntil(self.next_change, CallStage::Handle);
            }
            ApplicationState::Failing(status) => return Continues(answer_with(status)),
            ApplicationState::Exited
            | ApplicationState::ClosingAtAccept
            | ApplicationState::ClosingAfterRequest => {
                return Continues(CallStage::End(AttemptOutcome::Closed));
            }
        }

        if let Some(index) = call.long_call {
            let ticks = self.step.long_calls[index].kind.delay_seconds() * TICKS_PER_SECOND;
            return WaitsUntil(self.now + ticks, CallStage::End(AttemptOutcome::Success));
        }
        match self.queues[instance].admit(&self.step.traits[instance], self.now * TICK_MILLIS) {
            Some(millis) => WaitsUntil(self.now + millis / TICK_MILLIS, CallStage::Work),
            None => Continues(CallStage::End(AttemptOutcome::Unavailable)),
        }
    }

    fn call_dependency(&mut self, call: &mut SimulatedCall, instance: usize) -> CallProgress {
        let Some(service) = self.step.layout.dependency(instance) else {
            return CallProgress::Continues(CallStage::End(AttemptOutcome::Success));
        };

        self.observations.seconds[call.began].sent[service] += 1;
        call.depth += 1;
        call.hops[call.depth] = CallHop {
            caller: instance,
            service,
            is_get: call.hops[0].is_get,
            ..CallHop::default()
        };
        CallProgress::Continues(CallStage::Pick)
    }

    /// Gives the result of a hop to its caller.
    fn end_hop(&mut self, call: &mut SimulatedCall, has_succeeded: bool) -> CallProgress {
        if call.depth == 0 {
            return CallProgress::Ended { has_succeeded };
        }

        call.depth -= 1;
        let caller = call.hops[call.depth].instance;
        CallProgress::Continues(match self.conditions.applications[caller] {
            ApplicationState::Exited => CallStage::End(AttemptOutcome::Closed),
            _ if has_succeeded => CallStage::End(AttemptOutcome::Success),
            _ => answer_with(self.step.traits[caller].error_status),
        })
    }
}

fn answer_with(status: StatusCode) -> CallStage {
    CallStage::End(if status == StatusCode::SERVICE_UNAVAILABLE {
        AttemptOutcome::Unavailable
    } else {
        AttemptOutcome::Error
    })
}
