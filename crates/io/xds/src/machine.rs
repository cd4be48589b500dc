//! All state of one stream, without clock, socket or task: requests and snapshots go in, responses
//! come out.
//!
//! Invariants: at most one response per type is awaited; a response is diffed from the newest
//! snapshot at the moment it is made; what the client is believed to have (`known`) changes only by
//! an acknowledgement or by the client's own word. Envoy applies the valid part of a response that
//! it rejects, so after a NACK every resource of that response is unknown, and is sent or removed
//! again. The rejected ones are retried by a timer, because the cause may go away by itself:
//! another program may release a port.
//!
//! Order: clusters, their endpoints, listeners, routes. Listeners and routes wait for clusters for
//! a bounded time (see [`order`]). Endpoints are sent after clusters but must not wait for their
//! acknowledgement: Envoy withholds it until the clusters are warm, which takes their endpoints.
//! For the same reason a newer set of clusters replaces an unanswered one. Clusters are removed
//! last, when listeners and routes have settled (make before break). Secrets and runtime wait for
//! nobody. Listeners are added and removed in one response: Envoy removes first, and a renamed
//! listener keeps its port. The [`catalogue`] has rules of its own, and so have clusters that
//! [`draining`] listeners use.

mod catalogue;
mod draining;
mod names;
mod order;
mod request;
mod state;

use crate::{
    options::Options,
    resource::Encoded,
    snapshot::Snapshot,
    type_url::{CATALOGUE, CLUSTER, ENDPOINTS, LISTENER, ROUTE, rank},
};
use draining::DrainingClusters;
use ikada_first_use::catalogue::MANIFEST;
use order::Release;
use request::Answer;
pub(crate) use request::{Refusal, Request, Update};
use state::{Pending, TypeState};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

/// Most types on one stream.
const MAX_TYPES: usize = 16;

/// Variant of the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Variant {
    /// Responses carry differences.
    Delta,
    /// Responses carry everything of the type.
    StateOfTheWorld,
}

/// A response to send.
#[derive(Debug, Clone)]
pub(crate) struct Outgoing {
    pub type_url: Arc<str>,
    pub nonce: u64,
    /// Hash over the content of the type: with deltas (`system_version_info`) as it is here, else
    /// (`version_info`) as the client has it after this.
    pub version: u64,
    pub resources: Vec<Arc<Encoded>>,
    /// Delta only.
    pub removed: Vec<Arc<str>>,
}

/// What a request said about a response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    Ack {
        nonce: u64,
    },
    Nack {
        nonce: u64,
        message: String,
        rejected: Vec<(Arc<str>, u64)>,
        is_retry: bool,
    },
}

/// What a type would send now.
#[derive(Debug, Default, Clone)]
struct Diff {
    /// New, changed, or asked for again.
    upserts: Vec<Arc<Encoded>>,
    /// What it needs and cannot be sent, as only its version is known; not told yet.
    held: Vec<Arc<str>>,
    /// Known to the client, gone from the snapshot.
    removals: Vec<Arc<str>>,
    /// Asked for, not there: told once (delta).
    absent: Vec<Arc<str>>,
    /// Something that is asked for is not decided yet.
    undecided: bool,
    /// Something that the client needs comes with another snapshot.
    waits: bool,
    /// The first response of a wildcard subscription is due even when it is empty.
    due: bool,
    /// Hash over the target.
    target: u64,
}

impl Diff {
    fn upsert(&mut self, e: &Arc<Encoded>) {
        if e.is_held() {
            self.held.push(e.name().clone());
            self.waits = true;
        } else {
            self.upserts.push(e.clone());
        }
    }
    fn adds(&self) -> bool {
        !self.upserts.is_empty() || !self.absent.is_empty() || self.due
    }
    fn is_empty(&self) -> bool {
        !self.adds() && self.removals.is_empty()
    }
}

