//! State of one type on one stream.

use super::{
    Diff, Outgoing, Variant,
    names::{Names, Pair, text, walk},
    request::{Answer, Refusal, Request},
};
use crate::{
    resource::{Encoded, text_version},
    snapshot::{Typed, digest},
    type_url::{LISTENER, absence_is_silent, legacy_wildcard},
};
use std::{
    borrow::Cow,
    collections::{BTreeMap, HashMap},
    sync::Arc,
};
use tokio::time::Instant;

/// Stands for the version of a resource that the client may have in any version, or not at all. No
/// content has it.
const UNKNOWN_VERSION: u64 = 0;

/// A response that was sent and not answered.
#[derive(Debug)]
pub(super) struct Pending {
    pub nonce: u64,
    pub sent_at: Instant,
    pub overdue_told: bool,
    /// Resources that the client does not have yet.
    pub upserts: Vec<Arc<Encoded>>,
    /// Names that it will not have any more.
    pub removals: Vec<Arc<str>>,
    /// Hash over the target that it was made of.
    pub target: u64,
}

/// What most streams do not need.
#[derive(Debug, Default)]
struct Rare {
    /// What is not sent again before `retry_at`: a version, or (`None`) a removal.
    rejected: BTreeMap<Arc<str>, Option<u64>>,
    /// A response made of this target was rejected as a whole.
    rejected_target: Option<u64>,
    retry_at: Option<Instant>,
    /// State of the world: the client has resources from an earlier stream that are not in `kept`.
    /// A response that leaves one out deletes it.
    has_unknown_state: bool,
    /// `version_info` that the client came with (state of the world), until a snapshot is there to
    /// compare.
    claimed: Option<u64>,
    /// State of the world: what the client has, since the next full response may have to repeat it.
    kept: BTreeMap<Arc<str>, Arc<Encoded>>,
}

#[derive(Debug)]
pub(super) struct TypeState {
    type_url: Arc<str>,
    wildcard: bool,
    /// The first answer of a wildcard subscription was not sent.
    due: bool,
    /// Without a wildcard all of them are subscribed to.
    names: Names,
    rare: Option<Box<Rare>>,
    pub pending: Option<Box<Pending>>,
    /// Nonce of the last response, answered or not.
    last_nonce: u64,
    /// Nothing is sent before.
    pub hold_until: Option<Instant>,
    /// Listeners and routes: since when there is something to send.
    pub waiting_since: Option<Instant>,
    /// What is sent now was rejected before, and nothing has changed since.
    pub is_retrying: bool,
    /// The client has ACKed a response, on this stream or before.
    has_accepted: bool,
    /// What there is to send; `None` = to be computed.
    pub diff: Option<Diff>,
}

impl TypeState {
    pub fn new(type_url: Arc<str>) -> Self {
        TypeState {
            type_url,
            wildcard: false,
            due: false,
            names: Names::default(),
            rare: None,
            pending: None,
            last_nonce: 0,
            hold_until: None,
            waiting_since: None,
            is_retrying: false,
            has_accepted: false,
            diff: None,
        }
    }

    pub fn type_url(&self) -> &Arc<str> {
        &self.type_url
    }

    fn rare(&mut self) -> &mut Rare {
        self.rare.get_or_insert_default()
    }

    /// Whether the client refused something of the current target.
    pub fn has_rejected(&self) -> bool {
        self.rare
            .as_ref()
            .is_some_and(|r| !r.rejected.is_empty() || r.rejected_target.is_some())
    }

    /// Whether a response must not leave out any resource that the client lacks. This also holds
    /// for the listeners of a new proxy: it counts as ready once it has ACKed listeners, so it must
    /// not get a set that is valid only because the rejected ones are missing.
    pub fn needs_complete_responses(&self) -> bool {
        self.has_unknown_state() || (!self.has_accepted && &*self.type_url == LISTENER)
    }

    /// State of the world: whether the client has resources that it has not named.
    pub fn has_unknown_state(&self) -> bool {
        self.rare.as_ref().is_some_and(|r| r.has_unknown_state)
    }

