//! Records which proxies the latest policy changes affected, and how long each stage took: commit,
//! plan, generation, sending and ACK.
//!
//! The cost of a change grows only with the proxies that it affects. Each of them has a
//! [`PendingChange`], which updates the [`Record`] when it is done.

use crate::{Proxies, Proxy, ProxyId};
use ikada_metrics::{Metrics, Stage};
use ikada_model::{Key, Kind, Timestamp};
use ikada_world::{Change, ChangeSet};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, VecDeque},
    ops::RangeInclusive,
    sync::Arc,
    time::{Duration, Instant},
};

/// The target of the spans and events that follow a change from its request to its ACK:
/// `--log-filter ikada_trace=debug`.
pub const TRACE: &str = "ikada_trace";

/// The number of changes that are kept.
pub const HISTORY: usize = 128;
/// The most resources that a record names.
const NAMED: usize = 8;
/// The number of slowest proxies that a record names.
const SLOWEST: usize = 5;
/// Of the changes that a catalogue follows in one step, this many count its proxies.
const MAX_MERGED: usize = 4;

/// A histogram of durations in microseconds, with an error of about 3%. It has sixteen buckets for
/// each power of two.
#[derive(Debug, Default, Clone)]
pub struct LatencyHistogram {
    counts: BTreeMap<u16, u32>,
    count: u32,
    max: Duration,
}

impl LatencyHistogram {
    fn bucket(micros: u64) -> u16 {
        let power = micros.max(16).ilog2() - 4;
        let bucket = if micros < 16 {
            micros
        } else {
            u64::from(power) * 16 + (micros >> power)
        };
        u16::try_from(bucket).unwrap_or(u16::MAX)
    }
    /// The middle of a bucket.
    fn middle(bucket: u16) -> Duration {
        let of = |b: u64| {
            if b < 32 {
                b
            } else {
                (16 + b % 16) << (b / 16 - 1)
            }
        };
        let from = of(u64::from(bucket));
        let to = of(u64::from(bucket) + 1);
        Duration::from_nanos(from.saturating_add(to).saturating_mul(500))
    }
    pub fn add(&mut self, d: Duration) {
        *self
            .counts
            .entry(Self::bucket(
                u64::try_from(d.as_micros()).unwrap_or(u64::MAX),
            ))
            .or_default() += 1;
        self.count = self.count.saturating_add(1);
        self.max = self.max.max(d);
    }
    #[cfg(test)]
    pub fn count(&self) -> u32 {
        self.count
    }
    pub fn max(&self) -> Duration {
        self.max
    }
    /// The quantile `q`, from 0 to 1. It is `None` for an empty histogram.
    pub fn quantile(&self, q: f64) -> Option<Duration> {
        let rank = ((f64::from(self.count) * q).ceil() as u32).max(1);
        let mut below = 0;
        for (bucket, n) in &self.counts {
            below += n;
            if below >= rank {
                return Some(Self::middle(*bucket).min(self.max));
            }
        }
        None
    }
}

/// What a change did to one resource.
#[derive(Debug, Clone)]
pub struct Touched {
    /// `created`, `updated` or `deleted`.
    pub change: &'static str,
    pub key: Key,
}

/// One change of policy state.
#[derive(Debug)]
pub struct Record {
    /// The index of its log entry.
    pub revision: u64,
    /// When this node had applied it, on the wall clock.
    pub at: Timestamp,
    /// The first of its resources.
    pub touched: Vec<Touched>,
    /// How many resources it has.
    pub resources: usize,
    committed: Instant,
    planned: Instant,
    outcome: Mutex<Outcome>,
}

/// The progress of a change.
#[derive(Debug, Default, Clone)]
pub struct Outcome {
    /// The proxies that it affects.
    pub affected: usize,
    /// The proxies that have acknowledged it.
    pub acknowledged: usize,
    /// The proxies whose configuration did not change.
    pub unchanged: usize,
    /// The proxies that disconnected, or fell too many changes behind, before they acknowledged it.
    pub left: usize,
    /// By [`Stage`], without the plan.
    stages: [LatencyHistogram; 4],
    /// The proxies with the latest ACKs, slowest first.
    pub slowest: Vec<(Duration, ProxyId)>,
}

