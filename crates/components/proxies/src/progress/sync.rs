//! Tracks since when each proxy has acknowledged everything that a revision changed for it.
//!
//! A change updates only the proxies that it affects, and the shared number of the last planned
//! revision. A proxy that no change up to that revision has affected is in sync with it.

use crate::{
    Proxies, Proxy, ProxyId,
    configure::deferred::Awaited,
    progress::changes::{HISTORY, PendingChange, Record},
};
pub use ikada_api_types::propagation::Waiting;
use ikada_metrics::Metrics;
use ikada_net::backoff::Backoff;
use ikada_world::ChangeSet;
use parking_lot::Mutex;
use serde::Serialize;
use std::{
    collections::VecDeque,
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

/// The number of change sets whose times are kept.
const MAX_COMMITS: usize = 256;
/// The number of periods that are kept for each proxy.
const MAX_PERIODS: usize = 8;
/// The longest pause between two polls of a waiter. The reported times do not depend on it, because
/// they are taken at the ACK.
const LONGEST_PAUSE: Duration = Duration::from_millis(50);
/// The most bytes that are kept of the reason for a NACK.
const MAX_REASON: usize = 512;

/// When this node applied and planned the latest change sets, in the order of their indices.
#[derive(Default)]
pub struct Commits(Mutex<VecDeque<Commit>>);

#[derive(Clone, Copy)]
struct Commit {
    index: u64,
    /// It is unknown for the revision that this node started with.
    committed: Option<Instant>,
    planned: Instant,
}

impl Commits {
    fn push(&self, index: u64, committed: Option<Instant>) {
        let mut commits = self.0.lock();
        if commits.back().is_none_or(|c| c.index < index) {
            commits.push_back(Commit {
                index,
                committed,
                planned: Instant::now(),
            });
            if commits.len() > MAX_COMMITS {
                commits.pop_front();
            }
        }
    }
    /// Records the index that this node started with.
    pub(crate) fn begin(&self, index: u64) {
        self.push(index, None);
    }
    /// Records that a change set is planned.
    pub(crate) fn taken(&self, changes: &ChangeSet) {
        self.push(changes.index, changes.published);
    }
    /// The last planned index.
    pub(super) fn settled(&self) -> u64 {
        self.0.lock().back().map_or(0, |c| c.index)
    }
    /// The first change set at `index` or after it.
    fn from(&self, index: u64) -> Option<Commit> {
        let commits = self.0.lock();
        commits
            .get(commits.partition_point(|c| c.index < index))
            .copied()
    }
}

/// A time in which a proxy had acknowledged everything.
#[derive(Debug, Clone, Copy)]
struct Period {
    from: Instant,
    /// The revision that it had at the start.
    revision: u64,
    /// The last revision that did not affect it. It is [`u64::MAX`] while the period lasts.
    until: u64,
}

/// The progress of one proxy.
#[derive(Debug, Default)]
pub struct State {
    /// The index of the last world that it was generated from.
    generated: u64,
    /// The digest of its published snapshot.
    published: Option<u64>,
    /// When that was published. It is cleared by the ACK or the NACK.
    since: Option<Instant>,
    /// The digest of the snapshot that it has acknowledged since then.
    acknowledged: Option<u64>,
    /// Its configuration cannot be generated.
    failed: bool,
    /// The last planned revision when that happened last.
    failed_at: u64,
    /// Why it rejected what is published.
    rejected: Option<String>,
    /// The stream has closed.
    left: bool,
    /// It gets the endpoints that it does not use in batches. Their changes are neither due nor
    /// pending.
    pub(crate) is_batched: bool,
    /// It has the catalogue, and gets the changes of services that it does not use in batches.
    pub(crate) has_pages: bool,
    /// The revision of the listed addresses that it has acknowledged, if it subscribes to those.
    pub(crate) listed_revision: Option<u64>,
    /// The first and the last revision that affect it and that it was not generated from yet.
    due: Option<(u64, u64)>,
    periods: VecDeque<Period>,
    /// The changes that it has not acknowledged, in order.
    pending: VecDeque<PendingChange>,
}

impl State {
    fn open(&mut self) -> Option<&mut Period> {
        self.periods.back_mut().filter(|p| p.until == u64::MAX)
    }
    /// Ends the open period, because the proxy lacks what comes after `revision`.
    fn close(&mut self, revision: u64) {
        if let Some(period) = self.open() {
            period.until = period.revision.max(revision);
        }
    }
    fn affect(&mut self, first: u64, last: u64) {
        let (a, b) = self.due.unwrap_or((first, last));
        self.due = Some((a.min(first), b.max(last)));
        if self.open().is_some_and(|p| p.revision < first) {
            self.close(first - 1);
        }
    }
    pub(super) fn is_pending(&self, revision: u64) -> bool {
        self.pending
            .iter()
            .any(|pending| pending.record.revision == revision)
    }

    /// Records that a change affects the proxy.
    pub(crate) fn add_pending(&mut self, record: &Arc<Record>) {
        let pending = PendingChange::new(record.clone());
        if self.left {
            return pending.left();
        }
        self.affect(record.revision, record.revision);
        let at = self
            .pending
            .partition_point(|earlier| earlier.record.revision <= record.revision);
        self.pending.insert(at, pending);
        // The oldest change has then left the history too.
        if self.pending.len() > HISTORY
            && let Some(oldest) = self.pending.pop_front()
        {
            oldest.left();
        }
    }
    /// Records a generation from the world at `index`. Returns whether the snapshot has changed.
    fn generated(&mut self, index: u64, digest: Option<u64>, settled: u64) -> bool {
        let before = std::mem::replace(&mut self.generated, index);
        // A batch of pages has nothing that the proxy uses, so it does not end a rejection.
        let is_batch = self.has_pages && self.due.is_none_or(|(first, _)| first > index);
        self.due = self
            .due
            .filter(|(_, last)| *last > index)
            .map(|(first, last)| (first.max(index + 1), last));
        let changed = digest.is_some_and(|_| self.published != digest);
        self.failed &= digest.is_none();
        if changed {
            self.published = digest;
            self.since = Some(Instant::now());
            self.acknowledged = None;
            self.rejected.take_if(|_| !is_batch);
            self.close(settled);
        }
        let now = Instant::now();
        self.pending.retain_mut(|pending| {
            if pending.generated.is_some() || pending.record.revision > index {
                return true;
            }
            pending.generated = Some(now);
            // A generation that ran before the change was planned can have included it already.
            let has = changed || before >= pending.record.revision;
            if !has {
                pending.unchanged();
            }
            has
        });
        changed
    }
    /// Its configuration cannot be generated.
    fn failed(&mut self, settled: u64) {
        self.failed = true;
        self.failed_at = settled;
        self.close(settled);
    }
    /// It gets nothing until the store is complete. No revision is to blame for that.
    fn held(&mut self, settled: u64) {
        self.failed(settled);
        self.failed_at = 0;
    }
    fn sent(&mut self, digest: u64) {
        if self.published == Some(digest) {
            let now = Instant::now();
            for pending in self.pending.iter_mut().filter(|o| o.generated.is_some()) {
                pending.sent.get_or_insert(now);
            }
        }
    }
    fn rejected(&mut self, reason: &str, metrics: &Metrics) {
        if let Some(since) = self.since.take() {
            metrics.delivered(since.elapsed());
        }
        // It has rejected at its first use what it had ACKed. Any earlier revision may have brought
        // that.
        if self
            .acknowledged
            .take_if(|digest| Some(*digest) == self.published)
            .is_some()
        {
            self.periods.clear();
        }
        self.rejected = reason
            .get(..reason.floor_char_boundary(MAX_REASON))
            .map(str::to_owned);
    }
    fn leave(&mut self) {
        self.left = true;
        self.pending.drain(..).for_each(|pending| pending.left());
    }
    /// Completes the pending changes if the proxy has acknowledged its published snapshot.
    fn update(&mut self, id: &ProxyId, metrics: &Metrics) {
        if self.failed || self.published.is_none() || self.published != self.acknowledged {
            return;
        }
        if let Some(since) = self.since.take() {
            metrics.delivered(since.elapsed());
        }
        self.pending.retain(|pending| {
            let has = pending.generated.is_some();
            if has {
                pending.acknowledged(id, metrics);
            }
            !has
        });
        if self.pending.is_empty() {
            self.pending.shrink_to_fit();
        }
        if self.open().is_none() {
            // The period ends before a revision that affects the proxy and is not generated yet.
            let until = self
                .due
                .map_or(u64::MAX, |(first, _)| self.generated.max(first - 1));
            if self.periods.len() == MAX_PERIODS {
                self.periods.pop_front();
            }
            self.periods.push_back(Period {
                from: Instant::now(),
                revision: self.generated,
                until,
            });
        }
    }
    /// The digest of the published snapshot, once the proxy has acknowledged it.
    pub(crate) fn acknowledged(&self) -> Option<u64> {
        self.acknowledged
    }
    /// The index of the last world that it was generated from.
    pub(crate) fn generated_from(&self) -> u64 {
        self.generated
    }

    /// What it waits for to have the batch with a revision, if it gets batches.
    pub(crate) fn lacks_batch(&self, revision: Option<u64>) -> Option<(Waiting, Option<String>)> {
        let revision = revision.filter(|_| (self.is_batched || self.has_pages) && !self.left)?;
        let waiting = match self {
            _ if self
                .periods
                .back()
                .is_some_and(|period| period.revision >= revision) =>
            {
                return None;
            }
            _ if self.failed && self.failed_at >= revision => Waiting::Failed,
            _ if self.generated < revision => Waiting::Generate,
            _ if self.published == self.acknowledged => return None,
            State {
                rejected: Some(_), ..
            } => Waiting::Rejected,
            _ => Waiting::Ack,
        };
        Some((waiting, self.rejected.clone()))
    }

    /// What it waits for to have the listed addresses of a revision, if it subscribes to those.
    pub(crate) fn lacks_addresses(&self, revision: u64) -> Option<(Waiting, Option<String>)> {
        (self.listed_revision? < revision && !self.left).then_some((Waiting::Ack, None))
    }

    /// Whether the proxy has been in sync at some time.
    pub(crate) fn was_in_sync(&self) -> bool {
        !self.periods.is_empty()
    }
    /// The last revision that the proxy had, if it is behind now.
    pub(crate) fn acked_revision(&self) -> Option<u64> {
        self.periods
            .back()
            .map(|period| period.until)
            .filter(|until| *until != u64::MAX)
    }
    /// When the proxy got in sync with a revision.
    fn at(&self, revision: u64, commits: &Commits) -> Option<Instant> {
        let period = self.periods.iter().find(|p| p.until >= revision)?;
        if period.revision >= revision {
            return Some(period.from);
        }
        Some(commits.from(revision)?.planned.max(period.from))
    }
    /// Whether it is connected, and has acknowledged everything up to a planned revision.
    pub(super) fn confirms(&self, revision: u64, commits: &Commits) -> bool {
        !self.left && self.at(revision, commits).is_some()
    }
    fn waiting(&self, pending: &PendingChange) -> Waiting {
        match pending {
            PendingChange {
                generated: None, ..
            } if self.failed => Waiting::Failed,
            PendingChange {
                generated: None, ..
            } => Waiting::Generate,
            _ if self.rejected.is_some() => Waiting::Rejected,
            PendingChange { sent: None, .. } => Waiting::Send,
            _ => Waiting::Ack,
        }
    }
    /// What it waits for to have a planned revision, and why it rejected it. `None` if it has the
    /// revision or is not affected. For a proxy that connected after the revision, only
    /// `may_be_affected` can tell.
    pub(super) fn lacks(
        &self,
        revision: u64,
        may_be_affected: bool,
        commits: &Commits,
    ) -> Option<(Waiting, Option<String>)> {
        let is_unplanned = !self.was_in_sync() || self.pending.is_empty();
        let waiting = match self
            .pending
            .iter()
            .find(|pending| pending.record.revision == revision)
        {
            Some(pending) => self.waiting(pending),
            None if self.left
                || !may_be_affected
                || !is_unplanned
                || self.at(revision, commits).is_some() =>
            {
                return None;
            }
            None if self.failed => Waiting::Failed,
            None if self.generated < revision => Waiting::Generate,
            None if self.rejected.is_some() => Waiting::Rejected,
            None => Waiting::Ack,
        };
        match waiting {
            // The revision may repair an earlier failure.
            Waiting::Failed if self.failed_at < revision => Some((Waiting::Generate, None)),
            _ => Some((waiting, self.rejected.clone())),
        }
    }
    /// What it waits for now. A failure and a NACK count without a pending change too, as after a
    /// new connection.
    pub(super) fn stage(&self) -> Option<Waiting> {
        match self {
            State { failed: true, .. } => Some(Waiting::Failed),
            State {
                rejected: Some(_), ..
            } if self.published != self.acknowledged => Some(Waiting::Rejected),
            _ => self.pending.back().map(|pending| self.waiting(pending)),
        }
    }
    /// The pending revisions, each with its stage and the reason for a NACK.
    pub(crate) fn waits(&self) -> impl Iterator<Item = (u64, Waiting, Option<&str>)> {
        self.pending.iter().map(|pending| {
            let waiting = self.waiting(pending);
            (
                pending.record.revision,
                waiting,
                self.rejected
                    .as_deref()
                    .filter(|_| waiting == Waiting::Rejected),
            )
        })
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "generated from revision {}, {} changes to come",
            self.generated,
            self.pending.len()
        )?;
        match self.periods.back() {
            Some(p) if p.until == u64::MAX => write!(f, ", in step for {:.1?}", p.from.elapsed()),
            _ => Ok(()),
        }
    }
}