/// The state of one stream.
#[derive(Debug)]
pub(crate) struct Machine {
    pub variant: Variant,
    options: Arc<Options>,
    /// In serving order.
    types: Vec<TypeState>,
    snapshot: Option<Arc<Snapshot>>,
    has_target: bool,
    /// [`Self::synced`] told the snapshot.
    synced_told: bool,
    /// Assignments that left the snapshot, by the cluster that needs them: the client still has, or
    /// is being sent, that cluster. Without them a cluster that leaves before its endpoints went
    /// out would never warm up, never be acknowledged and so never be removed.
    retained: BTreeMap<Arc<str>, Arc<Encoded>>,
    nonces: u64,
    /// Assignments of clusters the client just accepted and has not asked for yet; listeners wait
    /// for them until then.
    expected_endpoints: BTreeSet<Arc<str>>,
    expected_until: Option<Instant>,
    /// Until then clusters are not removed unless the client asked for listeners: on a new stream
    /// its first requests come one after the other.
    settle_until: Option<Instant>,
    /// From then on, newer clusters replace the unanswered response with clusters.
    replace_clusters_at: Option<Instant>,
    /// The clusters of the snapshot have changed since that response.
    has_newer_clusters: bool,
    /// It is `None` for a client whose routes change without a drain.
    draining: Option<Box<DrainingClusters>>,
}

impl Machine {
    pub fn new(variant: Variant, options: Arc<Options>) -> Self {
        Machine {
            variant,
            options,
            types: Vec::new(),
            snapshot: None,
            has_target: false,
            synced_told: false,
            retained: BTreeMap::new(),
            nonces: 0,
            expected_endpoints: BTreeSet::new(),
            expected_until: None,
            settle_until: None,
            replace_clusters_at: None,
            has_newer_clusters: false,
            draining: None,
        }
    }

    pub fn variant(&self) -> Variant {
        self.variant
    }

    /// A new target.
    pub fn on_snapshot(&mut self, snapshot: Arc<Snapshot>) {
        let old = self.snapshot.take().unwrap_or_default();
        let changed = |url: &str| {
            old.typed(url).map(|t| t.digest()) != snapshot.typed(url).map(|t| t.digest())
        };
        for t in &mut self.types {
            if !self.has_target || changed(t.type_url()) {
                t.diff = None;
                t.is_retrying = false;
            }
        }
        self.has_newer_clusters |= changed(CLUSTER);
        if let Some(draining) = &mut self.draining
            && changed(CLUSTER)
        {
            draining.on_snapshot(&old, &snapshot);
        }
        let same_names = || {
            old.typed(ENDPOINTS)
                .zip(snapshot.typed(ENDPOINTS))
                .is_some_and(|(a, b)| a.has_names_of(b))
        };
        if changed(ENDPOINTS) && !same_names() {
            let present = |name: &str| {
                snapshot
                    .typed(ENDPOINTS)
                    .is_some_and(|t| t.get(name).is_some())
            };
            self.expected_endpoints.retain(|n| present(n));
            let left: BTreeMap<&str, _> = old
                .typed(ENDPOINTS)
                .into_iter()
                .flat_map(|t| t.iter())
                .filter(|e| !present(e.name()))
                .map(|e| (&**e.name(), e))
                .collect();
            if !left.is_empty() {
                let clusters = old.typed(CLUSTER).into_iter().flat_map(|t| t.iter());
                self.retained.extend(clusters.filter_map(|c| {
                    Some((c.name().clone(), (*left.get(&**c.endpoints()?)?).clone()))
                }));
            }
            self.retained.retain(|_, e| !present(e.name()));
        }
        self.has_target = true;
        self.snapshot = Some(snapshot);
        self.synced_told = false;
        self.release();
    }

    /// Digest of the target.
    pub fn digest(&self) -> Option<u64> {
        self.snapshot.as_ref().map(|s| s.digest())
    }

    /// Forgets retained assignments of clusters that the client does not have any more.
    fn release(&mut self) {
        if self.retained.is_empty() {
            return;
        }
        let before = self.retained.len();
        match self.types.iter().find(|t| &**t.type_url() == CLUSTER) {
            Some(clusters) => self
                .retained
                .retain(|name, _| clusters.has_or_is_sent(name)),
            None => self.retained.clear(),
        }
        if self.retained.len() != before
            && let Some(eds) = self.state_mut(ENDPOINTS)
        {
            eds.diff = None;
        }
    }

