//! The rules that redirect a machine's traffic, in no firewall's language. Pure.
//!
//! The scope `all` has the NAT chains of `redirection`, and `bypass`. The scope `mesh` has those of
//! `mesh_redirection` for its `workloads`, and `client_address`, `container_ports`, `host_view` and
//! `sidecar_ports`.

mod bypass;
mod client_address;
mod container_ports;
mod host_view;
mod language;
mod mesh_redirection;
mod port_clash;
mod redirection;
mod sets;
mod sidecar_ports;
mod workloads;

pub use bypass::TAG_BITS;
pub use container_ports::{BridgedContainer, ClosedLinkPort, PublishedPort};
pub use language::{Action, Chain, Field, FieldValue, PortField, Rule, Ruleset, Stage, Test};
pub use sets::{Element, FilledSet, PortSet, Set, WorkloadKey};
pub use workloads::{Cgroup, Members, membership, sets_of_workload};

use crate::{
    config::{Config, Scope},
    connections::OpenConnection,
    interception::Interception,
    values::{Protocol, Span},
};
use ikada_dp_common::host::Family;
use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};
use workloads::{ActiveWorkload, OWNERS};

/// Connection tracking keeps the proxy's own DNS questions in this zone.
const DNS_ZONE: u16 = 15053;
/// The zones of the connections that a proxy opens.
pub const PROXY_ZONES: [u16; 2] = [client_address::CLIENT_ZONE, DNS_ZONE];
const ROOT: u32 = 0;
const DNS: Span<u16> = Span(53, 53);
const EVERY_PORT: Span<u16> = Span(1, u16::MAX);

/// What the rules need to know of the machine.
#[derive(Debug, Default)]
pub struct Machine {
    pub proxy_user: u32,
    /// The user of a local resolver: the proxy hands questions to it, so its own must not come
    /// back.
    pub resolver_user: Option<u32>,
    pub name_servers: Vec<IpAddr>,
    /// The bridges that lead to its containers.
    pub bridges: Vec<String>,
    /// What the scope `mesh` redirects, by the name of the workload. One without an entry has no
    /// ports and no members.
    pub interceptions: BTreeMap<String, Interception>,
    /// By the name of the workload. Its users are in the configuration.
    pub members: BTreeMap<String, Members>,
    pub open_connections: Vec<OpenConnection>,
    /// What the earlier rules have put into [`Set::Called`].
    pub called: Vec<SocketAddr>,
    /// The kernel has `CONFIG_NF_CONNTRACK_TIMEOUT`, which [`Action::ExpireOnClose`] needs.
    pub has_timeout_policies: bool,
}

fn user(id: u32) -> Test {
    Test::User(Span(id, id))
}

/// Returns the rules of one address family.
pub fn ruleset(config: &Config, machine: &Machine, family: Family) -> Ruleset {
    let mut rules = match config.scope {
        Scope::All => scope_all(config, machine, family),
        Scope::Mesh => scope_mesh(config, machine, family),
    };

    let is_foreign = |test: &Test| {
        matches!(
            test,
            Test::From(n) | Test::To(n) | Test::NotTo(n) if Family::of(n.addr()) != family
        )
    };
    for chain in &mut rules.chains {
        chain.rules.retain(|rule| !rule.0.iter().any(is_foreign));
    }
    rules
}

fn scope_all(config: &Config, machine: &Machine, family: Family) -> Ruleset {
    let mut chains = redirection::chains(config, machine, family);
    chains.extend(container_chains(machine, family));
    chains.extend(stray_chain(config));
    chains.extend(bypass::chains(config, machine));

    if let Some(rule) = dns_zone(config, machine) {
        chains.push(Chain::base("own_dns", Stage::Raw, "output", vec![rule]));
    }
    let unknown = reject_virtual_ips(config);
    chains.push(Chain::base("virtual_ips", Stage::Filter, "output", unknown));
    let own_ports = reject_own_ports(config);
    chains.push(Chain::base("own_ports", Stage::Filter, "input", own_ports));

    Ruleset {
        chains,
        ..Ruleset::default()
    }
}

