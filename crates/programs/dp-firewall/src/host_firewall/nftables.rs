//! Reads the output of `nft --json list ruleset`, which libnftables-json(5) describes. Statements
//! stay JSON, because any version of nftables may add some.

use super::{
    Allowance, Filter, Hook, Probe,
    table::{Match, Rule, Table, Verdict},
};
use crate::{firewall::Firewall, nftables::TABLE};
use ikada_dp_common::host::Family;
use ikada_model::JsonExt;
use ipnet::IpNet;
use nix::unistd::User;
use serde::Deserialize;
use serde_json::Value;
use std::net::IpAddr;

#[derive(Default, Deserialize)]
pub(super) struct Ruleset {
    nftables: Vec<Item>,
}

/// An item of a kind that does not matter has none of the fields.
#[derive(Deserialize)]
struct Item {
    table: Option<Object>,
    chain: Option<Object>,
    set: Option<Object>,
    rule: Option<Object>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Object {
    family: String,
    table: String,
    name: String,
    chain: String,
    hook: String,
    policy: String,
    flags: Value,
    elem: Vec<Value>,
    expr: Vec<Value>,
}

impl Object {
    fn is_in(&self, table: &Object) -> bool {
        self.family == table.family && self.table == table.name
    }
}

/// What the packet has in the place that a condition tests.
#[derive(Clone, Copy)]
enum Property {
    Number(Option<u32>),
    User,
    Address,
    Word(&'static str),
    Protocol,
    Interface,
    /// The packet has no header of this kind, so not even a negated condition holds.
    Absent,
    Unknown,
}

/// Only iptables can show all of its own rules.
pub(super) fn is_of_iptables(family: &str, table: &str, chain: &str) -> bool {
    family != "inet" && table == "filter" && ["INPUT", "OUTPUT"].contains(&chain)
}

pub(super) fn accepting_rule(hook: Hook, allowance: Allowance) -> String {
    match allowance {
        Allowance::Port(port) => format!("tcp dport {port} accept"),
        Allowance::UdpPort(port) => format!("udp dport {port} accept"),
        Allowance::Loopback if hook == Hook::Output => "oif lo accept".to_owned(),
        Allowance::Loopback => "iif lo accept".to_owned(),
        Allowance::User(user) => format!("meta skuid {user} accept"),
    }
}

/// The name of an address family, which is also that of its header.
fn family_name(family: Family) -> &'static str {
    match family {
        Family::V4 => "ip",
        Family::V6 => "ip6",
    }
}

impl Ruleset {
    /// Returns a reader for each table of another program that sees the packet.
    fn readers(&self, probe: Probe) -> impl Iterator<Item = TableReader<'_>> {
        let items = &self.nftables;
        let tables = items.iter().filter_map(|item| item.table.as_ref());
        tables
            .filter(move |table| {
                ["inet", family_name(probe.family)].contains(&table.family.as_str())
                    && !table.flags.to_string().contains("dormant")
                    && !table.name.starts_with(TABLE)
            })
            .map(move |table| TableReader {
                items,
                table,
                probe,
            })
    }

    pub fn tables(&self, probe: Probe) -> Vec<Table> {
        self.readers(probe).map(|reader| reader.read()).collect()
    }

    pub fn filters(&self, hook: Hook, probe: Probe) -> Vec<Filter> {
        let hook_name = match hook {
            Hook::Input => "input",
            Hook::Output => "output",
            Hook::DockerUser => return Vec::new(),
        };
        let mut filters = Vec::new();

        for reader in self.readers(probe) {
            let chains = self.nftables.iter().filter_map(|item| item.chain.as_ref());
            for base in chains.filter(|it| it.is_in(reader.table) && it.hook == hook_name) {
                let Object {
                    family,
                    table,
                    name,
                    ..
                } = base;
                if is_of_iptables(family, table, name) {
                    continue;
                }
                filters.push(Filter {
                    firewall: Firewall::Nftables,
                    hook,
                    description: format!("the chain {name} of the nftables table {family} {table}"),
                    insertion: format!("nft insert rule {family} {table} {name}"),
                    chain: name.clone(),
                    policy_drops: base.policy == "drop",
                    table: reader.read(),
                });
            }
        }
        filters
    }
}

/// Reads the rules of one table that may match a probe.
struct TableReader<'a> {
    items: &'a [Item],
    table: &'a Object,
    probe: Probe,
}

