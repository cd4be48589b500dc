//! The rules as `nft -f` reads them: one table for each address family.

mod bridge;
mod sets;
mod syntax;

pub use syntax::nat_priority;

use crate::{
    config::{Config, Workload},
    firewall::Step,
    rules::{self, Action, Cgroup, Element, Machine, Ruleset, Set},
};
use ikada_dp_common::host::Family;
use std::net::SocketAddr;
use syntax::{NatOrder, word};

/// The name of the ordinary table. Every table of ours begins with it.
pub const TABLE: &str = "ikada";
/// The name of the table that belongs to a process.
pub const HELD: &str = "ikada_held";
const OWNER_FLAG: &str = "  flags owner\n";
/// A set `called` with more elements is mostly out of date, and starts empty in a new table.
const MAX_KEPT_CALLS: usize = 4096;

fn is_present(present: &str, family: &str, table: &str) -> bool {
    let start = format!("table {family} {table} {{");
    present.lines().any(|line| line.starts_with(&start))
}

/// Whether the ordinary table exists. `present` is what `nft list chains` says.
pub fn has_table(present: &str, family: Family) -> bool {
    is_present(present, word(family), TABLE)
}

/// Replaces our table with these rules, or removes it where there are none.
pub fn script(family: Family, present: &str, rules: &Ruleset) -> String {
    let table = format!("table {} {TABLE}", word(family));
    let mut text = if has_table(present, family) {
        clearing(TABLE, family, present, rules)
    } else {
        String::new()
    };
    if !rules.chains.is_empty() {
        text += &format!("{table} {{\n{}}}\n", body(family, rules, NatOrder::First));
    }
    text + &bridge::table(TABLE, family, present, rules)
}

/// Creates or replaces the held table. Only the process that runs this script can change or flush
/// it. Its destinations may follow later, because the ordinary table decides first.
pub fn held(family: Family, present: &str, rules: &Ruleset) -> String {
    let table = format!("table {} {HELD}", word(family));
    let body = body(family, rules, NatOrder::Second);

    let clearing = clearing(HELD, family, present, rules);

    format!("add {table} {{ flags owner; }}\n{clearing}{table} {{\n{OWNER_FLAG}{body}}}\n")
        + &bridge::table(HELD, family, present, rules)
}

/// Creates a table with these rules, for `nft --check`. It does not touch the installed ones.
pub fn trial(family: Family, rules: &Ruleset) -> String {
    let name = format!("{TABLE}_trial");
    let body = body(family, rules, NatOrder::First);

    format!("table {} {name} {{\n{body}}}\n", word(family))
        + &bridge::table(&name, family, "", rules)
}

/// Removes all that a table has, so that the same transaction can give it these rules.
///
/// The sets that they need stay, and are only flushed. Linux 7.3 empties a deleted map before the
/// transaction ends, so for a millisecond the old rules would find no caller's workload. Therefore
/// a set that gets another type also needs another name.
fn clearing(table: &str, family: Family, present: &str, rules: &Ruleset) -> String {
    let place = format!("{} {table}", word(family));
    if rules.sets.is_empty() {
        return format!("delete table {place}\n");
    }

    let chains = chains_of(present, &place);
    let needed = Vec::from_iter(rules.sets.iter().map(|it| it.set));
    let of_workloads = chains
        .iter()
        .filter_map(|chain| rules::sets_of_workload(chain));
    let former = Vec::from_iter(of_workloads.flatten().filter(|it| !needed.contains(it)));

    // Only a set that exists can be flushed or deleted.
    let flags = if table == HELD { OWNER_FLAG } else { "" };
    let mut text = format!("table {place} {{\n{flags}");
    for set in needed.iter().chain(&former) {
        text += &sets::definition(family, *set, &[]);
    }
    text += &format!("}}\nflush table {place}\n");

    for (verb, all) in [("flush", needed), ("delete", former)] {
        for set in all {
            let kind = sets::kind(family, set);
            text += &format!("{verb} {kind} {place} {}\n", sets::name(set));
        }
    }
    for chain in chains {
        // The held table may have ended with its process since it was listed.
        text += &format!("add chain {place} {chain}\ndelete chain {place} {chain}\n");
    }
    text
}

/// Returns the names of a table's chains. `place` is its family and its name.
fn chains_of<'a>(present: &'a str, place: &str) -> Vec<&'a str> {
    let start = format!("table {place} {{");
    let table = present.lines().skip_while(|it| !it.starts_with(&start));
    let table = table.take_while(|it| !it.starts_with('}'));

    let heads = table.filter_map(|line| line.trim_start().strip_prefix("chain "));
    Vec::from_iter(heads.filter_map(|head| head.split(' ').next()))
}