/// One proxy in a [`SyncReport`].
#[derive(Debug, Serialize)]
pub struct ProxySync {
    pub mesh: String,
    pub name: String,
    /// It has acknowledged everything up to the revision.
    pub synced: bool,
    /// The milliseconds from the commit on this node until then, if they are known.
    pub ms: Option<f64>,
}

/// Which proxies have what a revision changed for them.
#[derive(Debug, Serialize)]
pub struct SyncReport {
    /// The requested revision.
    pub revision: u64,
    /// All connected proxies have it.
    pub synced: bool,
    /// The proxies of this node.
    pub proxies: Vec<ProxySync>,
}

impl Proxies {
    /// Records that changes were missed, so everything after `taken` may affect every proxy.
    pub(crate) fn overrun(&self, taken: u64, last: u64) {
        for proxy in self.all() {
            proxy.sync.lock().affect(taken + 1, last.max(taken + 1));
        }
    }
    /// Records that a revision without a policy change affects these proxies.
    pub(crate) fn record_affected(&self, revision: u64, proxies: &[Arc<Proxy>]) {
        proxies
            .iter()
            .for_each(|p| p.sync.lock().affect(revision, revision));
    }
    /// Records a generation from the world at `index`, before its snapshot is published. `digest`
    /// is `None` if the snapshot stays. Returns whether the snapshot has changed.
    pub(crate) fn generated(&self, proxy: &Proxy, index: u64, digest: Option<u64>) -> bool {
        let settled = self.progress.commits.settled();
        let mut s = proxy.sync.lock();
        let changed = s.generated(index, digest, settled);
        s.update(&proxy.id, &self.metrics);
        changed
    }
    /// Records a failed generation. The proxy is in sync with no further revision until one
    /// succeeds.
    pub(crate) fn not_generated(&self, proxy: &Proxy) {
        let settled = self.progress.commits.settled();
        proxy.sync.lock().failed(settled);
    }
    /// Records that a proxy keeps its configuration until the store is complete.
    pub(crate) fn held(&self, proxy: &Proxy) {
        let settled = self.progress.commits.settled();
        proxy.sync.lock().held(settled);
    }
    /// A response was sent.
    pub(crate) fn sent(&self, proxy: &Proxy, digest: u64) {
        proxy.sync.lock().sent(digest);
    }
    /// A response was rejected.
    pub(crate) fn rejected(&self, proxy: &Proxy, reason: &str) {
        proxy.sync.lock().rejected(reason, &self.metrics);
    }
    /// A proxy acknowledged everything of the snapshot with this digest.
    pub(crate) fn synced(&self, proxy: &Proxy, digest: u64) {
        let mut s = proxy.sync.lock();
        s.acknowledged = Some(digest);
        if s.published == s.acknowledged {
            s.rejected = None;
        }
        s.update(&proxy.id, &self.metrics);
    }
    /// The stream of a proxy has closed.
    pub(crate) fn left(&self, proxy: &Proxy) {
        proxy.sync.lock().leave();
    }
    /// When a proxy got what it uses of a revision. It is `None` until it also has the `batches` up
    /// to that revision.
    fn synced_at(&self, proxy: &Proxy, revision: u64, batches: &Awaited) -> Option<Instant> {
        let sync = proxy.sync.lock();
        sync.at(revision, &self.progress.commits)
            .filter(|_| batches.lacked_by(&proxy.id.mesh, &sync).is_none())
    }