    /// A request. Returns what it said about the outstanding response of its type.
    pub fn on_request(
        &mut self,
        request: Request,
        now: Instant,
    ) -> Result<Option<Verdict>, Refusal> {
        request.check(self.options.max_names)?;
        let wanted = (rank(&request.type_url), &*request.type_url);
        let (first, at) = match self
            .types
            .binary_search_by(|t| (rank(t.type_url()), &**t.type_url()).cmp(&wanted))
        {
            Ok(at) => (false, at),
            Err(_) if self.types.len() >= MAX_TYPES => {
                return Err(Refusal::TooManyTypes(MAX_TYPES));
            }
            Err(at) => {
                self.types.reserve_exact(1);
                self.types
                    .insert(at, TypeState::new(request.type_url.clone()));
                (true, at)
            }
        };
        let variant = self.variant;
        self.settle_until
            .get_or_insert(now + self.options.endpoint_grace);
        let typed = self
            .snapshot
            .as_ref()
            .and_then(|s| s.typed(&request.type_url))
            .map(|t| &**t);
        let Some(t) = self.types.get_mut(at) else {
            return Ok(None);
        };
        let mut verdict = None;
        let mut stale = false;
        if !first && !request.response_nonce.is_empty() {
            match t.answer(&request) {
                Answer::Stale => stale = true,
                Answer::Nothing => {}
                Answer::Ack(pending) => {
                    t.accept(variant, &pending);
                    t.is_retrying = false;
                    verdict = Some((pending, None));
                }
                Answer::Nack(pending, message) => {
                    let retry_at = now + self.options.nack_retry;
                    let is_catalogue = &*request.type_url == CATALOGUE;
                    let rejected = if is_catalogue && catalogue::blames_manifest(&message) {
                        t.accept(variant, &pending);
                        let sent = pending.upserts.iter().find(|e| &**e.name() == MANIFEST);
                        let manifest = sent.or_else(|| typed?.get(MANIFEST));
                        Vec::from_iter(manifest.map(|manifest| t.reject_one(manifest, retry_at)))
                    } else {
                        t.reject(variant, &pending, &message, retry_at)
                    };
                    // A failed retry must not delay the next change.
                    let is_retry = t.is_retrying;
                    // A client that loads services at their first use can reject what it has
                    // accepted before.
                    self.synced_told = false;
                    t.hold_until =
                        (!is_retry && !is_catalogue).then(|| now + self.options.nack_backoff);
                    verdict = Some((pending, Some((message, rejected, is_retry))));
                }
            }
        }
        // Differences of subscriptions count whatever nonce they come with; a full list with a
        // stale nonce is outdated itself.
        match &request.update {
            Update::Full {
                names,
                version_info,
            } => {
                if !stale {
                    t.subscribe_full(typed, names, first.then_some(version_info.as_str()));
                }
            }
            Update::Difference {
                subscribe,
                unsubscribe,
                initial,
            } => {
                t.subscribe_difference(typed, first, subscribe, unsubscribe, initial);
            }
        }
        t.check(self.options.max_names)?;
        if &*request.type_url == ENDPOINTS && !self.expected_endpoints.is_empty() {
            self.expected_endpoints.retain(|n| !t.wants(n));
        }
        Ok(verdict.map(|(pending, nack)| match nack {
            None => {
                if &*request.type_url == CLUSTER {
                    self.expect_endpoints(&pending, now);
                }
                Verdict::Ack {
                    nonce: pending.nonce,
                }
            }
            Some((message, rejected, is_retry)) => Verdict::Nack {
                nonce: pending.nonce,
                message,
                rejected,
                is_retry,
            },
        }))
    }

    fn expect_endpoints(&mut self, accepted: &Pending, now: Instant) {
        let Some(assignments) = self.snapshot.as_ref().and_then(|s| s.typed(ENDPOINTS)) else {
            return;
        };
        let eds = self.state(ENDPOINTS);
        let expected = accepted.upserts.iter().filter_map(|e| e.endpoints());
        let fresh: BTreeSet<_> = expected
            .filter(|n| !eds.is_some_and(|t| t.wants(n)) && assignments.get(n).is_some())
            .cloned()
            .collect();
        if !fresh.is_empty() {
            self.expected_endpoints.extend(fresh);
            self.expected_until = Some(now + self.options.endpoint_grace);
        }
    }

