//! The progress of a proxy, step by step.

use super::*;
use crate::progress::changes::Changes;
use ikada_metrics::Stage;

/// The bookkeeping of one proxy without a stream.
struct One {
    commits: Commits,
    changes: Changes,
    state: State,
    metrics: Metrics,
}

impl One {
    fn new() -> One {
        let one = One {
            commits: Commits::default(),
            changes: Changes::default(),
            state: State::default(),
            metrics: Metrics::default(),
        };
        one.commits.begin(10);
        one
    }
    fn id() -> ProxyId {
        ProxyId::dataplane("default", "web")
    }
    /// Plans a change that affects this proxy or another one.
    fn change(&mut self, index: u64, affected: bool) {
        let changes = ChangeSet {
            index,
            published: Some(Instant::now()),
            ..ChangeSet::default()
        };
        let record = self
            .changes
            .push(Record::new(&changes, usize::from(affected)));
        if affected {
            self.state.add_pending(&record);
        }
        self.commits.taken(&changes);
    }
    fn generated(&mut self, index: u64, digest: u64) -> bool {
        let changed = self
            .state
            .generated(index, Some(digest), self.commits.settled());
        self.state.update(&Self::id(), &self.metrics);
        changed
    }
    fn sent(&mut self, digest: u64) {
        self.state.sent(digest);
    }
    fn synced(&mut self, digest: u64) {
        self.state.acknowledged = Some(digest);
        self.state.update(&Self::id(), &self.metrics);
    }
    fn has(&self, revision: u64) -> bool {
        self.state.at(revision, &self.commits).is_some()
    }
    fn outcome(&self, revision: u64) -> (usize, usize, usize, usize) {
        let o = self
            .changes
            .latest(usize::MAX)
            .iter()
            .find(|r| r.revision == revision)
            .map(|r| r.outcome())
            .unwrap();
        (o.acknowledged, o.unchanged, o.left, o.pending())
    }
    fn waits(&self) -> Vec<(u64, Waiting)> {
        self.state
            .waits()
            .map(|(revision, waiting, _)| (revision, waiting))
            .collect()
    }
}

#[test]
fn a_change_goes_through_its_stages() {
    let mut p = One::new();
    assert!(!p.has(10), "it was never generated");
    assert!(p.generated(10, 1));
    assert!(!p.has(10));
    p.synced(1);
    assert!(p.has(10) && !p.has(11));

    p.change(11, true);
    assert!(p.has(10) && !p.has(11), "it affects the proxy");
    assert_eq!(p.waits(), [(11, Waiting::Generate)]);
    assert!(p.generated(11, 2));
    assert_eq!(p.waits(), [(11, Waiting::Send)]);
    p.sent(1);
    assert_eq!(p.waits(), [(11, Waiting::Send)], "a response of before");
    p.sent(2);
    assert_eq!(p.waits(), [(11, Waiting::Ack)]);
    assert_eq!(p.outcome(11), (0, 0, 0, 1));
    p.synced(2);
    assert_eq!(
        (p.has(11), p.waits(), p.outcome(11)),
        (true, vec![], (1, 0, 0, 0))
    );
    let record = &p.changes.latest(1)[0];
    let counts = Stage::ALL.map(|s| record.histogram(s).count());
    assert_eq!(counts, [1; 5]);
    let total: Duration = [Stage::Plan, Stage::Generate, Stage::Send, Stage::Ack]
        .iter()
        .map(|s| record.histogram(*s).max())
        .sum();
    assert!(
        record.histogram(Stage::Total).max() >= total,
        "the stages are parts of the whole"
    );
}

#[test]
fn a_change_of_other_proxies_leaves_it_in_sync() {
    let mut p = One::new();
    p.generated(10, 1);
    p.synced(1);
    for index in 11..1000 {
        p.change(index, false);
    }
    assert!(p.has(999) && !p.has(1000));
    assert_eq!((p.state.periods.len(), p.state.generated), (1, 10));
    // Not acknowledged when it became known: it has it when it has acknowledged.
    p.change(1000, true);
    p.generated(1000, 2);
    p.change(1001, false);
    assert!(p.has(999) && !p.has(1000) && !p.has(1001));
    p.synced(2);
    assert!(p.has(1000) && p.has(1001));
}

