//! What the latest changes of policy state woke, and how long each stage took: commit, plan, generation, sending, acknowledgement.
//!
//! A change costs as much as it wakes proxies: each of them remembers what it [owes](Owed), and tells the [`Record`] when it is done.

use crate::{Proxies, Proxy, ProxyId};
use ikada_metrics::{Metrics, Stage};
use ikada_model::{Key, Timestamp};
use ikada_world::{Change, ChangeSet};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

/// Target of the spans and events that follow a change from its request to its acknowledgement: `--log-filter ikada_trace=debug`.
pub const TRACE: &str = "ikada_trace";

/// Changes that are remembered.
pub const REMEMBERED: usize = 128;
/// Resources of a change that are named.
const NAMED: usize = 8;
/// The slowest proxies of a change, which are named.
const SLOWEST: usize = 5;

/// A distribution of durations, to about 3 %: sixteen steps from each power of two to the next, in microseconds.
#[derive(Debug, Default, Clone)]
pub struct Spread {
    counts: BTreeMap<u16, u32>,
    count: u32,
    max: Duration,
}

impl Spread {
    fn bucket(micros: u64) -> u16 {
        let power = micros.max(16).ilog2() - 4;
        let bucket = if micros < 16 { micros } else { u64::from(power) * 16 + (micros >> power) };
        u16::try_from(bucket).unwrap_or(u16::MAX)
    }
    /// The middle of a bucket.
    fn middle(bucket: u16) -> Duration {
        let of = |b: u64| if b < 32 { b } else { (16 + b % 16) << (b / 16 - 1) };
        let (from, to) = (of(u64::from(bucket)), of(u64::from(bucket) + 1));
        Duration::from_nanos(from.saturating_add(to).saturating_mul(500))
    }
    /// Another one.
    pub fn add(&mut self, d: Duration) {
        *self.counts.entry(Self::bucket(u64::try_from(d.as_micros()).unwrap_or(u64::MAX))).or_default() += 1;
        self.count = self.count.saturating_add(1);
        self.max = self.max.max(d);
    }
    /// How many.
    #[cfg(test)]
    pub fn count(&self) -> u32 {
        self.count
    }
    /// The longest.
    pub fn max(&self) -> Duration {
        self.max
    }
    /// A quantile, 0 to 1; `None` of nothing.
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
    /// Of which resource.
    pub key: Key,
}

