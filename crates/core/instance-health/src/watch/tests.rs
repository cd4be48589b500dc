use super::*;
use crate::{InstanceHealth::*, PROBE_TIMEOUT, ProbeOutcome::*, Symptom};
use proptest::prelude::*;

const IDLE: CallCounts = CallCounts {
    begun: 0,
    errors: 0,
    closed: 0,
    abandoned: 0,
    has_refusal: false,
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
const CLOSED: CallCounts = CallCounts {
    closed: 10,
    ..ERRORS
};
const ABANDONED: CallCounts = CallCounts {
    abandoned: 10,
    ..WAITING
};
const ABANDONED_LATE: CallCounts = CallCounts {
    abandoned: 10,
    ..IDLE
};

/// An application with one port.
struct Sidecar {
    watch: ApplicationWatch,
    now: Instant,
    /// When the running probe ends, and with what.
    probe: Option<(Instant, ProbeOutcome)>,
    probes: usize,
    was_suspected: bool,
}

impl Sidecar {
    fn new(kind: PortKind) -> Sidecar {
        let now = Instant::now();
        Sidecar {
            watch: ApplicationWatch::new([kind], now),
            now,
            probe: None,
            probes: 0,
            was_suspected: false,
        }
    }

    /// Has these calls in each reading, and returns the health in the end.
    fn run(&mut self, seconds: u64, calls: CallCounts, outcome: ProbeOutcome) -> InstanceHealth {
        for _ in 0..seconds / READING_INTERVAL.as_secs() {
            self.now += READING_INTERVAL;
            let now = self.now;
            let probe = self.probe.take_if(|(end, _)| *end <= now).map(|it| it.1);
            self.watch.observe_listeners(false);
            self.watch
                .observe_calls(&[PortReading { calls, probe }], now);

            if !self.watch.needs_probe(0, now) {
                self.probe = None;
            } else if self.probe.is_none() {
                let waits = matches!(outcome, TimedOut | NotAccepted);
                self.probe = Some((now + PROBE_TIMEOUT * u32::from(waits), outcome));
                self.probes += 1;
            }
            self.was_suspected |= self.watch.health(now) != Ready;
        }
        self.watch.health(self.now)
    }
}

#[test]
fn a_port_is_suspected_if_its_calls_and_its_probe_fail() {
    for (kind, calls, outcome, symptom) in [
        (PortKind::Http, ABANDONED, TimedOut, Symptom::Hangs),
        (PortKind::Http, ERRORS, Failed, Symptom::Errors),
        (PortKind::Http, CLOSED, Failed, Symptom::Closes),
        (PortKind::Tcp, WAITING, NotAccepted, Symptom::Hangs),
    ] {
        let mut sidecar = Sidecar::new(kind);

        assert_eq!(sidecar.run(4, calls, outcome), Ready);
        assert_eq!(sidecar.run(8, calls, outcome), Suspected(symptom));
        assert_eq!(sidecar.run(600, calls, outcome), Suspected(symptom));
        assert_eq!(sidecar.run(8, IDLE, Answered), Ready);
    }
}

#[test]
fn slow_calls_long_polls_and_a_lost_database_are_not_suspected() {
    for (calls, outcome) in [
        (WAITING, TimedOut),
        (ABANDONED, Answered),
        (ABANDONED, Failed),
        (ERRORS, Answered),
    ] {
        let mut sidecar = Sidecar::new(PortKind::Http);
        sidecar.run(60, WORKING, outcome);
        sidecar.run(900, calls, outcome);

        assert!(!sidecar.was_suspected, "{calls:?} {outcome:?}");
    }
}

#[test]
fn a_port_with_some_success_or_its_owners_probe_gets_no_probe() {
    let some_errors = CallCounts {
        has_success: true,
        ..ERRORS
    };
    for (kind, calls) in [
        (PortKind::Http, IDLE),
        (PortKind::Http, some_errors),
        (PortKind::ProbedByOwner, ERRORS),
    ] {
        let mut sidecar = Sidecar::new(kind);
        sidecar.run(600, calls, Failed);

        assert_eq!(sidecar.probes, 0);
    }
}

#[test]
fn an_expired_suspicion_returns_with_the_first_calls_that_do_not_succeed() {
    let mut sidecar = Sidecar::new(PortKind::Http);
    sidecar.run(12, ABANDONED, TimedOut);

    assert_eq!(sidecar.run(22, ABANDONED_LATE, TimedOut), Ready);
    assert_eq!(sidecar.run(2, WAITING, TimedOut), Ready);
    assert_ne!(sidecar.run(2, WAITING, TimedOut), Ready);
    assert_eq!(sidecar.run(2, WORKING, TimedOut), Ready);
    assert_eq!(sidecar.run(600, WAITING, TimedOut), Ready);
}

#[test]
fn an_application_that_accepts_nothing_stays_suspected_without_calls() {
    let mut sidecar = Sidecar::new(PortKind::Http);
    sidecar.run(12, ABANDONED, NotAccepted);

    for _ in 0..300 {
        assert_ne!(sidecar.run(2, IDLE, NotAccepted), Ready);
    }
}

#[test]
fn an_instance_is_suspected_only_while_all_its_ports_are() {
    let start = Instant::now();
    let at = |seconds| start + Duration::from_secs(seconds);
    let reading = |calls, probe| PortReading { calls, probe };
    let failing = reading(ERRORS, Some(Failed));
    let mut watch = ApplicationWatch::new([PortKind::Http, PortKind::Http], start);

    watch.observe_calls(&[failing, reading(IDLE, None)], at(6));
    assert_eq!(watch.health(at(6)), Ready);

    watch.observe_calls(&[failing, failing], at(12));
    assert_eq!(watch.health(at(12)), Suspected(Symptom::Errors));

    watch.observe_calls(&[failing, reading(IDLE, None)], at(14));
    watch.observe_calls(&[failing, reading(IDLE, None)], at(34));
    assert_eq!(watch.health(at(34)), Ready);
}

#[test]
fn a_closed_port_is_stopped_once_it_has_listened_or_refused_a_call() {
    let now = Instant::now();
    let refused = PortReading {
        calls: CallCounts {
            has_refusal: true,
            ..IDLE
        },
        probe: None,
    };

    let mut never_listened = ApplicationWatch::new([PortKind::Tcp], now);
    never_listened.observe_listeners(true);
    assert_eq!(never_listened.health(now), Ready);
    never_listened.observe_calls(&[refused], now);
    assert_eq!(never_listened.health(now), Stopped);

    let mut restarted = Sidecar::new(PortKind::Http);
    assert_ne!(restarted.run(12, ERRORS, Failed), Ready);
    restarted.watch.observe_listeners(true);
    assert_eq!(restarted.watch.health(restarted.now), Stopped);
    restarted.watch.observe_listeners(false);
    assert_eq!(restarted.watch.health(restarted.now), Ready);
}

proptest! {
    #[test]
    fn after_any_history_a_suspicion_ends_within_30_seconds_without_new_calls(
        kind in prop::sample::select(vec![PortKind::Http, PortKind::Tcp]),
        history in prop::collection::vec(
            (
                2..60_u64,
                prop::sample::select(vec![IDLE, WAITING, WORKING, ERRORS, CLOSED, ABANDONED]),
                prop::sample::select(vec![Answered, Failed, TimedOut, NotAccepted]),
            ),
            0..12,
        ),
        rest in prop::sample::select(vec![IDLE, ABANDONED_LATE]),
        outcome in prop::sample::select(vec![Answered, Failed, TimedOut]),
    ) {
        let mut sidecar = Sidecar::new(kind);
        for (seconds, calls, outcome) in history {
            sidecar.run(seconds, calls, outcome);
        }

        prop_assert_eq!(sidecar.run(26, rest, outcome), Ready);
    }
}
