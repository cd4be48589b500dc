//! MeshTLS, MeshPassthrough, MeshLoadBalancingStrategy and MeshFaultInjection.

use super::{check, mesh, stored, warnings};
use ikada_model::Kind;
use serde_json::{Value, json};

#[test]
fn tls() {
    let rules = |top: Value, conf: Value| json!({"targetRef": top, "rules": [{"default": conf}]});
    let range = |min: &str, max: &str| json!({"tlsVersion": {"min": min, "max": max}});
    check(Kind::MeshTLS, json!({}), &[]);
    check(Kind::MeshTLS, rules(mesh(), range("TLS12", "TLS12")), &[]);
    check(Kind::MeshTLS, rules(mesh(), range("TLS13", "TLSAuto")), &[]);
    check(
        Kind::MeshTLS,
        rules(mesh(), range("TLS13", "TLS12")),
        &["spec.rules[0].default.tlsVersion.min: min version must be lower than max"],
    );
    let all =
        json!({"mode": "Strict", "tlsVersion": {}, "tlsCiphers": ["ECDHE-RSA-AES128-GCM-SHA256"]});
    check(
        Kind::MeshTLS,
        rules(json!({"kind": "Dataplane", "sectionName": "http"}), all),
        &[
            "spec.rules[0].default.tlsCiphers: tlsCiphers can only be defined with top level \
             targetRef kind: Mesh",
            "spec.rules[0].default.tlsVersion: tlsVersion can only be defined with top level \
             targetRef kind: Mesh",
        ],
    );
    check(
        Kind::MeshTLS,
        json!({
            "targetRef": {"kind": "MeshService", "name": "a"},
            "from": [{"targetRef": mesh()}],
            "rules": [{}],
        }),
        &[
            "spec: field 'from' must be empty when 'rules' is defined",
            "spec.targetRef.kind: value 'MeshService' is not supported",
        ],
    );
    assert_eq!(
        stored(
            Kind::MeshTLS,
            rules(mesh(), json!({"tlsVersion": {"min": "TLS12"}}))
        )["rules"][0]["default"],
        range("TLS12", "TLSAuto")
    );
    assert_eq!(
        warnings(Kind::MeshTLS, json!({"from": [{"targetRef": mesh()}]})),
        ["'from' field is deprecated, use 'rules' instead"]
    );
}

#[test]
fn passthrough() {
    let matches = |all: Value| json!({"default": {"appendMatch": all}});
    let at = "spec.default.appendMatch";
    check(Kind::MeshPassthrough, json!({}), &[]);
    check(
        Kind::MeshPassthrough,
        matches(json!([
            {"type": "Domain", "value": "*", "protocol": "tls"},
            {"type": "Domain", "value": "*.example.com", "port": 80, "protocol": "http"},
            {"type": "Domain", "value": "api.example.com", "port": 80, "protocol": "http"},
            {"type": "IP", "value": "fd00::1", "port": 3306, "protocol": "mysql"},
            {"type": "CIDR", "value": "10.0.0.0/8"},
            {"type": "CIDR", "value": "10.0.0.0/8"},
        ])),
        &[],
    );
    check(
        Kind::MeshPassthrough,
        matches(json!([
            {"type": "Domain", "value": "10.0.0.1", "port": 0, "protocol": "tcp"},
            {"type": "Domain", "value": "*example.com", "protocol": "grpc"},
            {"type": "IP", "value": "example.com", "protocol": "mysql"},
            {"type": "CIDR", "value": "10.0.0.1", "port": 65536},
            {"type": "Domain", "value": "*.-", "port": 1, "protocol": "tls"},
        ])),
        &[
            &format!("{at}[0].port: port must be a valid (1-65535)"),
            &format!("{at}[0].protocol: protocol tcp is not supported for a domain"),
            &format!("{at}[0].value: provided DNS has incorrect value"),
            &format!(
                "{at}[1].port: wildcard domains doesn't work for all ports and layer 7 protocol"
            ),
            &format!(
                "{at}[1].value: provided DNS has incorrect value, partial wildcard is currently \
                 not supported"
            ),
            &format!("{at}[2].port: port must be defined for Mysql protocol"),
            &format!("{at}[2].value: provided IP has incorrect value"),
            &format!("{at}[3].port: port must be a valid (1-65535)"),
            &format!("{at}[3].value: provided CIDR has incorrect value"),
            &format!("{at}[4].value: provided DNS has incorrect value"),
        ],
    );
    check(
        Kind::MeshPassthrough,
        matches(json!([
            {"type": "Domain", "value": "a.b", "port": 80, "protocol": "http"},
            {"type": "Domain", "value": "a.b", "port": 80, "protocol": "http2"},
            {"type": "Domain", "value": "a.b", "port": 80, "protocol": "tls"},
            {"type": "Domain", "value": "a.b", "port": 80, "protocol": "tls"},
        ])),
        &[
            &format!(
                "{at}[1].port: using the same port in multiple matches requires the same protocol \
                 for the following protocols: [grpc http http2]"
            ),
            &format!("{at}[3].value: value a.b is already defiend for this port and protocol"),
        ],
    );
    check(
        Kind::MeshPassthrough,
        json!({
            "targetRef": {"kind": "Dataplane", "sectionName": "http"},
            "default": {"passthroughMode": "Some", "appendMatch": [{"type": "IP"}]},
        }),
        &[
            &format!("{at}[0].value: in body is required"),
            "spec.default.passthroughMode: in body should be one of [All Matched None]",
        ],
    );
    let match_ = json!({"type": "IP", "value": "10.0.0.1"});
    assert_eq!(
        stored(Kind::MeshPassthrough, matches(json!([match_]))),
        matches(json!([{"type": "IP", "value": "10.0.0.1", "protocol": "tcp"}]))
    );
    assert_eq!(
        stored(Kind::MeshPassthrough, json!({})),
        json!({"default": {}})
    );
    assert!(
        warnings(
            Kind::MeshPassthrough,
            json!({"targetRef": {"kind": "MeshSubset"}})
        )
        .is_empty()
    );
}

