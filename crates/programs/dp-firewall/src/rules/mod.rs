//! The rules that redirect a machine's traffic, in no firewall's language. Pure.
//!
//! Both scopes share the NAT chains of `redirection`. The scope `all` adds `bypass`, and the scope
//! `mesh` adds `client_address` and `host_view`.

mod bypass;
mod client_address;
mod host_view;
mod language;
mod redirection;

pub use bypass::TAG_BITS;
pub use language::{
    Action, Chain, Field, FieldValue, Rule, Ruleset, Set, SetElements, Stage, Test,
};

use crate::{
    config::{Config, Scope},
    connections::OpenConnection,
    interception::Interception,
    values::{Protocol, Span},
};
use ikada_dp_common::host::Family;
use std::net::IpAddr;

/// Connection tracking keeps the proxy's own DNS questions in this zone.
const DNS_ZONE: u16 = 15053;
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
    /// What the scope `mesh` redirects. With `None` it redirects no new connection.
    pub interception: Option<Interception>,
    pub open_connections: Vec<OpenConnection>,
}

fn user(id: u32) -> Test {
    Test::User(Span(id, id))
}

/// Returns the rules of one address family.
pub fn ruleset(config: &Config, machine: &Machine, family: Family) -> Ruleset {
    let mut chains = redirection::chains(config, machine, family);
    chains.extend(container_chains(machine, family));
    if config.drop_invalid_packets {
        let rules = vec![Rule(vec![Test::Invalid], Action::Drop)];
        chains.push(Chain {
            first: false,
            ..Chain::base("strays", Stage::Mangle, "prerouting", rules)
        });
    }

    let dns_zone = Vec::from_iter(dns_zone(config, machine));
    let sets = match config.scope {
        Scope::All => {
            chains.extend(bypass::chains(config, machine));
            if !dns_zone.is_empty() {
                chains.push(Chain::base("own_dns", Stage::Raw, "output", dns_zone));
            }
            let unknown = reject_virtual_ips(config, &[]);
            chains.push(Chain::base("virtual_ips", Stage::Filter, "output", unknown));
            let own_ports = reject_own_ports(config);
            chains.push(Chain::base("own_ports", Stage::Filter, "input", own_ports));
            None
        }
        Scope::Mesh => {
            chains.extend(client_address::chains(config, machine, dns_zone));
            chains.extend(host_view::chains(config));
            Some(set_elements(config, machine, family))
        }
    };

    let is_foreign = |test: &Test| {
        matches!(
            test,
            Test::From(n) | Test::To(n) | Test::NotTo(n) if Family::of(n.addr()) != family
        )
    };
    for chain in &mut chains {
        chain.rules.retain(|rule| !rule.0.iter().any(is_foreign));
    }
    Ruleset { chains, sets }
}

fn set_elements(config: &Config, machine: &Machine, family: Family) -> SetElements {
    let Some(interception) = &machine.interception else {
        return SetElements::default();
    };
    let ports = interception.inbound_ports.iter().copied();
    let destinations = interception.destinations.iter().copied();
    let connections = machine.open_connections.iter().copied();

    SetElements {
        inbound_ports: ports
            .filter(|port| config.redirect.inbound.takes(*port))
            .collect(),
        destinations: destinations
            .filter(|address| Family::of(address.ip()) == family)
            .collect(),
        open_connections: connections
            .filter(|connection| Family::of(connection.client.ip()) == family)
            .collect(),
    }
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
fn reject_virtual_ips(config: &Config, tests: &[Test]) -> Vec<Rule> {
    let networks = config.redirect.virtual_ips.0.iter();
    networks
        .map(|network| {
            let opening = [
                Test::To(*network),
                Test::Ports(Protocol::Tcp, EVERY_PORT),
                Test::Syn,
            ];
            Rule([tests, &opening].concat(), Action::Reset)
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
            name: "to_containers",
            stage: Stage::Nat,
            hook: Some("postrouting"),
            first: true,
            rules: machine.bridges.iter().map(passing).collect(),
        },
        Chain {
            name: "loopback",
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