    /// Whether all connected proxies have a revision.
    fn all_synced(&self, revision: u64) -> bool {
        // A revision that is planned after this may have been left for a batch.
        let is_planned = self.progress.commits.settled() >= revision;
        let batches = self.await_batches(revision, true);
        self.all().iter().all(|p| {
            self.synced_at(p, revision, &batches).is_some()
                && (is_planned || !p.sync.lock().is_batched)
        })
    }
    /// Reports the progress of all connected proxies towards a revision.
    pub fn sync_report(&self, revision: u64) -> SyncReport {
        let committed = self
            .progress
            .commits
            .from(revision)
            .filter(|c| c.index == revision)
            .and_then(|c| c.committed);
        let batches = self.await_batches(revision, true);
        let mut proxies: Vec<_> = self
            .all()
            .iter()
            .map(|p| {
                let at = self.synced_at(p, revision, &batches);
                let ms = at
                    .zip(committed)
                    .map(|(a, c)| a.saturating_duration_since(c).as_secs_f64() * 1e3);
                ProxySync {
                    mesh: p.id.mesh.to_string(),
                    name: p.id.name.to_string(),
                    synced: at.is_some(),
                    ms,
                }
            })
            .collect();
        proxies.sort_by(|a, b| (&a.mesh, &a.name).cmp(&(&b.mesh, &b.name)));
        SyncReport {
            revision,
            synced: proxies.iter().all(|p| p.synced),
            proxies,
        }
    }
    /// Waits until one proxy has acknowledged everything up to a revision, at most `wait`. Returns
    /// whether it has.
    pub async fn wait_confirmed(&self, id: &ProxyId, revision: u64, wait: Duration) -> bool {
        let commits = &self.progress.commits;
        let confirmed = async {
            let mut backoff = Backoff::new(Duration::from_millis(1), LONGEST_PAUSE);
            while commits.settled() < revision
                || !self
                    .connected(id)
                    .is_some_and(|proxy| proxy.sync.lock().confirms(revision, commits))
            {
                backoff.wait().await;
            }
        };
        tokio::time::timeout(wait, confirmed).await.is_ok()
    }
    /// Waits until all connected proxies have a revision, at most `wait`.
    pub async fn wait_synced(&self, revision: u64, wait: Duration) -> SyncReport {
        let end = Instant::now() + wait;
        let mut backoff = Backoff::new(Duration::from_millis(1), LONGEST_PAUSE);
        while Instant::now() < end && !self.all_synced(revision) {
            backoff.wait().await;
        }
        self.sync_report(revision)
    }
}

#[cfg(test)]
mod tests;
