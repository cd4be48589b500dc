//! Finds out what the machine's own firewall does with the calls of the mesh.
//!
//! The callers' addresses and interfaces are unknown, and so is the meaning of most conditions. A
//! rule with such a condition may match, so a firewall that is not reported can still drop a call.

mod conflicts;
mod iptables;
pub(crate) mod mirror;
mod nftables;
mod table;

pub use conflicts::{Conflict, conflicts, container_conflicts};

use crate::{
    config::INBOUND_PORT,
    firewall::{Firewall, Step},
};
use ikada_dp_common::host::Family;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use table::{Match, Outcomes, Table, Verdict};

/// The first packet of a TCP connection from another machine.
#[derive(Clone, Copy, Debug)]
pub struct InboundCall {
    pub family: Family,
    /// The port that the caller dials. With the scope `mesh`, filters see it after redirection too.
    pub port: u16,
}

/// A chain that drops a call.
#[derive(Debug, PartialEq)]
pub struct DroppingChain {
    pub description: String,
    /// The command that makes the chain accept the call.
    pub repair: String,
}

/// Returns the first chain that is certain to drop the call.
pub fn dropping_chain(call: InboundCall) -> Option<DroppingChain> {
    HostRules::read(call.family).dropping_chain(call)
}

/// What is known of the first packet of a TCP connection.
#[derive(Clone, Copy)]
struct Probe {
    family: Family,
    /// Both of its addresses are localhost. Otherwise one is that of another machine.
    is_loopback: bool,
    port: Option<u16>,
    /// Its destination port before NAT.
    original_port: Option<u16>,
    is_redirected: bool,
    /// The user who has opened it.
    user: Option<u32>,
}

impl Probe {
    fn unknown(family: Family) -> Probe {
        Probe {
            family,
            is_loopback: false,
            port: None,
            original_port: None,
            is_redirected: false,
            user: None,
        }
    }

    fn inbound(family: Family, port: u16) -> Probe {
        Probe {
            port: Some(port),
            original_port: Some(port),
            ..Probe::unknown(family)
        }
    }

    /// A connection between the proxy and a local program, as filters see it.
    fn loopback(family: Family) -> Probe {
        Probe {
            is_loopback: true,
            port: Some(INBOUND_PORT),
            ..Probe::unknown(family)
        }
    }

    fn localhost(self) -> IpAddr {
        match self.family {
            Family::V4 => Ipv4Addr::LOCALHOST.into(),
            Family::V6 => Ipv6Addr::LOCALHOST.into(),
        }
    }
}

/// Where a chain filters.
#[derive(Clone, Copy, PartialEq)]
enum Hook {
    Input,
    Output,
    /// The operator's chain for the connections that Docker forwards to its containers.
    DockerUser,
}

/// What a new rule accepts.
#[derive(Clone, Copy)]
enum Allowance {
    Port(u16),
    UdpPort(u16),
    Loopback,
    User(u32),
}

/// A base chain, with the rules of its table that may match a probe.
struct Filter {
    firewall: Firewall,
    hook: Hook,
    description: String,
    /// The command that puts a rule at its top, without that rule.
    insertion: String,
    chain: String,
    policy_drops: bool,
    table: Table,
}

impl Filter {
    fn outcomes(&self) -> Outcomes {
        self.table
            .outcomes(&self.chain, self.policy_drops, Match::Maybe)
    }

    /// Whether it drops the packet if none of the uncertain rules matches.
    fn drops_by_default(&self) -> bool {
        let outcomes = self
            .table
            .outcomes(&self.chain, self.policy_drops, Match::Yes);
        outcomes.may_drop
    }

    fn repair(&self, allowance: Allowance) -> String {
        let rule = if self.firewall == Firewall::Nftables {
            nftables::accepting_rule(self.hook, allowance)
        } else {
            iptables::accepting_rule(self.hook, allowance)
        };
        format!("{} {rule}", self.insertion)
    }
}

/// The rules of all firewalls of the machine, for one address family.
#[derive(Default)]
struct HostRules {
    nftables: nftables::Ruleset,
    /// The output of each `iptables-save`.
    iptables: Vec<(Firewall, String)>,
}

impl HostRules {
    /// A firewall that cannot be read is one that the kernel lacks.
    fn read(family: Family) -> HostRules {
        let mut firewalls = Firewall::installed();
        firewalls.dedup_by(|a, b| a.is_same_as(*b));

        let mut rules = HostRules::default();
        for firewall in firewalls {
            if firewall == Firewall::Nftables {
                let json = Step::new("nft --json list ruleset").run();
                rules.nftables =
                    serde_json::from_str(&json.unwrap_or_default()).unwrap_or_default();
            } else if let Ok(saved) = firewall.present(family) {
                rules.iptables.push((firewall, saved));
            }
        }
        rules
    }

    fn filters(&self, hook: Hook, probe: Probe) -> Vec<Filter> {
        let mut filters = self.nftables.filters(hook, probe);
        for (firewall, saved) in &self.iptables {
            filters.push(iptables::filter(saved, *firewall, hook, probe));
        }
        filters
    }

    /// Returns how surely each rule with this verdict matches, in whichever chain it is.
    fn matches(&self, verdict: &Verdict, probe: Probe) -> Vec<Match> {
        let mut tables = self.nftables.tables(probe);
        for (_, saved) in &self.iptables {
            tables.extend(["*raw", "*nat"].map(|name| iptables::table(saved, name, probe)));
        }

        let rules = tables.into_iter().flat_map(Table::into_rules);
        rules
            .filter(|it| it.verdict == *verdict)
            .map(|it| it.matches)
            .collect()
    }

    fn dropping_chain(&self, call: InboundCall) -> Option<DroppingChain> {
        let filters = self.filters(Hook::Input, Probe::inbound(call.family, call.port));
        let filter = filters.into_iter().find(|it| !it.outcomes().may_accept)?;

        Some(DroppingChain {
            repair: filter.repair(Allowance::Port(call.port)),
            description: filter.description,
        })
    }
}

#[cfg(test)]
mod tests;
