//! Keeps apart a client's connections that have one source port and end at one port of a sidecar.
//!
//! NAT gives the second connection another source port, but only in the input hook. Before that,
//! the kernel looks for the packet's socket (early demux), and finds the first connection's. It
//! looks again only since Linux 6.7, and never for the transparent sockets of a sidecar.
//!
//! So such a packet has a port without sockets between the two hooks. Any SYN may open a second
//! connection.

use super::{Action, Chain, Field, FieldValue, PortSet, Rule, Stage, Test, sidecar_ports::ends_at};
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
    let hiding = vec![
        // These packets have their route already, so the kernel does not look early.
        Rule(vec![Test::ComesBy("lo".to_owned())], Action::Leave),
        hide(Test::Syn),
        hide(Test::SourceChanged),
    ];
    let redirected = vec![Rule(vec![Test::Redirected], Action::jump(HIDING))];

    [
        Chain::called(HIDING, Stage::AfterFilters, hiding),
        Chain::base("port_clash", Stage::AfterFilters, "prerouting", redirected),
    ]
}

/// Must precede the host's filters in the input hook.
pub(super) fn restoring_rule() -> Rule {
    let is_hidden = Test::Ports(Tcp, Span(NO_PORT, NO_PORT));
    Rule(vec![is_hidden], set_port(FieldValue::FinalPort))
}

fn set_port(port: FieldValue) -> Action {
    Action::Rewrite(vec![(Field::DestinationPort(Tcp), port)])
}
