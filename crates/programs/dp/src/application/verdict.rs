//! Decides from its calls and from probes whether one port of the application fails.
//!
//! One successful call clears every suspicion. Without one, the counters cannot tell a hang from a
//! long poll, or a broken application from bad requests, so a probe decides. Probes also bring the
//! port back, because a trial with real calls would lose them.
//!
//! In a mesh without the defaults of 0.5.0, only calls that fail cause a probe, and only a probe
//! that fails on every path takes the port out.

use super::{
    counters::CallCounts,
    overload::OverloadDetector,
    port::PortProtocol,
    probe::{ProbeOutcome, ProbeResult},
};
use ikada_model::mesh::WatchBehaviour;
use std::{
    ops::Range,
    time::{Duration, Instant},
};

/// Fewer calls than this cause no probe.
const MIN_CALLS: u64 = 3;
/// How long errors must go on before a probe.
const ERROR_TIME: Duration = Duration::from_secs(5);
/// How long calls must wait before a probe, if none of them fails.
const WAIT_TIME: Duration = Duration::from_secs(11);
/// A call that is abandoned later than this may be a long poll. Kuma's request timeout is 15 s.
const EARLY_ABANDON_TIME: Duration = Duration::from_secs(18);
/// After this long without a success, calls that were abandoned late count too.
const LONG_POLL_LIMIT: Duration = Duration::from_secs(300);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The shortest time between two probes of a port that is in service.
const PROBE_PAUSE: Duration = Duration::from_secs(10);
/// A slower answer than this extends no timeout further.
const MAX_WAIT: Duration = Duration::from_secs(60);

/// Traffic is steady after this many readings in a row with successes.
const STEADY_READINGS: u32 = 5;
/// If steady traffic turns into this many failures, a port fails although it answers probes.
const UNCONFIRMED_FAILURES: u64 = 20;
/// The time after the last success at which that is decided. Long polls are abandoned later.
const UNCONFIRMED_TIME: Range<Duration> = Duration::from_secs(12)..Duration::from_secs(18);

/// When real calls first try a port again whose failure no probe shows.
const FIRST_TRIAL: Duration = Duration::from_secs(300);
/// When they try any other. A failed trial loses calls for about 1% of this time.
const LATER_TRIAL: Duration = Duration::from_secs(1800);

/// The calls since the last success.
struct UnsuccessfulCalls {
    since: Instant,
    counts: CallCounts,
    /// Whether the first abandoned call ended within [`EARLY_ABANDON_TIME`], or any at once.
    is_abandoned_early: bool,
    probe: Option<(Instant, ProbeResult)>,
}

impl UnsuccessfulCalls {
    fn has_early_timeouts(&self) -> bool {
        self.is_abandoned_early && self.counts.abandoned >= MIN_CALLS
    }

    fn failures(&self) -> u64 {
        self.counts.errors + self.counts.abandoned
    }
}

#[derive(Clone, Copy)]
struct PortFailure {
    /// What the probe found when the port was taken out.
    probe: ProbeResult,
    trial_at: Instant,
}

pub struct PortVerdict {
    pub behaviour: WatchBehaviour,
    protocol: PortProtocol,
    /// Whether it can fail before its first success. A TCP application may never send anything, and
    /// one port of several may be unused.
    must_answer: bool,
    last_reading: Instant,
    last_success: Option<Instant>,
    steady_readings: u32,
    /// The longest time for which all calls have waited, and then one has succeeded.
    longest_wait: Duration,
    /// Whether a probe has timed out during such a wait.
    is_slow_to_probe: bool,
    unsuccessful: Option<UnsuccessfulCalls>,
    failure: Option<PortFailure>,
    /// When real calls began to try the port again, until one succeeds.
    trial: Option<Instant>,
    overload: OverloadDetector,
}

impl PortVerdict {
    pub fn new(protocol: PortProtocol, is_only_port: bool, now: Instant) -> PortVerdict {
        PortVerdict {
            behaviour: WatchBehaviour::default(),
            protocol,
            must_answer: is_only_port && protocol != PortProtocol::Tcp,
            last_reading: now,
            last_success: None,
            steady_readings: 0,
            longest_wait: Duration::ZERO,
            is_slow_to_probe: false,
            unsuccessful: None,
            failure: None,
            trial: None,
            overload: OverloadDetector::default(),
        }
    }

