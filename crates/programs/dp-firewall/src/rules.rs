//! The rules that redirect a machine's traffic, in no firewall's language. Pure.

use crate::{
    config::{Config, Flow},
    containers,
    values::{Protocol, Span},
};
use ikada_dp_common::host::Family;
use ipnet::IpNet;
use std::net::IpAddr;

/// Connection tracking keeps the proxy's own DNS questions in this zone.
pub const DNS_ZONE: u16 = 15053;
/// Takes connections to this machine's ports.
const INBOUND: &str = "inbound";
/// Tags the connections that `INBOUND` would redirect.
const TAGGING: &str = "tagging";
/// Takes connections that are routed to a container's own address.
const UNPUBLISHED: &str = "unpublished";
/// The bits of a packet's mark that hold our tag, and the tag. It is cleared before the packet is
/// routed.
pub const TAG_BITS: u32 = 0xffff_0000;
pub const TAG: u32 = 0x1cad_0000;
const DNS: Span<u16> = Span(53, 53);
const EVERY_PORT: Span<u16> = Span(1, u16::MAX);

/// What a packet must be like.
#[derive(Debug, Clone, PartialEq)]
pub enum Test {
    Ports(Protocol, Span<u16>),
    From(IpNet),
    To(IpNet),
    NotTo(IpNet),
    User(Span<u32>),
    ComesBy(String),
    GoesBy(String),
    /// The `TAG_BITS` of its mark have this value.
    Marked(u32),
    /// It goes to an address of this machine.
    StaysHere,
    /// It has arrived, and is not just passing through.
    EndsHere,
    /// Connection tracking cannot place it.
    Invalid,
    /// It is the SYN that opens a TCP connection. This test must follow a test of TCP ports.
    Syn,
    /// No NAT rule has changed its destination.
    NotRedirected,
    Redirected,
}

/// What becomes of it.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Action {
    Leave,
    Redirect(u16),
    /// To the same port of the loopback address.
    ToLoopback,
    Jump(&'static str),
    OwnZone,
    /// Sets the `TAG_BITS` of its mark.
    Mark(u32),
    /// Gives it the address of the interface that it leaves by.
    Masquerade,
    Drop,
    /// Rejects a TCP connection with a reset.
    Reset,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Rule(pub Vec<Test>, pub Action);

/// The netfilter hook at which the kernel evaluates a chain.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Stage {
    Raw,
    Mangle,
    Nat,
    Filter,
}

#[derive(Debug)]
pub struct Chain {
    pub name: &'static str,
    pub stage: Stage,
    /// A hook such as `prerouting`. With `None`, other chains jump to it.
    pub hook: Option<&'static str>,
    /// Before the rules of others.
    pub first: bool,
    pub rules: Vec<Rule>,
}

/// What the rules need to know of the machine.
#[derive(Debug, Default)]
pub struct Machine {
    pub proxy_user: u32,
    /// The user of a local resolver: the proxy hands questions to it, so its own must not come
    /// back.
    pub resolver_user: Option<u32>,
    pub name_servers: Vec<IpAddr>,
    /// The bridges that lead to its containers.
    pub bridges: Vec<String>,
}

fn user(id: u32) -> Test {
    Test::User(Span(id, id))
}

