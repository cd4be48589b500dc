//! The rules as `nft -f` reads them: one table for each address family.

use crate::rules::{Action, Chain, DNS_ZONE, Rule, Stage, TAG_BITS, Test};
use ikada_dp_common::host::Family;

fn word(family: Family) -> &'static str {
    match family {
        Family::V4 => "ip",
        Family::V6 => "ip6",
    }
}

/// Replaces our table with these chains, or removes it where there are none. `present` is what
/// `nft list tables` says.
pub fn script(family: Family, present: &str, chains: &[Chain]) -> String {
    let table = format!("table {} ikada", word(family));
    let mut text = if present.lines().any(|line| line.trim() == table) {
        format!("delete {table}\n")
    } else {
        String::new()
    };
    if !chains.is_empty() {
        text += &format!(
            "{table} {{\n{}}}\n",
            chains.iter().map(|c| chain(family, c)).collect::<String>()
        );
    }
    text
}

/// The name of the table that belongs to a process.
pub const HELD: &str = "ikada_held";

/// Creates or replaces that table. Only the process that runs this script can change or flush it.
pub fn held(family: Family, chains: &[Chain]) -> String {
    let table = format!("table {} {HELD}", word(family));
    let chains = chains.iter().map(|c| chain(family, c)).collect::<String>();
    format!(
        "add {table} {{ flags owner; }}\ndelete {table}\n{table} {{\n  flags owner\n{chains}}}\n"
    )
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
    };
    let head = chain
        .hook
        .map(|hook| format!("type {kind} hook {hook} priority {priority};"));
    let lines: String = head
        .into_iter()
        .chain(chain.rules.iter().map(|r| rule(word(family), r)))
        .map(|line| format!("    {line}\n"))
        .collect();
    format!("  chain {} {{\n{lines}  }}\n", chain.name)
}

fn rule(ip: &str, Rule(tests, action): &Rule) -> String {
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
    });
    let action = match action {
        Action::Leave => "return".to_owned(),
        Action::Redirect(port) => format!("redirect to :{port}"),
        Action::ToLoopback => "redirect".to_owned(),
        Action::Jump(chain) => format!("jump {chain}"),
        Action::OwnZone => format!("ct original zone set {DNS_ZONE}"),
        Action::Mark(value) => format!("meta mark set meta mark & {:#x} | {value:#x}", !TAG_BITS),
        Action::Masquerade => "masquerade".to_owned(),
        Action::Drop => "drop".to_owned(),
        Action::Reset => "reject with tcp reset".to_owned(),
    };
    tests.chain([action]).collect::<Vec<_>>().join(" ")
}