    /// State of the world: notes that the client has resources with these names. Responses repeat
    /// each placeholder until its resource is replaced or removed.
    pub fn inherit(&mut self, placeholders: Vec<Arc<Encoded>>) {
        let names = placeholders.iter().map(|e| e.name().clone());
        self.names
            .each(names, |s| s.set_known(Some(UNKNOWN_VERSION)));
        let by_name = placeholders.into_iter().map(|e| (e.name().clone(), e));
        self.rare().kept.extend(by_name);
        self.diff = None;
    }

    pub fn subscribed(&self) -> impl Iterator<Item = &Arc<str>> {
        self.names
            .iter()
            .filter(|s| s.is_subscribed())
            .map(|s| &s.name)
    }

    /// Whether the client wants this version of a resource and has neither ACKed nor rejected it.
    pub fn lacks(&self, e: &Encoded) -> bool {
        let is_rejected = self
            .rare
            .as_ref()
            .is_some_and(|r| r.rejected.get(e.name()) == Some(&Some(e.version())));
        self.wants(e.name())
            && !is_rejected
            && self.names.get(e.name()).and_then(|s| s.known()) != Some(e.version())
    }

    /// When the rejected resources are sent again.
    pub fn retry_at(&self) -> Option<Instant> {
        self.rare
            .as_ref()
            .and_then(|r| r.retry_at)
            .filter(|_| self.has_rejected())
    }

    /// Forgets the rejections when their retry is due. A retry is never mixed with a change, which
    /// would be rejected along with it.
    pub fn begin_retry(&mut self, now: Instant) -> bool {
        let is_due = self.retry_at().is_some_and(|at| at <= now)
            && self.pending.is_none()
            && self.diff.as_ref().is_some_and(|d| !d.adds());
        if is_due {
            let rare = self.rare();
            rare.rejected.clear();
            rare.rejected_target = None;
            self.is_retrying = true;
            self.diff = None;
        }
        is_due
    }

    /// Stops waiting for the answer to the pending response.
    pub fn abandon(&mut self) -> Option<Box<Pending>> {
        let pending = self.pending.take()?;
        self.forget_outcome(&pending);
        Some(pending)
    }

    /// Notes that the client may have applied any part of a response.
    fn forget_outcome(&mut self, pending: &Pending) {
        self.diff = None;
        let names: Vec<_> = pending
            .upserts
            .iter()
            .map(|e| e.name())
            .chain(&pending.removals)
            .filter(|n| self.wants(n))
            .cloned()
            .collect();
        self.names
            .each(names, |s| s.set_known(Some(UNKNOWN_VERSION)));
        if let Some(rare) = &mut self.rare {
            for name in &pending.removals {
                rare.kept.remove(name);
            }
        }
    }

    /// The version of a resource that the client has.
    pub fn known(&self, name: &str) -> Option<u64> {
        self.names.get(name)?.known()
    }

    /// Whether a response has been sent on this stream.
    pub fn has_responded(&self) -> bool {
        self.last_nonce != 0
    }

    /// Whether the client wants this name.
    pub fn wants(&self, name: &str) -> bool {
        self.wildcard || self.names.get(name).is_some_and(|s| s.is_subscribed())
    }

    /// Whether the client has this resource, or is being sent it.
    pub fn has_or_is_sent(&self, name: &str) -> bool {
        self.names.get(name).is_some_and(|s| s.known().is_some())
            || self
                .pending
                .iter()
                .flat_map(|p| &p.upserts)
                .any(|e| **e.name() == *name)
    }

    /// Has wanted names answered once more.
    pub fn ask_again(&mut self, names: Vec<Arc<str>>) {
        let wanted: Vec<_> = names.into_iter().filter(|n| self.wants(n)).collect();
        let mut new = false;
        self.names.each(wanted, |s| {
            new |= !s.is_asked();
            s.set_asked(true);
        });
        if new {
            self.diff = None;
        }
    }

