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
//! packet of any other connection meets three or four tests in each chain.

use super::{
    Action, Chain, Field, FieldValue, Machine, PortField, PortSet, Rule, Stage, Test,
    client_address::{IN_CLIENT_ZONE, local_reply_rule},
    port_clash,
    sidecar_ports::{ACCEPTING, ANSWERING, OPENING, REOPENING, ends_at},
    user,
};
use crate::{
    config::Config,
    values::{Protocol, Span},
};
use Field::{DestinationAddress, DestinationPort, SourceAddress, SourcePort};
use FieldValue::{
    FinalDestination, FinalPort, FinalSource, Localhost, OriginalDestination, OriginalPort,
    OriginalSource, Port,
};
use PortSet::{Sidecar, SidecarDns, SidecarInbound, SidecarOutbound};
use Protocol::{Tcp, Udp};

/// The ports to which the connections of local programs are redirected.
const OUTBOUND_PORTS: [(Protocol, PortSet); 3] =
    [(Tcp, SidecarOutbound), (Udp, SidecarDns), (Tcp, SidecarDns)];

/// A base chain, and the names of its chains for two kinds of connection.
struct Pass {
    name: &'static str,
    stage: Stage,
    hook: &'static str,
    /// These come before the two chains.
    first: Vec<Rule>,
    /// For the proxy's connections from a client's address.
    from_client: (&'static str, Vec<Rule>),
    redirected: (&'static str, Vec<Rule>),
    other: Option<Rule>,
}

impl Pass {
    fn into_chains(self) -> [Chain; 3] {
        let (from_client, from_client_rules) = self.from_client;
        let (redirected, redirected_rules) = self.redirected;
        let mut rules = self.first;
        rules.extend([
            Rule(vec![IN_CLIENT_ZONE], Action::jump(from_client)),
            Rule(vec![Test::Redirected], Action::jump(redirected)),
        ]);
        rules.extend(self.other);

        [
            Chain::called(from_client, self.stage, from_client_rules),
            Chain::called(redirected, self.stage, redirected_rules),
            Chain::base(self.name, self.stage, self.hook, rules),
        ]
    }
}

pub(super) fn chains(config: &Config, machine: &Machine) -> Vec<Chain> {
    let passes = [
        show_output(config, machine),
        restore_output(config),
        show_input(config),
        restore_input(),
    ];
    passes.into_iter().flat_map(Pass::into_chains).collect()
}

fn rewrite<const N: usize>(tests: &[Test], changes: [(Field, FieldValue); N]) -> Rule {
    Rule(tests.to_vec(), Action::Rewrite(changes.into()))
}

/// Tests for one direction of a connection that was redirected to one of these ports.
fn redirected_to(direction: Test, protocol: Protocol, ports: PortSet) -> [Test; 3] {
    [direction, Test::Carries(protocol), ends_at(ports)]
}

/// The port that filters see in place of the application's. It is the same for all sidecars.
fn shown_port(config: &Config) -> u16 {
    config.redirect.inbound.port
}

/// `port` is the field that has the application's port.
fn as_loopback(config: &Config, tests: &[Test], port: Field) -> Rule {
    rewrite(
        &[tests, &[Test::Carries(Tcp)]].concat(),
        [
            (SourceAddress, Localhost),
            (DestinationAddress, Localhost),
            (port, Port(shown_port(config))),
        ],
    )
}

/// Tests for a packet from an address of this machine to an enrolled port of it.
fn local_call(test: Test) -> [Test; 6] {
    [
        Test::StaysHere,
        test,
        Test::Carries(Tcp),
        Test::Original,
        Test::InZone(0),
        Test::PortIn(PortField::Original, PortSet::Enrolled),
    ]
}

/// Sets the destination of the redirected connections that this machine opens.
fn set_destination(address: FieldValue, port: FieldValue) -> Vec<Rule> {
    let rule = |(protocol, ports)| {
        let changes = [
            (DestinationAddress, address),
            (DestinationPort(protocol), port),
        ];
        rewrite(&redirected_to(Test::Original, protocol, ports), changes)
    };
    [(Tcp, Sidecar), (Udp, SidecarDns)].map(rule).into()
}

fn show_output(config: &Config, machine: &Machine) -> Pass {
    let to_application = [Test::Original, Test::StaysHere];
    let to_application = as_loopback(config, &to_application, DestinationPort(Tcp));
    // Rules for single users have judged a local call as its caller's.
    let for_local_caller = local_call(user(machine.proxy_user));
    let reopening = vec![Test::Syn, Test::Original, Test::WasTracked];

    let handshake = [Test::HasSynFlag, Test::Reply, ends_at(Sidecar)];
    let dns_answer = redirected_to(Test::Reply, Udp, SidecarDns);
    let mut redirected = set_destination(OriginalDestination, OriginalPort);
    redirected.extend([handshake, dns_answer].map(|it| Rule(it.into(), Action::jump(ANSWERING))));
    // The NAT of the next hook sets the same port, so nothing restores it.
    redirected.push(rewrite(
        &redirected_to(Test::Reply, Tcp, SidecarInbound),
        [(SourcePort(Tcp), OriginalPort)],
    ));

    Pass {
        name: "show_output",
        stage: Stage::BeforeFilters,
        hook: "output",
        first: vec![
            Rule(reopening, Action::jump(REOPENING)),
            as_loopback(config, &for_local_caller, DestinationPort(Tcp)),
        ],
        from_client: ("show_output_from_client", vec![to_application]),
        redirected: ("show_output_redirected", redirected),
        other: None,
    }
}

fn restore_output(config: &Config) -> Pass {
    // A packet for an application outside a container is restored in the input hook.
    let as_sent = [
        (SourceAddress, OriginalSource),
        (DestinationAddress, FinalDestination),
        (DestinationPort(Tcp), FinalPort),
    ];
    let to_container = [Test::Original, Test::Redirected, Test::Carries(Tcp)];
    let to_container = rewrite(&to_container, as_sent);
    // Its socket may have been closed since it was rewritten, so the user is not tested.
    let shown = Span(shown_port(config), shown_port(config));
    let for_local_caller = rewrite(&local_call(Test::Ports(Tcp, shown)), as_sent);
    let redirected = set_destination(FinalDestination, FinalPort);

    Pass {
        name: "restore_output",
        stage: Stage::AfterFilters,
        hook: "output",
        first: vec![for_local_caller],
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
fn set_arriving(port: FieldValue, source: FieldValue) -> Vec<Rule> {
    let mut rules = vec![rewrite(
        &redirected_to(Test::Original, Tcp, SidecarInbound),
        [(DestinationPort(Tcp), port)],
    )];
    for (protocol, ports) in OUTBOUND_PORTS {
        let redirected = redirected_to(Test::Original, protocol, ports);
        let tests = [&[by_loopback()][..], &redirected].concat();
        rules.push(rewrite(&tests, [(SourceAddress, source)]));
    }
    rules
}

fn show_input(config: &Config) -> Pass {
    let from_client = vec![
        as_loopback(
            config,
            &[Test::Original, by_loopback()],
            DestinationPort(Tcp),
        ),
        as_loopback(config, &[Test::Reply, by_loopback()], SourcePort(Tcp)),
    ];
    let opening = Rule(vec![Test::Carries(Tcp), Test::Syn], Action::jump(OPENING));
    let mut redirected = set_arriving(OriginalPort, Localhost);
    redirected.push(port_clash::restoring_rule());

    Pass {
        name: "show_input",
        stage: Stage::BeforeFilters,
        hook: "input",
        first: vec![port_clash::reply_restoring_rule()],
        from_client: ("show_input_from_client", from_client),
        redirected: ("show_input_redirected", redirected),
        other: Some(opening),
    }
}

fn restore_input() -> Pass {
    let accepting = vec![Test::Syn, Test::Redirected, ends_at(Sidecar)];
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
        first: vec![Rule(accepting, Action::jump(ACCEPTING))],
        from_client: ("restore_input_from_client", vec![to_application, to_proxy]),
        redirected: (
            "restore_input_redirected",
            set_arriving(FinalPort, FinalSource),
        ),
        other: None,
    }
}
