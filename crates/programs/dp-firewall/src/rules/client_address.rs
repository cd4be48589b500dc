//! Lets the proxy connect from its client's address, which belongs to another machine.
//!
//! Such a connection can have the same addresses and ports as the client's own, so its original
//! direction is tracked in a zone of its own. A reply is addressed to the client. It gets a local
//! address while it is routed, and has the client's again by the end of the input hook.
//! That takes no mark and no routing rule, so those of other programs cannot interfere.

use super::{
    Action, Chain, Field, FieldValue, Machine, PortSet, Rule, Set, Stage, Test, sidecar_ports,
    user, workloads::has_containers,
};
use crate::{
    config::Config,
    values::{Protocol, Span},
};

/// The conntrack zone of the proxy's connections from a foreign address.
pub(super) const CLIENT_ZONE: u16 = 15006;
pub(super) const IN_CLIENT_ZONE: Test = Test::InZone(CLIENT_ZONE);
/// Neither Linux nor Windows gives these ports to clients by default.
const SPARE_PORTS: Span<u16> = Span(1024, 32767);
const FOREIGN_SOURCE: &str = "foreign_source";
const FIRST_CALL: &str = "first_call";
const TCP: Test = Test::Carries(Protocol::Tcp);

/// `zone_rules` are the other rules that set a zone. One chain costs each packet less than two.
pub(super) fn chains(config: &Config, machine: &Machine, mut zone_rules: Vec<Rule>) -> Vec<Chain> {
    let guests = &config.redirect.vnet.networks.0;

    // The proxy calls its application for any client, and other machines for a guest or a
    // container. The addresses of containers are not known.
    let mut conditions = vec![vec![Test::StaysHere, TCP]];
    conditions.extend(guests.iter().map(|it| vec![Test::From(it.network), TCP]));
    if has_containers(config) {
        conditions = vec![vec![TCP]];
    }
    for tests in conditions {
        zone_rules.push(Rule(tests, Action::jump(FOREIGN_SOURCE)));
    }

    // The call gets its zone also if the set is full.
    let first_call = [Action::AddTo(Set::Called), Action::Zone(CLIENT_ZONE)].map(Rule::always);
    let mut chains = vec![
        Chain::called(FIRST_CALL, Stage::Raw, first_call.into()),
        Chain::called(FOREIGN_SOURCE, Stage::Raw, zoning_rules(machine)),
        Chain::base("zones", Stage::Raw, "output", zone_rules),
        Chain::base("source", Stage::Nat, "postrouting", source_rules(machine)),
    ];
    // If NAT has changed the proxy's port, it sets the client's address again when a reply returns
    // by the loopback interface. It would discard the route if that were a change.
    let restore = Rule(
        vec![IN_CLIENT_ZONE, Test::Reply, TCP],
        Action::Rewrite(vec![(
            Field::DestinationAddress,
            FieldValue::OriginalSource,
        )]),
    );
    chains.push(Chain::base(
        "routed",
        Stage::AfterFilters,
        "postrouting",
        vec![restore],
    ));

    if !machine.bridges.is_empty() || !guests.is_empty() {
        let rules = arriving_reply_rules();
        chains.push(Chain::base(
            "replies",
            Stage::BeforeFilters,
            "prerouting",
            rules,
        ));
    }
    chains
}

/// A closed socket has no user, and still sends packets. So packets are recognised by their
/// destination, which leaves the transparent connections of other programs alone.
fn zoning_rules(machine: &Machine) -> Vec<Rule> {
    let first_call = vec![
        user(machine.proxy_user),
        Test::NotListed(Set::Called),
        Test::FromElsewhere,
    ];
    let any_packet = vec![Test::Listed(Set::Called), Test::FromElsewhere];

    vec![
        Rule(first_call, Action::jump(FIRST_CALL)),
        Rule(any_packet, Action::Zone(CLIENT_ZONE)),
    ]
}

fn source_rules(machine: &Machine) -> Vec<Rule> {
    let rule = |tests: &[Test], action| Rule([&[IN_CLIENT_ZONE, TCP], tests].concat(), action);

    let mut rules = Vec::new();
    // While the entry of a closed connection lasts, the kernel changes the source port of a direct
    // one that has the same reply direction, as after a leave.
    if machine.has_timeout_policies {
        rules.extend(sidecar_ports::expiry_rules());
        rules.push(rule(&[], Action::ExpireOnClose));
    }

    rules.extend([
        // Another machine's reply to the address of a guest or a container may not pass this one.
        rule(
            &[Test::NotRedirected, Test::GoesElsewhere],
            Action::Masquerade,
        ),
        // Neither does the reply of one container to another on the same bridge.
        rule(&[Test::Listed(Set::Containers)], Action::Masquerade),
        rule(
            &[Test::Listed(Set::OpenConnections)],
            Action::ChangeSourcePort(SPARE_PORTS),
        ),
        // A rule of the host that masquerades the client's network would make the client look
        // local.
        rule(&[Test::Original], Action::KeepSource),
    ]);

    // It would also give a local caller the address ::1, from which the proxy reaches nobody else.
    let to_proxy = sidecar_ports::redirected_to(PortSet::Sidecar);
    rules.push(Rule(
        [vec![Test::StaysHere], to_proxy].concat(),
        Action::KeepSource,
    ));
    rules
}

/// Keeps the replies of containers and other machines from being forwarded to the client.
fn arriving_reply_rules() -> Vec<Rule> {
    let rule = |test, local_address| {
        Rule(
            vec![IN_CLIENT_ZONE, Test::Reply, TCP, test],
            Action::Rewrite(vec![(Field::DestinationAddress, local_address)]),
        )
    };
    vec![
        // The proxy has called a published port of this machine.
        rule(Test::Redirected, FieldValue::OriginalDestination),
        // The call for a guest was masqueraded.
        rule(Test::NotRedirected, FieldValue::FinalSource),
    ]
}

/// Routes the reply of an application on this machine to the loopback interface.
pub(super) fn local_reply_rule() -> Rule {
    Rule(
        vec![Test::Reply, TCP],
        Action::Rewrite(vec![(Field::DestinationAddress, FieldValue::Localhost)]),
    )
}