/// One change of policy state.
#[derive(Debug)]
pub struct Record {
    /// Index of its entry.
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

/// What became of a change.
#[derive(Debug, Default, Clone)]
pub struct Outcome {
    /// Proxies that it concerns.
    pub woken: usize,
    /// Proxies that have acknowledged everything of it.
    pub acknowledged: usize,
    /// Proxies whose configuration turned out to be what it was.
    pub unchanged: usize,
    /// Proxies that disconnected, or were overtaken by too many changes, before they had it.
    pub left: usize,
    /// By [`Stage`], without the plan.
    stages: [Spread; 4],
    /// The slowest that acknowledged, slowest first.
    pub slowest: Vec<(Duration, ProxyId)>,
}

impl Outcome {
    /// Proxies that do not have it yet.
    pub fn pending(&self) -> usize {
        self.woken.saturating_sub(self.acknowledged + self.unchanged + self.left)
    }
    fn spread(&mut self, stage: Stage) -> Option<&mut Spread> {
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
    Some(Touched { change: what, key: change.key()?.clone() })
}

impl Record {
    pub(crate) fn new(changes: &ChangeSet, woken: usize) -> Record {
        let planned = Instant::now();
        let committed = changes.published.unwrap_or(planned).min(planned);
        let ago = i64::try_from(planned.duration_since(committed).as_nanos()).unwrap_or(i64::MAX);
        Record {
            revision: changes.index,
            at: Timestamp(ikada_model::now().0.saturating_sub(ago)),
            touched: changes.policy.iter().take(NAMED).filter_map(touched).collect(),
            resources: changes.policy.len(),
            committed,
            planned,
            outcome: Mutex::new(Outcome { woken, ..Outcome::default() }),
        }
    }
    /// From commit until it was known whom it concerns.
    pub fn plan(&self) -> Duration {
        self.planned.duration_since(self.committed)
    }
    /// What became of it so far.
    pub fn outcome(&self) -> Outcome {
        self.outcome.lock().clone()
    }
    /// Figures of a stage of all proxies that have acknowledged; of the plan there is one.
    pub fn spread(&self, stage: Stage) -> Spread {
        match self.outcome.lock().spread(stage) {
            Some(spread) => spread.clone(),
            None => {
                let mut plan = Spread::default();
                plan.add(self.plan());
                plan
            }
        }
    }
}

/// A change that a proxy does not have yet.
#[derive(Debug)]
pub struct Owed {
    pub(crate) record: Arc<Record>,
    /// The proxy was generated with it.
    pub(crate) generated: Option<Instant>,
    /// The first response after that was sent.
    pub(crate) sent: Option<Instant>,
}

impl Owed {
    pub(crate) fn new(record: Arc<Record>) -> Self {
        Owed { record, generated: None, sent: None }
    }
    /// Nothing changed for the proxy.
    pub(crate) fn unchanged(&self) {
        self.record.outcome.lock().unchanged += 1;
    }
    /// The proxy will not have it.
    pub(crate) fn left(&self) {
        self.record.outcome.lock().left += 1;
    }
    /// The proxy has it.
    pub(crate) fn acknowledged(&self, id: &ProxyId, metrics: &Metrics) {
        let now = Instant::now();
        let record = &self.record;
        let total = now.duration_since(record.committed);
        tracing::debug!(target: TRACE, revision = record.revision, proxy = %id, ms = total.as_secs_f64() * 1e3, "acknowledged");
        let mut outcome = record.outcome.lock();
        outcome.acknowledged += 1;
        outcome.slow(total, id);
        let mut took = |stage, d| {
            if let Some(spread) = outcome.spread(stage) {
                spread.add(d);
            }
            metrics.propagated(stage, d);
        };
        if let Some(generated) = self.generated {
            took(Stage::Generate, generated.saturating_duration_since(record.planned));
            // Nothing was sent: the proxy did not ask for what changed.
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
        if all.len() > REMEMBERED {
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
    /// It is known whom a change concerns: `woken`, each once. To be called for every change set, in order, before one of them is generated from it.
    pub(crate) fn planned(&self, changes: &ChangeSet, woken: &[Arc<Proxy>]) {
        if !changes.policy.is_empty() {
            let record = self.progress.changes.push(Record::new(changes, woken.len()));
            tracing::debug!(target: TRACE, revision = changes.index, proxies = woken.len(), ms = record.plan().as_secs_f64() * 1e3, "planned");
            self.metrics.planned(woken.len(), record.plan());
            for proxy in woken {
                proxy.sync.lock().owe(&record);
            }
            if let Some(traces) = self.progress.traces.get() {
                traces.follow(&record);
            }
        } else {
            self.concern(changes.index, woken);
        }
        self.progress.commits.taken(changes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_spread_is_exact_to_a_few_percent() {
        let mut spread = Spread::default();
        assert_eq!(spread.quantile(0.5), None);
        for micros in 1..=100_000u64 {
            spread.add(Duration::from_micros(micros));
        }
        for (q, exact) in [(0.0, 1.0), (0.000_1, 10.0), (0.01, 1000.0), (0.5, 50_000.0), (0.99, 99_000.0), (1.0, 100_000.0)] {
            let got = spread.quantile(q).unwrap().as_secs_f64() * 1e6;
            assert!((got - exact).abs() <= (exact * 0.035).max(0.6), "{q}: {got} for {exact}");
        }
        assert_eq!((spread.count(), spread.max()), (100_000, Duration::from_millis(100)));
        let mut last = None;
        for micros in (0..10_000).chain((14..64).map(|p| (1u64 << p) - 1)).chain([u64::MAX]) {
            let bucket = Spread::bucket(micros);
            assert!(last <= Some(bucket), "{micros}");
            last = Some(bucket);
        }
        spread.add(Duration::MAX);
        assert!(spread.quantile(1.0).unwrap() > Duration::from_secs(1 << 30));
    }

    #[test]
    fn the_slowest_are_kept_in_order() {
        let mut outcome = Outcome::default();
        let id = |n: u64| ProxyId::dataplane("m", n.to_string());
        for n in [3, 9, 1, 7, 8, 2, 6, 5, 4] {
            outcome.slow(Duration::from_millis(n), &id(n));
        }
        assert_eq!(outcome.slowest, [9, 8, 7, 6, 5].map(|n| (Duration::from_millis(n), id(n))));
    }
}
