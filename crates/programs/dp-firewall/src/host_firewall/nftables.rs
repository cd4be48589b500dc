//! Reads the output of `nft --json list ruleset`, which libnftables-json(5) describes. Statements
//! stay JSON, because any version of nftables may add some.

use super::{DroppingChain, InboundCall, Match, Table, Verdict};
use ikada_dp_common::host::Family;
use ikada_model::JsonExt;
use serde::Deserialize;
use serde_json::Value;

#[derive(Deserialize)]
struct Ruleset {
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
    fn is_beside(&self, other: &Object) -> bool {
        self.family == other.family && self.table == other.table
    }
}

/// What the call has in the place that a condition tests.
#[derive(Clone, Copy)]
enum Property {
    Port(u16),
    Word(&'static str),
    Protocol,
    Interface,
    /// The call has no header of this kind, so not even a negated condition holds.
    Absent,
    Unknown,
}

pub(super) fn dropping_chain(json: &str, call: InboundCall) -> Option<DroppingChain> {
    let ruleset: Ruleset = serde_json::from_str(json).ok()?;
    let items = &ruleset.nftables;

    let mut chains = items.iter().filter_map(|item| item.chain.as_ref());
    let base = chains.find(|base| {
        let reader = TableReader { items, base, call };
        reader.sees_call() && reader.read().drops(&base.name, base.policy == "drop")
    })?;

    let Object {
        family,
        table,
        name,
        ..
    } = base;
    let condition = match call.redirected_to {
        Some(_) => "meta l4proto tcp ct original proto-dst",
        None => "tcp dport",
    };
    Some(DroppingChain {
        description: format!("the chain {name} of the nftables table {family} {table}"),
        repair: format!(
            "nft insert rule {family} {table} {name} {condition} {} accept",
            call.port
        ),
    })
}

/// Reads the table of a base chain.
struct TableReader<'a> {
    items: &'a [Item],
    base: &'a Object,
    call: InboundCall,
}

impl TableReader<'_> {
    /// The name of the call's address family, which is also that of its header.
    fn own_family(&self) -> &'static str {
        match self.call.family {
            Family::V4 => "ip",
            Family::V6 => "ip6",
        }
    }

    fn sees_call(&self) -> bool {
        let base = self.base;
        let mut tables = self.items.iter().filter_map(|item| item.table.as_ref());
        let is_dormant = tables.any(|table| {
            table.family == base.family
                && table.name == base.table
                && table.flags.to_string().contains("dormant")
        });
        // Only iptables can show all of its own rules.
        let is_of_iptables =
            base.family != "inet" && base.table == "filter" && base.name == "INPUT";

        base.hook == "input"
            && ["inet", self.own_family()].contains(&base.family.as_str())
            && !is_dormant
            && !is_of_iptables
    }

    fn read(&self) -> Table {
        let mut table = Table::default();
        let rules = self.items.iter().filter_map(|item| item.rule.as_ref());
        for rule in rules.filter(|rule| rule.is_beside(self.base)) {
            self.add_rule(rule, &mut table);
        }
        table
    }

    fn add_rule(&self, rule: &Object, table: &mut Table) {
        let mut matches = Match::Yes;

        for statement in &rule.expr {
            if let Some(verdict) = verdict(statement) {
                return table.add(&rule.chain, matches, verdict);
            }
            if let Some(map) = statement.get("vmap") {
                let Some(entries) = map["data"]["set"].as_array() else {
                    return table.add(&rule.chain, matches.min(Match::Maybe), Verdict::Accept);
                };
                for entry in entries {
                    let holds = self.is_in(self.property(&map["key"]), &entry[0]);
                    if let Some(verdict) = verdict(&entry[1]) {
                        table.add(&rule.chain, matches.min(holds), verdict);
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
        let call = self.call;

        if let Some(payload) = left.get("payload") {
            return match (payload["protocol"].text(), payload["field"].text()) {
                ("tcp" | "th", "dport") => Property::Port(call.local_port()),
                (header @ ("ip" | "ip6"), _) if header != self.own_family() => Property::Absent,
                ("ip", "protocol") | ("ip6", "nexthdr") => Property::Protocol,
                ("udp" | "icmp" | "icmpv6" | "igmp" | "sctp", _) => Property::Absent,
                _ => Property::Unknown,
            };
        }
        match (left["meta"]["key"].text(), left["ct"]["key"].text()) {
            ("l4proto", _) => Property::Protocol,
            ("iif" | "iifname", _) => Property::Interface,
            ("nfproto", _) if call.family == Family::V4 => Property::Word("ipv4"),
            ("nfproto", _) => Property::Word("ipv6"),
            (_, "state") => Property::Word("new"),
            (_, "status") if call.redirected_to.is_some() => Property::Word("dnat"),
            (_, "status") => Property::Word(""),
            (_, "proto-dst") if left["ct"]["dir"] == "original" => Property::Port(call.port),
            _ => Property::Unknown,
        }
    }

    /// `right` is a value, a list, or a set with or without a name.
    fn is_in(&self, property: Property, right: &Value) -> Match {
        let any = |elements: &[Value]| Match::any(elements.iter().map(|it| equals(property, it)));

        if let Some(name) = right.text().strip_prefix('@') {
            let mut sets = self.items.iter().filter_map(|item| item.set.as_ref());
            let set = sets.find(|set| set.is_beside(self.base) && set.name == name);
            // Another program may fill an empty set later.
            let set = set.filter(|set| !set.elem.is_empty());
            return set.map_or(Match::Maybe, |set| any(&set.elem));
        }
        match right.get("set").unwrap_or(right) {
            Value::Array(elements) => any(elements),
            element => equals(property, element),
        }
    }
}

fn equals(property: Property, element: &Value) -> Match {
    const TCP: u64 = 6;

    match (property, element) {
        (Property::Absent, _) => Match::No,
        (Property::Word(word), Value::String(name)) => (name == word).into(),
        (Property::Interface, Value::String(name)) => Match::of_interface(name),
        (Property::Protocol, Value::String(name)) => (name == "tcp").into(),
        (Property::Protocol, Value::Number(number)) => (number.as_u64() == Some(TCP)).into(),
        (Property::Port(port), Value::Number(_)) => (*element == port).into(),
        (Property::Port(port), _) => match <[u16; 2]>::deserialize(&element["range"]) {
            Ok([first, last]) => (first..=last).contains(&port).into(),
            Err(_) => Match::Maybe,
        },
        _ => Match::Maybe,
    }
}

fn verdict(statement: &Value) -> Option<Verdict> {
    let (name, argument) = statement.as_object()?.iter().next()?;
    let target = argument["target"].text().to_owned();

    match name.as_str() {
        "accept" | "queue" | "synproxy" => Some(Verdict::Accept),
        "drop" | "reject" => Some(Verdict::Drop),
        "return" => Some(Verdict::Return),
        "jump" => Some(Verdict::Jump(target)),
        "goto" => Some(Verdict::Goto(target)),
        _ => None,
    }
}