    pub fn check(&self, max_names: usize) -> Result<(), Refusal> {
        // Asked are only subscribed names and names of one request.
        let too_many = self.names.len() > max_names && {
            let count =
                |of: fn(&super::names::Slot) -> bool| self.names.iter().filter(|s| of(s)).count();
            count(super::names::Slot::is_subscribed) > max_names
                || count(super::names::Slot::is_asked) > 2 * max_names
        };
        if too_many {
            Err(Refusal::TooManyNames {
                type_url: self.type_url.clone(),
                limit: max_names,
            })
        } else {
            Ok(())
        }
    }

    /// Takes the pending response when the request answers it.
    pub fn answer(&mut self, request: &Request) -> Answer {
        let nonce = parse_nonce(&request.response_nonce);
        match self.pending.take_if(|p| Some(p.nonce) == nonce) {
            // An answered nonce comes again with later changes of the subscription.
            None if nonce == Some(self.last_nonce) => Answer::Nothing,
            None => Answer::Stale,
            Some(p) => match &request.error {
                None => Answer::Ack(p),
                Some(message) => Answer::Nack(p, message.clone()),
            },
        }
    }

    pub fn accept(&mut self, variant: Variant, pending: &Pending) {
        self.diff = None;
        self.has_accepted = true;
        for name in &pending.removals {
            if let Some(slot) = self.names.get_mut(name) {
                slot.set_known(None);
            }
        }
        if !pending.removals.is_empty() {
            self.names.retain(|_| true);
        }
        if let Some(rare) = &mut self.rare {
            rare.rejected_target = None;
            rare.has_unknown_state = false;
            pending
                .removals
                .iter()
                .chain(pending.upserts.iter().map(|e| e.name()))
                .for_each(|n| {
                    rare.rejected.remove(n);
                });
            pending.removals.iter().for_each(|n| {
                rare.kept.remove(n);
            });
        }
        if variant == Variant::StateOfTheWorld {
            let wanted: Vec<_> = pending
                .upserts
                .iter()
                .filter(|e| self.wants(e.name()))
                .collect();
            self.rare()
                .kept
                .extend(wanted.iter().map(|e| (e.name().clone(), (*e).clone())));
        }
        self.names.learn(&pending.upserts, self.wildcard);
    }

    /// Remembers what must not be sent again. When the message names some of the resources, only
    /// those are at fault: the others go out again without them. Otherwise the whole response is.
    pub fn reject(
        &mut self,
        variant: Variant,
        pending: &Pending,
        message: &str,
        retry_at: Instant,
    ) -> Vec<(Arc<str>, u64)> {
        self.forget_outcome(pending);
        let blamed = |e: &&Arc<Encoded>| names_it(message, e.name());
        let any = pending.upserts.iter().any(|e| blamed(&e));
        let at_fault: Vec<_> = pending
            .upserts
            .iter()
            .filter(|e| !any || blamed(e))
            .map(|e| (e.name().clone(), e.version()))
            .collect();
        let is_rejected_whole =
            self.needs_complete_responses() || (variant == Variant::StateOfTheWorld && !any);
        let rare = self.rare();
        rare.retry_at = Some(retry_at);
        if is_rejected_whole {
            rare.rejected_target = Some(pending.target);
            return at_fault;
        }
        rare.rejected
            .extend(at_fault.iter().map(|(n, v)| (n.clone(), Some(*v))));
        if !any {
            rare.rejected
                .extend(pending.removals.iter().map(|n| (n.clone(), None)));
        }
        at_fault
    }

    /// Records that the client rejects one resource, whichever response has brought it.
    pub fn reject_one(&mut self, resource: &Encoded, retry_at: Instant) -> (Arc<str>, u64) {
        let name = resource.name();
        if let Some(slot) = self.names.get_mut(name) {
            slot.set_known(Some(UNKNOWN_VERSION));
        }
        let rare = self.rare();
        rare.retry_at = Some(retry_at);
        rare.rejected.insert(name.clone(), Some(resource.version()));
        (name.clone(), resource.version())
    }

