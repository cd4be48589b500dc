//! Drops the connections that should have been redirected and were not, whichever rule of another
//! program took them. Each is tagged before NAT, and only our NAT chain clears the tag. The stage
//! is `Mangle`, because Docker and ufw put rules that accept at the top of the filter chains.

use super::{
    Action, Chain, EVERY_PORT, Machine, Rule, Stage, Test, proxy_ports, redirection::inbound_rules,
};
use crate::{config::Config, containers, values::Protocol};

/// Tags the connections that the chain `inbound` would redirect.
const TAGGING: &str = "tagging";
/// Takes connections that are routed to a container's own address.
const UNPUBLISHED: &str = "unpublished";
/// The bits of a packet's mark that hold our tag, and the tag. It is cleared before the packet is
/// routed.
pub const TAG_BITS: u32 = 0xffff_0000;
pub(super) const TAG: u32 = 0x1cad_0000;

pub(super) fn chains(config: &Config, machine: &Machine) -> Vec<Chain> {
    let chain = |name: &str, hook, first, rules| Chain {
        name: name.to_owned(),
        stage: Stage::Mangle,
        hook,
        first,
        rules,
    };
    let opening = |tests: &[Test], to| {
        Rule(
            [
                &[Test::Ports(Protocol::Tcp, EVERY_PORT), Test::Syn][..],
                tests,
            ]
            .concat(),
            Action::jump(to),
        )
    };
    let leave = |test| Rule(vec![test], Action::Leave);
    let drop = || Rule(vec![Test::Marked(TAG)], Action::Drop);

    // A mark of another program is never overwritten.
    let tag = |Rule(tests, action)| match action {
        Action::Redirect(_) => Rule([tests, vec![Test::Marked(0)]].concat(), Action::Mark(TAG)),
        _ => Rule(tests, action),
    };
    let inside = config
        .redirect
        .vnet
        .networks
        .0
        .iter()
        .map(|guests| guests.interface.clone())
        .chain(["lo".to_owned()]);
    let expected = inside
        .map(Test::ComesBy)
        .map(leave)
        .chain([opening(&[Test::EndsHere], TAGGING)]);
    // A neighbour that routes the containers' network through this machine would reach a published
    // port without NAT.
    let unpublished = machine
        .bridges
        .iter()
        .cloned()
        .map(Test::ComesBy)
        .chain([Test::Redirected])
        .map(leave);
    let engines = machine
        .bridges
        .iter()
        .filter(|bridge| containers::is_of_an_engine(bridge));
    let forwarded = engines.map(|bridge| opening(&[Test::GoesBy(bridge.clone())], UNPUBLISHED));
    // A repeated SYN is redirected like the first, without passing the NAT chain.
    let repeated = proxy_ports(config).map(|port| leave(Test::Ports(Protocol::Tcp, port)));
    vec![
        chain(
            TAGGING,
            None,
            false,
            inbound_rules(config).into_iter().map(tag).collect(),
        ),
        chain(
            UNPUBLISHED,
            None,
            false,
            unpublished
                .chain([Rule(Vec::new(), Action::jump(TAGGING))])
                .collect(),
        ),
        chain("expected", Some("prerouting"), false, expected.collect()),
        chain(
            "missed_input",
            Some("input"),
            true,
            repeated.chain([drop()]).collect(),
        ),
        chain(
            "missed_forward",
            Some("forward"),
            true,
            forwarded.chain([drop()]).collect(),
        ),
    ]
}
