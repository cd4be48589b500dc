//! Chains and rules in the syntax that nftables 1.0 has.

use super::sets;
use crate::rules::{
    Action, Chain, Field, FieldValue, PortField, Rule, Set, Stage, TAG_BITS, Test, WorkloadKey,
};
use ikada_dp_common::host::Family;

/// Other programs' chains lie between the negative and the positive value of this priority.
const OUTERMOST_PRIORITY: i32 = 1_000_000;
/// The kernel evaluates all chains of destination NAT at this priority, whatever their own is.
const DESTINATION_NAT_PRIORITY: i32 = -100;
/// The upper half of the packet priority that tags a container's link.
const LINK_TAG: &str = "1cad";
const BRIEF_TIMEOUTS: &str = "brief";
const RESET_TIMEOUTS: &str = "brief_after_reset";
pub(super) const SYN: &str = "tcp flags & (fin|syn|rst|ack) == syn";

pub(super) fn word(family: Family) -> &'static str {
    match family {
        Family::V4 => "ip",
        Family::V6 => "ip6",
    }
}

pub(super) fn link_tag(workload: WorkloadKey) -> String {
    format!("\"{LINK_TAG}:{:x}\"", workload.0)
}

/// Defines the timeouts of [`Action::ExpireOnClose`] and [`Action::ExpireOnReset`], in seconds.
///
/// A repeated FIN takes the entry of a half-closed connection to `time_wait`. So that timeout must
/// outlast the 10 s between the sidecar's keepalive probes.
pub(super) fn brief_timeouts(family: Family) -> String {
    let ip = word(family);
    let policies = [
        (BRIEF_TIMEOUTS, "time_wait: 30, close: 1"),
        (RESET_TIMEOUTS, "close: 1"),
    ];
    let definitions = policies.map(|(name, policy)| {
        format!("  ct timeout {name} {{ protocol tcp; l3proto {ip}; policy = {{ {policy} }}; }}\n")
    });
    definitions.concat()
}

/// The first NAT rule that matches decides. The kernel allows no priority below -199.
pub fn nat_priority(hook: &str) -> i32 {
    match hook {
        "prerouting" => -199,
        "postrouting" => 99,
        _ => -101,
    }
}

/// Where a table's NAT chains are among those of our other table.
#[derive(Clone, Copy)]
pub(super) enum NatOrder {
    Any,
    First,
    Second,
}

impl NatOrder {
    fn priority(self, hook: &str) -> i32 {
        match (self, hook) {
            (NatOrder::First, "output" | "postrouting") => nat_priority(hook) - 1,
            (NatOrder::Second, "prerouting") => nat_priority(hook) + 1,
            _ => nat_priority(hook),
        }
    }
}

pub(super) fn chain(family: Family, chain: &Chain, order: NatOrder) -> String {
    let beside = |priority: i32| {
        if chain.first {
            priority - 1
        } else {
            priority + 1
        }
    };
    let (kind, priority) = match chain.stage {
        Stage::Raw => ("filter", beside(-300)),
        Stage::Mangle => ("filter", beside(-150)),
        Stage::Nat => ("nat", order.priority(chain.hook.unwrap_or_default())),
        Stage::Filter => ("filter", beside(0)),
        // A chain of the type `route` routes a packet again if it has changed an address.
        Stage::BeforeFilters => match chain.hook {
            Some("input" | "forward") => ("filter", -OUTERMOST_PRIORITY),
            Some("output") => ("route", DESTINATION_NAT_PRIORITY + 1),
            _ => ("filter", DESTINATION_NAT_PRIORITY + 1),
        },
        Stage::AfterFilters if chain.hook == Some("output") => ("route", OUTERMOST_PRIORITY),
        Stage::AfterFilters => ("filter", OUTERMOST_PRIORITY),
    };
    let head = chain
        .hook
        .map(|hook| format!("type {kind} hook {hook} priority {priority};"));
    let lines: String = head
        .into_iter()
        .chain(chain.rules.iter().map(|r| rule(family, r)))
        .map(|line| format!("    {line}\n"))
        .collect();
    format!("  chain {} {{\n{lines}  }}\n", chain.name)
}

pub(super) fn rule(family: Family, Rule(tests, action): &Rule) -> String {
    let tests = tests.iter().map(|it| test(family, it));
    let words: Vec<String> = tests.chain([statement(family, action)]).collect();
    words.join(" ")
}