/// Only the scope `mesh` has sets, and only there the order of the two tables matters.
fn body(family: Family, rules: &Ruleset, order: NatOrder) -> String {
    let order = if rules.sets.is_empty() {
        NatOrder::Any
    } else {
        order
    };
    let mut text = String::new();

    let mut all_rules = rules.chains.iter().flat_map(|chain| &chain.rules);
    if all_rules.any(|rule| rule.1 == Action::ExpireOnClose) {
        text += &syntax::brief_timeouts(family);
    }
    for set in &rules.sets {
        text += &sets::definition(family, set.set, &set.elements);
    }
    for chain in &rules.chains {
        text += &syntax::chain(family, chain, order);
    }
    text
}

fn element_command(verb: &str, set: &str, elements: impl Iterator<Item = String>) -> String {
    sets::list(elements).map_or(String::new(), |list| {
        format!("{verb} element {set} {list}\n")
    })
}

/// Changes a workload's destinations of one family in a table, and ignores the addresses of the
/// other. The script fails if a removed address is not in the set.
pub fn destination_changes(
    table: &str,
    family: Family,
    workload: &Workload,
    added: &[SocketAddr],
    removed: &[SocketAddr],
) -> String {
    let name = sets::name(Set::Destinations(workload.key()));
    let set = format!("{} {table} {name}", word(family));
    let mut text = String::new();

    for (verb, addresses) in [("delete", removed), ("add", added)] {
        let own = addresses.iter().filter(|it| Family::of(it.ip()) == family);
        let elements = own.map(|it| sets::element(&Element::Address(*it)));
        text += &element_command(verb, &set, elements);
    }
    text
}

/// Replaces all members in a table that was installed for the same configuration, and for
/// lists of the same workloads.
pub fn member_changes(table: &str, family: Family, config: &Config, machine: &Machine) -> String {
    let rules = rules::membership(config, machine, family);
    let place = format!("{} {table}", word(family));
    let mut text = String::new();

    for filled in &rules.sets {
        let name = format!("{place} {}", sets::name(filled.set));
        text += &format!("flush {} {name}\n", sets::kind(family, filled.set));
        text += &element_command("add", &name, filled.elements.iter().map(sets::element));
    }
    for chain in &rules.chains {
        let name = format!("{place} {}", chain.name);
        text += &format!("flush chain {name}\n");
        for rule in &chain.rules {
            text += &format!("add rule {name} {}\n", syntax::rule(family, rule));
        }
    }
    if family == Family::V4 {
        text += &bridge::member_changes(table, &rules);
    }
    text
}

/// Creates a table that drops the UDP datagrams to a port, unless their socket is in the cgroup. It
/// finds the cgroup as the real rules do.
pub fn cgroup_trial(cgroup: &Cgroup, udp_port: u16) -> String {
    let Cgroup { path, level } = cgroup;
    format!(
        "table ip {TABLE}_trial {{\n  \
         map members {{ type cgroupsv2 : verdict; elements = {{ \"{path}\" : accept }}; }}\n  \
         chain trial {{\n    type filter hook output priority 0;\n    \
         udp dport {udp_port} socket cgroupv2 level {level} vmap @members\n    \
         udp dport {udp_port} drop\n  }}\n}}\n"
    )
}

/// Returns true if the kernel accepts a timeout policy for connections. It installs nothing.
pub fn has_timeout_policies() -> bool {
    let policy = syntax::brief_timeouts(Family::V4);
    let check = Step {
        input: format!("table ip {TABLE}_trial {{\n{policy}}}\n"),
        ..Step::new("nft --check -f -")
    };

    let result = check.run();
    if let Err(error) = &result {
        tracing::debug!(%error, "the kernel has no timeout policies for connections");
    }
    result.is_ok()
}

/// Returns what the installed rules have put into their sets `called`. A socket that was closed
/// with unsent data needs its element in the next table too.
pub fn read_called() -> Vec<SocketAddr> {
    let mut called = Vec::new();
    for family in [Family::V4, Family::V6] {
        let listing = [HELD, TABLE].into_iter().find_map(|table| {
            let set = format!("{} {table} {}", word(family), sets::name(Set::Called));
            Step::new(format!("nft --numeric list set {set}"))
                .run()
                .ok()
        });
        let addresses = listed_addresses(&listing.unwrap_or_default());
        if addresses.len() <= MAX_KEPT_CALLS {
            called.extend(addresses);
        }
    }
    called
}

fn listed_addresses(listing: &str) -> Vec<SocketAddr> {
    let address = |element: &str| {
        let (ip, port) = element.trim().split_once(" . ")?;
        Some(SocketAddr::new(ip.parse().ok()?, port.parse().ok()?))
    };
    listing.split(['{', ',', '}']).filter_map(address).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_elements_of_a_listed_set_are_read() {
        let listing = "table ip6 ikada {\n\tset called {\n\t\ttype ipv6_addr . inet_service\n\
                       \t\telements = { ::1 . 80,\n\t\t\t     2001:db8::1 . 6379 }\n\t}\n}\n";

        let expected = ["[::1]:80", "[2001:db8::1]:6379"].map(|it| it.parse().unwrap());
        assert_eq!(listed_addresses(listing), expected);
    }
}