#[test]
fn load_balancing() {
    let service = || json!({"kind": "MeshService", "name": "a"});
    let to = |target: Value, conf: Value| json!({"to": [{"targetRef": target, "default": conf}]});
    let at = "spec.to[0].default";
    let failover = json!([
        {"from": {"zones": ["a", ""]}, "to": {"type": "Any", "zones": ["b"]}},
        {"to": {"type": "Only"}},
        {"to": {"type": "AnyExcept", "zones": []}},
        {"to": {"type": "None", "zones": []}},
    ]);
    let locality = json!({
        "localZone": {"affinityTags": [{"key": "a", "weight": 1}, {"key": "b"}]},
        "crossZone": {"failover": failover, "failoverThreshold": {"percentage": "100.5"}},
    });
    check(
        Kind::MeshLoadBalancingStrategy,
        to(service(), json!({"localityAwareness": locality})),
        &[
            &format!(
                "{at}.localityAwareness.crossZone.failoverThreshold.percentage: must be in \
                 inclusive range [0.0, 100.0]"
            ),
            &format!(
                "{at}.localityAwareness.crossZone.failover[0].from.zones[1]: must not be empty"
            ),
            &format!(
                "{at}.localityAwareness.crossZone.failover[0].to.zones: must be empty when type \
                 is Any"
            ),
            &format!(
                "{at}.localityAwareness.crossZone.failover[1].to.zones: must not be empty when \
                 type is Only"
            ),
            &format!(
                "{at}.localityAwareness.crossZone.failover[2].to.zones: must not be empty when \
                 type is AnyExcept"
            ),
            &format!(
                "{at}.localityAwareness.localZone.affinityTags: all or none affinity tags should \
                 have weight"
            ),
        ],
    );
    // Only the settings of the chosen algorithm are looked at.
    let policy = json!({"hashPolicies": [{"type": "Header"}]});
    check(
        Kind::MeshLoadBalancingStrategy,
        to(
            mesh(),
            json!({"loadBalancer": {"type": "Random", "ringHash": policy}}),
        ),
        &[],
    );
    check(
        Kind::MeshLoadBalancingStrategy,
        to(
            mesh(),
            json!({"loadBalancer": {"type": "RingHash", "ringHash": policy}}),
        ),
        &[&format!(
            "{at}.loadBalancer.ringHash.hashPolicies[0].header: must be defined"
        )],
    );
    check(
        Kind::MeshLoadBalancingStrategy,
        to(
            mesh(),
            json!({
                "loadBalancer": {
                    "type": "LeastRequest",
                    "leastRequest": {"activeRequestBias": "x"},
                },
            }),
        ),
        &[&format!(
            "{at}.loadBalancer.leastRequest.activeRequestBias: string must be a valid number"
        )],
    );
    check(
        Kind::MeshLoadBalancingStrategy,
        to(
            mesh(),
            json!({
                "loadBalancer": {
                    "type": "LeastRequest",
                    "leastRequest": {"choiceCount": 1},
                    "maglev": {"tableSize": 5000012},
                },
            }),
        ),
        &[
            &format!(
                "{at}.loadBalancer.leastRequest.choiceCount: in body should be greater than or \
                 equal to 2"
            ),
            &format!(
                "{at}.loadBalancer.maglev.tableSize: in body should be less than or equal to \
                 5000011"
            ),
        ],
    );
    let gateway = |target: Value, conf: Value| {
        json!({
            "targetRef": {"kind": "MeshGateway", "name": "g"},
            "to": [{"targetRef": target, "default": conf}],
        })
    };
    check(
        Kind::MeshLoadBalancingStrategy,
        gateway(mesh(), json!({"loadBalancer": {"type": "Random"}})),
        &[],
    );
    check(
        Kind::MeshLoadBalancingStrategy,
        gateway(json!({"kind": "MeshHTTPRoute", "name": "r"}), json!({})),
        &["spec.to[0].targetRef.kind: value 'MeshHTTPRoute' is not supported"],
    );
    let policies = json!({
        "hashPolicies": [
            {"type": "Header", "header": {"name": "a"}},
            {"type": "SourceIP", "connection": {}},
        ],
    });
    assert_eq!(
        warnings(
            Kind::MeshLoadBalancingStrategy,
            to(
                mesh(),
                json!({"loadBalancer": {"type": "RingHash", "ringHash": policies}})
            )
        ),
        [
            format!(
                "configuration '{at}.loadBalancer.ringHash.hashPolicies' is deprecated, use \
                 '{at}.hashPolicies' instead"
            ),
            format!(
                "SourceIP type for '{at}.loadBalancer.ringHash.hashPolicies[1].type' is \
                 deprecated, use Connection instead"
            ),
        ]
    );
}