fn test(family: Family, test: &Test) -> String {
    let ip = word(family);
    match test {
        Test::Ports(protocol, ports) => format!("{} dport {}", protocol.name(), ports.text('-')),
        Test::From(network) => format!("{ip} saddr {network}"),
        Test::To(network) => format!("{ip} daddr {network}"),
        Test::NotTo(network) => format!("{ip} daddr != {network}"),
        Test::User(users) => format!("meta skuid {}", users.text('-')),
        Test::ComesBy(interface) => format!("iifname \"{}\"", interface.replace('+', "*")),
        Test::GoesBy(interface) => format!("oifname \"{interface}\""),
        Test::Marked(value) => format!("meta mark & {TAG_BITS:#x} == {value:#x}"),
        Test::StaysHere => "oifname \"lo\"".to_owned(),
        Test::EndsHere => "fib daddr type local".to_owned(),
        Test::Invalid => "ct state invalid".to_owned(),
        Test::Syn => SYN.to_owned(),
        Test::NotRedirected => "ct status & dnat == 0".to_owned(),
        Test::Redirected => "ct status dnat".to_owned(),
        Test::Carries(protocol) => format!("meta l4proto {}", protocol.name()),
        Test::SourceChanged => "ct status snat".to_owned(),
        Test::HasSynFlag => "tcp flags & syn == syn".to_owned(),
        Test::Listed(set) => format!("{} @{}", sets::key(family, *set), sets::name(*set)),
        Test::NotListed(set) => format!("{} != @{}", sets::key(family, *set), sets::name(*set)),
        Test::PortIn(port, set) => {
            format!("{} @{}", port_field(*port), sets::name(Set::Ports(*set)))
        }
        Test::CgroupListed { set, level } => {
            let set = Set::CgroupKeys(set);
            format!(
                "{} level {level} @{}",
                sets::key(family, set),
                sets::name(set)
            )
        }
        Test::NotUser(id) => format!("meta skuid != {id}"),
        Test::FromElsewhere => "fib saddr type != local".to_owned(),
        Test::GoesElsewhere => "oifname != \"lo\"".to_owned(),
        Test::PassesOn => "fib daddr type != local".to_owned(),
        Test::ReturnsByItsInterface => {
            "fib daddr type != local fib daddr . iif oif exists".to_owned()
        }
        Test::HasLinkTag => format!("meta priority & \"ffff:0\" == \"{LINK_TAG}:0\""),
        Test::TransparentSocket => "socket transparent 1".to_owned(),
        Test::OrdinarySocket => "socket transparent 0".to_owned(),
        Test::HasSocket => "socket transparent <= 1".to_owned(),
        Test::InZone(zone) => format!("ct original zone {zone}"),
        Test::Original => "ct direction original".to_owned(),
        Test::Reply => "ct direction reply".to_owned(),
        Test::WasTracked => "ct status confirmed".to_owned(),
        Test::WasAnswered => "ct status seen-reply".to_owned(),
        Test::CalledAt(network) => format!("ct original {ip} daddr {network}"),
        Test::FinalPort(port) => format!("{} {port}", port_field(PortField::Final)),
    }
}

fn port_field(port: PortField) -> String {
    match port {
        PortField::Destination(protocol) => format!("{} dport", protocol.name()),
        PortField::Original => "ct original proto-dst".to_owned(),
        PortField::Final => "ct reply proto-src".to_owned(),
    }
}

fn statement(family: Family, action: &Action) -> String {
    let ip = word(family);
    let key = |set: &Set| sets::key(family, *set);

    match action {
        Action::Leave => "return".to_owned(),
        Action::Redirect(port) => format!("redirect to :{port}"),
        Action::ToLoopback => "redirect".to_owned(),
        Action::Jump(chain) => format!("jump {chain}"),
        Action::Zone(zone) => format!("ct original zone set {zone}"),
        Action::Mark(value) => format!("meta mark set meta mark & {:#x} | {value:#x}", !TAG_BITS),
        Action::Masquerade => "masquerade".to_owned(),
        Action::Drop => "drop".to_owned(),
        Action::Reset => "reject with tcp reset".to_owned(),
        Action::Accept => "accept".to_owned(),
        Action::Reject => "reject".to_owned(),
        Action::Goto(chain) => format!("goto {chain}"),
        Action::Dispatch(map) => format!("{} vmap @{}", key(map), sets::name(*map)),
        Action::DispatchCgroup { map, level } => {
            let map = Set::Cgroups(map);
            format!("{} level {level} vmap @{}", key(&map), sets::name(map))
        }
        Action::ToInbound => {
            let map = Set::Inbounds;
            format!("dnat to :{} map @{}", key(&map), sets::name(map))
        }
        Action::ToLocalhost(port) => format!("dnat to 127.0.0.1:{port}"),
        Action::ExpireOnClose => format!("ct timeout set \"{BRIEF_TIMEOUTS}\""),
        Action::ExpireOnReset => format!("ct timeout set \"{RESET_TIMEOUTS}\""),
        Action::KeepSource => format!("snat to ct original {ip} saddr"),
        Action::ChangeSourcePort(ports) => format!("snat to :{} fully-random", ports.text('-')),
        // A container's call arrives by the bridge by which the proxy's call for it leaves.
        Action::AddTo(set) => {
            let key = key(set).replace("oifname", "iifname");
            format!("add @{} {{ {key} }}", sets::name(*set))
        }
        Action::RemoveFrom(set) => format!("delete @{} {{ {} }}", sets::name(*set), key(set)),
        Action::Assign(field, value) => assignment(family, *field, *value),
        Action::Rewrite(changes) => {
            let changes = changes
                .iter()
                .map(|(field, value)| assignment(family, *field, *value));
            changes
                .chain(["accept".to_owned()])
                .collect::<Vec<_>>()
                .join(" ")
        }
    }
}

fn assignment(family: Family, field: Field, value: FieldValue) -> String {
    let ip = word(family);
    let field = match field {
        Field::SourceAddress => format!("{ip} saddr"),
        Field::DestinationAddress => format!("{ip} daddr"),
        Field::SourcePort(protocol) => format!("{} sport", protocol.name()),
        Field::DestinationPort(protocol) => format!("{} dport", protocol.name()),
    };
    let value = match value {
        FieldValue::Localhost if family == Family::V4 => "127.0.0.1".to_owned(),
        FieldValue::Localhost => "::1".to_owned(),
        FieldValue::Port(port) => port.to_string(),
        FieldValue::OriginalSource => format!("ct original {ip} saddr"),
        FieldValue::OriginalSourcePort => "ct original proto-src".to_owned(),
        FieldValue::OriginalDestination => format!("ct original {ip} daddr"),
        FieldValue::OriginalPort => "ct original proto-dst".to_owned(),
        FieldValue::FinalSource => format!("ct reply {ip} daddr"),
        FieldValue::FinalDestination => format!("ct reply {ip} saddr"),
        FieldValue::FinalPort => "ct reply proto-src".to_owned(),
    };
    format!("{field} set {value}")
}
