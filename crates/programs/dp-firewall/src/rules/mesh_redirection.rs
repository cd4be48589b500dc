//! The NAT chains of the scope `mesh`, which choose a connection's sidecar by its caller.
//!
//! A call from this machine to one of its enrolled ports goes, at whichever address:
//!
//! | Caller | Path |
//! |---|---|
//! | The port's own workload, or its sidecar as it calls the application | Untouched |
//! | Another workload, whose sidecar lists the destination | To that sidecar |
//! | Any other, also root and every other sidecar | To the inbound of the port's sidecar |

use super::{
    Action, Chain, DNS, Element, FilledSet, Machine, PortField, PortSet, ROOT, Rule, Ruleset, Set,
    Stage, Test,
    container_ports::{self, ExemptCallers},
    redirection::{
        INBOUND, dns_rules, excluded_users, port_rules, probe_rule, redirect_new_connections_only,
    },
    reject_virtual_ips,
    sidecar_ports::FOREIGN_PATH,
    user,
    workloads::{ActiveWorkload, CALLERS, NO_WORKLOAD, SIDECARS, UNKNOWN_SIDECAR, has_containers},
};
use crate::{
    config::Config,
    values::{Protocol, Span},
};
use Protocol::{Tcp, Udp};
use ikada_dp_common::host::Family;
use std::net::IpAddr;

/// Takes the connections of the proxy's user.
const FROM_SIDECAR: &str = "from_sidecar";
/// Takes the connections to this machine that no sidecar makes for their caller.
const LOCAL_CALL: &str = "local_call";
const ENROLLED: Test = Test::PortIn(PortField::Destination(Tcp), PortSet::Enrolled);

/// A kind of caller that belongs to a workload.
#[derive(Clone, Copy)]
pub(super) enum MemberKind {
    Process,
    /// It is known by the tag of its link.
    Container,
    /// It is on a network of `vnet`.
    Guest,
}

impl MemberKind {
    /// The name of the chain that takes its connections, without the workload's key.
    fn chain(self) -> &'static str {
        match self {
            MemberKind::Process => CALLERS,
            MemberKind::Container => "containers",
            MemberKind::Guest => "guests",
        }
    }

    /// Tests for a connection to an address of this machine.
    fn is_local(self) -> Test {
        match self {
            MemberKind::Process => Test::StaysHere,
            MemberKind::Container | MemberKind::Guest => Test::EndsHere,
        }
    }
}

struct NatRules<'a> {
    config: &'a Config,
    machine: &'a Machine,
    workloads: &'a [ActiveWorkload<'a>],
    family: Family,
}