/// The chains of one address family; one that is jumped to comes first.
pub fn chains(config: &Config, machine: &Machine, family: Family) -> Vec<Chain> {
    let dns = &config.redirect.dns;
    let nat = |name, hook, rules| Chain {
        name,
        stage: Stage::Nat,
        hook,
        first: true,
        rules,
    };
    let untag = Rule(vec![Test::Marked(TAG)], Action::Mark(0));
    let mut all = vec![
        nat(INBOUND, None, [vec![untag], inbound_rules(config)].concat()),
        nat("arriving", Some("prerouting"), arriving_rules(config)),
        nat(
            "leaving",
            Some("output"),
            leaving_rules(config, machine, family),
        ),
    ];
    all.extend(bypass_chains(config, machine));
    all.extend(container_chains(machine, family));
    // An application that takes the port of an earlier question of the proxy would pass for that
    // connection, and not be redirected.
    if dns.enabled && !dns.skip_conntrack_zone_split {
        let rules = vec![Rule(
            vec![Test::Ports(Protocol::Udp, DNS), user(machine.proxy_user)],
            Action::OwnZone,
        )];
        all.push(Chain {
            name: "own_dns",
            stage: Stage::Raw,
            hook: Some("output"),
            first: true,
            rules,
        });
    }
    if config.drop_invalid_packets {
        let rules = vec![Rule(vec![Test::Invalid], Action::Drop)];
        all.push(Chain {
            name: "strays",
            stage: Stage::Mangle,
            hook: Some("prerouting"),
            first: false,
            rules,
        });
    }
    // The proxy passes a connection to an unknown port of a virtual IP on to that address. No
    // machine has it, so the client would hang.
    let unknown = |network: &IpNet| {
        Rule(
            vec![
                Test::To(*network),
                Test::Ports(Protocol::Tcp, EVERY_PORT),
                Test::Syn,
            ],
            Action::Reset,
        )
    };
    let rules = config.redirect.virtual_ips.0.iter().map(unknown).collect();
    all.push(Chain {
        name: "virtual_ips",
        stage: Stage::Filter,
        hook: Some("output"),
        first: true,
        rules,
    });
    // The proxy forwards a connection to its original destination. If that is the proxy's own port,
    // it would connect to itself without end.
    let reject = |port| {
        Rule(
            vec![
                Test::Ports(Protocol::Tcp, port),
                Test::Syn,
                Test::NotRedirected,
            ],
            Action::Reset,
        )
    };
    all.push(Chain {
        name: "own_ports",
        stage: Stage::Filter,
        hook: Some("input"),
        first: true,
        rules: proxy_ports(config).map(reject).collect(),
    });
    all.iter_mut()
        .flat_map(|chain| &mut chain.rules)
        .for_each(redirect_new_connections_only);
    let is_foreign = |test: &Test| {
        matches!(
            test,
            Test::From(n) | Test::To(n) | Test::NotTo(n) if Family::of(n.addr()) != family
        )
    };
    all.iter_mut()
        .for_each(|chain| chain.rules.retain(|rule| !rule.0.iter().any(is_foreign)));
    all
}

/// Drops the connections that should have been redirected and were not, whichever rule of another
/// program took them. Each is tagged before NAT, and only our NAT chain clears the tag. The stage
/// is `Mangle`, because Docker and ufw put rules that accept at the top of the filter chains.
fn bypass_chains(config: &Config, machine: &Machine) -> Vec<Chain> {
    let chain = |name, hook, first, rules| Chain {
        name,
        stage: Stage::Mangle,
        hook,
        first,
        rules,
    };
    let opening = |tests: &[Test], to| {
        Rule(
            [
                &[Test::Ports(Protocol::Tcp, EVERY_PORT), Test::Syn][..],
                tests,
            ]
            .concat(),
            Action::Jump(to),
        )
    };
    let leave = |test| Rule(vec![test], Action::Leave);
    let drop = || Rule(vec![Test::Marked(TAG)], Action::Drop);

    // A mark of another program is never overwritten.
    let tag = |Rule(tests, action)| match action {
        Action::Redirect(_) => Rule([tests, vec![Test::Marked(0)]].concat(), Action::Mark(TAG)),
        _ => Rule(tests, action),
    };
    let inside = config
        .redirect
        .vnet
        .networks
        .0
        .iter()
        .map(|guests| guests.interface.clone())
        .chain(["lo".to_owned()]);
    let expected = inside
        .map(Test::ComesBy)
        .map(leave)
        .chain([opening(&[Test::EndsHere], TAGGING)]);
    // A neighbour that routes the containers' network through this machine would reach a published
    // port without NAT.
    let unpublished = machine
        .bridges
        .iter()
        .cloned()
        .map(Test::ComesBy)
        .chain([Test::Redirected])
        .map(leave);
    let engines = machine
        .bridges
        .iter()
        .filter(|bridge| containers::is_of_an_engine(bridge));
    let forwarded = engines.map(|bridge| opening(&[Test::GoesBy(bridge.clone())], UNPUBLISHED));
    // A repeated SYN is redirected like the first, without passing the NAT chain.
    let repeated = proxy_ports(config).map(|port| leave(Test::Ports(Protocol::Tcp, port)));
    vec![
        chain(
            TAGGING,
            None,
            false,
            inbound_rules(config).into_iter().map(tag).collect(),
        ),
        chain(
            UNPUBLISHED,
            None,
            false,
            unpublished
                .chain([Rule(Vec::new(), Action::Jump(TAGGING))])
                .collect(),
        ),
        chain("expected", Some("prerouting"), false, expected.collect()),
        chain(
            "missed_input",
            Some("input"),
            true,
            repeated.chain([drop()]).collect(),
        ),
        chain(
            "missed_forward",
            Some("forward"),
            true,
            forwarded.chain([drop()]).collect(),
        ),
    ]
}

