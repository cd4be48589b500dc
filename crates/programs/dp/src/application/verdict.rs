//! Decides from its calls and from probes whether one port of the application fails.
//!
//! One successful call clears every suspicion. Without one, the counters cannot tell a hang from a
//! long poll, or a broken application from bad requests, so a probe decides. Probes also bring the
//! port back, because a trial with real calls would lose them.

use super::{
    counters::CallCounts,
    port::PortProtocol,
    probe::{ProbeOutcome, ProbeResult},
};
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
    probe: Option<(Instant, ProbeResult)>,
}

impl UnsuccessfulCalls {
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
    protocol: PortProtocol,
    /// Whether it can fail before its first success. A TCP application may never send anything, and
    /// one port of several may be unused.
    must_answer: bool,
    last_reading: Instant,
    last_success: Option<Instant>,
    steady_readings: u32,
    /// The longest time for which all calls have waited, and then none has failed.
    longest_wait: Duration,
    /// Whether a probe has timed out during such a wait.
    is_slow_to_probe: bool,
    unsuccessful: Option<UnsuccessfulCalls>,
    failure: Option<PortFailure>,
    /// When real calls began to try the port again, until one succeeds.
    trial: Option<Instant>,
}

impl PortVerdict {
    pub fn new(protocol: PortProtocol, is_only_port: bool, now: Instant) -> PortVerdict {
        PortVerdict {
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
        }
    }

    pub fn is_failing(&self) -> bool {
        self.failure.is_some()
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
            probe: None,
        });
        all.counts.begun += calls.begun;
        all.counts.errors += calls.errors;
        all.counts.abandoned += calls.abandoned;
        all.probe = probe.map(|result| (now, result)).or(all.probe);

        self.failure = self.find_failure(now);
        (has_calls && self.needs_probe(now)).then_some(PROBE_TIMEOUT)
    }

    fn note_success(&mut self, previous: Instant, now: Instant) {
        if let Some(waited) = &self.unsuccessful
            && waited.failures() == 0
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
        self.forget_failures();
    }

    fn end_failure_if_due(
        &mut self,
        failure: PortFailure,
        probe: Option<ProbeResult>,
        now: Instant,
    ) {
        if probe.is_some_and(|result| result.is_better_than(failure.probe)) {
            self.forget_failures();
        } else if now >= failure.trial_at {
            self.trial = Some(now);
            self.forget_failures();
        }
    }

    fn needs_probe(&self, now: Instant) -> bool {
        let Some(calls) = &self.unsuccessful else {
            return false;
        };
        let age = now - calls.since;
        let is_suspect = calls.counts.abandoned >= MIN_CALLS
            || (calls.counts.errors >= MIN_CALLS && age >= ERROR_TIME)
            || (calls.counts.begun >= MIN_CALLS && age >= WAIT_TIME);

        is_suspect
            && (self.must_answer || self.last_success.is_some())
            && calls.probe.is_none_or(|(at, _)| now - at >= PROBE_PAUSE)
    }

    fn find_failure(&self, now: Instant) -> Option<PortFailure> {
        let calls = self.unsuccessful.as_ref()?;
        let (probed_at, probe) = calls.probe?;

        let pause = if probed_at == now && self.is_confirmed(calls, probe, now) {
            LATER_TRIAL
        } else if self.has_lost_steady_traffic(calls, now) {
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
        match probe.handler {
            ProbeOutcome::Answered => false,
            // Envoy does not count the errors of a TCP application.
            ProbeOutcome::Failed => {
                calls.counts.errors >= MIN_CALLS || self.protocol == PortProtocol::Tcp
            }
            ProbeOutcome::TimedOut => {
                let is_usual = self.is_slow_to_probe && now - calls.since < self.longest_wait * 2;
                let has_changed = calls.failures() >= MIN_CALLS || self.last_success.is_some();
                // `/` itself may be a long poll.
                probe.unknown_path == ProbeOutcome::TimedOut && has_changed && !is_usual
            }
        }
    }

    /// A probe does not reach the handlers that need a database, for example. Bad requests do not
    /// look like this, because they do not end the successes of other clients.
    fn has_lost_steady_traffic(&self, calls: &UnsuccessfulCalls, now: Instant) -> bool {
        let start = self.trial.or(self.last_success);
        self.steady_readings >= STEADY_READINGS
            && start.is_some_and(|start| UNCONFIRMED_TIME.contains(&(now - start)))
            && calls.failures() >= UNCONFIRMED_FAILURES
    }
}

#[cfg(test)]
mod tests {
    use super::{ProbeOutcome::*, *};

    const IDLE: CallCounts = CallCounts {
        begun: 0,
        errors: 0,
        abandoned: 0,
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
                verdict: PortVerdict::new(protocol, true, now),
                now,
                probe: None,
                probes: 0,
                has_failed: false,
            }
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
                port.run(2, WORKING, ANSWERS);
                assert!(port.run(18, calls, result), "{calls:?} {result:?}");
                assert!(port.run(900, IDLE, result));
                assert!(!port.run(10, IDLE, ANSWERS));
            }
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
    fn an_application_that_is_slow_on_every_path_does_not_hang() {
        let mut port = SimulatedPort::new(PortProtocol::Http);
        for _ in 0..5 {
            port.run(40, WAITING, HANGS);
            port.run(2, WORKING, HANGS);
        }
        assert!(!port.has_failed);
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
    fn a_fault_that_no_probe_shows_is_tried_with_real_calls() {
        for calls in [ERRORS, ABANDONED] {
            let mut port = SimulatedPort::new(PortProtocol::Http);
            port.run(20, WORKING, ANSWERS);

            assert!(port.run(12, calls, ANSWERS));
            assert!(port.run(298, IDLE, ANSWERS));
            assert!(!port.run(2, IDLE, ANSWERS));

            assert!(port.run(12, calls, ANSWERS));
            assert!(port.run(900, IDLE, ANSWERS));
            assert!(!port.run(2, WORKING, ANSWERS));
        }
    }
}