    pub fn is_failing(&self) -> bool {
        self.failure.is_some()
    }

    pub fn is_hanging(&self) -> bool {
        self.failure
            .is_some_and(|it| it.probe.handler == ProbeOutcome::TimedOut)
    }

    pub fn last_success(&self) -> Option<Instant> {
        self.last_success
    }

    pub fn forget_failures(&mut self) {
        self.unsuccessful = None;
        self.failure = None;
    }

    /// Takes the calls since the previous reading, and the probe that has ended meanwhile. Returns
    /// the timeout for a new probe, if one is needed.
    pub fn update(
        &mut self,
        calls: CallCounts,
        probe: Option<ProbeResult>,
        now: Instant,
    ) -> Option<Duration> {
        let previous = std::mem::replace(&mut self.last_reading, now);
        if calls.has_success {
            // Clients that give up on a working application are probably long polls.
            if calls.abandoned >= MIN_CALLS {
                self.steady_readings = 0;
            }
            self.note_success(previous, now);
            return None;
        }
        if let Some(failure) = self.failure {
            self.end_failure_if_due(failure, probe, now);
            return self.failure.map(|_| PROBE_TIMEOUT + self.longest_wait);
        }

        let has_calls = calls != CallCounts::default();
        if !has_calls && self.unsuccessful.is_none() {
            return None;
        }
        let all = self.unsuccessful.get_or_insert(UnsuccessfulCalls {
            since: previous,
            counts: CallCounts::default(),
            is_abandoned_early: false,
            probe: None,
        });
        if calls.abandoned > 0 && all.counts.abandoned == 0 {
            // If no call has begun since the last success, these may have waited since then.
            let began = match self.last_success {
                Some(at) if all.counts.begun == 0 => at,
                _ => all.since,
            };
            all.is_abandoned_early = now - began <= EARLY_ABANDON_TIME;
        }
        all.is_abandoned_early |= calls.is_abandoned_at_once;
        all.counts.begun += calls.begun;
        all.counts.errors += calls.errors;
        all.counts.abandoned += calls.abandoned;
        all.probe = probe.map(|result| (now, result)).or(all.probe);
        let began = all.since;

        self.failure = self.find_failure(now);
        if let Some(failure) = self.failure
            && failure.probe.handler == ProbeOutcome::TimedOut
            && !self.overload.note_stall(began, now)
        {
            self.failure = None;
        }
        (has_calls && self.needs_probe(now)).then_some(PROBE_TIMEOUT)
    }

    fn note_success(&mut self, previous: Instant, now: Instant) {
        if let Some(waited) = &self.unsuccessful
            && waited.counts.errors == 0
            && self.failure.is_none()
        {
            self.longest_wait = (now - waited.since).clamp(self.longest_wait, MAX_WAIT);
            if let Some((_, result)) = waited.probe {
                self.is_slow_to_probe = result.handler == ProbeOutcome::TimedOut;
            }
        }

        self.steady_readings = if self.last_success == Some(previous) {
            self.steady_readings.saturating_add(1)
        } else {
            0
        };
        self.last_success = Some(now);
        self.trial = None;
        self.overload.note_answer(now);
        self.forget_failures();
    }

    fn end_failure_if_due(
        &mut self,
        failure: PortFailure,
        probe: Option<ProbeResult>,
        now: Instant,
    ) {
        if probe.is_some_and(|result| result.is_better_than(failure.probe)) {
            self.overload.note_answer(now);
            self.forget_failures();
        } else if now >= failure.trial_at {
            self.trial = Some(now);
            self.forget_failures();
        }
    }

    /// Whether these calls directly follow steady traffic, or the start of a trial after it.
    fn has_stalled(&self, calls: &UnsuccessfulCalls) -> bool {
        self.steady_readings >= STEADY_READINGS
            && self
                .trial
                .or(self.last_success)
                .is_some_and(|at| calls.since - at < WAIT_TIME)
    }

