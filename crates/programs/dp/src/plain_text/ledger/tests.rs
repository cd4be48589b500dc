use super::*;
use proptest::prelude::*;
use std::net::Ipv4Addr;

const PORT: u16 = 5432;
const CALL: CallSighting = CallSighting::Ended(Duration::ZERO);

fn at(seconds: u64) -> Timestamp {
    Timestamp::from_millis((1_000_000 + seconds) * 1000)
}

fn id(number: usize) -> CallerId {
    let address = Ipv4Addr::from_bits(0x0a00_0000 + u32::try_from(number).unwrap());
    CallerId::new(address.into(), PORT)
}

fn ledger() -> CallerLedger {
    let mut ledger = CallerLedger::default();
    ledger.set_ports(&[PORT].into(), at(0));
    ledger
}

fn full_of(sighting: CallSighting) -> CallerLedger {
    let mut ledger = ledger();
    for number in 0..MAX_CALLERS {
        ledger.record(id(number), sighting, at(0));
    }
    ledger
}

#[test]
fn a_steady_caller_soon_changes_nothing_but_its_counts() {
    let mut ledger = ledger();
    let mut last_news = 0;

    for seconds in (0..3600).step_by(60) {
        let expired = ledger.expire(at(seconds));
        if expired.max(ledger.record(id(1), CALL, at(seconds))) > Some(LedgerChange::Counts) {
            last_news = seconds;
        }
    }

    assert_eq!(last_news, 180);
    assert_eq!(ledger.expire(at(3540 + 80)), Some(LedgerChange::Callers));
    assert_eq!(ledger.report().callers[0].last_call, at(3540));
}

#[test]
fn only_a_new_connection_is_a_new_start() {
    let mut ledger = ledger();
    ledger.record(id(1), CALL, at(100));
    let mut start_after = |source_port, age, now| {
        ledger.note_connection(id(1), source_port, Duration::from_secs(age), at(now));
        ledger.report().callers[0].last_start
    };

    assert_eq!(start_after(40_000, 0, 100), Some(at(100)));
    // A later request uses the same connection, and then an older connection ends.
    assert_eq!(start_after(40_000, 0, 8000), Some(at(100)));
    assert_eq!(start_after(40_001, 9000, 9000), Some(at(100)));
    assert_eq!(start_after(40_002, 1, 9500), Some(at(9499)));
    // A nightly job may have a fixed port.
    assert_eq!(start_after(40_002, 0, 90_000), Some(at(90_000)));
}

#[test]
fn a_connection_from_before_a_reload_is_no_new_start() {
    let mut before = ledger();
    before.record(id(1), CALL, at(100));
    before.note_connection(id(1), 40_000, Duration::ZERO, at(100));
    let mut ledger = CallerLedger::restore(before.report(), at(9000));

    ledger.note_connection(id(1), 40_000, Duration::ZERO, at(9010));

    assert_eq!(ledger.report().callers[0].last_start, Some(at(100)));
}

#[test]
fn only_the_first_rejection_of_an_accepted_caller_is_a_lockout() {
    let mut ledger = ledger();
    ledger.record(id(1), CALL, at(0));

    let changes = [1, 1, 2].map(|it| {
        ledger
            .record(id(it), CallSighting::Rejected, at(1))
            .unwrap()
    });

    let expected = [
        LedgerChange::Lockout,
        LedgerChange::Rejections,
        LedgerChange::Rejections,
    ];
    assert_eq!(changes, expected);
}

#[test]
fn a_caller_that_is_rejected_for_ever_is_news_ever_more_rarely() {
    let mut ledger = ledger();
    ledger.record(id(1), CALL, at(0));

    let changes = (1..=1000).map(|it| ledger.record(id(1), CallSighting::Rejected, at(it)));

    assert_eq!(
        changes
            .filter(|it| *it > Some(LedgerChange::Counts))
            .count(),
        10
    );
}

#[test]
fn a_connection_from_before_a_rejection_does_not_hide_it() {
    let mut ledger = ledger();
    ledger.record(id(1), CallSighting::Rejected, at(100));

    ledger.record(id(1), CallSighting::Open(Duration::from_secs(60)), at(105));
    ledger.record(id(1), CallSighting::Ended(Duration::from_secs(61)), at(106));
    assert!(ledger.report().callers[0].is_rejected);

    ledger.record(id(1), CALL, at(107));
    assert!(!ledger.report().callers[0].is_rejected);
}

