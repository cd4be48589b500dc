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
        ..Machine::default()
    };
    let rules = ruleset(&config, &machine, Family::V4)
        .chains
        .remove(2)
        .rules;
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
    let rules = ruleset(&config, &machine, Family::V4)
        .chains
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
    let rules = ruleset(&config, &machine, Family::V6)
        .chains
        .pop()
        .unwrap()
        .rules;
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

fn chain<'a>(rules: &'a Ruleset, name: &str) -> &'a [Rule] {
    let found = rules.chains.iter().find(|it| it.name == name);
    &found.expect(name).rules
}

fn elements(rules: &Ruleset, set: Set) -> &[Element] {
    &rules.sets.iter().find(|it| it.set == set).unwrap().elements
}

#[test]
fn the_scope_mesh_redirects_virtual_ips_and_dns_only_while_it_has_a_list() {
    let layer = json!({"scope": "mesh", "redirect": {"dns": {"captureAll": true}}});
    let config = Config::of(vec![layer]).unwrap();
    let fates = |takes_outside| {
        let list = Interception {
            takes_outside,
            ..Interception::default()
        };
        let machine = Machine {
            interceptions: [(config.workloads[0].name.clone(), list)].into(),
            ..Machine::default()
        };
        let rules = ruleset(&config, &machine, Family::V4);
        [
            (1, Protocol::Tcp, "240.0.0.1", 80),
            (1, Protocol::Udp, "192.0.2.1", 53),
            (1, Protocol::Tcp, "192.0.2.1", 80),
        ]
        .map(|packet| fate(chain(&rules, "callers_15001_outbound"), packet))
    };

    let without_list = ruleset(&config, &Machine::default(), Family::V4);
    let mut rules = without_list.chains.iter().flat_map(|it| &it.rules);

    assert!(!rules.any(|rule| matches!(rule.1, Action::Redirect(_))));
    assert_eq!(fates(false), [Some(15001), Some(15053), None]);
    assert_eq!(fates(true), [Some(15001), Some(15053), Some(15001)]);
}

/// Workload `n` has the unit, the user, the link and the enrolled port `n`, counted from 1.
fn shared_machine(count: u16) -> (Config, Machine) {
    let mut machine = Machine::default();
    let mut workloads = Vec::new();

    for n in 1..=count {
        let name = format!("w{n}");
        let cgroup = |unit| Cgroup {
            path: format!("system.slice/{unit}{name}.service"),
            level: 2,
        };
        let members = Members {
            cgroups: [cgroup("")].into(),
            containers: vec![BridgedContainer {
                links: vec![n.into()],
                ..BridgedContainer::default()
            }],
            sidecar: Some(cgroup("ikada-dp@")),
        };
        let list = Interception {
            inbound_ports: [n].into(),
            ..Interception::default()
        };
        workloads.push(json!({
            "name": name,
            "units": [format!("{name}.service")],
            "users": [n],
            "containers": [name],
            "ports": {"inbound": 15100 + n, "outbound": 15200 + n, "dns": 15300 + n},
        }));
        machine.members.insert(name.clone(), members);
        machine.interceptions.insert(name, list);
    }

    let dns = json!({"dns": {"captureAll": true}});
    let layer = json!({"scope": "mesh", "workloads": workloads, "redirect": dns});
    (Config::of(vec![layer]).unwrap(), machine)
}

#[test]
fn further_workloads_change_no_rule_that_the_first_ones_meet() {
    let [few, many] = [2, 20].map(|count| {
        let (config, machine) = shared_machine(count);
        ruleset(&config, &machine, Family::V4)
    });

    for earlier in &few.chains {
        assert_eq!(chain(&many, &earlier.name), earlier.rules);
    }
    let base_chains = |rules: &Ruleset| rules.chains.iter().filter_map(|it| it.hook).count();
    assert_eq!(base_chains(&many), base_chains(&few));
}

#[test]
fn the_first_workload_keeps_a_port_that_two_list() {
    let (config, mut machine) = shared_machine(2);
    machine.interceptions.get_mut("w2").unwrap().inbound_ports = [1, 15101].into();

    let rules = ruleset(&config, &machine, Family::V4);

    let expected = Element::Inbound {
        enrolled: 1,
        sidecar: 15101,
    };
    assert_eq!(elements(&rules, Set::Inbounds), [expected]);
}

#[test]
fn a_workload_without_a_list_has_no_members() {
    let (config, mut machine) = shared_machine(2);
    machine.interceptions.remove("w1");

    let rules = membership(&config, &machine, Family::V4);

    let expected = Element::User(2).leading_to("callers_15202".to_owned());
    assert_eq!(elements(&rules, Set::Users("callers")), [expected]);
    assert_eq!(elements(&rules, Set::Cgroups("callers")).len(), 1);
    assert_eq!(rules.links, Some([(2, WorkloadKey(15202))].into()));
}

#[test]
fn the_deepest_cgroup_comes_first() {
    let (config, mut machine) = shared_machine(2);
    let within_unit = Cgroup {
        path: "system.slice/w1.service/container".to_owned(),
        level: 3,
    };
    machine.members.get_mut("w2").unwrap().cgroups = [within_unit].into();

    let rules = membership(&config, &machine, Family::V4);

    let levels = chain(&rules, "callers")
        .iter()
        .filter_map(|rule| match rule.1 {
            Action::DispatchCgroup { level, .. } => Some(level),
            _ => None,
        });
    assert_eq!(Vec::from_iter(levels), [3, 2]);
}