pub(super) fn add(
    config: &Config,
    machine: &Machine,
    workloads: &[ActiveWorkload<'_>],
    family: Family,
    ruleset: &mut Ruleset,
) {
    let nat = NatRules {
        config,
        machine,
        workloads,
        family,
    };
    let mut chains = nat.shared_chains();
    chains.extend(nat.forwarding_chain());
    let mut tags = Vec::new();
    let mut missed_tags = Vec::new();

    for workload in workloads {
        chains.push(nat.sidecar_chain(workload));
        chains.extend(nat.member_chains(workload, MemberKind::Process));
        chains.push(nat.missed_chain(workload, MemberKind::Process));
        if !workload.config.containers.is_empty() {
            let kind = MemberKind::Container;
            let tag = Element::LinkTag(workload.key());
            chains.extend(nat.member_chains(workload, kind));
            chains.push(nat.missed_chain(workload, kind));
            tags.push(tag.clone().leading_to(workload.chain(kind.chain())));
            missed_tags.push(tag.leading_to(missed_chain_name(workload, kind)));
        }
        if workload.config.whole_machine && !config.redirect.vnet.networks.0.is_empty() {
            chains.extend(nat.member_chains(workload, MemberKind::Guest));
        }
    }

    if !missed_tags.is_empty() {
        chains.push(reopening_containers_chain());
    }

    let rules = chains.iter_mut().flat_map(|chain| &mut chain.rules);
    rules.for_each(redirect_new_connections_only);
    ruleset.chains.extend(chains);
    ruleset.sets.extend([
        FilledSet::new(Set::LinkTags, tags),
        FilledSet::new(Set::MissedLinkTags, missed_tags),
    ]);
}

/// The name of the chain that takes a member's SYN if that has met the entry of a direct connection
/// with the same addresses and ports. The kernel evaluates no NAT chain for such a SYN.
pub(super) fn missed_chain_name(workload: &ActiveWorkload<'_>, kind: MemberKind) -> String {
    format!("{}_missed", workload.chain(kind.chain()))
}

fn reopening_containers_chain() -> Chain {
    let reopening = vec![
        Test::Syn,
        Test::Original,
        Test::WasTracked,
        Test::NotRedirected,
    ];
    let rules = vec![Rule(reopening, Action::Dispatch(Set::MissedLinkTags))];

    Chain::base(
        "reopening_containers",
        Stage::BeforeFilters,
        "prerouting",
        rules,
    )
}

fn single(protocol: Protocol, port: u16) -> Test {
    Test::Ports(protocol, Span(port, port))
}

impl NatRules<'_> {
    fn shared_chains(&self) -> Vec<Chain> {
        vec![
            Chain::called(INBOUND, Stage::Nat, self.inbound_rules()),
            Chain::called(LOCAL_CALL, Stage::Nat, local_call_rules()),
            Chain::called(NO_WORKLOAD, Stage::Nat, self.no_workload_rules()),
            Chain::called(UNKNOWN_SIDECAR, Stage::Nat, self.unknown_sidecar_rules()),
            Chain::called(FROM_SIDECAR, Stage::Nat, self.sidecar_user_rules()),
            Chain::base("arriving", Stage::Nat, "prerouting", self.arriving_rules()),
            Chain::base("leaving", Stage::Nat, "output", self.leaving_rules()),
        ]
    }

    /// Refuses the virtual IPs to the containers of no workload.
    fn forwarding_chain(&self) -> Option<Chain> {
        let mut rules = Vec::new();
        for Rule(tests, action) in reject_virtual_ips(self.config) {
            for bridge in &self.machine.bridges {
                let tests = [&tests[..], &[Test::ComesBy(bridge.clone())]].concat();
                rules.push(Rule(tests, action.clone()));
            }
        }

        (!rules.is_empty() && !self.workloads.is_empty())
            .then(|| Chain::base("forwarding", Stage::Filter, "forward", rules))
    }

    fn inbound_rules(&self) -> Vec<Rule> {
        let excluded = self.config.redirect.inbound.exclude_networks.0.iter();
        let mut rules: Vec<Rule> = excluded
            .map(|network| Rule(vec![Test::From(*network)], Action::Leave))
            .collect();

        // The address stays, so the host's filters and routing rules see the one that was called.
        rules.push(Rule(vec![Test::Syn], Action::ToInbound));
        rules
    }

    fn arriving_rules(&self) -> Vec<Rule> {
        let mut rules = Vec::new();
        for bridge in &self.machine.bridges {
            let tests = vec![Test::ComesBy(bridge.clone()), ENROLLED];
            rules.push(Rule(tests, Action::AddTo(Set::Containers)));
        }
        rules.push(Rule::always(Action::Dispatch(Set::LinkTags)));
        // The map lacks a tag only during a flush, which `workloads` describes.
        if has_containers(self.config) {
            rules.push(Rule(vec![Test::HasLinkTag], Action::Accept));
        }
        rules.extend(container_ports::refusal(
            self.config,
            ExemptCallers::default(),
        ));

        if let Some(workload) = self.workloads.iter().find(|it| it.config.whole_machine) {
            let chain = workload.chain(MemberKind::Guest.chain());
            for guests in &self.config.redirect.vnet.networks.0 {
                let interface = Test::ComesBy(guests.interface.clone());
                let tests = vec![interface.clone(), Test::From(guests.network)];
                rules.push(Rule(tests, Action::goto(&chain)));
            }
            // A guest may have addresses outside its network, such as those of the other family.
            for guests in &self.config.redirect.vnet.networks.0 {
                let interface = Test::ComesBy(guests.interface.clone());
                rules.push(Rule(vec![interface, workload.own_port()], Action::Accept));
            }
        }

        rules.push(Rule(vec![Test::EndsHere], Action::jump(INBOUND)));
        rules
    }

    fn leaving_rules(&self) -> Vec<Rule> {
        let probe = probe_rule();
        // The probe's rule would lead any user to a sidecar's DNS server.
        let dns_port = Test::PortIn(PortField::Destination(Udp), PortSet::SidecarDns);
        let misused = [&probe.0[..], &[dns_port]].concat();

        vec![
            Rule(misused, Action::Drop),
            probe,
            Rule(
                vec![user(self.machine.proxy_user)],
                Action::goto(FROM_SIDECAR),
            ),
            Rule::always(Action::goto(CALLERS)),
        ]
    }

    fn no_workload_rules(&self) -> Vec<Rule> {
        let exempt = ExemptCallers {
            root: true,
            ..ExemptCallers::default()
        };
        let mut rules = vec![Rule(vec![Test::StaysHere], Action::goto(LOCAL_CALL))];

        rules.extend(container_ports::refusal(self.config, exempt));
        if !self.workloads.is_empty() {
            rules.extend(reject_virtual_ips(self.config));
        }
        rules
    }

    fn sidecar_user_rules(&self) -> Vec<Rule> {
        let mut rules = vec![
            Rule(vec![Test::StaysHere, ENROLLED], Action::goto(SIDECARS)),
            Rule(vec![Test::Ports(Tcp, DNS)], Action::Accept),
            Rule(vec![Test::TransparentSocket], Action::Accept),
        ];
        rules.extend(reject_virtual_ips(self.config));
        rules
    }

    /// A sidecar's call to its application passes one of these tests. So does a call that it
    /// forwards for a member, who chooses the addresses.
    fn application_call_tests(&self) -> [Test; 4] {
        [
            Test::TransparentSocket,
            Test::From(self.family.passing_source().into()),
            Test::To(self.family.loopback()),
            Test::Ports(Tcp, DNS),
        ]
    }

    fn sidecar_chain(&self, workload: &ActiveWorkload<'_>) -> Chain {
        let to_application = self.application_call_tests();
        let mut rules = Vec::from(
            to_application.map(|test| Rule(vec![workload.own_port(), test], Action::Accept)),
        );

        rules.push(Rule::always(Action::goto(INBOUND)));
        Chain::called(workload.chain(SIDECARS), Stage::Nat, rules)
    }

    /// A sidecar that has restarted while the guard is down would call its own inbound without end.
    fn unknown_sidecar_rules(&self) -> Vec<Rule> {
        let to_application = self.application_call_tests();
        let mut rules =
            Vec::from(to_application.map(|test| Rule(vec![ENROLLED, test], Action::Reset)));

        rules.push(Rule::always(Action::goto(INBOUND)));
        rules
    }

    /// The first chain redirects to the workload's sidecar. The second calls it, and takes the
    /// rest, so that no exclusion leads past the inbound of another workload.
    fn member_chains(&self, workload: &ActiveWorkload<'_>, kind: MemberKind) -> [Chain; 2] {
        let name = workload.chain(kind.chain());
        let outbound = format!("{name}_outbound");

        let has_root = workload.config.whole_machine || workload.config.users.contains(&ROOT);
        let exempt = ExemptCallers {
            workload: Some(workload.key()),
            root: has_root && matches!(kind, MemberKind::Process),
        };
        let mut rules = Vec::from_iter(container_ports::refusal(self.config, exempt));
        rules.extend([
            Rule::always(Action::jump(&outbound)),
            Rule(vec![workload.own_port()], Action::Accept),
        ]);
        if let MemberKind::Process = kind {
            let own_dns = Protocol::BOTH.map(|it| single(it, workload.config.ports.dns));
            rules.extend(own_dns.map(|test| Rule(vec![test], Action::Accept)));
            rules.push(Rule(vec![kind.is_local()], Action::goto(LOCAL_CALL)));
        } else {
            rules.push(Rule(vec![kind.is_local()], Action::goto(INBOUND)));
        }

        [
            Chain::called(outbound, Stage::Nat, self.outbound_rules(workload, kind)),
            Chain::called(name, Stage::Nat, rules),
        ]
    }

    /// Stops exactly the connections that the outbound rules would have redirected, because they
    /// would go out in plain text.
    fn missed_chain(&self, workload: &ActiveWorkload<'_>, kind: MemberKind) -> Chain {
        let mut rules = self.outbound_rules(workload, kind);
        for Rule(_, action) in &mut rules {
            if let Action::Redirect(_) | Action::ToLocalhost(_) = action {
                *action = Action::goto(FOREIGN_PATH);
            }
        }

        let name = missed_chain_name(workload, kind);
        Chain::called(name, Stage::BeforeFilters, rules)
    }

    fn outbound_rules(&self, workload: &ActiveWorkload<'_>, kind: MemberKind) -> Vec<Rule> {
        let flow = &self.config.redirect.outbound;
        let redirect = Action::Redirect(workload.config.ports.outbound);
        let listed = Test::Listed(Set::Destinations(workload.key()));
        let leave = |tests| Rule(tests, Action::Leave);

        // DNS comes before the excluded networks, because the name server is often in one of them.
        let mut rules = self.first_rules(workload, kind);
        let excluded = flow.exclude_networks.0.iter();
        rules.extend(excluded.map(|network| leave(vec![Test::To(*network)])));

        let neighbour = vec![ENROLLED, kind.is_local(), listed.clone()];
        rules.push(leave(vec![workload.own_port(), kind.is_local()]));
        rules.extend(port_rules(flow, &[], &[neighbour], &redirect));
        rules.push(leave(vec![kind.is_local()]));

        let mut targets = vec![Vec::new()];
        if !workload.interception.takes_outside {
            let networks = self.config.redirect.virtual_ips.0.iter();
            targets = networks.map(|network| vec![Test::To(*network)]).collect();
            targets.push(vec![listed]);
        }
        rules.extend(port_rules(flow, &[], &targets, &redirect));
        rules
    }

    /// Redirects DNS, and leaves what never passes the sidecar for this kind of member.
    fn first_rules(&self, workload: &ActiveWorkload<'_>, kind: MemberKind) -> Vec<Rule> {
        let dns_port = workload.config.ports.dns;
        let mut rules = Vec::new();

        match kind {
            MemberKind::Process => {
                rules.extend(excluded_users(self.config));
                rules.extend(dns_rules(self.config, self.machine, dns_port));
            }
            MemberKind::Container => {
                rules.push(Rule(vec![Test::ReturnsByItsInterface], Action::Leave));
                rules.extend(self.container_dns_rules(dns_port));
            }
            MemberKind::Guest => {
                if self.config.redirect.dns.enabled {
                    let queries = Protocol::BOTH.map(|it| vec![Test::Ports(it, DNS)]);
                    rules.extend(queries.map(|tests| Rule(tests, Action::Redirect(dns_port))));
                }
                for guests in &self.config.redirect.vnet.networks.0 {
                    let network = guests.network;
                    let tests = vec![Test::From(network), Test::To(network), Test::PassesOn];
                    rules.push(Rule(tests, Action::Leave));
                }
            }
        }
        rules
    }

    /// An engine's own name server knows the names of containers, so queries to this machine stay.
    /// If the machine asks only itself, the engine has given the container other servers.
    ///
    /// The sidecar answers on 127.0.0.1, and IPv6 cannot route a container's packet to ::1.
    fn container_dns_rules(&self, port: u16) -> Vec<Rule> {
        let dns = &self.config.redirect.dns;
        if !dns.enabled || self.family == Family::V6 {
            return Vec::new();
        }

        let servers = &self.machine.name_servers;
        let mut targets: Vec<Test> = servers.iter().map(|ip| Test::To((*ip).into())).collect();
        if dns.capture_all || servers.iter().all(IpAddr::is_loopback) {
            targets = vec![Test::PassesOn];
        }

        let mut rules = Vec::new();
        for target in targets {
            let queries = Protocol::BOTH.map(|it| vec![Test::Ports(it, DNS), target.clone()]);
            rules.extend(queries.map(|tests| Rule(tests, Action::ToLocalhost(port))));
        }
        rules
    }
}

/// Root may ask any sidecar's DNS server, to find a fault.
fn local_call_rules() -> Vec<Rule> {
    let to_dns = |protocol| {
        let port = Test::PortIn(PortField::Destination(protocol), PortSet::SidecarDns);
        vec![port, Test::NotUser(ROOT)]
    };

    vec![
        Rule(to_dns(Tcp), Action::Reset),
        Rule(to_dns(Udp), Action::Reject),
        Rule::always(Action::goto(INBOUND)),
    ]
}