#[test]
fn a_delayed_line_of_a_call_from_just_before_a_rejection_does_not_hide_it() {
    // The call began at 99.9 s, and its line was written at 104.1 s.
    let age = Duration::from_millis(4200);

    for delayed in [CallSighting::Open(age), CallSighting::Ended(age)] {
        let mut ledger = ledger();
        ledger.record(id(1), CallSighting::Rejected, at(100));

        ledger.record(id(1), delayed, at(105));

        assert!(ledger.report().callers[0].is_rejected, "{delayed:?}");
    }
}

#[test]
fn a_first_call_that_is_seen_open_counts_once() {
    let mut ledger = ledger();

    ledger.record(id(1), CallSighting::Open(REPORT_INTERVAL), at(5));
    ledger.record(id(1), CallSighting::Ended(REPORT_INTERVAL), at(5));
    assert_eq!(ledger.report().callers[0].accepted, 1);

    ledger.record(id(1), CALL, at(6));
    assert_eq!(ledger.report().callers[0].accepted, 2);
}

#[test]
fn an_accepted_caller_takes_the_place_of_a_rejected_one() {
    let mut ledger = full_of(CallSighting::Rejected);

    ledger.record(id(999), CALL, at(1));

    assert!(ledger.entries.contains_key(&id(999)));
    assert_eq!(ledger.lost_rejected, Some(at(1)));
    assert_eq!(ledger.lost_accepted, None);
}

#[test]
fn a_list_of_recent_callers_stays_as_it_is_and_says_that_it_is_full() {
    let mut ledger = full_of(CALL);

    assert_eq!(
        ledger.record(id(998), CALL, at(1)),
        Some(LedgerChange::Callers)
    );
    assert_eq!(
        ledger.record(id(999), CALL, at(2)),
        Some(LedgerChange::Counts)
    );
    assert_eq!(ledger.lost_accepted, Some(at(2)));
    assert!(!ledger.entries.contains_key(&id(999)));

    ledger.record(id(999), CALL, at(REPLACEABLE_AFTER.as_secs()));
    assert!(ledger.entries.contains_key(&id(999)));
}

#[test]
fn a_caller_is_forgotten_after_the_retention_or_with_its_port() {
    let mut ledger = ledger();
    ledger.record(id(1), CALL, at(0));
    ledger.record(id(2), CALL, at(5));

    ledger.expire(at(RETENTION.as_secs()));
    assert_eq!(Vec::from_iter(ledger.entries.keys()), [&id(2)]);

    ledger.set_ports(&[80].into(), at(RETENTION.as_secs()));
    assert_eq!(ledger.record(id(3), CALL, at(RETENTION.as_secs())), None);
    assert_eq!(ledger.until_next_expiry(at(0)), None);
}

#[test]
fn a_bypassing_connection_counts_as_an_accepted_call_until_it_ends() {
    let mut ledger = ledger();

    let found = ledger.set_bypasses(&[id(1)].into(), at(0));
    assert_eq!(found, Some(LedgerChange::Callers));
    assert_eq!(ledger.set_bypasses(&[id(1)].into(), at(10)), None);
    ledger.set_bypasses(&BTreeSet::new(), at(20));

    let caller = &ledger.report().callers[0];
    assert_eq!(caller.accepted, 1);
    assert_eq!(caller.last_call, at(20));
    assert!(!caller.bypasses);
}

#[test]
fn an_ipv4_caller_of_an_ipv6_socket_has_its_ipv4_address() {
    let mapped = CallerId::new("::ffff:10.0.0.1".parse().unwrap(), PORT);

    assert_eq!(mapped, id(1));
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 32,
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn no_accepted_caller_is_lost_in_silence_or_to_a_scan(
        events in prop::collection::vec((0..2 * MAX_CALLERS, any::<bool>(), 0..600_u64), 0..1500),
    ) {
        let mut ledger = ledger();
        let mut accepted = BTreeSet::new();
        let mut seconds = 0;

        for (number, is_accepted, pause) in events {
            seconds += pause;
            let mark = ledger.lost_accepted;
            ledger.expire(at(seconds));
            if is_accepted {
                accepted.insert(id(number));
                ledger.record(id(number), CALL, at(seconds));
            } else {
                ledger.record(id(number), CallSighting::Rejected, at(seconds));
                prop_assert_eq!(ledger.lost_accepted, mark);
            }
            prop_assert!(ledger.entries.len() <= MAX_CALLERS);
        }

        let has_all = accepted.iter().all(|it| ledger.entries.contains_key(it));
        prop_assert!(has_all || ledger.lost_accepted.is_some());
        let report = ledger.report();
        prop_assert_eq!(CallerLedger::restore(report.clone(), at(seconds)).report(), report);
    }
}
