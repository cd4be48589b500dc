//! The part of a [`ListenerStage`] that takes permissions where Envoy's listeners no longer go: to
//! a draining chain, to the last accepted listener after a rejection, and to the old Envoy of a
//! reload.

use super::{
    StagedRequest,
    stage::{Entry, ListenerStage},
};
use crate::wire::Resource;
use bytes::Bytes;
use ikada_listeners::{Layout, Permissions, Routes, SourceRanges};
use std::collections::{BTreeMap, BTreeSet};

/// Whether the ACK of new permissions may be passed on.
#[derive(Default)]
pub(super) struct Confirmations {
    /// Counts the changes of what decides who may call an inbound.
    pub revision: u64,
    /// It is `None` if no ACK waits for a confirmation.
    pub confirmed: Option<u64>,
    /// What lacked the permissions at the last confirmation.
    pub error: Option<String>,
}

/// What the stage of an old Envoy knows of its successor.
#[derive(Default)]
pub(super) struct Successor {
    /// It has taken over, so this Envoy accepts no connections.
    pub has_taken_over: bool,
    /// The listeners that this Envoy is to drain, because they cannot follow.
    pub removals: BTreeSet<String>,
    /// Those that it has been told to drain.
    pub removed: BTreeSet<String>,
}

impl Entry {
    /// The last layout that Envoy was sent.
    pub(super) fn newest(&self) -> Option<&Layout> {
        let form = self.sent.as_ref().or(self.accepted.as_ref())?;
        Some(&form.layout)
    }

    /// The routes of one of its layouts, with the permissions that it follows.
    pub(super) fn routes_of(&self, layout: &Layout) -> Vec<Routes> {
        match &self.followed {
            Some(followed) => layout.routes_following(followed),
            None => layout.routes(),
        }
    }

    /// Whether Envoy may have other permissions than its newest layout.
    pub(super) fn may_lack_permissions(&self) -> bool {
        self.followed.is_some() || self.unconfirmed.is_some()
    }
}

impl ListenerStage {
    /// Serves the routes of a listener's accepted and draining chains, with the newest permissions.
    pub(super) fn serve_routes(&mut self, name: &str) {
        let Some(entry) = self.entries.get(name) else {
            return;
        };

        let accepted = entry.accepted.as_ref().map(|form| &form.layout);
        let rejected = entry.sent.as_ref().filter(|_| entry.is_rejected);
        let rejected = rejected.map(|form| form.layout.source());
        let newer = entry.followed.as_ref().or(rejected);
        let required = match (accepted, newer) {
            (Some(accepted), Some(newer)) => accepted.routes_following(newer),
            (Some(accepted), None) => accepted.routes(),
            (None, _) => Vec::new(),
        };
        if self.successor.removed.contains(name) {
            self.routes.require(name, Vec::new());
            self.routes.update(name, required);
        } else {
            self.routes.require(name, required);
        }

        if let Some(newest) = newer.or(accepted.map(Layout::source)) {
            for draining in &entry.draining {
                self.routes.update(name, draining.routes_following(newest));
            }
        }
        if let Some(sent) = &entry.sent {
            self.routes.offer(name, entry.routes_of(&sent.layout));
        }
    }

    /// Whether the routes of a listener have other permissions than its accepted layout.
    pub(super) fn is_following(&self, name: &str) -> bool {
        let entry = self.entries.get(name);
        entry.is_some_and(|it| it.is_rejected || it.followed.is_some())
    }

    /// The inbounds whose permissions this Envoy has from its successor.
    pub(crate) fn followed_inbounds(&self) -> BTreeMap<String, Bytes> {
        let entries = self.entries.iter();
        let followed = entries.filter_map(|(name, it)| Some((name.clone(), it.followed.clone()?)));
        followed.collect()
    }

    /// Takes the listeners that a node has just sent. They are newer than those that are followed.
    pub(crate) fn on_node_listeners(&mut self, listeners: &[Resource]) {
        for Resource { name, resource, .. } in listeners {
            if let Some(entry) = self.entries.get_mut(name)
                && let Some((followed, listener)) = entry.followed.as_mut().zip(resource.as_ref())
            {
                *followed = Bytes::copy_from_slice(&listener.value);
                self.serve_routes(name);
            }
        }
    }

    /// Whether permissions have changed since the last confirmation.
    pub(crate) fn awaits_confirmation(&self) -> bool {
        let confirmed = self.confirmations.confirmed;
        confirmed.is_some_and(|it| it < self.confirmations.revision)
    }

    pub fn permissions_revision(&self) -> u64 {
        self.confirmations.revision
    }

