//! Keeps a packet from the socket of another connection with the same source port.
//!
//! The kernel looks for a packet's socket before the input hook (early demux). It looks again only
//! since Linux 6.7, only after NAT, and never for the transparent sockets of a sidecar. Two kinds
//! of packet can look like those of another connection until then:
//!
//! - A client may use one source port for two connections that end at one port of a sidecar. NAT
//!   changes the second one's only in the input hook. Any SYN may open such a connection.
//! - A reply to a sidecar that calls from its client's address is routed with an address of this
//!   machine, which may have its own connection from that port to the same server.
//!
//! So such a packet has a port without sockets between the two hooks.

use super::{
    Action, Chain, Field, FieldValue, PortSet, Rule, Stage, Test, client_address::IN_CLIENT_ZONE,
    sidecar_ports::ends_at,
};
use crate::values::{Protocol::Tcp, Span};

const HIDING: &str = "hiding";
const NO_PORT: u16 = 0;

pub(super) fn chains() -> [Chain; 2] {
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
    let affected = affected.map(|test| Rule(vec![test], Action::goto(HIDING)));

    [
        Chain::called(HIDING, Stage::AfterFilters, hiding),
        Chain::base(
            "port_clash",
            Stage::AfterFilters,
            "prerouting",
            affected.into(),
        ),
    ]
}

/// Gives a packet its `port` back. It must precede the host's filters in the input hook.
pub(super) fn restoring_rule(port: FieldValue) -> Rule {
    let is_hidden = Test::Ports(Tcp, Span(NO_PORT, NO_PORT));
    Rule(vec![is_hidden], set_port(port))
}

fn set_port(port: FieldValue) -> Action {
    Action::Rewrite(vec![(Field::DestinationPort(Tcp), port)])
}