/// Gives the proxy's connections to a container an address that the container can answer, and keeps
/// containers away from the loopback addresses.
fn container_chains(machine: &Machine, family: Family) -> Vec<Chain> {
    if machine.bridges.is_empty() {
        return Vec::new();
    }
    let passing = |bridge: &String| {
        Rule(
            vec![
                Test::GoesBy(bridge.clone()),
                Test::From(family.passing_source().into()),
            ],
            Action::Masquerade,
        )
    };
    let guard = |bridge: &String| {
        [Test::To(family.loopback()), Test::From(family.loopback())]
            .map(|test| Rule(vec![Test::ComesBy(bridge.clone()), test], Action::Drop))
    };
    vec![
        Chain {
            name: "to_containers",
            stage: Stage::Nat,
            hook: Some("postrouting"),
            first: true,
            rules: machine.bridges.iter().map(passing).collect(),
        },
        Chain {
            name: "loopback",
            stage: Stage::Raw,
            hook: Some("prerouting"),
            first: true,
            rules: machine.bridges.iter().flat_map(guard).collect(),
        },
    ]
}

/// The TCP ports on which Envoy accepts redirected connections.
fn proxy_ports(config: &Config) -> impl Iterator<Item = Span<u16>> {
    [&config.redirect.inbound, &config.redirect.outbound]
        .into_iter()
        .filter(|flow| flow.enabled)
        .map(|flow| Span(flow.port, flow.port))
}

/// Restricts a TCP redirection to SYN packets. If nothing tracked connections before the rules were
/// installed, the kernel treats the next packet of an open connection as a new one, and redirecting
/// that packet would cut the connection.
fn redirect_new_connections_only(Rule(tests, action): &mut Rule) {
    let tcp = tests
        .iter()
        .position(|test| matches!(test, Test::Ports(Protocol::Tcp, _)));
    if let (Some(at), Action::Redirect(_)) = (tcp, action) {
        tests.insert(at + 1, Test::Syn);
    }
}

/// Redirects the ports of a flow, of packets that pass the `tests`.
fn port_rules(flow: &Flow, tests: &[Test]) -> Vec<Rule> {
    if !flow.enabled {
        return Vec::new();
    }
    let rule = |ports: &Span<u16>, action| {
        Rule(
            [tests, &[Test::Ports(Protocol::Tcp, *ports)]].concat(),
            action,
        )
    };
    let taken = if flow.include_ports.0.is_empty() {
        &[EVERY_PORT][..]
    } else {
        &flow.include_ports.0
    };
    let left = flow
        .exclude_ports
        .0
        .iter()
        .map(|ports| rule(ports, Action::Leave));
    left.chain(
        taken
            .iter()
            .map(|ports| rule(ports, Action::Redirect(flow.port))),
    )
    .collect()
}

fn inbound_rules(config: &Config) -> Vec<Rule> {
    let flow = &config.redirect.inbound;
    // Connections to the proxy's own ports are left for the chain `own_ports`, which rejects them.
    let excluded = flow
        .exclude_networks
        .0
        .iter()
        .map(|network| Test::From(*network));
    let left = excluded.chain(proxy_ports(config).map(|port| Test::Ports(Protocol::Tcp, port)));
    left.map(|test| Rule(vec![test], Action::Leave))
        .chain(port_rules(flow, &[]))
        .collect()
}