    /// The digest of the snapshot, once, when the client has acknowledged all of it that it asked
    /// for. To be asked after [`next`](Self::next) had nothing.
    pub fn synced(&mut self) -> Option<u64> {
        let settled = |t: &TypeState| {
            t.pending.is_none()
                && !t.has_rejected()
                && t.diff.as_ref().is_some_and(|d| d.is_empty() && !d.waits)
        };
        if self.synced_told
            || self.types.is_empty()
            || !self.types.iter().all(settled)
            || !self.has_sent_catalogue()
        {
            return None;
        }
        self.synced_told = true;
        self.snapshot.as_ref().map(|s| s.digest())
    }

    /// Resources that the client needs and that only their owner can make, by type.
    pub fn missing(&mut self) -> Option<(Arc<str>, Vec<Arc<str>>)> {
        let t = self
            .types
            .iter_mut()
            .find(|t| t.diff.as_ref().is_some_and(|d| !d.held.is_empty()))?;
        let held = t.diff.as_mut().map(|d| std::mem::take(&mut d.held))?;
        Some((t.type_url().clone(), held))
    }

    /// Whether the client has asked for a type before.
    pub fn knows(&self, type_url: &str) -> bool {
        self.state(type_url).is_some()
    }

    /// When [`next`](Self::next), which had nothing at `now`, may have something without a new
    /// request or snapshot. To be asked with the same `now`.
    pub fn wake_at(&self, now: Instant) -> Option<Instant> {
        let holds = self
            .types
            .iter()
            .flat_map(|t| [t.hold_until, t.retry_at()])
            .flatten();
        let phases = [self.options.warming_grace, self.warming_limit()];
        let waits = self
            .types
            .iter()
            .filter_map(|t| t.waiting_since)
            .flat_map(|since| phases.map(|phase| since + phase));
        let replacement = self.replace_clusters_at.filter(|_| self.has_newer_clusters);
        let grace = if self.expected_endpoints.is_empty() {
            None
        } else {
            self.expected_until
        };
        holds
            .chain(waits)
            .chain(replacement)
            .chain(grace)
            .chain(self.settle_until)
            .chain(self.first_requests_deadline())
            .chain(self.draining.as_ref().and_then(|it| it.next_deadline()))
            .filter(|at| *at > now)
            .min()
    }

    /// The first response that has not been answered for the timeout and was not told yet; tells it
    /// once.
    pub fn overdue(&mut self, now: Instant) -> Option<(Arc<str>, u64, Duration)> {
        for t in &mut self.types {
            if let Some(p) = &mut t.pending {
                let age = now.saturating_duration_since(p.sent_at);
                if !p.overdue_told && age >= self.options.ack_timeout {
                    p.overdue_told = true;
                    let nonce = p.nonce;
                    return Some((t.type_url().clone(), nonce, age));
                }
            }
        }
        None
    }

    /// Since when the oldest unanswered response waits.
    pub fn unanswered_since(&self) -> Option<Instant> {
        self.types
            .iter()
            .filter_map(|t| t.pending.as_ref())
            .map(|p| p.sent_at)
            .min()
    }

    /// When the next response becomes overdue.
    pub fn overdue_at(&self) -> Option<Instant> {
        self.types
            .iter()
            .filter_map(|t| t.pending.as_ref())
            .filter(|p| !p.overdue_told)
            .map(|p| p.sent_at + self.options.ack_timeout)
            .min()
    }

