use super::*;
use proptest::prelude::*;
use serde_json::{Value, json};

const CALL: InboundCall = InboundCall {
    family: Family::V4,
    port: 8080,
};
const PROXY_USER: u32 = 990;
const PUBLISHED: &str = "*nat\n\
                         -A DOCKER ! -i docker0 -p tcp -m tcp --dport 8080 -j DNAT\n\
                         COMMIT\n";
const USUAL_RULES: &str = "-A INPUT -i lo -j ACCEPT\n\
                           -A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT\n\
                           -A INPUT -p icmp -j ACCEPT\n\
                           -A INPUT -j LOG --log-prefix \"dropped \"";

fn in_iptables(policy: &str, rules: &str, call: InboundCall) -> Option<DroppingChain> {
    let saved = format!("*filter\n:INPUT {policy} [0:0]\n{USUAL_RULES}\n{rules}\nCOMMIT\n");
    saved_rules(saved).dropping_chain(call)
}

fn saved_rules(saved: String) -> HostRules {
    HostRules {
        iptables: vec![(Firewall::Iptables, saved)],
        ..HostRules::default()
    }
}

/// Returns the only conflict of a table `filter` with these rules, and of the `other` tables.
fn conflict(rules: &str, other: &str) -> Option<Conflict> {
    let rules = saved_rules(format!("*filter\n{rules}\nCOMMIT\n{other}"));
    let mut conflicts = rules.conflicts(CALL.family, Some(PROXY_USER), &[CALL.port]);

    assert!(conflicts.len() <= 1, "{conflicts:?}");
    conflicts.pop()
}

#[track_caller]
fn assert_conflict(found: Option<Conflict>, is_certain: bool, words: &str) {
    let found = found.expect("a conflict");
    assert_eq!(found.is_certain, is_certain, "{found:?}");
    assert!(found.message.contains(words), "{found:?}");
}

#[test]
fn an_input_chain_must_admit_a_container_to_its_sidecar() {
    let ports = crate::config::SidecarPorts {
        inbound: 15100,
        outbound: 15101,
        dns: 15102,
    };
    let conflict = |rules: &str| {
        let saved = format!("*filter\n:INPUT DROP [0:0]\n{USUAL_RULES}\n{rules}\nCOMMIT\n");
        saved_rules(saved)
            .container_conflicts(Family::V4, ports)
            .pop()
    };

    assert_conflict(
        conflict(""),
        true,
        "-I INPUT -p udp --dport 15102 -j ACCEPT",
    );
    assert_eq!(conflict("-A INPUT -p tcp --dport 15101 -j ACCEPT"), None);
}

fn condition(left: Value, right: Value) -> Value {
    json!({"match": {"op": "==", "left": left, "right": right}})
}

fn destination_port(right: Value) -> Value {
    condition(
        json!({"payload": {"protocol": "tcp", "field": "dport"}}),
        right,
    )
}

/// The chain has the usual rules, and then accepts what meets the `last` condition.
fn in_nftables(last: Value, call: InboundCall) -> Option<DroppingChain> {
    let loopback = condition(json!({"meta": {"key": "iif"}}), json!("lo"));
    listed_rules(loopback, last).dropping_chain(call)
}

/// The chain drops new connections unless they meet one of two conditions.
fn listed_rules(first: Value, last: Value) -> HostRules {
    let accept = json!({"accept": null});
    let rule = |statements: Value| {
        let rule = json!({"family": "inet", "table": "t", "chain": "in", "expr": statements});
        json!({"rule": rule})
    };
    let states = json!([["invalid", {"drop": null}], ["established", accept]]);
    let ruleset = json!({"nftables": [
        {"metainfo": {"json_schema_version": 1}},
        {"table": {"family": "inet", "name": "t"}},
        {"set": {"family": "inet", "table": "t", "name": "open", "elem": [22, 8080]}},
        {"chain": {"family": "inet", "table": "t", "name": "in", "hook": "input", "policy": "drop"}},
        rule(json!([{"vmap": {"key": {"ct": {"key": "state"}}, "data": {"set": states}}}])),
        rule(json!([first, accept])),
        rule(json!([last, {"counter": {"packets": 0}}, accept])),
    ]});
    HostRules {
        nftables: serde_json::from_value(ruleset).unwrap(),
        ..HostRules::default()
    }
}

