//! Shows the host's own filters each call once, as they would see it without the mesh.
//!
//! The first chain of the input and output hooks rewrites a packet, and the last one restores it
//! from its conntrack entry. In between:
//!
//! - A redirected connection has its original address and port.
//! - A connection between the proxy and a local program is one between loopback addresses, so no
//!   rule for the application's port or for the client denies it, or counts the call twice.
//!
//! Every rewrite sets fixed values, because the ordinary table and the held one both apply it. A
//! packet of any other connection meets two or three tests in each chain.

use super::{
    Action, Chain, Field, FieldValue, Rule, Set, Stage, Test,
    client_address::{IN_CLIENT_ZONE, local_reply_rule},
    reject_own_ports,
};
use crate::{config::Config, values::Protocol};
use Field::{DestinationAddress, DestinationPort, SourceAddress, SourcePort};
use FieldValue::{
    FinalDestination, FinalPort, FinalSource, Localhost, OriginalDestination, OriginalPort,
    OriginalSource, Port,
};
use Protocol::{Tcp, Udp};

const OPENING: &str = "opening";

/// A base chain, and the names of its chains for two kinds of connection.
struct Pass {
    name: &'static str,
    stage: Stage,
    hook: &'static str,
    /// For the proxy's connections from a client's address.
    from_client: (&'static str, Vec<Rule>),
    redirected: (&'static str, Vec<Rule>),
    other: Option<Rule>,
}

impl Pass {
    fn into_chains(self) -> [Chain; 3] {
        let (from_client, from_client_rules) = self.from_client;
        let (redirected, redirected_rules) = self.redirected;
        let mut rules = vec![
            Rule(vec![IN_CLIENT_ZONE], Action::Jump(from_client)),
            Rule(vec![Test::Redirected], Action::Jump(redirected)),
        ];
        rules.extend(self.other);

        [
            Chain::called(from_client, self.stage, from_client_rules),
            Chain::called(redirected, self.stage, redirected_rules),
            Chain::base(self.name, self.stage, self.hook, rules),
        ]
    }
}

pub(super) fn chains(config: &Config) -> Vec<Chain> {
    let opening = Chain::called(OPENING, Stage::BeforeFilters, opening_rules(config));
    let passes = [
        show_output(config),
        restore_output(config),
        show_input(config),
        restore_input(config),
    ];
    let chains = passes.into_iter().flat_map(Pass::into_chains);

    [opening].into_iter().chain(chains).collect()
}

fn rewrite<const N: usize>(tests: &[Test], changes: [(Field, FieldValue); N]) -> Rule {
    Rule(tests.to_vec(), Action::Rewrite(changes.into()))
}

/// Tests for one direction of a connection that was redirected to a port.
fn redirected_to(direction: Test, protocol: Protocol, port: u16) -> [Test; 3] {
    [direction, Test::Carries(protocol), Test::FinalPort(port)]
}

fn inbound(config: &Config, direction: Test) -> [Test; 3] {
    redirected_to(direction, Tcp, config.redirect.inbound.port)
}

/// The ports to which the connections of local programs are redirected.
fn outbound_ports(config: &Config) -> [(Protocol, u16); 3] {
    let dns = config.redirect.dns.port;
    [(Tcp, config.redirect.outbound.port), (Udp, dns), (Tcp, dns)]
}

/// `port` is the field that has the application's port.
fn as_loopback(config: &Config, direction: Test, interface: Test, port: Field) -> Rule {
    rewrite(
        &[direction, interface, Test::Carries(Tcp)],
        [
            (SourceAddress, Localhost),
            (DestinationAddress, Localhost),
            (port, Port(config.redirect.inbound.port)),
        ],
    )
}

/// Sets the destination of the redirected connections that this machine opens.
fn set_destination(config: &Config, address: FieldValue, port: FieldValue) -> Vec<Rule> {
    let inbound = (Tcp, config.redirect.inbound.port);
    let proxy_ports = outbound_ports(config).into_iter().chain([inbound]);

    let rule = |(protocol, proxy_port)| {
        let changes = [
            (DestinationAddress, address),
            (DestinationPort(protocol), port),
        ];
        rewrite(
            &redirected_to(Test::Original, protocol, proxy_port),
            changes,
        )
    };
    proxy_ports.map(rule).collect()
}

fn show_output(config: &Config) -> Pass {
    let to_application = as_loopback(
        config,
        Test::Original,
        Test::StaysHere,
        DestinationPort(Tcp),
    );

    // The NAT of the next hook sets the same port, so nothing restores it.
    let reply = rewrite(
        &inbound(config, Test::Reply),
        [(SourcePort(Tcp), OriginalPort)],
    );
    let mut redirected = set_destination(config, OriginalDestination, OriginalPort);
    redirected.push(reply);

    Pass {
        name: "show_output",
        stage: Stage::BeforeFilters,
        hook: "output",
        from_client: ("show_output_from_client", vec![to_application]),
        redirected: ("show_output_redirected", redirected),
        other: None,
    }
}

fn restore_output(config: &Config) -> Pass {
    // A packet for an application outside a container is restored in the input hook.
    let to_container = rewrite(
        &[Test::Original, Test::Redirected, Test::Carries(Tcp)],
        [
            (SourceAddress, OriginalSource),
            (DestinationAddress, FinalDestination),
            (DestinationPort(Tcp), FinalPort),
        ],
    );
    let redirected = set_destination(config, FinalDestination, FinalPort);

    Pass {
        name: "restore_output",
        stage: Stage::AfterFilters,
        hook: "output",
        from_client: (
            "restore_output_from_client",
            vec![local_reply_rule(), to_container],
        ),
        redirected: ("restore_output_redirected", redirected),
        other: None,
    }
}

fn by_loopback() -> Test {
    Test::ComesBy("lo".to_owned())
}

/// Sets the port of inbound connections, and the source of local programs' outbound ones.
fn set_arriving(config: &Config, port: FieldValue, source: FieldValue) -> Vec<Rule> {
    let mut rules = vec![rewrite(
        &inbound(config, Test::Original),
        [(DestinationPort(Tcp), port)],
    )];
    for (protocol, proxy_port) in outbound_ports(config) {
        let redirected = redirected_to(Test::Original, protocol, proxy_port);
        let tests = [&[by_loopback()][..], &redirected].concat();
        rules.push(rewrite(&tests, [(SourceAddress, source)]));
    }
    rules
}

fn show_input(config: &Config) -> Pass {
    let from_client = vec![
        as_loopback(config, Test::Original, by_loopback(), DestinationPort(Tcp)),
        as_loopback(config, Test::Reply, by_loopback(), SourcePort(Tcp)),
    ];
    let opening = Rule(vec![Test::Carries(Tcp), Test::Syn], Action::Jump(OPENING));

    Pass {
        name: "show_input",
        stage: Stage::BeforeFilters,
        hook: "input",
        from_client: ("show_input_from_client", from_client),
        redirected: (
            "show_input_redirected",
            set_arriving(config, OriginalPort, Localhost),
        ),
        other: Some(opening),
    }
}

fn restore_input(config: &Config) -> Pass {
    let to_application = rewrite(
        &[Test::Original, Test::Carries(Tcp)],
        [
            (SourceAddress, FinalSource),
            (DestinationAddress, FinalDestination),
            (DestinationPort(Tcp), FinalPort),
        ],
    );
    let to_proxy = rewrite(
        &[Test::Reply, Test::Carries(Tcp)],
        [
            (SourceAddress, OriginalDestination),
            (DestinationAddress, OriginalSource),
            (SourcePort(Tcp), OriginalPort),
        ],
    );

    Pass {
        name: "restore_input",
        stage: Stage::AfterFilters,
        hook: "input",
        from_client: ("restore_input_from_client", vec![to_application, to_proxy]),
        redirected: (
            "restore_input_redirected",
            set_arriving(config, FinalPort, FinalSource),
        ),
        other: None,
    }
}

/// Stops the new connections that would reach the proxy or its application without being
/// redirected, as they do when another program turns off their tracking.
fn opening_rules(config: &Config) -> Vec<Rule> {
    let guests = config.redirect.vnet.networks.0.iter();
    let excluded = config.redirect.inbound.exclude_networks.0.iter();
    // The host's own NAT may lead a port that is not enrolled to one that is.
    let expected = [by_loopback(), Test::Redirected]
        .into_iter()
        .chain(guests.map(|it| Test::ComesBy(it.interface.clone())))
        .chain(excluded.map(|network| Test::From(*network)));

    let mut rules = reject_own_ports(config);
    rules.extend(expected.map(|test| Rule(vec![test], Action::Leave)));
    // A connection without tracking has no status, so `reject_own_ports` does not match it.
    let own_ports = super::proxy_ports(config).map(|port| Test::Ports(Tcp, port));
    let closed = own_ports.chain([Test::Listed(Set::InboundPorts)]);
    rules.extend(closed.map(|test| Rule(vec![test], Action::Drop)));
    rules
}