    /// The next response to send, if any. It counts as sent.
    pub fn next(&mut self, now: Instant) -> Option<Outgoing> {
        let snapshot = self.snapshot.clone()?;
        if self.expected_until.is_some_and(|until| until <= now) {
            self.expected_endpoints.clear();
            self.expected_until = None;
        }
        let replaces =
            self.has_newer_clusters && self.replace_clusters_at.is_some_and(|at| at <= now);
        let replaced = self
            .state_mut(CLUSTER)
            .filter(|_| replaces)
            .and_then(TypeState::abandon);
        self.release();
        let none = BTreeMap::new();
        for t in &mut self.types {
            let retained = if &**t.type_url() == ENDPOINTS {
                &self.retained
            } else {
                &none
            };
            let typed = snapshot.typed(t.type_url()).map(|t| &**t);
            t.refresh(self.variant, typed, retained);
            if t.begin_retry(now) {
                t.refresh(self.variant, typed, retained);
            }
            if let Some(diff) = t
                .diff
                .as_ref()
                .filter(|_| matches!(&**t.type_url(), LISTENER | ROUTE))
            {
                t.waiting_since = if diff.is_empty() {
                    None
                } else {
                    t.waiting_since.or(Some(now))
                };
            }
        }
        self.keep_draining_clusters(&snapshot, now);
        self.release_pages();
        // While the client rejects a listener or route, what it has instead may refer to clusters
        // that are gone from the snapshot. A sidecar with the catalogue keeps those itself, and
        // would otherwise prefer them to its own, whose endpoints are current.
        let has_listeners = match self.catalogue() {
            Some(_) => self.is_answered(LISTENER),
            None => self.is_settled(LISTENER),
        };
        let listeners_asked =
            self.state(LISTENER).is_some() || self.settle_until.is_none_or(|until| until <= now);
        let cluster_removals = listeners_asked && has_listeners && self.is_settled(ROUTE);
        if cluster_removals
            && self.knows(LISTENER)
            && let Some(draining) = &mut self.draining
        {
            draining.start_drain(now);
        }
        let (at, removals, release) = self.types.iter().enumerate().find_map(|(at, t)| {
            let diff = t.diff.as_ref().filter(|diff| !diff.is_empty())?;
            let removals = match &**t.type_url() {
                CLUSTER if self.has_unknown_clusters() => return None,
                CLUSTER => cluster_removals && self.has_sent_catalogue(),
                CATALOGUE => self.may_remove_pages(t),
                _ => true,
            };
            if !diff.adds() && !removals {
                return None;
            }
            if t.pending.is_some() || t.hold_until.is_some_and(|until| until > now) {
                return None;
            }
            match self.release_of(t, diff, &snapshot, now) {
                Release::Nothing => None,
                release => Some((at, removals, release)),
            }
        })?;
        self.nonces += 1;
        let t = self.types.get_mut(at)?;
        match (release, &mut t.diff) {
            (Release::Only(upserts), Some(diff)) => {
                diff.upserts = upserts;
                diff.undecided = true;
            }
            _ => t.waiting_since = None,
        }
        let out = t.send(self.variant, self.nonces, removals, now);
        if &*out.type_url == CLUSTER {
            // A client that answers nothing is found out however often its clusters change.
            if let Some((pending, replaced)) = t.pending.as_mut().zip(replaced) {
                pending.sent_at = replaced.sent_at;
                pending.overdue_told = replaced.overdue_told;
            }
            self.replace_clusters_at = Some(now + self.options.warming_grace);
            self.has_newer_clusters = false;
            let changed: Vec<_> = t
                .pending
                .iter()
                .flat_map(|p| &p.upserts)
                .filter_map(|c| c.endpoints().cloned())
                .collect();
            self.repeat_endpoints(changed);
        }
        Some(out)
    }

    /// The client waits for the endpoints of each cluster it is sent. Their wire version tells most
    /// changes, but not a cluster that changed there and back before its endpoints went out.
    fn repeat_endpoints(&mut self, names: Vec<Arc<str>>) {
        if let Some(eds) = self.state_mut(ENDPOINTS) {
            eds.ask_again(names);
        }
    }

    fn state(&self, url: &str) -> Option<&TypeState> {
        self.types.iter().find(|t| &**t.type_url() == url)
    }
    fn state_mut(&mut self, url: &str) -> Option<&mut TypeState> {
        self.types.iter_mut().find(|t| &**t.type_url() == url)
    }
}

#[cfg(test)]
mod catalogue_tests;
#[cfg(test)]
mod hostile_tests;
#[cfg(test)]
mod model_tests;
#[cfg(test)]
mod recovery_tests;
