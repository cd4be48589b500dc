//! Keeps a sidecar's ports to its own workload and its own user.
//!
//! `host_view` calls these chains, because each further base chain would cost every packet.

use super::{
    Action, Chain, DNS, Element, Field, FieldValue, FilledSet, Machine, PROXY_ZONES, PortField,
    PortSet, Rule, Ruleset, Set, Stage, Test,
    mesh_redirection::{MemberKind, missed_chain_name},
    user,
    workloads::{ActiveWorkload, NO_OWNER, OWNERS, has_containers},
};
use crate::{config::Config, values::Protocol};
use PortSet::{Enrolled, Sidecar, SidecarDns, SidecarInbound, SidecarOutbound};
use Protocol::{Tcp, Udp};
use ikada_dp_common::host::Family;

/// Takes each SYN that arrives, unless it was redirected to a sidecar.
pub(super) const OPENING: &str = "opening";
/// Takes each SYN that was redirected to a sidecar, after the host's filters.
pub(super) const ACCEPTING: &str = "accepting";
/// Takes the first packet that a sidecar's port returns, and each DNS answer.
pub(super) const ANSWERING: &str = "answering";
/// Takes a local SYN whose addresses and ports are those of an earlier connection.
pub(super) const REOPENING: &str = "reopening";
/// The same for a redirected SYN that arrives.
const REARRIVING: &str = "rearriving";
/// Takes a reopened connection whose path is not its own.
pub(super) const FOREIGN_PATH: &str = "foreign_path";
const TO_LOCALHOST: &str = "to_localhost";

const TCP: Test = Test::Carries(Tcp);
const TRANSPARENT: Set = Set::Ports(PortSet::Transparent);