#[test]
fn fault_injection() {
    let sidecars = || json!({"kind": "Mesh", "proxyTypes": ["Sidecar"]});
    let limit = |limit: &str| {
        json!({
            "http": [{}, {"responseBandwidth": {"limit": limit, "percentage": "x"}}],
        })
    };
    let at = "spec.from[0].default.http.responseBandwidth[1]";
    let from = |conf: Value| {
        json!({
            "targetRef": sidecars(),
            "from": [{"targetRef": {"kind": "MeshSubset"}, "default": conf}],
        })
    };
    let number = format!("{at}.percentage: string must be a valid number");
    check(Kind::MeshFaultInjection, from(limit("10 Mbps")), &[&number]);
    check(
        Kind::MeshFaultInjection,
        from(limit("")),
        &[&format!("{at}.limit: must be defined"), &number],
    );
    for bad in ["10", "10bps", "0.5kbps", "10  kbps", "10kbps."] {
        check(
            Kind::MeshFaultInjection,
            from(limit(bad)),
            &[
                &format!("{at}.limit: must be in kbps/Mbps/Gbps units"),
                &number,
            ],
        );
    }
    check(
        Kind::MeshFaultInjection,
        json!({
            "targetRef": sidecars(),
            "from": [{"targetRef": mesh()}],
            "to": [{"targetRef": mesh()}],
            "rules": [{"default": {}}],
        }),
        &[
            "spec: field 'from' must be empty when 'rules' is defined",
            "spec.to: must not be defined",
        ],
    );
    check(
        Kind::MeshFaultInjection,
        json!({"rules": [{}]}),
        &["spec.rules[0].default: in body is required"],
    );
    let from = json!({"targetRef": {"kind": "MeshSubset"}, "from": [{"targetRef": mesh()}]});
    assert_eq!(
        warnings(Kind::MeshFaultInjection, from),
        [
            "'from' field is deprecated, use 'rules' with SPIFFE-based 'matches' instead",
            "MeshSubset value for 'targetRef.kind' is deprecated, use Dataplane with labels \
             instead",
        ]
    );
}
