//! Lets an application on an IPv4 loopback address answer a client of another machine.
//!
//! The kernel finds no route from 127.0.0.0/8 through a network card, so the reply would fail
//! before any firewall rule sees it. A routing rule for the application's port leads it to the
//! loopback interface. systemd-networkd deletes the rules and routes of others unless their
//! protocol is `kernel`.

use crate::{firewall::Step, rules::Machine};
use std::collections::BTreeSet;

const TABLE: &str = "15006";
/// No machine has this address (RFC 7600). It is only looked up.
const ELSEWHERE: &str = "192.0.0.8";

/// Returns the ports of the applications that have no route for their replies. Their rule is gone,
/// or a later rule of another program precedes it.
fn unrouted_ports(machine: &Machine) -> impl Iterator<Item = u16> {
    let lists = machine.interceptions.values();
    let ports = BTreeSet::from_iter(lists.flat_map(|it| &it.loopback_ports).copied());
    ports.into_iter().filter(|port| {
        let lookup = format!("ip -4 route get {ELSEWHERE} from 127.0.0.1 ipproto tcp sport {port}");
        Step::new(lookup).run().is_err()
    })
}

pub fn is_in_place(machine: &Machine) -> bool {
    unrouted_ports(machine).next().is_none()
}

/// Returns the steps that add what is missing. Other ports keep their rules, because their open
/// connections need them.
pub fn installation(machine: &Machine) -> Vec<Step> {
    let mut steps = Vec::new();
    for port in unrouted_ports(machine) {
        let rule = format!("from 127.0.0.0/8 ipproto tcp sport {port} table {TABLE}");
        let port_words = format!(" sport {port} ");
        let overtaken = listed("rule")
            .into_iter()
            .filter(|it| it.contains(&port_words));

        steps.push(Step::new(format!(
            "ip -4 route replace local default dev lo table {TABLE} proto kernel"
        )));
        steps.extend(overtaken.map(|_| Step::new(format!("ip -4 rule del {rule}"))));
        // A rule without a priority precedes all others, except that of the local addresses.
        steps.push(Step::new(format!("ip -4 rule add {rule} protocol kernel")));
    }
    steps
}

/// Returns the steps that remove all of our rules and routes.
pub fn removal() -> Vec<Step> {
    let mut steps = Vec::new();
    for (kind, selector) in [("rule", "ipproto tcp"), ("route", "local default")] {
        let remove = |_| Step::new(format!("ip -4 {kind} del {selector} table {TABLE}"));
        steps.extend(listed(kind).into_iter().map(remove));
    }
    steps
}

/// Lists the rules or the routes of our table. `ip` fails if the table does not exist.
fn listed(kind: &str) -> Vec<String> {
    let text = Step::new(format!("ip -4 {kind} list table {TABLE}")).run();
    text.unwrap_or_default()
        .lines()
        .map(str::to_owned)
        .collect()
}
