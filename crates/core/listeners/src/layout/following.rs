//! Gives the newest permissions to chains that can no longer change: those that drain, those of a
//! listener whose successor Envoy has rejected, and those of the old Envoy of a reload.

use super::{History, Layout, Routes};
use crate::{
    access::{Budget, Permissions},
    chain::{Chain, SourceRanges},
    listener::{Listener, Role},
};
use bytes::Bytes;
use std::collections::BTreeMap;

impl Layout {
    /// Whether the listener is an inbound in a form that can follow another.
    pub fn is_inbound(&self) -> bool {
        Listener::parse(&self.source).is_some_and(|it| it.role() == Some(Role::Inbound))
    }

    /// The permissions of each chain, by the key that its reports have. Of several with one key,
    /// the last counts.
    pub fn permissions(&self) -> Vec<(String, Permissions)> {
        let listener = Listener::parse(&self.source).unwrap_or_default();
        let mut chains = Vec::from_iter(self.inbound_chains(&self.source).into_values());
        chains.sort_by_key(Chain::has_permissions);
        chains
            .iter()
            .map(|chain| (chain.report_key(listener.name()), chain.permissions()))
            .collect()
    }

    /// The addresses that may call in plain text, by the key that their reports have.
    pub fn plain_text_sources(&self) -> BTreeMap<String, SourceRanges> {
        let listener = Listener::parse(&self.source).unwrap_or_default();
        let chains = self.inbound_chains(&self.source).into_values();

        let mut all = BTreeMap::<_, SourceRanges>::new();
        for chain in chains.filter(Chain::is_for_plain_text) {
            let key = chain.sources_key(listener.name());
            all.entry(key).or_default().add(chain.sources());
        }
        all
    }

    /// The addresses whose connections on the [`Layout::removed_chains`] have to end.
    pub fn denied_sources(&self) -> SourceRanges {
        SourceRanges::denied_by(self.inbound_chains(&self.source).values())
    }

    /// Whether a `newer` listener has other chains, or other rules about who may call.
    pub fn has_other_guards(&self, newer: &Bytes) -> bool {
        let old = self.inbound_chains(&self.source);
        let new = self.inbound_chains(newer);
        let mut pairs = old.values().zip(new.values());
        !old.keys().eq(new.keys())
            || pairs.any(|(old, new)| {
                old.guards() != new.guards() || old.denied_sources != new.denied_sources
            })
    }

    /// The routes of this layout, with the permissions of a `newer` listener.
    pub fn routes_following(&self, newer: &Bytes) -> Vec<Routes> {
        let newer = self.inbound_chains(newer);
        self.routes_with(|chain| {
            let newest = counterpart(&newer, chain);
            newest.filter(|newest| newest.guards() != chain.guards())
        })
    }

    /// Whether a `newer` listener may deny a call that this layout would serve even if it follows.
    pub fn cannot_follow(&self, newer: &Bytes) -> bool {
        let newer = self.inbound_chains(newer);
        let denied = SourceRanges::denied_by(newer.values());
        let mut removed = self.removed.iter();
        if removed.any(|it| it.misses_denied(&denied, &self.support)) {
            return true;
        }

        let chains = self.inbound_chains(&self.source);
        let mut chains = chains.iter().filter(|(_, it)| it.takes_connections());
        let mut budget = Budget::default();
        chains.any(|(key, chain)| {
            let similar = || newer.values().find(|it| chain.is_succeeded_by(it));
            let Some(next) = newer.get(key).or_else(similar) else {
                return !chain.matches_server_name();
            };
            !next.takes_connections()
                || chain.misses_exclusion(next)
                || chain.misses_denial(next, &mut budget)
        })
    }

    /// The HTTP chains with permissions that the `next` layout drains. They can still get requests.
    pub fn drained_by(&self, next: &Layout) -> Option<Layout> {
        let is_drained = |history: &&History| {
            let chain = || Chain::parse(&history.current.source, Role::Inbound, &self.support);
            next.versions().all(|it| it.name != history.current.name)
                && self.is_inbound()
                && chain().is_some_and(|it| it.manager.is_some() && it.has_permissions())
        };
        let histories = Vec::from_iter(self.histories.iter().filter(is_drained).cloned());
        (!histories.is_empty()).then(|| Layout {
            source: self.source.clone(),
            histories,
            support: self.support.clone(),
            ..Layout::default()
        })
    }

    /// The chains of a listener by their keys. There are none unless it is an inbound.
    fn inbound_chains(&self, listener: &Bytes) -> BTreeMap<Vec<u8>, Chain> {
        let listener = Listener::parse(listener).filter(|it| it.role() == Some(Role::Inbound));
        let chains = listener.iter().flat_map(Listener::chains);
        let chains = chains.filter_map(|chain| Chain::parse(chain, Role::Inbound, &self.support));
        chains.map(|chain| (chain.key(), chain)).collect()
    }
}

/// The chain of a `newer` listener that has the permissions for the clients of an older `chain`.
fn counterpart<'a>(newer: &'a BTreeMap<Vec<u8>, Chain>, chain: &Chain) -> Option<&'a Chain> {
    let serves_them = |it: &&Chain| it.has_permissions() && it.clients() == chain.clients();
    let same = newer.get(&chain.key());
    same.or_else(|| newer.values().find(serves_them))
}

/// Returns the `old` listener with the permissions of a `newer` one in addition to its own. It is
/// `None` if those deny nobody else.
pub fn with_permissions_of(old: &Bytes, newer: &Bytes) -> Option<Bytes> {
    let layout = Layout::default();
    let listener = Listener::parse(old).filter(|it| it.role() == Some(Role::Inbound))?;
    let newer = layout.inbound_chains(newer);

    let mut is_changed = false;
    let mut chains = Vec::new();
    for encoded in listener.chains() {
        let chain = Chain::parse(encoded, Role::Inbound, &layout.support)?;
        if chain.is_for_plain_text() && !newer.contains_key(&chain.key()) {
            match newer.values().find(|it| chain.has_match_like(it)) {
                Some(newest) if chain.misses_exclusion(newest) => {
                    is_changed = true;
                    chains.push(chain.with_sources_of(newest));
                    continue;
                }
                None if chain.names_sources() => {
                    is_changed = true;
                    continue;
                }
                _ => {}
            }
        }

        let restricted = counterpart(&newer, &chain)
            .filter(|newest| chain.misses_denial(newest, &mut Budget::default()))
            .and_then(|newest| chain.with_permissions_of(newest));
        is_changed |= restricted.is_some();
        chains.push(restricted.unwrap_or_else(|| encoded.clone()));
    }
    is_changed.then(|| listener.with_chains(chains.iter(), None, None))
}