    fn needs_probe(&self, now: Instant) -> bool {
        let Some(calls) = &self.unsuccessful else {
            return false;
        };
        let age = now - calls.since;
        // Health checks and idle pools open silent connections to a working TCP application.
        if self.protocol == PortProtocol::Tcp && (!self.has_stalled(calls) || age > MAX_WAIT) {
            return false;
        }

        let is_suspect = calls.has_early_timeouts()
            || (calls.counts.errors >= MIN_CALLS && age >= ERROR_TIME)
            || (self.behaviour.detects_stalled_traffic
                && calls.counts.begun >= MIN_CALLS
                && age >= WAIT_TIME);

        is_suspect
            && (self.must_answer || self.last_success.is_some())
            && calls.probe.is_none_or(|(at, _)| now - at >= PROBE_PAUSE)
    }

    fn find_failure(&self, now: Instant) -> Option<PortFailure> {
        let calls = self.unsuccessful.as_ref()?;
        let (probed_at, probe) = calls.probe?;

        let pause = if probed_at == now && self.is_confirmed(calls, probe, now) {
            LATER_TRIAL
        } else if self.has_lost_steady_traffic(calls, probe, now) {
            self.trial.map_or(FIRST_TRIAL, |_| LATER_TRIAL)
        } else {
            return None;
        };
        Some(PortFailure {
            probe,
            trial_at: now + pause,
        })
    }

    /// Whether a probe has fared as the calls do.
    fn is_confirmed(&self, calls: &UnsuccessfulCalls, probe: ProbeResult, now: Instant) -> bool {
        // `/` itself may be a long poll, or broken in an application that otherwise works.
        if probe.unknown_path == ProbeOutcome::Answered {
            return false;
        }

        match probe.handler {
            ProbeOutcome::Answered => false,
            // Envoy does not count the errors of a TCP application.
            ProbeOutcome::Failed => {
                calls.counts.errors >= MIN_CALLS || self.protocol == PortProtocol::Tcp
            }
            ProbeOutcome::TimedOut => {
                let age = now - calls.since;
                let is_usual = self.is_slow_to_probe && age < self.longest_wait * 2;
                let has_failures = calls.has_early_timeouts() || calls.counts.errors >= MIN_CALLS;
                let is_overdue = self.has_stalled(calls) || age >= LONG_POLL_LIMIT;
                !is_usual
                    && (has_failures || (self.behaviour.detects_stalled_traffic && is_overdue))
            }
        }
    }

    /// A probe does not reach the handlers that need a database, for example. Bad requests do not
    /// look like this, because they do not end the successes of other clients.
    fn has_lost_steady_traffic(
        &self,
        calls: &UnsuccessfulCalls,
        probe: ProbeResult,
        now: Instant,
    ) -> bool {
        // While a handler answers, abandoned calls are only slow.
        let failures = match probe.handler {
            ProbeOutcome::TimedOut => calls.failures(),
            _ => calls.counts.errors,
        };
        let start = self.trial.or(self.last_success);
        self.behaviour.detects_stalled_traffic
            && self.steady_readings >= STEADY_READINGS
            && start.is_some_and(|start| UNCONFIRMED_TIME.contains(&(now - start)))
            && failures >= UNCONFIRMED_FAILURES
    }
}

#[cfg(test)]
mod tests {
    use super::{ProbeOutcome::*, *};

    const IDLE: CallCounts = CallCounts {
        begun: 0,
        errors: 0,
        abandoned: 0,
        is_abandoned_at_once: false,
        has_success: false,
    };
    const WAITING: CallCounts = CallCounts { begun: 10, ..IDLE };
    const WORKING: CallCounts = CallCounts {
        has_success: true,
        ..WAITING
    };
    const ERRORS: CallCounts = CallCounts {
        errors: 10,
        ..WAITING
    };
    const ABANDONED: CallCounts = CallCounts {
        abandoned: 10,
        ..WAITING
    };
    const ANSWERS: ProbeResult = ProbeResult::both(Answered);
    const FAILS: ProbeResult = ProbeResult::both(Failed);
    const HANGS: ProbeResult = ProbeResult::both(TimedOut);

