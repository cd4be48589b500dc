//! What the firewall of a sidecar with the scope `mesh` is to redirect, and how much of it the
//! kernel has.

use super::RelayState;
use crate::FirewallEvent;
use ikada_envoy::interception::ListenerInterception;
use std::{collections::BTreeSet, net::SocketAddr};

/// All that the firewall needs besides the destinations.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FirewallRules {
    pub inbound_ports: BTreeSet<u16>,
    pub strict_ports: BTreeSet<u16>,
    pub loopback_ports: BTreeSet<u16>,
    pub takes_outside: bool,
}

/// What the firewall is to redirect at one [`RelayState::address_revision`].
#[derive(Debug, PartialEq)]
pub struct FirewallList {
    pub revision: u64,
    pub rules: FirewallRules,
    /// Some are repeated, and virtual IPs are among them.
    pub destinations: Vec<SocketAddr>,
}

/// It exists while the firewall follows the relay.
#[derive(Default)]
pub(super) struct FirewallState {
    wanted: FirewallRules,
    /// The addresses of the node's listeners that do not wait for a first use.
    destinations: Vec<SocketAddr>,
    /// The part of `wanted` that the kernel is certain to have. What was unwanted for a moment may
    /// be on its way out, so it counts only after the next delivery.
    in_kernel: FirewallRules,
    delivered_revision: Option<u64>,
}

impl FirewallState {
    fn forget_unwanted(&mut self) {
        let FirewallState {
            wanted, in_kernel, ..
        } = self;
        in_kernel.inbound_ports = &in_kernel.inbound_ports & &wanted.inbound_ports;
        in_kernel.strict_ports = &in_kernel.strict_ports & &wanted.strict_ports;
        in_kernel.loopback_ports = &in_kernel.loopback_ports & &wanted.loopback_ports;
        in_kernel.takes_outside &= wanted.takes_outside;
    }
}

impl RelayState {
    pub(crate) fn on_firewall_event(&mut self, event: FirewallEvent) {
        match event {
            FirewallEvent::Started if self.firewall.is_some() => {}
            FirewallEvent::Started => {
                self.firewall = Some(FirewallState::default());
                self.read_listeners_for_firewall();
            }
            FirewallEvent::Delivered { revision, rules } => {
                if let Some(firewall) = &mut self.firewall {
                    firewall.delivered_revision = Some(revision);
                    firewall.in_kernel = rules;
                    firewall.forget_unwanted();
                }
            }
            FirewallEvent::Released => self.firewall = None,
        }
    }

    /// A listener that Envoy has rejected counts too, so that its port stays closed.
    pub(super) fn read_listeners_for_firewall(&mut self) {
        let Some(firewall) = &mut self.firewall else {
            return;
        };
        let mut wanted = FirewallRules {
            takes_outside: true,
            ..FirewallRules::default()
        };
        firewall.destinations.clear();

        let listeners = self.listeners.held.values();
        for listener in listeners.filter(|held| held.needs.is_none()) {
            let needs = ListenerInterception::of(&listener.body);
            wanted.inbound_ports.extend(needs.inbound_ports);
            wanted.strict_ports.extend(needs.strict_ports);
            wanted.loopback_ports.extend(needs.loopback_ports);
            wanted.takes_outside &= !needs.leaves_outside_alone;
            firewall.destinations.extend(needs.destinations);
        }
        firewall.wanted = wanted;
        firewall.forget_unwanted();
    }

    /// Whether Envoy has yet to be sent a listener that nothing holds connections for.
    fn has_unsent_listener(&self) -> bool {
        let is_unsent = |name: &str| {
            let is_unmarked = self
                .listeners
                .get(name)
                .is_some_and(|it| it.needs.is_none());
            is_unmarked && self.listeners.slot(name).is_none()
        };
        let mut due = self.listeners.envoy.iter().flat_map(|envoy| &envoy.due);
        due.any(|name| is_unsent(name))
    }

    /// Whether the firewall follows, and all listeners of its list have left the state.
    pub(crate) fn has_firewall_list(&self) -> bool {
        self.firewall.is_some() && self.knows_addresses() && !self.has_unsent_listener()
    }

    pub(crate) fn firewall_list(&self) -> Option<FirewallList> {
        let firewall = self.firewall.as_ref()?;
        let unmarked = firewall.destinations.iter().copied();
        Some(FirewallList {
            revision: self.address_revision,
            rules: firewall.wanted.clone(),
            destinations: self.known_addresses().chain(unmarked).collect(),
        })
    }

    /// Whether the kernel has the ports and takes the outside as the listeners ask. It is true if
    /// no firewall follows.
    pub(crate) fn has_firewall_rules(&self) -> bool {
        let mut firewall = self.firewall.iter();
        firewall.all(|it| it.in_kernel == it.wanted)
    }

    /// Whether a firewall follows, and redirects the ports of all inbounds.
    pub fn redirects_inbounds(&self) -> bool {
        self.firewall.as_ref().is_some_and(|it| {
            it.delivered_revision.is_some() && it.in_kernel.inbound_ports == it.wanted.inbound_ports
        })
    }

    /// Whether the kernel has the whole list. It is true if no firewall follows.
    pub fn is_in_firewall(&self) -> bool {
        let mut firewall = self.firewall.iter();
        firewall.all(|it| it.delivered_revision == Some(self.address_revision))
    }
}