#[test]
fn a_rule_accepts_only_the_calls_to_its_ports() {
    let other = InboundCall { port: 7000, ..CALL };

    for ports in [
        json!(8080),
        json!("@open"),
        json!({"set": [22, {"range": [8000, 9000]}]}),
    ] {
        assert_eq!(in_nftables(destination_port(ports.clone()), CALL), None);
        assert_eq!(
            in_nftables(destination_port(ports), other).unwrap().repair,
            "nft insert rule inet t in tcp dport 7000 accept"
        );
    }

    let rule = "-A INPUT -p tcp -m multiport --dports 22,8000:9000 -j ACCEPT";
    assert_eq!(in_iptables("DROP", rule, CALL), None);
    assert_eq!(
        in_iptables("DROP", rule, other).unwrap().repair,
        "iptables -I INPUT -p tcp --dport 7000 -j ACCEPT"
    );
}

#[test]
fn a_rule_for_the_original_port_accepts_the_call() {
    let original = json!({"ct": {"key": "proto-dst", "dir": "original"}});
    let rule = "-A INPUT -p tcp -m conntrack --ctorigdstport 8080 -j ACCEPT";

    assert_eq!(in_nftables(condition(original, json!(8080)), CALL), None);
    assert_eq!(in_iptables("DROP", rule, CALL), None);
}

#[test]
fn rules_for_a_port_or_a_client_do_not_conflict_with_the_mesh() {
    for rules in [
        "-A INPUT ! -s 192.0.2.12/32 -p tcp -m tcp --dport 8080 -j REJECT",
        "-A INPUT -p tcp -m tcp --dport 8080 -m connlimit --connlimit-above 2 -j REJECT",
        "-A INPUT -m limit --limit 3/min -j LOG",
        ":INPUT DROP [0:0]\n-A INPUT -s 127.0.0.1/32 -j ACCEPT",
        ":OUTPUT DROP [0:0]\n-A OUTPUT -o lo -j ACCEPT",
        "-A OUTPUT -m owner --uid-owner 1000 -j REJECT",
        "-A DOCKER-USER -j DROP",
    ] {
        assert_eq!(conflict(rules, ""), None, "{rules}");
    }
}

#[test]
fn a_chain_that_drops_or_limits_loopback_connections_conflicts() {
    let limit = "-A INPUT -p tcp -m connlimit --connlimit-above 80 -j REJECT";
    assert_conflict(
        conflict(limit, ""),
        false,
        "iptables -I INPUT -i lo -j ACCEPT",
    );
    assert_conflict(conflict(":OUTPUT DROP [0:0]", ""), true, "-I OUTPUT -o lo");

    let source = json!({"payload": {"protocol": "ip", "field": "saddr"}});
    let accepting = |address: &str| {
        let network = json!({"prefix": {"addr": address, "len": 8}});
        let rules = listed_rules(
            condition(source.clone(), network),
            destination_port(json!(8080)),
        );
        rules.conflicts(Family::V4, None, &[8080]).pop()
    };
    assert_eq!(accepting("127.0.0.0"), None);
    assert_conflict(accepting("10.0.0.0"), true, "inet t in iif lo accept");
}

#[test]
fn an_output_chain_for_single_users_conflicts_until_it_accepts_the_proxy() {
    let rules = "-A OUTPUT -o lo -j ACCEPT\n\
                 -A OUTPUT -m owner --uid-owner 1000 -j ACCEPT\n\
                 -A OUTPUT -j REJECT";
    let repair = "OUTPUT -m owner --uid-owner 990 -j ACCEPT";

    assert_conflict(conflict(rules, ""), false, repair);
    assert_eq!(conflict(&format!("-A {repair}\n{rules}"), ""), None);
}

#[test]
fn a_port_without_tracking_conflicts() {
    let raw = |port| format!("*raw\n-A PREROUTING -p tcp --dport {port} -j CT --notrack\nCOMMIT\n");

    assert_conflict(conflict("", &raw(8080)), true, "to port 8080");
    assert_eq!(conflict("", &raw(80)), None);
}