#[test]
fn equal_configuration_needs_no_acknowledgement() {
    let mut p = One::new();
    p.generated(10, 1);
    p.synced(1);
    p.change(11, true);
    assert!(!p.has(11));
    assert!(!p.generated(11, 1));
    assert_eq!((p.has(11), p.outcome(11)), (true, (0, 1, 0, 0)));
    // There and back before the proxy answered: what it acknowledged once does not count.
    p.change(12, true);
    p.generated(12, 2);
    p.change(13, true);
    p.generated(13, 1);
    assert!(!p.has(12) && !p.has(13));
    p.synced(2);
    assert!(!p.has(12) && !p.has(13));
    p.synced(1);
    assert!(p.has(12) && p.has(13));
    assert_eq!((p.outcome(12), p.outcome(13)), ((1, 0, 0, 0), (1, 0, 0, 0)));
}

#[test]
fn an_acknowledgement_of_before_does_not_count_for_what_is_due() {
    let mut p = One::new();
    p.generated(10, 1);
    p.change(11, true);
    p.change(12, false);
    p.synced(1);
    assert!(
        p.has(10) && !p.has(11) && !p.has(12),
        "11 affects it and was not generated"
    );
    // The world was ahead of the planned changes.
    p.generated(14, 2);
    p.synced(2);
    assert!(p.has(11) && p.has(12) && p.has(14) && !p.has(15));
    p.change(13, true);
    assert!(
        p.has(13) && !p.has(15),
        "generated from it before it was told"
    );
    assert!(!p.generated(14, 2));
    assert_eq!((p.outcome(13), p.outcome(11)), ((1, 0, 0, 0), (1, 0, 0, 0)));
    p.change(15, true);
    p.change(16, true);
    p.generated(15, 3);
    p.synced(3);
    assert!(p.has(15) && !p.has(16));
    assert_eq!(p.waits(), [(16, Waiting::Generate)]);
}

#[test]
fn failures_and_rejections_wait_for_another_change() {
    let mut p = One::new();
    p.generated(10, 1);
    p.synced(1);
    p.change(11, true);
    p.state.failed(p.commits.settled());
    assert_eq!(
        (p.waits(), p.has(10), p.has(11)),
        (vec![(11, Waiting::Failed)], true, false)
    );
    p.change(12, true);
    p.generated(12, 2);
    p.sent(2);
    p.state
        .rejected("no such thing: ".repeat(1000).as_str(), &p.metrics);
    assert_eq!(
        p.waits(),
        [(11, Waiting::Rejected), (12, Waiting::Rejected)]
    );
    assert!(
        p.state
            .waits()
            .all(|(_, _, why)| why
                .is_some_and(|w| w.starts_with("no such") && w.len() <= MAX_REASON))
    );
    p.change(13, true);
    p.generated(13, 3);
    p.sent(3);
    p.synced(3);
    assert!(p.has(11) && p.has(13) && p.waits().is_empty());
    // What failed and works again as it was.
    p.change(14, true);
    p.state.failed(p.commits.settled());
    assert!(!p.generated(14, 3));
    assert_eq!((p.has(14), p.outcome(14)), (true, (0, 1, 0, 0)));
}

#[test]
fn what_is_kept_is_bounded() {
    let mut p = One::new();
    for index in 11..11 + 5 * HISTORY as u64 {
        p.change(index, true);
        p.generated(index, index);
        if index % 3 == 0 {
            p.synced(index);
        }
    }
    for index in 1000..1000 + 5 * HISTORY as u64 {
        p.change(index, true);
    }
    assert_eq!(
        (p.state.pending.len(), p.state.periods.len()),
        (HISTORY, MAX_PERIODS)
    );
    assert_eq!(p.changes.latest(usize::MAX).len(), HISTORY);
    assert_eq!(p.commits.0.lock().len(), MAX_COMMITS);
    p.state.leave();
    p.change(5000, true);
    assert_eq!(
        (
            p.waits(),
            p.outcome(5000),
            p.outcome(1000 + 5 * HISTORY as u64 - 1)
        ),
        (vec![], (0, 0, 1, 0), (0, 0, 1, 0))
    );
}

#[test]
fn missed_changes_affect_all_proxies() {
    let mut p = One::new();
    p.generated(10, 1);
    p.synced(1);
    // 11 to 20 were missed.
    p.state.affect(11, 20);
    p.change(21, false);
    assert!(p.has(10) && !p.has(11) && !p.has(21));
    p.generated(15, 1);
    assert!(
        p.has(15) && !p.has(16) && !p.has(21),
        "what it was generated from is not all yet"
    );
    p.generated(22, 1);
    assert!(p.has(21));
}
