//! The part of a [`ListenerStage`] that takes permissions where Envoy's listeners no longer go: to
//! a draining chain, to the last accepted listener after a rejection, and to the old Envoy of a
//! reload.

use super::{
    StagedRequest,
    stage::{Entry, ListenerStage},
};
use bytes::Bytes;
use ikada_listeners::{Layout, Permissions};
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
    /// Its inbounds, where they have other permissions.
    pub inbounds: BTreeMap<String, Bytes>,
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
}

impl ListenerStage {
    /// Serves the routes of a listener's accepted and draining chains, with the newest permissions.
    pub(super) fn serve_routes(&mut self, name: &str) {
        let Some(entry) = self.entries.get_mut(name) else {
            return;
        };
        let Some(accepted) = &entry.accepted else {
            return;
        };

        let rejected = entry.sent.as_ref().filter(|_| entry.is_rejected);
        let newer = self.successor.inbounds.get(name);
        let newer = newer.or(rejected.map(|form| form.layout.source()));
        let required = match newer {
            Some(newer) => accepted.layout.routes_following(newer),
            None => accepted.layout.routes(),
        };
        if self.successor.removed.contains(name) {
            self.routes.require(name, Vec::new());
            self.routes.update(name, required);
        } else {
            self.routes.require(name, required);
        }

        let newest = newer.unwrap_or(accepted.layout.source());
        for draining in &entry.draining {
            self.routes.update(name, draining.routes_following(newest));
        }
        if let Some(sent) = &entry.sent {
            self.routes.offer(name, sent.layout.routes());
        }
    }

    /// Whether the routes of a listener have other permissions than its accepted layout.
    pub(super) fn is_following(&self, name: &str) -> bool {
        let is_rejected = self.entries.get(name).is_some_and(|it| it.is_rejected);
        is_rejected || self.successor.inbounds.contains_key(name)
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

    /// The inbounds as the control plane has last sent them.
    pub fn newest_inbounds(&self) -> BTreeMap<String, Bytes> {
        let inbounds = self.entries.iter().filter_map(|(name, entry)| {
            let layout = entry.newest().filter(|layout| layout.is_inbound())?;
            Some((name.clone(), layout.source().clone()))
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
            let Some(accepted) = self.entries.get(&name).and_then(|it| it.accepted.as_ref()) else {
                continue;
            };
            // A removal would close the port while this Envoy still serves it.
            if self.successor.has_taken_over
                && !self.successor.removed.contains(&name)
                && accepted.layout.cannot_follow(&newest)
            {
                self.successor.removals.insert(name.clone());
            }

            let is_known = self.successor.inbounds.contains_key(&name);
            if is_known || accepted.layout.has_other_guards(&newest) {
                self.successor.inbounds.insert(name.clone(), newest);
                self.serve_routes(&name);
            }
        }
    }

    /// Whether Envoy has all that [`ListenerStage::follow`] has given it.
    pub(crate) fn has_followed(&self) -> bool {
        let Successor {
            inbounds,
            removals,
            removed,
            ..
        } = &self.successor;
        let was_given_nothing = inbounds.is_empty() && removed.is_empty();
        removals.is_empty()
            && (was_given_nothing || self.stream.is_answered())
            && inbounds.keys().all(|name| self.routes.is_answered(name))
    }
}
