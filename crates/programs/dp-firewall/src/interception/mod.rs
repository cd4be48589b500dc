//! What the rules of the scope `mesh` redirect, and its way from the sidecar to the guard.
//!
//! Each workload has one list. Its sidecar works that out, and gives it to `ikada-dp firewall` with
//! a [`GuardClient`]. The guard stores it, and answers when the kernel has it. So the list outlasts
//! the sidecar, the guard and a reboot. It ends only with [`GuardClient::release`], with its
//! workload's entry in the configuration, or with `uninstall`.

mod client;
pub(crate) mod protocol;
pub(crate) mod server;
mod store;
#[cfg(test)]
mod tests;

pub use client::{GuardClient, GuardError, reload_guard};
pub use store::{InterceptionStore, STATE_DIRECTORY};

use protocol::InterceptionUpdate;
use std::{collections::BTreeSet, net::SocketAddr};

/// The directory of the unit `ikada-dp-firewall`.
pub(crate) const GUARD_DIRECTORY: &str = "/run/ikada-firewall";
/// The guard serves the sidecars and root here.
pub const GUARD_SOCKET: &str = "/run/ikada-firewall/guard.sock";
/// A connection of any user makes the guard look up the members of its workloads.
pub(crate) const REFRESH_SOCKET: &str = "/run/ikada-firewall/refresh.sock";
/// With more destinations than this, all outgoing connections are redirected.
pub const MAX_DESTINATIONS: usize = 200_000;

/// The connections that enter the sidecar, besides those to virtual IPs and DNS queries.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Interception {
    /// The TCP ports of this machine, on all of its addresses.
    pub inbound_ports: BTreeSet<u16>,
    /// The inbound ports that accept no plain text.
    pub strict_ports: BTreeSet<u16>,
    /// The ports on which the sidecar calls its application at an address of 127.0.0.0/8.
    pub loopback_ports: BTreeSet<u16>,
    pub destinations: BTreeSet<SocketAddr>,
    /// All other outgoing connections are redirected too, because a policy restricts or changes
    /// them, or because that is not known.
    pub takes_outside: bool,
}

/// What an update has really changed.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct InterceptionChange {
    /// Something other than the destinations has changed.
    pub changes_rules: bool,
    /// These were absent.
    pub added: Vec<SocketAddr>,
    /// These were present.
    pub removed: Vec<SocketAddr>,
}

impl Interception {
    /// The update that leads here from the `earlier` list, or from any if that is not known.
    fn update_from(&self, earlier: Option<&Interception>) -> InterceptionUpdate {
        let none = BTreeSet::new();
        let before = earlier.map_or(&none, |it| &it.destinations);
        InterceptionUpdate {
            inbound_ports: self.inbound_ports.clone(),
            strict_ports: self.strict_ports.clone(),
            loopback_ports: self.loopback_ports.clone(),
            takes_outside: self.takes_outside,
            is_whole: earlier.is_none(),
            added: self.destinations.difference(before).copied().collect(),
            removed: before.difference(&self.destinations).copied().collect(),
        }
    }

    pub(crate) fn apply(&mut self, update: InterceptionUpdate) -> InterceptionChange {
        let changes_rules = self.inbound_ports != update.inbound_ports
            || self.strict_ports != update.strict_ports
            || self.loopback_ports != update.loopback_ports
            || self.takes_outside != update.takes_outside;
        self.inbound_ports = update.inbound_ports;
        self.strict_ports = update.strict_ports;
        self.loopback_ports = update.loopback_ports;
        self.takes_outside = update.takes_outside;

        let mut removed = if update.is_whole {
            self.destinations.iter().copied().collect()
        } else {
            update.removed
        };
        removed.retain(|it| !update.added.contains(it) && self.destinations.remove(it));
        let mut added = Vec::from_iter(update.added);
        added.retain(|it| self.destinations.insert(*it));

        InterceptionChange {
            changes_rules,
            added,
            removed,
        }
    }
}
