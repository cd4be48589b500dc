use super::*;
use proptest::prelude::*;
use serde_json::{Value, json};

const DIRECT: InboundCall = InboundCall {
    family: Family::V4,
    port: 8080,
    redirected_to: None,
};
const REDIRECTED: InboundCall = InboundCall {
    redirected_to: Some(15006),
    ..DIRECT
};
const USUAL_RULES: &str = "-A INPUT -i lo -j ACCEPT\n\
                           -A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT\n\
                           -A INPUT -p icmp -j ACCEPT\n\
                           -A INPUT -j LOG --log-prefix \"dropped \"";

fn in_iptables(policy: &str, rules: &str, call: InboundCall) -> Option<DroppingChain> {
    let saved = format!("*filter\n:INPUT {policy} [0:0]\n{USUAL_RULES}\n{rules}\nCOMMIT\n");
    iptables::dropping_chain(&saved, Firewall::Iptables, call)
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
    let accept = json!({"accept": null});
    let rule = |statements: Value| {
        let rule = json!({"family": "inet", "table": "t", "chain": "in", "expr": statements});
        json!({"rule": rule})
    };
    let states = json!([["invalid", {"drop": null}], ["established", accept]]);
    let ruleset = json!({"nftables": [
        {"metainfo": {"json_schema_version": 1}},
        {"set": {"family": "inet", "table": "t", "name": "open", "elem": [22, 8080]}},
        {"chain": {"family": "inet", "table": "t", "name": "in", "hook": "input", "policy": "drop"}},
        rule(json!([{"vmap": {"key": {"ct": {"key": "state"}}, "data": {"set": states}}}])),
        rule(json!([condition(json!({"meta": {"key": "iif"}}), json!("lo")), accept])),
        rule(json!([last, {"counter": {"packets": 0}}, accept])),
    ]});
    nftables::dropping_chain(&ruleset.to_string(), call)
}

#[test]
fn a_rule_for_the_services_port_does_not_accept_a_redirected_call() {
    for ports in [
        json!(8080),
        json!("@open"),
        json!({"set": [22, {"range": [8000, 9000]}]}),
    ] {
        assert_eq!(in_nftables(destination_port(ports.clone()), DIRECT), None);
        assert_eq!(
            in_nftables(destination_port(ports), REDIRECTED)
                .unwrap()
                .repair,
            "nft insert rule inet t in meta l4proto tcp ct original proto-dst 8080 accept"
        );
    }

    let rule = "-A INPUT -p tcp -m multiport --dports 22,8000:9000 -j ACCEPT";
    assert_eq!(in_iptables("DROP", rule, DIRECT), None);
    assert_eq!(
        in_iptables("DROP", rule, REDIRECTED).unwrap().repair,
        "iptables -I INPUT -p tcp -m conntrack --ctorigdstport 8080 -j ACCEPT"
    );
}

#[test]
fn a_rule_for_the_original_port_or_for_all_redirections_accepts_it() {
    let original = json!({"ct": {"key": "proto-dst", "dir": "original"}});
    let redirections = condition(json!({"ct": {"key": "status"}}), json!("dnat"));
    let rule = "-A INPUT -p tcp -m conntrack --ctorigdstport 8080 -j ACCEPT";

    assert_eq!(
        in_nftables(condition(original, json!(8080)), REDIRECTED),
        None
    );
    assert_eq!(in_nftables(redirections.clone(), REDIRECTED), None);
    assert!(in_nftables(redirections, DIRECT).is_some());
    assert_eq!(in_iptables("DROP", rule, REDIRECTED), None);
}

#[test]
fn a_rule_that_may_accept_the_call_prevents_a_report() {
    let source = json!({"payload": {"protocol": "ip", "field": "saddr"}});
    let from_one_machine = condition(source, json!("10.0.0.1"));
    let over_ipv6 = InboundCall {
        family: Family::V6,
        ..DIRECT
    };

    assert_eq!(in_nftables(from_one_machine.clone(), DIRECT), None);
    assert!(in_nftables(from_one_machine, over_ipv6).is_some());
    for rule in [
        "-A INPUT -s 10.0.0.0/8 -j ACCEPT",
        "-A INPUT -i eth1 -j ACCEPT",
    ] {
        assert_eq!(in_iptables("DROP", rule, REDIRECTED), None, "{rule}");
    }
}

#[test]
fn only_a_rule_that_must_match_drops_the_call() {
    let drops = |rules| in_iptables("ACCEPT", rules, DIRECT).is_some();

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
        in_iptables("DROP", &rules, DIRECT);

        let accepting = format!("-A INPUT -j ACCEPT\n{rules}");
        prop_assert_eq!(in_iptables("DROP", &accepting, DIRECT), None);
    }

    #[test]
    fn an_unknown_condition_may_match(key in "[a-z]{9,12}", right in "[@a-z0-9]{0,6}") {
        let unknown = condition(json!({"meta": {"key": key}}), json!(right));
        prop_assert_eq!(in_nftables(unknown, REDIRECTED), None);
    }
}