    /// State of the world: the names of a request. `first` = the version that a new stream came
    /// with.
    pub fn subscribe_full(&mut self, typed: Option<&Typed>, names: &[String], first: Option<&str>) {
        let had_names = self.names.iter().any(|s| s.is_subscribed());
        let was_wildcard = self.wildcard;
        let mut wanted: Vec<&str> = names
            .iter()
            .map(String::as_str)
            .filter(|n| *n != "*")
            .collect();
        wanted.sort_unstable();
        wanted.dedup();
        let star = names.iter().any(|n| n == "*");
        // An empty list means all as long as no names were ever given, and none afterwards.
        let wildcard = star
            || (wanted.is_empty()
                && legacy_wildcard(&self.type_url)
                && (first.is_some() || (was_wildcard && !had_names)));
        if let Some(version) = first {
            if !version.is_empty() {
                self.rare().claimed = Some(text_version(version));
                self.rare().has_unknown_state = wildcard;
            }
            self.due = wildcard;
        } else {
            let same = wildcard == was_wildcard
                && self
                    .names
                    .iter()
                    .filter(|s| s.is_subscribed())
                    .map(|s| &*s.name)
                    .eq(wanted.iter().copied());
            if same {
                return;
            }
            self.due |= wildcard && !was_wildcard;
        }
        for slot in self.names.as_mut_slice() {
            if wanted.binary_search(&&*slot.name).is_err() {
                slot.set_subscribed(false);
            }
        }
        self.names.each(wanted.iter().map(|n| text(typed, n)), |s| {
            s.set_asked(s.is_asked() || (first.is_none() && !s.is_subscribed()));
            s.set_subscribed(true);
        });
        self.wildcard = wildcard;
        self.forget_unwanted();
        self.diff = None;
    }

    /// Delta: the differences of a request.
    pub fn subscribe_difference(
        &mut self,
        typed: Option<&Typed>,
        first: bool,
        subscribe: &[String],
        unsubscribe: &[String],
        initial: &HashMap<String, String>,
    ) {
        let star = |names: &[String]| names.iter().any(|n| n == "*");
        if first {
            self.names
                .each(initial.keys().map(|n| text(typed, n)), |s| {
                    s.set_known(initial.get(&*s.name).map(|v| text_version(v)))
                });
            self.wildcard =
                star(subscribe) || (subscribe.is_empty() && legacy_wildcard(&self.type_url));
            self.due = self.wildcard && initial.is_empty();
            self.has_accepted = !initial.is_empty();
        } else if subscribe.is_empty() && unsubscribe.is_empty() {
            return;
        } else if star(subscribe) {
            self.due |= !self.wildcard;
            self.wildcard = true;
        }
        self.diff = None;
        self.names.each(
            subscribe
                .iter()
                .filter(|n| *n != "*")
                .map(|n| text(typed, n)),
            |s| {
                // The client may have forgotten it. On a new stream it says itself what it has.
                s.set_asked(s.is_asked() || !first || s.known().is_none());
                s.set_subscribed(true);
            },
        );
        if star(unsubscribe) {
            self.wildcard = false;
            self.due = false;
        }
        for name in unsubscribe {
            if let Some(slot) = self.names.get_mut(name).filter(|s| s.is_subscribed()) {
                slot.set_subscribed(false);
                // It stays of interest to a wildcard; the protocol wants the answer to that told.
                slot.set_asked(slot.is_asked() || self.wildcard);
            }
        }
        self.forget_unwanted();
    }

    fn forget_unwanted(&mut self) {
        let wildcard = self.wildcard;
        self.names.retain(|s| wildcard || s.is_subscribed());
        if let Some(rare) = self.rare.as_mut().filter(|_| !wildcard) {
            let subscribed = |n: &str| self.names.get(n).is_some_and(|s| s.is_subscribed());
            rare.kept.retain(|n, _| subscribed(n));
            rare.rejected.retain(|n, _| subscribed(n));
        }
    }

