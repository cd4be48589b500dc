//! Keeps a packet from the socket of another connection with the same source port.
//!
//! The kernel looks for a packet's socket before the input hook (early demux). It looks again only
//! since Linux 6.7, only after NAT, and never for the transparent sockets of a sidecar. Three kinds
//! of packet can look like those of another connection until then:
//!
//! - A client may use one source port for two connections that end at one port of a sidecar. NAT
//!   changes the second one's only in the input hook. Any SYN may open such a connection.
//! - A reply to a sidecar that calls from its client's address is routed with an address of this
//!   machine, which may have its own connection from that port to the same server.
//! - A reply to a container's direct call is not forwarded if a sidecar has a socket with the
//!   container's address and that port, also in TIME_WAIT.
//!
//! So such a packet has a port without sockets until the input or the forward hook.

use super::{
    Action, Chain, Field, FieldValue, PortSet, Rule, Stage, Test, client_address::IN_CLIENT_ZONE,
    sidecar_ports::ends_at, workloads::has_containers,
};
use crate::{
    config::Config,
    values::{Protocol::Tcp, Span},
};

const HIDING: &str = "hiding";
const NO_PORT: u16 = 0;
const IS_HIDDEN: Test = Test::Ports(Tcp, Span(NO_PORT, NO_PORT));

pub(super) fn chains(config: &Config) -> Vec<Chain> {
    let hide = |test| {
        let tests = vec![
            test,
            Test::Original,
            Test::Carries(Tcp),
            ends_at(PortSet::Sidecar),
            Test::EndsHere,
        ];
        Rule(tests, set_port(FieldValue::Port(NO_PORT)))
    };
    let reply = vec![
        IN_CLIENT_ZONE,
        Test::Reply,
        Test::Carries(Tcp),
        Test::EndsHere,
    ];
    let hiding = vec![
        // These packets have their route already, so the kernel does not look early.
        Rule(vec![Test::ComesBy("lo".to_owned())], Action::Leave),
        Rule(reply, set_port(FieldValue::Port(NO_PORT))),
        hide(Test::Syn),
        hide(Test::SourceChanged),
    ];
    let affected = [Test::Redirected, IN_CLIENT_ZONE];
    let mut arriving = Vec::from(affected.map(|test| Rule(vec![test], Action::jump(HIDING))));
    let mut chains = vec![Chain::called(HIDING, Stage::AfterFilters, hiding)];

    if has_containers(config) || !config.redirect.vnet.networks.0.is_empty() {
        let meets_sidecar = vec![
            Test::Reply,
            Test::InZone(0),
            Test::Carries(Tcp),
            Test::PassesOn,
            Test::TransparentSocket,
        ];
        arriving.push(Rule(meets_sidecar, set_port(FieldValue::Port(NO_PORT))));

        let forwarded = vec![reply_restoring_rule()];
        chains.push(Chain::base(
            "restore_forward",
            Stage::BeforeFilters,
            "forward",
            forwarded,
        ));
    }

    chains.push(Chain::base(
        "port_clash",
        Stage::AfterFilters,
        "prerouting",
        arriving,
    ));
    chains
}

/// Must precede the host's filters in the input hook.
pub(super) fn restoring_rule() -> Rule {
    Rule(vec![IS_HIDDEN], set_port(FieldValue::FinalPort))
}

/// The same for replies, which include those to another program's transparent socket.
pub(super) fn reply_restoring_rule() -> Rule {
    let port = FieldValue::OriginalSourcePort;
    Rule(vec![IS_HIDDEN, Test::Reply], set_port(port))
}

fn set_port(port: FieldValue) -> Action {
    Action::Rewrite(vec![(Field::DestinationPort(Tcp), port)])
}
