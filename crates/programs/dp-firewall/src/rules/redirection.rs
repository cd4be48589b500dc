//! The NAT chains of the scope `all`, and the rules that the scope `mesh` has too.

use super::{
    Action, Chain, DNS, EVERY_PORT, Machine, Rule, Stage, Test, bypass::TAG, proxy_ports, user,
};
use crate::{
    config::{Config, Flow},
    values::{Protocol, Span},
};
use ikada_dp_common::host::Family;
use ipnet::IpNet;

/// Takes connections to this machine's ports.
pub(super) const INBOUND: &str = "inbound";

pub(super) fn chains(config: &Config, machine: &Machine, family: Family) -> Vec<Chain> {
    let mut inbound = inbound_rules(config);
    inbound.insert(0, Rule(vec![Test::Marked(TAG)], Action::Mark(0)));
    let arriving = arriving_rules(config);
    let leaving = leaving_rules(config, machine, family);

    let mut chains = vec![
        Chain::called(INBOUND, Stage::Nat, inbound),
        Chain::base("arriving", Stage::Nat, "prerouting", arriving),
        Chain::base("leaving", Stage::Nat, "output", leaving),
    ];
    chains
        .iter_mut()
        .flat_map(|chain| &mut chain.rules)
        .for_each(redirect_new_connections_only);
    chains
}

/// Restricts a TCP redirection to SYN packets. If nothing tracked connections before the rules were
/// installed, the kernel treats the next packet of an open connection as a new one, and redirecting
/// that packet would cut the connection.
pub(super) fn redirect_new_connections_only(Rule(tests, action): &mut Rule) {
    let tcp = tests
        .iter()
        .position(|test| matches!(test, Test::Ports(Protocol::Tcp, _)));
    if let (Some(at), Action::Redirect(_) | Action::ToLocalhost(_)) = (tcp, action) {
        tests.insert(at + 1, Test::Syn);
    }
}

/// Redirects the ports of a flow, of packets that pass the `tests` and one of the `targets`.
pub(super) fn port_rules(
    flow: &Flow,
    tests: &[Test],
    targets: &[Vec<Test>],
    action: &Action,
) -> Vec<Rule> {
    if !flow.enabled {
        return Vec::new();
    }
    let rule = |ports: &Span<u16>, target: &[Test], action: &Action| {
        let ports = [Test::Ports(Protocol::Tcp, *ports)];
        Rule([tests, &ports, target].concat(), action.clone())
    };
    let taken = if flow.include_ports.0.is_empty() {
        &[EVERY_PORT][..]
    } else {
        &flow.include_ports.0
    };

    let left = flow.exclude_ports.0.iter();
    let mut rules: Vec<Rule> = left.map(|ports| rule(ports, &[], &Action::Leave)).collect();
    for target in targets {
        rules.extend(taken.iter().map(|ports| rule(ports, target, action)));
    }
    rules
}

/// Redirects the outgoing connections that pass the `tests`.
fn outbound_rules(config: &Config, tests: &[Test]) -> Vec<Rule> {
    let flow = &config.redirect.outbound;
    port_rules(flow, tests, &[Vec::new()], &Action::Redirect(flow.port))
}

pub(super) fn inbound_rules(config: &Config) -> Vec<Rule> {
    let flow = &config.redirect.inbound;
    // Connections to the proxy's own ports are left for `reject_own_ports`.
    let excluded = flow
        .exclude_networks
        .0
        .iter()
        .map(|network| Test::From(*network));
    let left = excluded.chain(proxy_ports(config).map(|port| Test::Ports(Protocol::Tcp, port)));
    let mut rules: Vec<Rule> = left.map(|test| Rule(vec![test], Action::Leave)).collect();

    let action = Action::Redirect(flow.port);
    rules.extend(port_rules(flow, &[], &[Vec::new()], &action));
    rules
}

