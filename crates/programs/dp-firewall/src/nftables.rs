//! The rules as `nft -f` reads them: one table for each address family.

use crate::rules::{
    Action, Chain, Field, FieldValue, Rule, Ruleset, Set, SetElements, Stage, TAG_BITS, Test,
};
use ikada_dp_common::host::Family;
use std::net::SocketAddr;

/// The name of the ordinary table. Every table of ours begins with it.
pub const TABLE: &str = "ikada";
/// The name of the table that belongs to a process.
pub const HELD: &str = "ikada_held";
/// Other programs' chains lie between the negative and the positive value of this priority.
const OUTERMOST_PRIORITY: i32 = 1_000_000;
/// The kernel evaluates all chains of destination NAT at this priority, whatever their own is.
const DESTINATION_NAT_PRIORITY: i32 = -100;

fn word(family: Family) -> &'static str {
    match family {
        Family::V4 => "ip",
        Family::V6 => "ip6",
    }
}

/// Whether the ordinary table exists. `present` is what `nft list chains` says.
pub fn has_table(present: &str, family: Family) -> bool {
    let start = format!("table {} {TABLE} {{", word(family));
    present.lines().any(|line| line.starts_with(&start))
}

/// Replaces our table with these rules, or removes it where there are none.
pub fn script(family: Family, present: &str, rules: &Ruleset) -> String {
    let table = format!("table {} {TABLE}", word(family));
    let mut text = if has_table(present, family) {
        format!("delete {table}\n")
    } else {
        String::new()
    };
    if !rules.chains.is_empty() {
        text += &format!("{table} {{\n{}}}\n", body(family, rules));
    }
    text
}

/// Creates or replaces the held table. Only the process that runs this script can change or flush
/// it.
pub fn held(family: Family, rules: &Ruleset) -> String {
    let table = format!("table {} {HELD}", word(family));
    let body = body(family, rules);
    format!("add {table} {{ flags owner; }}\ndelete {table}\n{table} {{\n  flags owner\n{body}}}\n")
}

/// Changes the destinations of one family in a table, and ignores the addresses of the other. The
/// script fails if a removed address is not in the set.
pub fn destination_changes(
    table: &str,
    family: Family,
    added: &[SocketAddr],
    removed: &[SocketAddr],
) -> String {
    let set = format!("{} {table} {}", word(family), set_name(Set::Destinations));
    let mut text = String::new();

    for (verb, addresses) in [("delete", removed), ("add", added)] {
        let own = addresses.iter().filter(|it| Family::of(it.ip()) == family);
        let elements: Vec<String> = own.map(address_and_port).collect();
        if !elements.is_empty() {
            text += &format!("{verb} element {set} {{ {} }}\n", elements.join(", "));
        }
    }
    text
}

fn body(family: Family, rules: &Ruleset) -> String {
    let sets = rules.sets.iter().map(|elements| sets(family, elements));
    let chains = rules.chains.iter().map(|it| chain(family, it));
    sets.chain(chains).collect()
}

fn address_and_port(address: &SocketAddr) -> String {
    format!("{} . {}", address.ip(), address.port())
}

fn set_name(set: Set) -> &'static str {
    match set {
        Set::InboundPorts => "inbound_ports",
        Set::Destinations => "destinations",
        Set::OpenConnections => "open_connections",
        Set::Called => "called",
        Set::Containers => "containers",
    }
}

/// The fields of a packet that are looked up in a set.
fn set_key(ip: &str, set: Set) -> String {
    match set {
        Set::InboundPorts => "tcp dport".to_owned(),
        Set::Destinations | Set::Called => format!("{ip} daddr . tcp dport"),
        Set::OpenConnections => {
            format!("ct original {ip} saddr . ct original proto-src . ct original proto-dst")
        }
        Set::Containers => format!("{ip} saddr . oifname"),
    }
}

fn sets(family: Family, elements: &SetElements) -> String {
    const LEARNED: &str = "flags dynamic; size 65535;";

    let address = match family {
        Family::V4 => "ipv4_addr",
        Family::V6 => "ipv6_addr",
    };
    let socket = format!("{address} . inet_service");
    let ports = elements.inbound_ports.iter().map(u16::to_string);
    let destinations = elements.destinations.iter().map(address_and_port);
    let connections = elements
        .open_connections
        .iter()
        .map(|it| format!("{} . {}", address_and_port(&it.client), it.local_port));

    [
        set(Set::InboundPorts, "inet_service", &listed(ports)),
        set(Set::Destinations, &socket, &listed(destinations)),
        set(
            Set::OpenConnections,
            &format!("{socket} . inet_service"),
            &listed(connections),
        ),
        set(Set::Called, &socket, LEARNED),
        set(Set::Containers, &format!("{address} . ifname"), LEARNED),
    ]
    .concat()
}