    pub(crate) fn note_other_permissions(&mut self) {
        self.confirmations.revision += 1;
    }

    /// The newest permissions of each chain, by the key that its reports have.
    pub fn permissions(&self) -> impl Iterator<Item = (String, Permissions)> {
        let layouts = self.entries.values().filter_map(Entry::newest);
        layouts.flat_map(Layout::permissions)
    }

    /// The newest addresses that may call in plain text, by the key that their reports have.
    pub(crate) fn plain_text_sources(&self) -> impl Iterator<Item = (String, SourceRanges)> {
        let layouts = self.entries.values().filter_map(Entry::newest);
        layouts.flat_map(Layout::plain_text_sources)
    }

    /// The names of the [`Layout::removed_chains`], each after that of its listener.
    pub(crate) fn removed_chains(&self) -> impl Iterator<Item = (&str, &str)> {
        self.entries.iter().flat_map(|(listener, entry)| {
            let chains = entry.newest().into_iter().flat_map(Layout::removed_chains);
            chains.map(move |chain| (listener.as_str(), chain))
        })
    }

    /// The newest [`Layout::denied_sources`] of a listener.
    pub(crate) fn denied_sources(&self, listener: &str) -> SourceRanges {
        let layout = self.entries.get(listener).and_then(Entry::newest);
        layout.map(Layout::denied_sources).unwrap_or_default()
    }

    /// The inbounds as the control plane has last sent them.
    pub fn newest_inbounds(&self) -> BTreeMap<String, Bytes> {
        let inbounds = self.entries.iter().filter_map(|(name, entry)| {
            let layout = entry.newest().filter(|layout| layout.is_inbound())?;
            let newest = entry.followed.as_ref().unwrap_or(layout.source());
            Some((name.clone(), newest.clone()))
        });
        inbounds.collect()
    }

    /// Whether Envoy is connected, and has answered the last listeners.
    pub(crate) fn is_answered(&self) -> bool {
        self.stream.is_answered()
    }

    /// From now on, the ACK of new permissions waits for [`ListenerStage::on_confirmed`].
    pub(crate) fn require_confirmations(&mut self) {
        self.confirmations.confirmed = Some(self.confirmations.revision);
    }

    /// Returns the answers for the relay that have waited for this revision. An `error` makes
    /// them NACKs of listeners that Envoy has applied.
    pub(crate) fn on_confirmed(
        &mut self,
        revision: u64,
        error: Option<&str>,
    ) -> Vec<StagedRequest> {
        self.confirmations.confirmed = Some(revision);
        self.confirmations.error = error.map(str::to_owned);

        let mut requests = Vec::new();
        self.answer(&mut requests);
        requests
    }

    /// Makes this the stage of an Envoy whose successor has taken over.
    pub(crate) fn on_taken_over(&mut self) {
        self.successor.has_taken_over = true;
    }

    /// Gives this Envoy the permissions that its successor's `inbounds` have.
    pub(crate) fn follow(&mut self, inbounds: BTreeMap<String, Bytes>) {
        // No later denial would reach an inbound that the successor lacks.
        if self.successor.has_taken_over {
            let own = self.newest_inbounds().into_keys();
            let gone = own.filter(|it| !inbounds.contains_key(it));
            let gone = gone.filter(|it| !self.successor.removed.contains(it));
            self.successor.removals.extend(gone);
        }

        for (name, newest) in inbounds {
            let Some(entry) = self.entries.get_mut(&name) else {
                continue;
            };
            let accepted = entry.accepted.as_ref().map(|form| &form.layout);
            // A removal would close the port while this Envoy still serves it.
            if self.successor.has_taken_over
                && !self.successor.removed.contains(&name)
                && accepted.is_some_and(|it| it.cannot_follow(&newest))
            {
                self.successor.removals.insert(name.clone());
            }

            if entry.may_lack_permissions()
                || accepted.is_some_and(|it| it.has_other_guards(&newest))
            {
                entry.followed = Some(newest);
                self.serve_routes(&name);
            }
        }
    }

    /// Whether Envoy has all that [`ListenerStage::follow`] has given it.
    pub(crate) fn has_followed(&self) -> bool {
        let entries = self.entries.iter();
        let mut given = entries
            .filter(|(_, it)| it.may_lack_permissions())
            .peekable();
        let was_given_nothing = given.peek().is_none() && self.successor.removed.is_empty();
        let has_routes =
            |name| self.routes.is_answered(name) && !self.routes.keeps_earlier_routes(name);

        self.successor.removals.is_empty()
            && (was_given_nothing || self.stream.is_answered())
            && given.all(|(name, _)| has_routes(name))
    }
}