fn arriving_rules(config: &Config) -> Vec<Rule> {
    let outbound = &config.redirect.outbound;
    let dns = &config.redirect.dns;
    let mut rules = Vec::new();
    for guests in &config.redirect.vnet.networks.0 {
        let with = |test| {
            vec![
                Test::ComesBy(guests.interface.clone()),
                Test::From(guests.network),
                test,
            ]
        };
        if dns.enabled {
            rules.extend(Protocol::BOTH.map(|protocol| {
                Rule(with(Test::Ports(protocol, DNS)), Action::Redirect(dns.port))
            }));
        }
        rules.extend(
            outbound
                .exclude_networks
                .0
                .iter()
                .map(|network| Rule(with(Test::To(*network)), Action::Leave)),
        );
        let beyond = with(Test::NotTo(guests.network));
        rules.extend(outbound_rules(config, &beyond));
    }
    rules.extend(
        config
            .redirect
            .vnet
            .networks
            .0
            .iter()
            .map(|guests| Rule(vec![Test::ComesBy(guests.interface.clone())], Action::Leave)),
    );
    rules.push(Rule(vec![Test::EndsHere], Action::jump(INBOUND)));
    rules
}

/// By this rule `watch` tells that the rules are there.
pub(super) fn probe_rule() -> Rule {
    let own = IpNet::from(Family::V4.passing_source());
    let tests = vec![
        Test::From(own),
        Test::To(own),
        Test::Ports(Protocol::Udp, EVERY_PORT),
    ];
    Rule(tests, Action::ToLoopback)
}

fn leaving_rules(config: &Config, machine: &Machine, family: Family) -> Vec<Rule> {
    let outbound = &config.redirect.outbound;
    let proxy = user(machine.proxy_user);
    let mut rules = vec![
        probe_rule(),
        // The proxy hands a connection to its application.
        Rule(
            vec![Test::StaysHere, Test::From(family.passing_source().into())],
            Action::Leave,
        ),
        Rule(
            vec![Test::Ports(Protocol::Tcp, DNS), proxy.clone()],
            Action::Leave,
        ),
        // The proxy has chosen the instance beside it: that connection has to go through the
        // inbound listener like any other.
        Rule(
            vec![
                Test::StaysHere,
                Test::NotTo(family.loopback()),
                proxy.clone(),
            ],
            Action::jump(INBOUND),
        ),
        Rule(vec![proxy], Action::Leave),
    ];
    rules.extend(excluded_users(config));
    // Before the excluded networks: the name server is often in one of them.
    rules.extend(dns_rules(config, machine, config.redirect.dns.port));
    rules.push(Rule(vec![Test::StaysHere], Action::Leave));
    rules.extend(
        outbound
            .exclude_networks
            .0
            .iter()
            .map(|network| Rule(vec![Test::To(*network)], Action::Leave)),
    );
    rules.extend(outbound_rules(config, &[]));
    rules
}

pub(super) fn excluded_users(config: &Config) -> Vec<Rule> {
    let mut rules = Vec::new();
    for excluded in &config.redirect.outbound.exclude_users.0 {
        for ports in excluded.protocols.iter().flat_map(|protocol| {
            excluded
                .ports
                .iter()
                .map(|ports| Test::Ports(*protocol, *ports))
        }) {
            rules.extend(
                excluded
                    .users
                    .iter()
                    .map(|users| Rule(vec![ports.clone(), Test::User(*users)], Action::Leave)),
            );
        }
    }
    rules
}

/// Redirects the queries of local processes to a port.
pub(super) fn dns_rules(config: &Config, machine: &Machine, port: u16) -> Vec<Rule> {
    let dns = &config.redirect.dns;
    let mut rules = Vec::new();
    if !dns.enabled {
        return rules;
    }
    for question in Protocol::BOTH.map(|protocol| Test::Ports(protocol, DNS)) {
        rules.extend(
            machine
                .resolver_user
                .map(|id| Rule(vec![question.clone(), user(id)], Action::Leave)),
        );
        match dns.capture_all {
            true => rules.push(Rule(vec![question], Action::Redirect(port))),
            false => rules.extend(machine.name_servers.iter().map(|ip| {
                Rule(
                    vec![question.clone(), Test::To((*ip).into())],
                    Action::Redirect(port),
                )
            })),
        }
    }
    rules
}