#[test]
fn iptables_that_accepts_every_redirection_conflicts_unless_the_port_is_open() {
    let rules = |last: &str| {
        format!(
            ":INPUT DROP [0:0]\n-A INPUT -i lo -j ACCEPT\n\
             -A INPUT -m conntrack --ctstate RELATED,ESTABLISHED,DNAT -j ACCEPT\n\
             -A INPUT {last} -p tcp --dport 8080 -j ACCEPT"
        )
    };

    assert_conflict(conflict(&rules("-s 192.0.2.12/32"), ""), true, "state DNAT");
    assert_eq!(conflict(&rules("-m comment --comment open"), ""), None);
}

#[test]
fn a_published_port_moves_from_dockers_chain_to_the_input_chain() {
    let closed = ":INPUT DROP [0:0]\n-A INPUT -i lo -j ACCEPT\n-A INPUT -s 192.0.2.9/32 -j ACCEPT";
    let restricted =
        |port| format!("-A DOCKER-USER -p tcp -m conntrack --ctorigdstport {port} -j DROP");

    assert_eq!(conflict("-A DOCKER-USER -j RETURN", PUBLISHED), None);
    assert_eq!(conflict(&restricted(9090), PUBLISHED), None);
    assert_eq!(
        conflict(closed, "*nat\n-A OTHER -p tcp -j DNAT\nCOMMIT\n"),
        None
    );
    assert_conflict(conflict(&restricted(8080), PUBLISHED), true, "DOCKER-USER");
    assert_conflict(conflict(closed, PUBLISHED), true, "--dport 8080 -j ACCEPT");
}

#[test]
fn a_rule_that_may_accept_the_call_prevents_a_report() {
    let source = json!({"payload": {"protocol": "ip", "field": "saddr"}});
    let from_one_machine = condition(source, json!("10.0.0.1"));
    let over_ipv6 = InboundCall {
        family: Family::V6,
        ..CALL
    };

    assert_eq!(in_nftables(from_one_machine.clone(), CALL), None);
    assert!(in_nftables(from_one_machine, over_ipv6).is_some());
    for rule in [
        "-A INPUT -s 10.0.0.0/8 -j ACCEPT",
        "-A INPUT -i eth1 -j ACCEPT",
    ] {
        assert_eq!(in_iptables("DROP", rule, CALL), None, "{rule}");
    }
}

#[test]
fn only_a_rule_that_must_match_drops_the_call() {
    let drops = |rules| in_iptables("ACCEPT", rules, CALL).is_some();

    assert!(!drops(""));
    assert!(!drops("-A INPUT -s 10.0.0.1/32 -j DROP"));
    assert!(!drops("-A INPUT -p tcp -m tcp ! --dport 8080 -j DROP"));
    assert!(!drops(
        r#"-A INPUT -m comment --comment "\" -j DROP" -j LOG"#
    ));
    assert!(drops("-A INPUT ! -i lo -j REJECT --reject-with tcp-reset"));
    assert!(drops("-A INPUT -j a\n-A a -g b\n-A b -j DROP"));
    assert!(drops(
        "-A INPUT -j a\n-A INPUT -j DROP\n-A a -j RETURN\n-A a -j ACCEPT"
    ));
    assert!(!drops("-A INPUT -g a\n-A INPUT -j DROP\n-A a -j RETURN"));
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        failure_persistence: None,
        ..Default::default()
    })]
    #[test]
    fn no_later_rule_takes_back_an_acceptance(
        rules in r#"(-A (INPUT|a|b)( (!|-j|-g|-p|--dport|a|b|DROP|tcp|80:|"|\\|é)){0,6}\n){0,6}"#,
    ) {
        in_iptables("DROP", &rules, CALL);

        let accepting = format!("-A INPUT -j ACCEPT\n{rules}");
        prop_assert_eq!(in_iptables("DROP", &accepting, CALL), None);
    }

    #[test]
    fn an_unknown_condition_may_match(key in "[a-z]{9,12}", right in "[@a-z0-9]{0,6}") {
        let unknown = condition(json!({"meta": {"key": key}}), json!(right));
        prop_assert_eq!(in_nftables(unknown, CALL), None);
    }
}