    struct SimulatedPort {
        verdict: PortVerdict,
        now: Instant,
        /// The running probe, and when it ends.
        probe: Option<(Instant, ProbeResult)>,
        probes: usize,
        has_failed: bool,
    }

    impl SimulatedPort {
        fn new(protocol: PortProtocol) -> SimulatedPort {
            let now = Instant::now();
            SimulatedPort {
                verdict: PortVerdict {
                    behaviour: WatchBehaviour {
                        detects_stalled_traffic: true,
                    },
                    ..PortVerdict::new(protocol, true, now)
                },
                now,
                probe: None,
                probes: 0,
                has_failed: false,
            }
        }

        fn detecting_stalls(detects_stalled_traffic: bool) -> SimulatedPort {
            let mut port = SimulatedPort::new(PortProtocol::Http);
            port.verdict.behaviour.detects_stalled_traffic = detects_stalled_traffic;
            port
        }

        /// Has these calls every two seconds. Returns whether the port fails in the end.
        fn run(&mut self, seconds: u64, calls: CallCounts, result: ProbeResult) -> bool {
            for _ in 0..seconds / 2 {
                self.now += Duration::from_secs(2);
                let now = self.now;
                let ended = self.probe.take_if(|(end, _)| *end <= now);
                let ended = ended.map(|(_, result)| result);
                if let Some(timeout) = self.verdict.update(calls, ended, now) {
                    let end = now + timeout * u32::from(result.handler == TimedOut);
                    self.probe.get_or_insert((end, result));
                    self.probes += 1;
                }
                self.has_failed |= self.verdict.is_failing();
            }
            self.verdict.is_failing()
        }
    }

    #[test]
    fn a_port_fails_for_as_long_as_its_fault_lasts() {
        for (protocol, calls, result) in [
            (PortProtocol::Http, ABANDONED, HANGS),
            (PortProtocol::Http, WAITING, HANGS),
            (PortProtocol::Grpc, ERRORS, FAILS),
            (PortProtocol::Tcp, WAITING, HANGS),
            (PortProtocol::Tcp, WAITING, FAILS),
        ] {
            let mut port = SimulatedPort::new(protocol);
            for _ in 0..2 {
                port.run(12, WORKING, ANSWERS);
                assert!(port.run(18, calls, result), "{calls:?} {result:?}");
                assert!(port.run(900, IDLE, result));
                assert!(!port.run(10, IDLE, ANSWERS));
            }
        }
    }

    #[test]
    fn a_port_that_still_hangs_fails_its_trial() {
        for protocol in [PortProtocol::Http, PortProtocol::Tcp] {
            let mut port = SimulatedPort::new(protocol);
            port.run(12, WORKING, ANSWERS);
            assert!(port.run(18, WAITING, HANGS));
            while port.run(2, IDLE, HANGS) {}

            assert!(port.run(30, WAITING, HANGS), "{protocol:?}");
        }
    }

    #[test]
    fn a_port_that_answers_only_without_load_stays_for_a_limited_time() {
        let mut port = SimulatedPort::detecting_stalls(false);
        port.run(12, WORKING, ANSWERS);
        for _ in 0..2 {
            assert!(port.run(18, ABANDONED, HANGS));
            assert!(!port.run(10, IDLE, ANSWERS));
            port.run(2, WORKING, ANSWERS);
        }

        assert!(!port.run(500, ABANDONED, HANGS));
        assert!(port.run(200, ABANDONED, HANGS));
    }

    #[test]
    fn hangs_with_working_times_between_them_are_no_overload() {
        let mut port = SimulatedPort::detecting_stalls(false);
        for _ in 0..5 {
            port.run(20, WORKING, ANSWERS);
            assert!(port.run(18, ABANDONED, HANGS));
            assert!(!port.run(10, IDLE, ANSWERS));
        }
    }

    #[test]
    fn a_port_that_is_idle_or_has_some_success_gets_no_probe() {
        let mut port = SimulatedPort::new(PortProtocol::Http);
        for calls in [ERRORS, ABANDONED] {
            port.run(
                600,
                CallCounts {
                    has_success: true,
                    ..calls
                },
                FAILS,
            );
            port.run(600, IDLE, FAILS);
        }
        assert_eq!(port.probes, 0);
    }