impl Outcome {
    /// The number of proxies for which it is still pending.
    pub fn pending(&self) -> usize {
        self.affected
            .saturating_sub(self.acknowledged + self.unchanged + self.left)
    }
    fn histogram(&mut self, stage: Stage) -> Option<&mut LatencyHistogram> {
        self.stages.get_mut((stage as usize).checked_sub(1)?)
    }
    fn slow(&mut self, took: Duration, id: &ProxyId) {
        if self.slowest.len() >= SLOWEST && self.slowest.last().is_some_and(|(d, _)| *d >= took) {
            return;
        }
        let place = self.slowest.partition_point(|(d, _)| *d >= took);
        self.slowest.insert(place, (took, id.clone()));
        self.slowest.truncate(SLOWEST);
    }
}

fn touched(change: &Change) -> Option<Touched> {
    let what = match (&change.before, &change.after) {
        (None, _) => "created",
        (_, Some(_)) => "updated",
        (_, None) => "deleted",
    };
    Some(Touched {
        change: what,
        key: change.key()?.clone(),
    })
}

impl Record {
    pub(crate) fn new(changes: &ChangeSet, affected: usize) -> Record {
        let planned = Instant::now();
        let committed = changes.published.unwrap_or(planned).min(planned);
        let ago = i64::try_from(planned.duration_since(committed).as_nanos()).unwrap_or(i64::MAX);
        Record {
            revision: changes.index,
            at: Timestamp(ikada_model::now().0.saturating_sub(ago)),
            touched: changes
                .policy
                .iter()
                .take(NAMED)
                .filter_map(touched)
                .collect(),
            resources: changes.policy.len(),
            committed,
            planned,
            outcome: Mutex::new(Outcome {
                affected,
                ..Outcome::default()
            }),
        }
    }
    /// The time from the commit until the affected proxies were known.
    pub fn plan(&self) -> Duration {
        self.planned.duration_since(self.committed)
    }
    /// Its progress so far.
    pub fn outcome(&self) -> Outcome {
        self.outcome.lock().clone()
    }
    /// The durations of a stage for all proxies that have acknowledged. The plan has a single one.
    pub fn histogram(&self, stage: Stage) -> LatencyHistogram {
        match self.outcome.lock().histogram(stage) {
            Some(histogram) => histogram.clone(),
            None => {
                let mut plan = LatencyHistogram::default();
                plan.add(self.plan());
                plan
            }
        }
    }
}

/// A change that a proxy has not acknowledged yet.
#[derive(Debug)]
pub struct PendingChange {
    pub(crate) record: Arc<Record>,
    /// When the proxy was generated with it.
    pub(crate) generated: Option<Instant>,
    /// When the first response after that was sent.
    pub(crate) sent: Option<Instant>,
}

impl PendingChange {
    pub(crate) fn new(record: Arc<Record>) -> Self {
        PendingChange {
            record,
            generated: None,
            sent: None,
        }
    }
    /// Counts a proxy whose configuration did not change.
    pub(crate) fn unchanged(&self) {
        self.record.outcome.lock().unchanged += 1;
    }
    /// Counts a proxy that will never acknowledge it.
    pub(crate) fn left(&self) {
        self.record.outcome.lock().left += 1;
    }
    /// Counts a proxy that has acknowledged it.
    pub(crate) fn acknowledged(&self, id: &ProxyId, metrics: &Metrics) {
        let now = Instant::now();
        let record = &self.record;
        let total = now.duration_since(record.committed);
        tracing::debug!(
            target: TRACE,
            revision = record.revision,
            proxy = %id,
            ms = total.as_secs_f64() * 1e3,
            "acknowledged"
        );
        let mut outcome = record.outcome.lock();
        outcome.acknowledged += 1;
        outcome.slow(total, id);
        let mut took = |stage, d| {
            if let Some(histogram) = outcome.histogram(stage) {
                histogram.add(d);
            }
            metrics.propagated(stage, d);
        };
        if let Some(generated) = self.generated {
            took(
                Stage::Generate,
                generated.saturating_duration_since(record.planned),
            );
            // Nothing is sent if the proxy has not subscribed to what changed.
            if let Some(sent) = self.sent {
                took(Stage::Send, sent.saturating_duration_since(generated));
                took(Stage::Ack, now.saturating_duration_since(sent));
            }
        }
        took(Stage::Total, total);
    }
}

/// The latest changes, oldest first.
#[derive(Default)]
pub struct Changes(Mutex<VecDeque<Arc<Record>>>);