fn arriving_rules(config: &Config) -> Vec<Rule> {
    let outbound = &config.redirect.outbound;
    let dns = &config.redirect.dns;
    let mut rules = Vec::new();
    for guests in &config.redirect.vnet.networks.0 {
        let with = |test| {
            vec![
                Test::ComesBy(guests.interface.clone()),
                Test::From(guests.network),
                test,
            ]
        };
        if dns.enabled {
            rules.extend(Protocol::BOTH.map(|protocol| {
                Rule(with(Test::Ports(protocol, DNS)), Action::Redirect(dns.port))
            }));
        }
        rules.extend(
            outbound
                .exclude_networks
                .0
                .iter()
                .map(|network| Rule(with(Test::To(*network)), Action::Leave)),
        );
        rules.extend(port_rules(outbound, &with(Test::NotTo(guests.network))));
    }
    rules.extend(
        config
            .redirect
            .vnet
            .networks
            .0
            .iter()
            .map(|guests| Rule(vec![Test::ComesBy(guests.interface.clone())], Action::Leave)),
    );
    rules.push(Rule(vec![Test::EndsHere], Action::Jump(INBOUND)));
    rules
}

fn leaving_rules(config: &Config, machine: &Machine, family: Family) -> Vec<Rule> {
    let outbound = &config.redirect.outbound;
    let proxy = user(machine.proxy_user);
    let own = IpNet::from(Family::V4.passing_source());
    let mut rules = vec![
        // By this one `watch` tells that the rules are there.
        Rule(
            vec![
                Test::From(own),
                Test::To(own),
                Test::Ports(Protocol::Udp, EVERY_PORT),
            ],
            Action::ToLoopback,
        ),
        // The proxy hands a connection to its application.
        Rule(
            vec![Test::StaysHere, Test::From(family.passing_source().into())],
            Action::Leave,
        ),
        Rule(
            vec![Test::Ports(Protocol::Tcp, DNS), proxy.clone()],
            Action::Leave,
        ),
        // The proxy has chosen the instance beside it: that connection has to go through the
        // inbound listener like any other.
        Rule(
            vec![
                Test::StaysHere,
                Test::NotTo(family.loopback()),
                proxy.clone(),
            ],
            Action::Jump(INBOUND),
        ),
        Rule(vec![proxy], Action::Leave),
    ];
    for excluded in &outbound.exclude_users.0 {
        for ports in excluded.protocols.iter().flat_map(|protocol| {
            excluded
                .ports
                .iter()
                .map(|ports| Test::Ports(*protocol, *ports))
        }) {
            rules.extend(
                excluded
                    .users
                    .iter()
                    .map(|users| Rule(vec![ports.clone(), Test::User(*users)], Action::Leave)),
            );
        }
    }
    // Before the excluded networks: the name server is often in one of them.
    rules.extend(dns_rules(config, machine));
    rules.push(Rule(vec![Test::StaysHere], Action::Leave));
    rules.extend(
        outbound
            .exclude_networks
            .0
            .iter()
            .map(|network| Rule(vec![Test::To(*network)], Action::Leave)),
    );
    rules.extend(port_rules(outbound, &[]));
    rules
}