impl TableReader<'_> {
    fn read(&self) -> Table {
        let mut table = Table::default();
        let rules = self.items.iter().filter_map(|item| item.rule.as_ref());
        for rule in rules.filter(|rule| rule.is_in(self.table)) {
            self.add_rule(rule, &mut table);
        }
        table
    }

    fn add_rule(&self, rule: &Object, table: &mut Table) {
        let counts = rule.expr.iter().any(counts_connections);
        let mut add = |matches, verdict| {
            table.add(
                &rule.chain,
                Rule {
                    matches,
                    counts,
                    verdict,
                },
            )
        };
        let mut matches = Match::Yes;

        for statement in &rule.expr {
            if let Some(verdict) = verdict(statement) {
                return add(matches, verdict);
            }
            if let Some(map) = statement.get("vmap") {
                let Some(entries) = map["data"]["set"].as_array() else {
                    return add(matches.min(Match::Maybe), Verdict::Accept);
                };
                for entry in entries {
                    let holds = self.is_in(self.property(&map["key"]), &entry[0]);
                    if let Some(verdict) = verdict(&entry[1]) {
                        add(matches.min(holds), verdict);
                    }
                }
                return;
            }
            if let Some(condition) = statement.get("match") {
                matches = matches.min(self.holds(condition));
            } else if statement.get("counter").or(statement.get("log")).is_none() {
                matches = matches.min(Match::Maybe);
            }
        }
    }

    fn holds(&self, condition: &Value) -> Match {
        let property = self.property(&condition["left"]);
        match (condition["op"].text(), property) {
            (_, Property::Absent) => Match::No,
            ("==" | "in", _) => self.is_in(property, &condition["right"]),
            ("!=", _) => !self.is_in(property, &condition["right"]),
            _ => Match::Maybe,
        }
    }

    fn property(&self, left: &Value) -> Property {
        let probe = self.probe;

        if let Some(payload) = left.get("payload") {
            return match (payload["protocol"].text(), payload["field"].text()) {
                ("tcp" | "th", "dport") => Property::Number(probe.port.map(u32::from)),
                (header @ ("ip" | "ip6"), _) if header != family_name(probe.family) => {
                    Property::Absent
                }
                ("ip" | "ip6", "saddr" | "daddr") => Property::Address,
                ("ip", "protocol") | ("ip6", "nexthdr") => Property::Protocol,
                ("udp" | "icmp" | "icmpv6" | "igmp" | "sctp", _) => Property::Absent,
                _ => Property::Unknown,
            };
        }
        match (left["meta"]["key"].text(), left["ct"]["key"].text()) {
            ("l4proto", _) => Property::Protocol,
            ("iif" | "iifname" | "oif" | "oifname", _) => Property::Interface,
            ("skuid", _) => Property::User,
            ("nfproto", _) if probe.family == Family::V4 => Property::Word("ipv4"),
            ("nfproto", _) => Property::Word("ipv6"),
            (_, "state") => Property::Word("new"),
            (_, "status") if probe.is_redirected => Property::Word("dnat"),
            (_, "status") => Property::Word(""),
            (_, "proto-dst") if left["ct"]["dir"] == "original" => {
                Property::Number(probe.original_port.map(u32::from))
            }
            _ => Property::Unknown,
        }
    }

    /// `right` is a value, a list, or a set with or without a name.
    fn is_in(&self, property: Property, right: &Value) -> Match {
        let equals = |element: &Value| equals(self.probe, property, element);
        let any = |elements: &[Value]| Match::any(elements.iter().map(equals));

        if let Some(name) = right.text().strip_prefix('@') {
            let mut sets = self.items.iter().filter_map(|item| item.set.as_ref());
            let set = sets.find(|set| set.is_in(self.table) && set.name == name);
            // Another program may fill an empty set later.
            let set = set.filter(|set| !set.elem.is_empty());
            return set.map_or(Match::Maybe, |set| any(&set.elem));
        }
        match right.get("set").unwrap_or(right) {
            Value::Array(elements) => any(elements),
            element => equals(element),
        }
    }
}

fn equals(probe: Probe, property: Property, element: &Value) -> Match {
    const TCP: u64 = 6;

    match (property, element) {
        (Property::Absent, _) => Match::No,
        (Property::Word(word), Value::String(name)) => (name == word).into(),
        (Property::Interface, Value::String(name)) => Match::of_interface(probe, name),
        (Property::Protocol, Value::String(name)) => (name == "tcp").into(),
        (Property::Protocol, Value::Number(number)) => (number.as_u64() == Some(TCP)).into(),
        (Property::Address, _) => {
            network(element).map_or(Match::Maybe, |it| Match::of_network(probe, it))
        }
        (Property::User, Value::String(name)) => match User::from_name(name) {
            Ok(Some(user)) => Match::of_number(probe.user, user.uid.as_raw(), user.uid.as_raw()),
            _ => Match::Maybe,
        },
        (Property::User, _) => equals(probe, Property::Number(probe.user), element),
        (Property::Number(number), _) => {
            let single = u32::deserialize(element).map(|it| [it, it]);
            match single.or_else(|_| <[u32; 2]>::deserialize(&element["range"])) {
                Ok([first, last]) => Match::of_number(number, first, last),
                Err(_) => Match::Maybe,
            }
        }
        _ => Match::Maybe,
    }
}

/// Reads an address or a prefix.
fn network(element: &Value) -> Option<IpNet> {
    let Some(prefix) = element.get("prefix") else {
        return element.text().parse::<IpAddr>().ok().map(IpNet::from);
    };
    let length = u8::deserialize(&prefix["len"]).ok()?;
    IpNet::new(prefix["addr"].text().parse().ok()?, length).ok()
}

/// A meter or a set holds its own limit.
fn counts_connections(statement: &Value) -> bool {
    let names = ["limit", "ct count", "meter"];
    names.iter().any(|name| statement.get(name).is_some()) || !statement["set"]["stmt"].is_null()
}

fn verdict(statement: &Value) -> Option<Verdict> {
    let (name, argument) = statement.as_object()?.iter().next()?;
    let target = argument["target"].text().to_owned();

    match name.as_str() {
        "accept" | "queue" | "synproxy" => Some(Verdict::Accept),
        "drop" | "reject" => Some(Verdict::Drop),
        "return" => Some(Verdict::Return),
        "dnat" => Some(Verdict::Forward),
        "notrack" => Some(Verdict::Untrack),
        "jump" => Some(Verdict::Jump(target)),
        "goto" => Some(Verdict::Goto(target)),
        _ => None,
    }
}