fn scope_mesh(config: &Config, machine: &Machine, family: Family) -> Ruleset {
    let active = ActiveWorkload::all(config, machine);
    let mut rules = membership(config, machine, family);
    rules
        .sets
        .extend(sets::sets(config, machine, &active, family));
    mesh_redirection::add(config, machine, &active, family, &mut rules);

    let mut dns_zones = Vec::new();
    let mut zoned = &active[..0];
    if let Some(of_proxy) = dns_zone(config, machine) {
        let of_others = vec![
            Test::Ports(Protocol::Udp, DNS),
            Test::NotUser(machine.proxy_user),
        ];
        dns_zones = vec![of_proxy, Rule(of_others, Action::jump(OWNERS))];
        zoned = &active;
    }
    sidecar_ports::add_container_queries(zoned, &mut rules);

    let chains = &mut rules.chains;
    chains.extend(container_chains(machine, family));
    chains.extend(stray_chain(config));
    chains.extend(client_address::chains(config, machine, dns_zones));
    chains.extend(sidecar_ports::chains(config, machine, &active, family));
    chains.extend(host_view::chains(config, machine));
    chains.extend(port_clash::chains(config));
    rules
}

fn stray_chain(config: &Config) -> Option<Chain> {
    let rules = vec![Rule(vec![Test::Invalid], Action::Drop)];
    config.drop_invalid_packets.then(|| Chain {
        first: false,
        ..Chain::base("strays", Stage::Mangle, "prerouting", rules)
    })
}

/// An application that takes the port of an earlier question of the proxy would pass for that
/// connection, and not be redirected.
fn dns_zone(config: &Config, machine: &Machine) -> Option<Rule> {
    let dns = &config.redirect.dns;
    let tests = vec![Test::Ports(Protocol::Udp, DNS), user(machine.proxy_user)];

    (dns.enabled && !dns.skip_conntrack_zone_split).then_some(Rule(tests, Action::Zone(DNS_ZONE)))
}

/// The proxy passes a connection to an unknown port of a virtual IP on to that address. No machine
/// has it, so the client would hang.
fn reject_virtual_ips(config: &Config) -> Vec<Rule> {
    let networks = config.redirect.virtual_ips.0.iter();
    networks
        .map(|network| {
            let opening = vec![
                Test::To(*network),
                Test::Ports(Protocol::Tcp, EVERY_PORT),
                Test::Syn,
            ];
            Rule(opening, Action::Reset)
        })
        .collect()
}

/// The proxy forwards a connection to its original destination. If that is the proxy's own port, it
/// would connect to itself without end.
fn reject_own_ports(config: &Config) -> Vec<Rule> {
    proxy_ports(config)
        .map(|port| {
            let tests = vec![
                Test::Ports(Protocol::Tcp, port),
                Test::Syn,
                Test::NotRedirected,
            ];
            Rule(tests, Action::Reset)
        })
        .collect()
}

/// Gives the proxy's connections to a container an address that the container can answer, and keeps
/// containers away from the loopback addresses.
fn container_chains(machine: &Machine, family: Family) -> Vec<Chain> {
    if machine.bridges.is_empty() {
        return Vec::new();
    }
    let passing = |bridge: &String| {
        Rule(
            vec![
                Test::GoesBy(bridge.clone()),
                Test::From(family.passing_source().into()),
            ],
            Action::Masquerade,
        )
    };
    let guard = |bridge: &String| {
        [Test::To(family.loopback()), Test::From(family.loopback())]
            .map(|test| Rule(vec![Test::ComesBy(bridge.clone()), test], Action::Drop))
    };
    vec![
        Chain {
            name: "to_containers".to_owned(),
            stage: Stage::Nat,
            hook: Some("postrouting"),
            first: true,
            rules: machine.bridges.iter().map(passing).collect(),
        },
        Chain {
            name: "loopback".to_owned(),
            stage: Stage::Raw,
            hook: Some("prerouting"),
            first: true,
            rules: machine.bridges.iter().flat_map(guard).collect(),
        },
    ]
}

/// The TCP ports on which Envoy accepts redirected connections.
fn proxy_ports(config: &Config) -> impl Iterator<Item = Span<u16>> {
    [&config.redirect.inbound, &config.redirect.outbound]
        .into_iter()
        .filter(|flow| flow.enabled)
        .map(|flow| Span(flow.port, flow.port))
}

#[cfg(test)]
mod tests;