fn dns_rules(config: &Config, machine: &Machine) -> Vec<Rule> {
    let dns = &config.redirect.dns;
    let mut rules = Vec::new();
    for question in Protocol::BOTH
        .map(|protocol| Test::Ports(protocol, DNS))
        .into_iter()
        .filter(|_| dns.enabled)
    {
        rules.extend(
            machine
                .resolver_user
                .map(|id| Rule(vec![question.clone(), user(id)], Action::Leave)),
        );
        match dns.capture_all {
            true => rules.push(Rule(vec![question], Action::Redirect(dns.port))),
            false => rules.extend(machine.name_servers.iter().map(|ip| {
                Rule(
                    vec![question.clone(), Test::To((*ip).into())],
                    Action::Redirect(dns.port),
                )
            })),
        }
    }
    rules
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// The port that a packet of a user to another machine is redirected to.
    fn fate(rules: &[Rule], (uid, protocol, to, port): (u32, Protocol, &str, u16)) -> Option<u16> {
        let to: IpAddr = to.parse().unwrap();
        let passes = |test: &Test| match test {
            Test::Ports(wanted, ports) => *wanted == protocol && ports.contains(port),
            Test::To(network) => network.contains(&to),
            Test::User(users) => users.contains(uid),
            Test::Syn => true,
            _ => false,
        };
        match rules.iter().find(|rule| rule.0.iter().all(passes))?.1 {
            Action::Redirect(port) => Some(port),
            _ => None,
        }
    }

    #[test]
    fn what_leaves_is_redirected_unless_it_is_excluded() {
        let outbound = json!({
            "excludePorts": "25",
            "includePorts": "1-999",
            "excludePortsForIPs": "10.0.0.0/8,fd00::/8",
            "excludePortsForUIDs": "tcp:443:9",
        });
        let config = Config::of(vec![
            json!({"redirect": {"outbound": outbound, "dns": {"enabled": true}}}),
        ])
        .unwrap();
        let machine = Machine {
            proxy_user: 5,
            resolver_user: Some(6),
            name_servers: vec![[10, 0, 0, 2].into()],
            bridges: Vec::new(),
        };
        let rules = chains(&config, &machine, Family::V4).remove(2).rules;
        assert!(!format!("{rules:?}").contains("fd00"));
        let [tcp, udp] = Protocol::BOTH;
        let far = "192.0.2.1";
        for packet in [(1, tcp, far, 443), (9, tcp, far, 80)] {
            assert_eq!(fate(&rules, packet), Some(15001), "{packet:?}");
        }
        for packet in [
            (5, tcp, far, 80),
            (9, tcp, far, 443),
            (1, tcp, far, 25),
            (1, tcp, far, 1000),
            (1, tcp, "10.1.1.1", 80),
            (1, udp, far, 53),
        ] {
            assert_eq!(fate(&rules, packet), None, "{packet:?}");
        }
        assert_eq!(
            [1, 5, 6].map(|uid| fate(&rules, (uid, udp, "10.0.0.2", 53))),
            [Some(15053), None, None]
        );
    }

    #[test]
    fn every_tcp_redirection_applies_to_syn_packets_only() {
        let redirect = json!({
            "dns": {"captureAll": true},
            "inbound": {"includePorts": "80,443"},
            "vnet": {"networks": ["docker0:172.17.0.0/16"]},
        });
        let config = Config::of(vec![json!({"redirect": redirect})]).unwrap();
        let machine = Machine {
            proxy_user: 5,
            ..Machine::default()
        };
        let rules = chains(&config, &machine, Family::V4)
            .into_iter()
            .flat_map(|chain| chain.rules);
        let redirections: Vec<Rule> = rules
            .filter(|rule| matches!(rule.1, Action::Redirect(_)))
            .collect();
        assert_eq!(redirections.len(), 8);
        for Rule(tests, _) in redirections {
            let is_udp = tests
                .iter()
                .any(|test| matches!(test, Test::Ports(Protocol::Udp, _)));
            assert_ne!(tests.contains(&Test::Syn), is_udp, "{tests:?}");
        }
    }

    #[test]
    fn only_ports_that_the_proxy_listens_on_are_rejected() {
        let config = Config::of(vec![
            json!({"redirect": {"inbound": {"enabled": false}, "outbound": {"port": 16001}}}),
        ])
        .unwrap();
        let machine = Machine {
            proxy_user: 5,
            ..Machine::default()
        };
        let rules = chains(&config, &machine, Family::V6).pop().unwrap().rules;
        assert_eq!(
            rules,
            [Rule(
                vec![
                    Test::Ports(Protocol::Tcp, Span(16001, 16001)),
                    Test::Syn,
                    Test::NotRedirected
                ],
                Action::Reset
            )]
        );
    }
}
