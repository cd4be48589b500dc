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

#[test]
fn the_scope_mesh_redirects_virtual_ips_and_dns_only_while_it_has_a_list() {
    let layer = json!({"scope": "mesh", "redirect": {"dns": {"captureAll": true}}});
    let config = Config::of(vec![layer]).unwrap();
    let fates = |interception| {
        let machine = Machine {
            proxy_user: 5,
            interception,
            ..Machine::default()
        };
        let rules = ruleset(&config, &machine, Family::V4)
            .chains
            .remove(2)
            .rules;
        [
            (1, Protocol::Tcp, "240.0.0.1", 80),
            (1, Protocol::Udp, "192.0.2.1", 53),
            (1, Protocol::Tcp, "192.0.2.1", 80),
        ]
        .map(|packet| fate(&rules, packet))
    };
    let with_outside = Interception {
        takes_outside: true,
        ..Interception::default()
    };

    assert_eq!(fates(None), [None, None, None]);
    assert_eq!(
        fates(Some(Interception::default())),
        [Some(15001), Some(15053), None]
    );
    assert_eq!(
        fates(Some(with_outside)),
        [Some(15001), Some(15053), Some(15001)]
    );
}
