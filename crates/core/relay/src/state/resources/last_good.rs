//! The versions that Envoy goes on using while it has not accepted their successors.

use super::{Held, Name, Resources};
use crate::wire::{LISTENER, Resource, Response, UNKNOWN_VERSION};
use bytes::Bytes;

impl Resources {
    /// Keeps the `previous` version of a resource if that is the one that Envoy has.
    pub(super) fn supersede(&mut self, name: &Name, previous: Held) {
        let is_accepted = self
            .slot(name)
            .is_some_and(|slot| slot.outcome.is_applied());
        if is_accepted && self.is_answered(name) {
            self.superseded.insert(name.clone(), previous);
        }
    }

    /// Frees the versions that Envoy no longer has.
    pub(super) fn release_superseded(&mut self) {
        let Some(envoy) = &self.envoy else { return };
        self.superseded.retain(|name, _| {
            let slot = envoy.slot(name);
            slot.is_some_and(|slot| !slot.outcome.is_applied() || envoy.due.contains(name))
        });
    }

    pub fn has_superseded(&self) -> bool {
        !self.superseded.is_empty()
    }

    pub fn save_superseded(&self) -> impl Iterator<Item = Resource> {
        let all = self.superseded.iter();
        all.map(|(name, held)| held.marked(&self.type_url, name))
    }

    pub fn restore_superseded(&mut self, name: Name, version: String, marked: &[u8]) {
        let held = Held::new(&self.type_url, &name, version, marked, None);
        self.superseded.insert(name, held);
    }

    fn is_rejected(&self, name: &str) -> bool {
        let slot = self.slot(name);
        slot.is_some_and(|slot| slot.outcome.is_rejected_by_envoy())
    }

    pub fn rejected(&self) -> impl Iterator<Item = (&Name, &Held)> {
        self.held.iter().filter(|(name, _)| self.is_rejected(name))
    }

    /// It is asked after each event of a start, so it searches only after a NACK.
    pub fn has_rejected(&self) -> bool {
        self.envoy.iter().any(|envoy| envoy.has_nacked) && self.rejected().next().is_some()
    }

    /// The rejected resources of which Envoy keeps a version that is not known here.
    pub fn without_last_good(&self) -> impl Iterator<Item = &Held> {
        self.rejected()
            .filter(|(name, _)| self.is_active(name) && !self.superseded.contains_key(*name))
            .map(|(_, held)| held)
    }

    pub fn lacks_subscribed(&self) -> bool {
        let mut subscribed = self.envoy.iter().flat_map(|envoy| &envoy.subscribed);
        subscribed.any(|name| self.get(name).is_none())
    }

    /// Returns what the control plane has sent, in the versions that Envoy uses or is yet to try.
    pub fn last_good(&self) -> Option<Response> {
        let is_wanted = |name: &Name| {
            let envoy = self.envoy.as_ref();
            self.needed.contains(name)
                || envoy.is_none_or(|envoy| envoy.is_wildcard || envoy.subscribed.contains(name))
        };
        let current = self.held.iter().filter(|(name, _)| {
            is_wanted(name) && !self.superseded.contains_key(*name) && !self.is_rejected(name)
        });
        let current = current.map(|(name, held)| held.marked(&self.type_url, name));
        let superseded = self.superseded.iter();
        let resources = current.chain(superseded.map(|(name, old)| self.restricted(name, old)));
        self.is_complete.then(|| self.response(resources.collect()))
    }

    /// An `old` inbound must not allow again whom its successor denies.
    fn restricted(&self, name: &str, old: &Held) -> Resource {
        let newer = self.held.get(name).filter(|_| &*self.type_url == LISTENER);
        let body = newer.and_then(|newer| {
            let [old, newer] = [old, newer].map(|held| Bytes::copy_from_slice(&held.body));
            ikada_listeners::with_permissions_of(&old, &newer)
        });
        match body {
            Some(body) => Held {
                version: UNKNOWN_VERSION.into(),
                body: body.to_vec().into(),
                ..old.clone()
            }
            .marked(&self.type_url, name),
            None => old.marked(&self.type_url, name),
        }
    }

    /// Drops the resources whose body is unusable, and returns their names.
    pub fn discard(&mut self, is_unusable: impl Fn(&[u8]) -> bool) -> Vec<Name> {
        let mut names = Vec::new();
        self.held.retain(|name, held| {
            let is_dropped = is_unusable(&held.body);
            names.extend(is_dropped.then(|| name.clone()));
            !is_dropped
        });
        names
    }
}