fn set(set: Set, key_type: &str, content: &str) -> String {
    format!("  set {} {{ type {key_type}; {content} }}\n", set_name(set))
}

/// nftables rejects an empty list.
fn listed(elements: impl Iterator<Item = String>) -> String {
    let elements: Vec<String> = elements.collect();
    if elements.is_empty() {
        return String::new();
    }
    format!("elements = {{ {} }};", elements.join(", "))
}

/// The first NAT rule that matches decides. The kernel allows no priority below -199.
pub fn nat_priority(hook: &str) -> i32 {
    match hook {
        "prerouting" => -199,
        "postrouting" => 99,
        _ => -101,
    }
}

fn chain(family: Family, chain: &Chain) -> String {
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
        Stage::Nat => ("nat", nat_priority(chain.hook.unwrap_or_default())),
        Stage::Filter => ("filter", beside(0)),
        // A chain of the type `route` routes a packet again if it has changed an address.
        Stage::BeforeFilters => match chain.hook {
            Some("input") => ("filter", -OUTERMOST_PRIORITY),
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

fn rule(family: Family, Rule(tests, action): &Rule) -> String {
    let ip = word(family);
    let tests = tests.iter().map(|test| match test {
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
        Test::Syn => "tcp flags & (fin|syn|rst|ack) == syn".to_owned(),
        Test::NotRedirected => "ct status & dnat == 0".to_owned(),
        Test::Redirected => "ct status dnat".to_owned(),
        Test::Carries(protocol) => format!("meta l4proto {}", protocol.name()),
        Test::Listed(set) => format!("{} @{}", set_key(ip, *set), set_name(*set)),
        Test::NotListed(set) => format!("{} != @{}", set_key(ip, *set), set_name(*set)),
        Test::FromElsewhere => "fib saddr type != local".to_owned(),
        Test::TransparentSocket => "socket transparent 1".to_owned(),
        Test::InZone(zone) => format!("ct original zone {zone}"),
        Test::Original => "ct direction original".to_owned(),
        Test::Reply => "ct direction reply".to_owned(),
        Test::FinalPort(port) => format!("ct reply proto-src {port}"),
    });
    let action = match action {
        Action::Leave => "return".to_owned(),
        Action::Redirect(port) => format!("redirect to :{port}"),
        Action::ToLoopback => "redirect".to_owned(),
        Action::Jump(chain) => format!("jump {chain}"),
        Action::Zone(zone) => format!("ct original zone set {zone}"),
        Action::Mark(value) => format!("meta mark set meta mark & {:#x} | {value:#x}", !TAG_BITS),
        Action::Masquerade => "masquerade".to_owned(),
        Action::Drop => "drop".to_owned(),
        Action::Reset => "reject with tcp reset".to_owned(),
        Action::ChangePort(port) => format!("dnat to :{port}"),
        Action::KeepSource => format!("snat to ct original {ip} saddr"),
        Action::ChangeSourcePort(ports) => format!("snat to :{} fully-random", ports.text('-')),
        // A container's call arrives by the bridge by which the proxy's call for it leaves.
        Action::AddTo(set) => {
            let key = set_key(ip, *set).replace("oifname", "iifname");
            format!("add @{} {{ {key} }}", set_name(*set))
        }
        Action::Rewrite(changes) => {
            let changes = changes
                .iter()
                .map(|(field, value)| assignment(family, *field, *value));
            changes
                .chain(["accept".to_owned()])
                .collect::<Vec<_>>()
                .join(" ")
        }
    };
    tests.chain([action]).collect::<Vec<_>>().join(" ")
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
        FieldValue::OriginalDestination => format!("ct original {ip} daddr"),
        FieldValue::OriginalPort => "ct original proto-dst".to_owned(),
        FieldValue::FinalSource => format!("ct reply {ip} daddr"),
        FieldValue::FinalDestination => format!("ct reply {ip} saddr"),
        FieldValue::FinalPort => "ct reply proto-src".to_owned(),
    };
    format!("{field} set {value}")
}