pub(super) fn chains(
    config: &Config,
    machine: &Machine,
    workloads: &[ActiveWorkload<'_>],
    family: Family,
) -> Vec<Chain> {
    let chain = |name, rules| Chain::called(name, Stage::BeforeFilters, rules);
    let mut chains = vec![
        chain(OPENING, opening_rules(config)),
        chain(TO_LOCALHOST, localhost_rules()),
        chain(ACCEPTING, accepting_rules(family)),
        chain(ANSWERING, answering_rules(machine)),
        chain(REOPENING, reopening_rules(machine)),
        chain(REARRIVING, rearriving_rules(config)),
        chain(FOREIGN_PATH, foreign_path_rules()),
        chain(NO_OWNER, no_owner_rules(config)),
    ];

    chains.extend(workloads.iter().map(owner_chain));
    chains
}

pub(super) fn ends_at(set: PortSet) -> Test {
    Test::PortIn(PortField::Final, set)
}

fn to_port(set: PortSet) -> Test {
    Test::PortIn(PortField::Destination(Tcp), set)
}

/// Stops the new connections that would reach a proxy or its application without being redirected,
/// as they do when another program turns off their tracking.
fn opening_rules(config: &Config) -> Vec<Rule> {
    let proxy_ports = [SidecarInbound, SidecarOutbound].map(to_port);
    let leave = |tests| Rule(tests, Action::Leave);

    // The host's own NAT may lead a port that is not enrolled to one that is.
    let mut rules = vec![leave(vec![Test::Redirected])];
    for port in proxy_ports {
        rules.push(Rule(vec![port.clone(), Test::NotRedirected], Action::Reset));
        // A connection without tracking has no status.
        rules.push(Rule(vec![port], Action::Drop));
    }

    let guests = config.redirect.vnet.networks.0.iter();
    let excluded = config.redirect.inbound.exclude_networks.0.iter();
    rules.push(leave(vec![Test::ComesBy("lo".to_owned())]));
    rules.extend(guests.map(|it| leave(vec![Test::ComesBy(it.interface.clone())])));
    rules.extend(excluded.map(|network| leave(vec![Test::From(*network)])));
    if has_containers(config) {
        rules.push(leave(vec![Test::HasLinkTag, Test::NotRedirected]));
    }

    rules.push(Rule(vec![to_port(Enrolled)], Action::Drop));
    rules
}

fn set_port(port: FieldValue) -> Rule {
    Rule(vec![TCP], Action::Assign(Field::DestinationPort(Tcp), port))
}

fn accepting_rules(family: Family) -> Vec<Rule> {
    let mut rules = Vec::new();
    if family == Family::V6 {
        let tests = vec![
            Test::CalledAt(family.loopback()),
            TCP,
            Test::PortIn(PortField::Original, Enrolled),
        ];
        rules.push(Rule(tests, Action::jump(TO_LOCALHOST)));
    }

    rules.extend([
        set_port(FieldValue::FinalPort),
        Rule(vec![Test::TransparentSocket], Action::AddTo(TRANSPARENT)),
        Rule(vec![Test::OrdinarySocket], Action::RemoveFrom(TRANSPARENT)),
        Rule(vec![Test::WasTracked], Action::jump(REARRIVING)),
    ]);
    rules
}

/// A client of `localhost` tries ::1 first, and 127.0.0.1 only if that is refused. So the sidecar
/// must not accept the call for an application that does not listen there.
fn localhost_rules() -> Vec<Rule> {
    vec![
        set_port(FieldValue::OriginalPort),
        Rule(vec![Test::HasSocket], Action::Leave),
        set_port(FieldValue::FinalPort),
        Rule(vec![TCP], Action::Reset),
    ]
}

/// Any user can bind the port of a sidecar that is down, but gets no connection there.
///
/// A SYN cookie has no socket, and any listener can make the kernel send one. So it passes only if
/// the listener has `IP_TRANSPARENT`, which takes a capability.
fn answering_rules(machine: &Machine) -> Vec<Rule> {
    vec![
        Rule(vec![user(machine.proxy_user)], Action::Leave),
        Rule(vec![Test::NotUser(machine.proxy_user)], Action::Drop),
        Rule(vec![TCP, ends_at(PortSet::Transparent)], Action::Leave),
        Rule::always(Action::Drop),
    ]
}

/// If a server has reset a connection or never answered it, the kernel for a while gives its path
/// to a new one with the same addresses and ports, and evaluates no NAT chain. That may be the path
/// of another workload. A repeated SYN looks the same, and passes as its owner's.
fn reopening_rules(machine: &Machine) -> Vec<Rule> {
    let proxy = user(machine.proxy_user);
    let of_proxy = |Rule(tests, action)| Rule([vec![proxy.clone()], tests].concat(), action);

    vec![
        of_proxy(Rule(
            redirected_to(SidecarOutbound),
            Action::goto(FOREIGN_PATH),
        )),
        // A sidecar's call to its application would come back to its own inbound.
        of_proxy(wait_for_expiry(redirected_to(SidecarInbound))),
        of_proxy(Rule::always(Action::Leave)),
        Rule::always(Action::goto(OWNERS)),
    ]
}

pub(super) fn redirected_to(ports: PortSet) -> Vec<Test> {
    vec![TCP, Test::Redirected, ends_at(ports)]
}

/// Drops a SYN that has met the entry of a reset connection. That does not renew the entry, so the
/// kernel's next try, or a later one, gets a path of its own.
fn wait_for_expiry(mut tests: Vec<Test>) -> Rule {
    tests.push(Test::WasAnswered);
    Rule(tests, Action::Drop)
}

/// The entry of an unanswered connection lasts two minutes, which no caller would wait.
fn foreign_path_rules() -> Vec<Rule> {
    vec![wait_for_expiry(Vec::new()), Rule(vec![TCP], Action::Reset)]
}

/// Shortens that wait from 10 s to 1 s for the connections within this machine. Those from a
/// client's address have a policy already, and kernels differ in which of two applies.
pub(super) fn expiry_rules() -> [Rule; 2] {
    let enrolled = vec![TCP, Test::PortIn(PortField::Original, Enrolled)];
    [redirected_to(Sidecar), enrolled].map(|tests| {
        let tests = [vec![Test::StaysHere, Test::InZone(0)], tests].concat();
        Rule(tests, Action::ExpireOnReset)
    })
}

/// The next container may have the address of one whose connection is still tracked.
fn rearriving_rules(config: &Config) -> Vec<Rule> {
    let guests = config.redirect.vnet.networks.0.iter();
    let rightful = [
        Test::ComesBy("lo".to_owned()),
        to_port(SidecarInbound),
        Test::Listed(Set::TaggedPorts),
    ];
    let guests = guests.map(|it| vec![Test::ComesBy(it.interface.clone()), Test::From(it.network)]);

    let all = rightful.into_iter().map(|test| vec![test]).chain(guests);
    let mut rules: Vec<Rule> = all.map(|tests| Rule(tests, Action::Leave)).collect();
    rules.push(Rule(vec![TCP], Action::Reset));
    rules
}

/// Accepts the reopened connections whose path is the workload's own.
///
/// It also takes DNS queries, before they are tracked. Each workload's have a zone of their own,
/// because a query would get the path of an earlier one from the same port.
fn owner_chain(workload: &ActiveWorkload<'_>) -> Chain {
    let ports = workload.config.ports;
    let own_paths = [ports.outbound, ports.dns].map(Test::FinalPort);
    let own_port = Test::PortIn(PortField::Original, PortSet::EnrolledBy(workload.key()));
    let missed = missed_chain_name(workload, MemberKind::Process);

    let zones = [ports.outbound, ports.inbound, ports.dns];
    let zone = zones.into_iter().find(|it| !PROXY_ZONES.contains(it));
    let query = vec![Test::Ports(Udp, DNS)];

    let mut rules = Vec::from_iter(zone.map(|zone| Rule(query, Action::Zone(zone))));
    rules.extend(own_paths.map(|test| Rule(vec![TCP, test], Action::Leave)));
    rules.extend([
        wait_for_expiry(redirected_to(SidecarInbound)),
        Rule(vec![TCP, Test::NotRedirected], Action::Jump(missed)),
        // Another workload may have called a port of the same number.
        Rule(redirected_to(Sidecar), Action::goto(NO_OWNER)),
        Rule(vec![TCP, own_port], Action::Leave),
        Rule::always(Action::goto(NO_OWNER)),
    ]);
    Chain::called(workload.chain(OWNERS), Stage::BeforeFilters, rules)
}

/// Gives the queries of containers their workload's zone too. An earlier query from a container's
/// address may be another container's, or its own from before the rules knew its link.
pub(super) fn add_container_queries(workloads: &[ActiveWorkload<'_>], rules: &mut Ruleset) {
    let owners = workloads.iter();
    let owners = owners.filter(|it| !it.config.containers.is_empty());
    let owners = owners.map(|it| Element::LinkTag(it.key()).leading_to(it.chain(OWNERS)));
    let owners = FilledSet::new(Set::LinkOwners, owners);

    if !owners.elements.is_empty() {
        let query = vec![Test::Ports(Udp, DNS)];
        let dispatch = vec![Rule(query, Action::Dispatch(Set::LinkOwners))];
        let chain = Chain::base("container_queries", Stage::Raw, "prerouting", dispatch);
        rules.chains.push(chain);
    }
    // An earlier ruleset may have filled the map, which must be flushed before its chains go.
    rules.sets.push(owners);
}

/// Stops a reopened connection that would enter a sidecar as a member's, or bypass an inbound.
fn no_owner_rules(config: &Config) -> Vec<Rule> {
    let redirected = |ports, action| Rule(redirected_to(ports), action);
    let excluded = config.redirect.inbound.exclude_networks.0.iter();
    let enrolled = Test::PortIn(PortField::Original, Enrolled);

    let mut rules = vec![
        redirected(SidecarOutbound, Action::goto(FOREIGN_PATH)),
        redirected(SidecarDns, Action::goto(FOREIGN_PATH)),
        redirected(SidecarInbound, Action::Leave),
    ];
    rules.extend(excluded.map(|network| Rule(vec![Test::From(*network)], Action::Leave)));
    let past_the_inbound = vec![TCP, Test::StaysHere, enrolled];
    rules.push(Rule(past_the_inbound, Action::goto(FOREIGN_PATH)));
    rules
}