impl Changes {
    pub(crate) fn push(&self, record: Record) -> Arc<Record> {
        let record = Arc::new(record);
        let mut all = self.0.lock();
        all.push_back(record.clone());
        if all.len() > HISTORY {
            all.pop_front();
        }
        record
    }
    /// Up to `n` of the latest, newest first.
    pub fn latest(&self, n: usize) -> Vec<Arc<Record>> {
        self.0.lock().iter().rev().take(n).cloned().collect()
    }
}

impl Proxies {
    /// Adds the proxies that these planned revisions affect through the catalogue of a mesh. The
    /// catalogue does not tell which of the revisions has affected which proxy.
    pub(crate) fn planned_late(
        &self,
        mesh: &str,
        revisions: &RangeInclusive<u64>,
        affected: &[Arc<Proxy>],
    ) {
        if revisions.is_empty() || affected.is_empty() {
            return;
        }
        let is_of_mesh =
            |touched: &Touched| touched.key.mesh.is_empty() || *touched.key.mesh == *mesh;
        let mut records = self.progress.changes.latest(HISTORY);
        records.retain(|record| {
            revisions.contains(&record.revision)
                && (record.resources > NAMED || record.touched.iter().any(is_of_mesh))
        });
        // People wait for their policies, and rarely for a registration.
        records.sort_by_key(|record| {
            record
                .touched
                .iter()
                .all(|touched| touched.key.kind == Kind::Dataplane)
        });
        if records.is_empty() {
            self.record_affected(*revisions.end(), affected);
        }
        for record in records.iter().take(MAX_MERGED) {
            let is_traced = record.outcome.lock().affected > 0;
            for proxy in affected {
                let mut sync = proxy.sync.lock();
                if !sync.is_pending(record.revision) {
                    record.outcome.lock().affected += 1;
                    sync.add_pending(record);
                }
            }
            if let Some(traces) = self.progress.traces.get().filter(|_| !is_traced) {
                traces.follow(record);
            }
        }
    }

    /// Records the proxies that a change set affects, each once. The planner calls this for every
    /// change set in order, before it generates from it.
    pub(crate) fn planned(&self, changes: &ChangeSet, affected: &[Arc<Proxy>]) {
        if !changes.policy.is_empty() {
            let record = self
                .progress
                .changes
                .push(Record::new(changes, affected.len()));
            tracing::debug!(
                target: TRACE,
                revision = changes.index,
                proxies = affected.len(),
                ms = record.plan().as_secs_f64() * 1e3,
                "planned"
            );
            self.metrics.planned(affected.len(), record.plan());
            for proxy in affected {
                proxy.sync.lock().add_pending(&record);
            }
            if let Some(traces) = self.progress.traces.get() {
                traces.follow(&record);
            }
        } else {
            self.record_affected(changes.index, affected);
        }
        self.progress.commits.taken(changes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_histogram_is_exact_to_a_few_percent() {
        let mut histogram = LatencyHistogram::default();
        assert_eq!(histogram.quantile(0.5), None);
        for micros in 1..=100_000u64 {
            histogram.add(Duration::from_micros(micros));
        }
        for (q, exact) in [
            (0.0, 1.0),
            (0.000_1, 10.0),
            (0.01, 1000.0),
            (0.5, 50_000.0),
            (0.99, 99_000.0),
            (1.0, 100_000.0),
        ] {
            let got = histogram.quantile(q).unwrap().as_secs_f64() * 1e6;
            assert!(
                (got - exact).abs() <= (exact * 0.035).max(0.6),
                "{q}: {got} for {exact}"
            );
        }
        assert_eq!(
            (histogram.count(), histogram.max()),
            (100_000, Duration::from_millis(100))
        );
        let mut last = None;
        for micros in (0..10_000)
            .chain((14..64).map(|p| (1u64 << p) - 1))
            .chain([u64::MAX])
        {
            let bucket = LatencyHistogram::bucket(micros);
            assert!(last <= Some(bucket), "{micros}");
            last = Some(bucket);
        }
        histogram.add(Duration::MAX);
        assert!(histogram.quantile(1.0).unwrap() > Duration::from_secs(1 << 30));
    }

    #[test]
    fn the_slowest_are_kept_in_order() {
        let mut outcome = Outcome::default();
        let id = |n: u64| ProxyId::dataplane("m", n.to_string());
        for n in [3, 9, 1, 7, 8, 2, 6, 5, 4] {
            outcome.slow(Duration::from_millis(n), &id(n));
        }
        assert_eq!(
            outcome.slowest,
            [9, 8, 7, 6, 5].map(|n| (Duration::from_millis(n), id(n)))
        );
    }
}