    /// The part of a snapshot and of what is retained beside it that the client may want, in order
    /// of name.
    fn target<'s>(
        typed: Option<&'s Typed>,
        retained: &BTreeMap<Arc<str>, Arc<Encoded>>,
    ) -> Cow<'s, [Arc<Encoded>]> {
        let entries = typed.map_or(&[][..], |t| t.as_slice());
        if retained.is_empty() {
            return Cow::Borrowed(entries);
        }
        let mut all: Vec<_> = entries.iter().chain(retained.values()).cloned().collect();
        // The snapshot's first: the sort is stable.
        all.sort_by(|a, b| a.name().cmp(b.name()));
        all.dedup_by(|a, b| a.name() == b.name());
        Cow::Owned(all)
    }

    /// State of the world: hash over the wanted part of a target.
    fn digest_of_wanted(&self, target: &[Arc<Encoded>]) -> u64 {
        if self.wildcard {
            return digest(target);
        }
        let wanted: Vec<_> = target
            .iter()
            .filter(|e| self.wants(e.name()))
            .cloned()
            .collect();
        digest(&wanted)
    }

    /// State of the world: what the client came with is the target, if the versions say so.
    fn honour_claim(&mut self, target: &[Arc<Encoded>], whole: u64) {
        let Some(claimed) = self.rare.as_mut().and_then(|r| r.claimed.take()) else {
            return;
        };
        if claimed != whole {
            return;
        }
        let wanted: Vec<_> = target
            .iter()
            .filter(|e| self.wants(e.name()))
            .cloned()
            .collect();
        let pending = Pending {
            nonce: 0,
            sent_at: Instant::now(),
            overdue_told: true,
            upserts: wanted,
            removals: Vec::new(),
            target: whole,
        };
        self.accept(Variant::StateOfTheWorld, &pending);
        self.due = false;
    }

    /// Computes `diff` when something changed.
    pub fn refresh(
        &mut self,
        variant: Variant,
        typed: Option<&Typed>,
        retained: &BTreeMap<Arc<str>, Arc<Encoded>>,
    ) {
        if self.diff.is_some() || self.pending.is_some() {
            return;
        }
        let target = Self::target(typed, retained);
        let full = variant == Variant::StateOfTheWorld;
        let whole = if full {
            self.digest_of_wanted(&target)
        } else {
            typed.map_or(0, Typed::digest)
        };
        self.honour_claim(&target, whole);
        let wildcard = self.wildcard;
        if let Some(rare) = &mut self.rare {
            let version = |n: &str| {
                let at = target.binary_search_by(|e| (**e.name()).cmp(n)).ok()?;
                let wanted = wildcard || self.names.get(n).is_some_and(|s| s.is_subscribed());
                target.get(at).filter(|_| wanted).map(|e| e.version())
            };
            rare.rejected.retain(|n, v| version(n) == *v);
        }
        let rejected = self
            .rare
            .as_ref()
            .map(|r| &r.rejected)
            .filter(|r| !r.is_empty());
        let bad =
            |e: &Encoded| rejected.is_some_and(|r| r.get(e.name()) == Some(&Some(e.version())));
        let removal_rejected = |n: &Arc<str>| rejected.is_some_and(|r| r.get(n) == Some(&None));
        // A full response says nothing of names it leaves out, but for the two types that are whole
        // by nature.
        let silent = !wildcard
            && (absence_is_silent(&self.type_url) || (full && !legacy_wildcard(&self.type_url)));
        let mut diff = Diff {
            due: self.due,
            target: whole,
            ..Diff::default()
        };
        let mut forgotten = Vec::new();
        walk(self.names.as_mut_slice(), &target, |pair| match pair {
            Pair::New(e) if e.is_undecided() => {}
            Pair::Both(slot, e) if e.is_undecided() => {
                diff.undecided |= slot.is_asked();
                diff.waits = true;
            }
            Pair::New(e) if wildcard && !bad(e) => diff.upsert(e),
            Pair::New(_) => {}
            Pair::Both(slot, e) => {
                slot.share(e.name());
                if slot.is_asked() || !(slot.known() == Some(e.version()) || bad(e)) {
                    diff.upsert(e);
                }
            }
            // The client is not told; when the resource comes back it is sent, because it is not
            // known any more.
            Pair::Slot(slot) if silent => {
                if slot.known().is_some() && !removal_rejected(&slot.name) {
                    slot.set_known(None);
                    forgotten.push(slot.name.clone());
                }
                slot.set_asked(false);
            }
            Pair::Slot(slot) => {
                let told = match slot.known() {
                    Some(_) if removal_rejected(&slot.name) => None,
                    Some(_) => Some(&mut diff.removals),
                    None if slot.is_asked() && !full => Some(&mut diff.absent),
                    None => None,
                };
                // What is not there and not told needs no answer any more: it is sent when it
                // appears.
                slot.set_asked(slot.is_asked() && told.is_some() && !full);
                if let Some(told) = told {
                    told.push(slot.name.clone());
                }
            }
        });
        self.names.retain(|_| true);
        if let Some(rare) = &mut self.rare {
            forgotten.iter().for_each(|n| {
                rare.kept.remove(n);
            });
            if rare.rejected_target == Some(whole) {
                diff = Diff::default();
            } else {
                rare.rejected_target = None;
            }
        }
        self.diff = Some(diff);
    }

    /// Makes a response of `diff`; the caller saw that there is something to send.
    pub fn send(&mut self, variant: Variant, nonce: u64, removals: bool, now: Instant) -> Outgoing {
        let diff = self.diff.take().unwrap_or_default();
        let removed = if removals { diff.removals } else { Vec::new() };
        if diff.undecided {
            // Something that was asked for is not answered by this.
            for e in &diff.upserts {
                if let Some(slot) = self.names.get_mut(e.name()) {
                    slot.set_asked(false);
                }
            }
        } else {
            self.names
                .as_mut_slice()
                .iter_mut()
                .for_each(|s| s.set_asked(false));
        }
        self.names.retain(|_| true);
        self.due = false;
        self.hold_until = None;
        self.last_nonce = nonce;
        let (resources, version) = match variant {
            Variant::Delta => (diff.upserts.clone(), diff.target),
            Variant::StateOfTheWorld => {
                let mut all: BTreeMap<&Arc<str>, &Arc<Encoded>> =
                    self.rare.iter().flat_map(|r| &r.kept).collect();
                for n in &removed {
                    all.remove(n);
                }
                all.extend(diff.upserts.iter().map(|e| (e.name(), e)));
                let all: Vec<_> = all.into_values().cloned().collect();
                let version = digest(&all);
                (all, version)
            }
        };
        let pending = Pending {
            nonce,
            sent_at: now,
            overdue_told: false,
            upserts: diff.upserts,
            removals: removed.clone(),
            target: diff.target,
        };
        self.pending = Some(Box::new(pending));
        let removed = if variant == Variant::Delta {
            removed.into_iter().chain(diff.absent).collect()
        } else {
            Vec::new()
        };
        Outgoing {
            type_url: self.type_url.clone(),
            nonce,
            version,
            resources,
            removed,
        }
    }
}

