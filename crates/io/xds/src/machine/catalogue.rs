//! Orders the catalogue among the other types, and picks the bodies of its pages.
//!
//! An outbound comes either from the node's listeners and clusters, or from the catalogue. When it
//! moves from one to the other, the new form is sent before the old one is removed. Nothing waits
//! for the ACK of the catalogue, because that ACK waits for Envoy, which may wait for listeners.

use super::{Diff, Machine, Outgoing, Refusal, state::TypeState};
use crate::{
    resource::Encoded,
    snapshot::Typed,
    type_url::{CATALOGUE, CLUSTER, ENDPOINTS, LISTENER, ROUTE},
};
use ikada_first_use::catalogue::MANIFEST;
use std::time::Duration;

/// Whether a NACK says that the sidecar has applied the pages, but cannot use their content.
pub(super) fn blames_manifest(message: &str) -> bool {
    message
        .strip_prefix(MANIFEST)
        .is_some_and(|rest| rest.starts_with(": "))
}

impl Machine {
    /// The manifest and the pages of the snapshot.
    pub(super) fn catalogue(&self) -> Option<&Typed> {
        self.snapshot.as_ref()?.catalogue()
    }

    /// Whether all that is new or changed of a type has been sent, if the client subscribes to it.
    fn has_sent(&self, type_url: &str) -> bool {
        let typed = self.snapshot.as_ref().and_then(|s| s.typed(type_url));
        self.state(type_url).is_none_or(|t| match &t.pending {
            Some(pending) => pending.target == typed.map_or(0, |typed| typed.digest()),
            None => t.diff.as_ref().is_some_and(|diff| !diff.adds()),
        })
    }

    /// Whether the client has been sent the catalogue of the snapshot, if that has one.
    pub(super) fn has_sent_catalogue(&self) -> bool {
        self.catalogue().is_none() || (self.knows(CATALOGUE) && self.has_sent(CATALOGUE))
    }

    /// Whether a response with listeners has to wait for the catalogue.
    pub(super) fn listeners_await_catalogue(
        &self,
        listeners: &TypeState,
        diff: &Diff,
        waited: Duration,
    ) -> bool {
        let removes = !diff.removals.is_empty();
        if (listeners.has_responded() && !removes) || self.has_sent_catalogue() {
            return false;
        }
        // Newer pages wait for the ACK of older ones, which may wait for these listeners.
        let has_older_pages = self.state(CATALOGUE).is_some_and(|t| {
            let keeps_manifest = t
                .pending
                .as_ref()
                .is_some_and(|pending| pending.removals.iter().all(|name| &**name != MANIFEST));
            keeps_manifest && t.has_or_is_sent(MANIFEST)
        });
        !has_older_pages || (removes && waited < self.options.warming_limit)
    }

    /// Whether pages may be removed. The whole catalogue goes only after what replaces it.
    pub(super) fn may_remove_pages(&self, pages: &TypeState) -> bool {
        self.catalogue().is_some()
            || !pages.has_or_is_sent(MANIFEST)
            || ([CLUSTER, LISTENER].iter().all(|url| self.knows(url))
                && [CLUSTER, ROUTE].iter().all(|url| self.is_quiet(url))
                && self.is_answered(LISTENER))
    }

    /// Whether the client has accepted or rejected all changes of a type.
    pub(super) fn is_answered(&self, type_url: &str) -> bool {
        self.state(type_url)
            .is_none_or(|t| t.pending.is_none() && t.diff.as_ref().is_none_or(Diff::is_empty))
    }

    /// Whether the client has all that it needs for the first use of a service.
    pub fn can_answer_report(&self) -> bool {
        // Listeners keep waiting if only a part of them was sent.
        let has_listeners = || {
            self.has_sent(LISTENER)
                && self
                    .state(LISTENER)
                    .is_none_or(|t| t.waiting_since.is_none())
        };
        self.is_quiet(ENDPOINTS)
            && (self.catalogue().is_none()
                || (self.has_sent_catalogue() && self.has_sent(CLUSTER) && has_listeners()))
    }

    /// Lets go of the pages once the client has ACKed all of them. Otherwise the proxies that wait
    /// for a batch would keep every version of every page in memory.
    pub(super) fn release_pages(&self) {
        if self.knows(CATALOGUE)
            && self.is_settled(CATALOGUE)
            && let Some(catalogue) = self.catalogue()
        {
            catalogue.release_pages();
        }
    }

    /// Gives the pages in the response that [`Machine::next`] has just returned their bodies. A
    /// page that the client has in an earlier version gets only the changes since then.
    pub fn fill_pages(&self, out: &mut Outgoing) -> Result<(), Refusal> {
        if &*out.type_url != CATALOGUE {
            return Ok(());
        }
        let Some((catalogue, state)) = self.catalogue().zip(self.state(CATALOGUE)) else {
            return Ok(());
        };
        for entry in out
            .resources
            .iter_mut()
            .filter(|entry| &**entry.name() != MANIFEST)
        {
            let page = catalogue.page(entry.name()).ok_or(Refusal::ReleasedPage)?;
            let known = state
                .known(entry.name())
                .filter(|known| *known != page.version());
            let changes = known.and_then(|known| page.since(known));
            *entry = Encoded::with_body(entry, changes.unwrap_or_else(|| page.whole().clone()));
        }
        Ok(())
    }
}