    #[test]
    fn abandoned_long_polls_are_no_hang() {
        for handler in [Answered, TimedOut] {
            let result = ProbeResult { handler, ..ANSWERS };
            let mut port = SimulatedPort::new(PortProtocol::Http);
            port.run(60, WORKING, result);
            port.run(18, WAITING, result);
            port.run(600, ABANDONED, result);
            assert!(!port.has_failed);
        }
    }

    #[test]
    fn a_hang_after_a_quiet_time_is_noticed() {
        let impatient = CallCounts {
            is_abandoned_at_once: true,
            ..ABANDONED
        };
        for first in [impatient, WAITING] {
            let mut port = SimulatedPort::detecting_stalls(false);
            port.run(2, WORKING, ANSWERS);
            port.run(100, IDLE, HANGS);

            port.run(2, first, HANGS);
            assert!(port.run(10, ABANDONED, HANGS), "{first:?}");
        }
    }

    #[test]
    fn a_single_worker_with_slow_requests_does_not_hang() {
        for detects_stalled_traffic in [false, true] {
            let mut port = SimulatedPort::detecting_stalls(detects_stalled_traffic);
            for seconds in [30, 30, 120] {
                port.run(4, WORKING, HANGS);
                port.run(seconds, WAITING, HANGS);
            }
            assert!(!port.has_failed);
        }
    }

    #[test]
    fn abandoned_long_polls_on_every_path_are_no_hang() {
        for detects_stalled_traffic in [false, true] {
            let mut port = SimulatedPort::detecting_stalls(detects_stalled_traffic);
            for meanwhile in [IDLE, WAITING] {
                port.run(2, WORKING, HANGS);
                port.run(18, meanwhile, HANGS);
                port.run(200, ABANDONED, HANGS);
            }
            assert!(!port.has_failed);
        }
    }

    #[test]
    fn an_older_mesh_leaves_a_port_only_if_calls_and_both_probes_fail() {
        let broken_root = ProbeResult {
            handler: Failed,
            ..ANSWERS
        };
        for (calls, result, fails) in [
            (ABANDONED, HANGS, true),
            (ERRORS, FAILS, true),
            (WAITING, HANGS, false),
            (ABANDONED, ANSWERS, false),
            (ERRORS, ANSWERS, false),
            (ERRORS, broken_root, false),
        ] {
            let mut port = SimulatedPort::detecting_stalls(false);
            port.run(60, WORKING, ANSWERS);
            port.run(900, calls, result);

            assert_eq!(port.has_failed, fails, "{calls:?} {result:?}");
            assert_eq!(port.probes == 0, calls == WAITING);
        }
    }

    #[test]
    fn bad_requests_to_an_idle_application_are_no_fault() {
        for calls in [ERRORS, ABANDONED] {
            let mut port = SimulatedPort::new(PortProtocol::Http);
            port.run(4, WORKING, ANSWERS);
            port.run(600, calls, ANSWERS);
            assert!(!port.has_failed);
        }
    }

    #[test]
    fn a_tcp_application_that_only_receives_gets_no_probe() {
        let mut port = SimulatedPort::new(PortProtocol::Tcp);
        port.run(600, WAITING, FAILS);
        assert_eq!(port.probes, 0);
    }

    #[test]
    fn an_application_that_becomes_too_slow_for_its_clients_does_not_hang() {
        let mut port = SimulatedPort::new(PortProtocol::Http);
        port.run(60, WORKING, ANSWERS);
        port.run(600, ABANDONED, ANSWERS);
        assert!(!port.has_failed);
    }

    #[test]
    fn a_fault_that_no_probe_shows_is_tried_with_real_calls() {
        let mut port = SimulatedPort::new(PortProtocol::Http);
        port.run(20, WORKING, ANSWERS);

        assert!(port.run(12, ERRORS, ANSWERS));
        assert!(port.run(298, IDLE, ANSWERS));
        assert!(!port.run(2, IDLE, ANSWERS));

        assert!(port.run(12, ERRORS, ANSWERS));
        assert!(port.run(900, IDLE, ANSWERS));
        assert!(!port.run(2, WORKING, ANSWERS));
    }
}