/// Nonces are numbers of the stream, written in one way only.
fn parse_nonce(text: &str) -> Option<u64> {
    text.parse().ok().filter(|n: &u64| n.to_string() == text)
}

/// Whether an error message names a resource: the name, not as a part of a longer word.
fn names_it(message: &str, name: &str) -> bool {
    let word = |c: char| c.is_alphanumeric() || c == '_' || c == '-' || c == '.';
    !name.is_empty()
        && message.match_indices(name).any(|(at, _)| {
            let before = message.get(..at).and_then(|s| s.chars().next_back());
            let mut rest = message
                .get(at + name.len()..)
                .unwrap_or_default()
                .trim_start_matches('.')
                .chars();
            !before.is_some_and(word) && !rest.next().is_some_and(word)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blame() {
        let message = "Error adding/updating cluster(s) web: bad timeout, web-2: no type";
        assert!(names_it(message, "web") && names_it(message, "web-2"));
        assert!(!names_it(message, "we") && !names_it(message, "2") && !names_it(message, ""));
        assert!(!names_it("web.default: bad", "web"));
        assert!(names_it(
            "rejected: inbound:10.0.0.1:80.",
            "inbound:10.0.0.1:80"
        ));
    }

    #[test]
    fn versions() {
        assert_eq!(text_version(&format!("{:016x}", u64::MAX)), u64::MAX);
        let foreign = ["1", "+123456789abcdef", "zzzzzzzzzzzzzzzz", ""].map(text_version);
        assert!(
            foreign
                .iter()
                .all(|v| *v > 0xffff && *v != 0x0123_4567_89ab_cdef),
            "{foreign:x?}"
        );
    }
}
