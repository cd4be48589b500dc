//! The addresses that decide which connections are held.

use super::{
    RelayState,
    held::{Held, Name},
};
use crate::holding::chains::has_detour;
use ikada_first_use::listed::{NAME, is_call};
use std::net::SocketAddr;

fn call_address(name: &str) -> Option<SocketAddr> {
    name.strip_prefix(NAME)?.strip_prefix(':')?.parse().ok()
}

impl RelayState {
    /// An Envoy without a stream keeps its listeners, but the relay does not know them.
    pub(crate) fn knows_addresses(&self) -> bool {
        self.listeners.envoy.is_some() && self.listeners.is_complete && !self.is_generating()
    }

    /// Counts the changes that may affect the known addresses or the passthrough listeners.
    pub fn address_revision(&self) -> u64 {
        self.address_revision
    }

    /// The addresses that can wait for their first use. Some are repeated.
    pub fn known_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        // A withdrawn address keeps its listener for a while.
        let generated = self.by_address.iter().filter(|(_, name)| !is_call(name));
        generated
            .map(|(address, _)| *address)
            .chain(self.catalogue.ports())
            .chain(self.listed_addresses())
    }

    /// The known addresses whose listeners Envoy has.
    pub fn loaded_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.by_address
            .iter()
            .filter(|(_, name)| self.listeners.slot(name).is_some_and(|slot| slot.is_active))
            .map(|(address, _)| *address)
    }

    /// The addresses of the calls whose listeners Envoy may have, from before they are sent until
    /// it has ACKed their removal. Some are repeated.
    pub fn called_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        let in_envoy = self.listeners.envoy.iter().flat_map(|it| it.slot_names());
        let names = self.by_address.values().chain(in_envoy);
        names.filter_map(|name| call_address(name))
    }

    fn passthrough(&self) -> impl Iterator<Item = (&Name, &Held)> {
        let all = self.listeners.held.iter();
        all.filter(|(_, held)| held.needs.is_none() && has_detour(&held.body))
    }

    /// The addresses of the listeners that take redirected outgoing connections. The library looks
    /// each up only once, so they must not depend on whether anything can wait yet.
    pub fn passthrough_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        let all = self.listeners.held.values();
        all.filter(|held| held.hands_off_outbound)
            .filter_map(|held| held.socket)
    }

    /// Sends Envoy the passthrough listeners again.
    pub(crate) fn repeat_passthrough(&mut self) {
        let names: Vec<Name> = self.passthrough().map(|(name, _)| name.clone()).collect();
        names.iter().for_each(|name| self.listeners.repeat(name));
    }

    pub fn has_current_passthrough(&self) -> bool {
        self.passthrough()
            .all(|(name, _)| self.listeners.is_answered(name))
    }
}
