//! Rules of the policy kinds that the conformance corpus does not reach, their warnings, and the
//! stored form of what a stock control plane was recorded with.

use ikada_model::{
    Kind, Labels,
    decode::{self, DecodeError},
    yaml,
};
use serde_json::{Value, json};
use std::fs;

mod observability;
mod patches;
mod traffic;

/// What a PUT of `spec` finds, as `field: message` lines, sorted.
fn found(kind: Kind, spec: Value) -> Vec<String> {
    let body = json!({"type": kind.name(), "mesh": "default", "name": "x", "spec": spec});
    let mut all = match decode::decode(kind, &body) {
        Ok(d) => decode::validate(kind, "default", "x", &Labels::new(), d.spec.value()),
        Err(DecodeError::Invalid(v)) => v,
        Err(e) => panic!("{spec}: {e}"),
    };
    all.sort();
    all.iter().map(ToString::to_string).collect()
}

#[track_caller]
fn check(kind: Kind, spec: Value, expected: &[&str]) {
    assert_eq!(found(kind, spec.clone()), expected, "{spec}");
}

fn warnings(kind: Kind, spec: Value) -> Vec<String> {
    decode::warnings(kind, "default", "x", &Labels::new(), &spec)
}

/// What is stored of `spec`.
fn stored(kind: Kind, spec: Value) -> Value {
    let body = json!({"type": kind.name(), "mesh": "default", "name": "x", "spec": spec});
    decode::decode(kind, &body)
        .unwrap_or_else(|e| panic!("{body}: {e}"))
        .spec
        .value()
        .clone()
}

fn mesh() -> Value {
    json!({"kind": "Mesh"})
}

#[test]
fn timeout() {
    let to = |conf: Value| json!({"to": [{"targetRef": mesh(), "default": conf}]});
    check(
        Kind::MeshTimeout,
        to(json!({
            "connectionTimeout": "0s",
            "idleTimeout": "-1s",
            "http": {"requestTimeout": "-1s", "requestHeadersTimeout": "-1s"},
        })),
        &[
            "spec.to[0].default.connectionTimeout: must be greater than zero when defined",
            "spec.to[0].default.http.requestHeadersTimeout: must not be negative when defined",
            "spec.to[0].default.http.requestTimeout: must not be negative when defined",
            "spec.to[0].default.idleTimeout: must not be negative when defined",
        ],
    );
    check(
        Kind::MeshTimeout,
        to(json!({"http": {"requestHeadersTimeout": "1s"}})),
        &["spec.to[0].default.http: at least one timeout in this section should be configured"],
    );
    check(Kind::MeshTimeout, to(json!({"idleTimeout": "0s"})), &[]);
    check(
        Kind::MeshTimeout,
        json!({}),
        &["spec: at least one of 'from', 'to' or 'rules' has to be defined"],
    );
    check(
        Kind::MeshTimeout,
        json!({
            "rules": [{
                "matches": [{"spiffeID": {"type": "Prefix", "value": "spiffe://a/"}}],
                "default": {"idleTimeout": "1s"},
            }],
        }),
        &[
            "spec.rules[0].default.idleTimeout: can't be specified when matches contain spiffeID \
             because this field cannot be conditioned on source identity",
            "spec.rules[0].matches[0].spiffeID: must be a valid Spiffe ID: path cannot have a \
             trailing slash",
        ],
    );
    let sni = json!([{"sni": {"type": "Exact", "value": "a.b"}}]);
    check(
        Kind::MeshTimeout,
        json!({"rules": [{"matches": sni, "default": {"idleTimeout": "1s"}}]}),
        &[],
    );
}

#[test]
fn traffic_permission() {
    let all = json!([{"targetRef": mesh(), "default": {"action": "Allow"}}]);
    check(
        Kind::MeshTrafficPermission,
        json!({"from": [{"targetRef": mesh()}]}),
        &["spec.from[0].default.action: must be defined"],
    );
    check(
        Kind::MeshTrafficPermission,
        json!({"from": all, "rules": [{"default": {"allow": []}}]}),
        &[
            "spec: field 'from' must be empty when 'rules' is defined",
            "spec.rules[0]: at least one of 'allow', 'allowWithShadowDeny', 'deny' has to be \
             defined",
        ],
    );
    check(
        Kind::MeshTrafficPermission,
        json!({"targetRef": {"kind": "MeshGateway", "name": "g"}, "from": all}),
        &["spec.targetRef.kind: value 'MeshGateway' is not supported"],
    );
    check(
        Kind::MeshTrafficPermission,
        json!({"from": [{"targetRef": mesh(), "default": {"action": "ALLOW"}}]}),
        &[
            "spec.from[0].default.action: in body should be one of [Allow Deny \
             AllowWithShadowDeny]",
        ],
    );
}

fn denial(conditions: &Value) -> Value {
    let mut item = conditions.clone();
    item["spiffeID"] = json!({"type": "Prefix", "value": "spiffe://default"});
    json!({"rules": [{"default": {"deny": [item]}}]})
}

#[test]
fn a_condition_on_requests_works_or_is_rejected() {
    let kind = Kind::MeshTrafficPermission;
    let path = |value| json!({"path": {"type": "Exact", "value": value}});
    for good in [
        path("/teams/{team}/{*}/{**}"),
        path("/a%2fb"),
        json!({"methods": ["PUT", "POST"]}),
    ] {
        check(kind, denial(&good), &[]);
    }
    for (bad, said) in [
        (path("/teams/*"), "wildcard"),
        (
            path("/teams/{id:int}"),
            "deny[0].path.value: must use braces only",
        ),
        (json!({"methods": []}), "at least 1 items"),
        (json!({"methods": ["get"]}), "should be one of"),
        (
            json!({"methods": ["GET"], "method": "PUT"}),
            "together with method",
        ),
    ] {
        assert!(found(kind, denial(&bad)).concat().contains(said), "{bad}");
    }
    let warnings =
        |spec: &Value| decode::warnings(kind, "default", "x", &Labels::new(), spec).concat();
    assert!(warnings(&denial(&path("/teams/:id"))).contains("\":id\" is compared literally"));
    assert!(warnings(&denial(&path("/teams/{id}"))).is_empty());
}

fn listing(list: &str, items: Value) -> Value {
    json!({"rules": [{"default": {list: items}}]})
}

#[test]
fn plain_text_comes_from_an_address_or_a_range() {
    let kind = Kind::MeshTrafficPermission;
    let allowing = |network: &str| listing("allow", json!([{"plainTextFrom": network}]));
    for good in [
        "10.0.0.5",
        "10.0.0.0/24",
        "fd00::5",
        "fd00::/8",
        "0.0.0.0/0",
    ] {
        check(kind, allowing(good), &[]);
    }

    for (bad, said) in [
        ("", "must be an IP address or a CIDR range"),
        ("db.example", "must be an IP address"),
        ("10.0.0.5:80", "must be an IP address"),
        ("010.0.0.0/8", "must be an IP address"),
        ("10.0.0.0/33", "must be an IP address"),
        (
            "10.0.0.5/24",
            "write 10.0.0.5 for the address, or 10.0.0.0/24 for the range",
        ),
        ("::ffff:10.0.0.5", "IPv4-mapped"),
        ("fe80::1%eth0", "must not have a zone"),
        ("0.0.0.0", "0.0.0.0/0 is the range of all addresses"),
    ] {
        let message = found(kind, allowing(bad)).concat();
        assert!(
            message.starts_with("spec.rules[0].allow[0].plainTextFrom: "),
            "{bad}"
        );
        assert!(message.contains(said), "{message}");
    }
}

#[test]
fn an_address_stands_alone_in_allow_or_deny() {
    let kind = Kind::MeshTrafficPermission;
    let address = json!({"plainTextFrom": "10.0.0.5"});
    let many = |count| listing("deny", json!(vec![&address; count]));

    check(kind, many(256), &[]);
    check(
        kind,
        many(257),
        &["spec.rules: must have at most 256 items with plainTextFrom; use CIDR ranges"],
    );
    check(
        kind,
        listing("allowWithShadowDeny", json!([address])),
        &["spec.rules[0].allowWithShadowDeny[0].plainTextFrom: must be in 'allow' or 'deny'"],
    );
    for spec in [
        denial(&address),
        listing(
            "allow",
            json!([{"plainTextFrom": "10.0.0.5", "method": "GET"}]),
        ),
    ] {
        assert!(
            found(kind, spec)
                .concat()
                .contains("must not be defined together")
        );
    }
}

#[test]
fn allowing_plain_text_from_every_address_is_warned_of() {
    let warnings = |list, network: &str| {
        let spec = listing(list, json!([{"plainTextFrom": network}]));
        decode::warnings(
            Kind::MeshTrafficPermission,
            "default",
            "x",
            &Labels::new(),
            &spec,
        )
    };

    assert!(warnings("allow", "::/0")[0].contains("::/0 admits plain text from every address"));
    assert!(warnings("allow", "10.0.0.0/8").is_empty());
    assert!(warnings("deny", "0.0.0.0/0").is_empty());
}

#[test]
fn rules_for_new_writes_leave_stored_resources_readable() {
    let all = json!([{"match": {"kuma.io/service": "*"}}]);
    let inbound = json!([{"port": 9000, "tags": {"kuma.io/service": "web"}}]);
    for (kind, mut body, said) in [
        (
            Kind::MeshTrafficPermission,
            json!({"spec": denial(&json!({"Paths": ["/a"]}))}),
            "deny[0].Paths: unknown field; \"path\" is known",
        ),
        (
            Kind::MeshTrafficPermission,
            json!({"spec": denial(&json!({})), "targetRef": mesh()}),
            "targetRef: unknown field",
        ),
        (
            Kind::MeshTrafficPermission,
            json!({"spec": denial(&json!({"path": {"type": "Exact", "value": "/a;b"}}))}),
            "no ';' parameter",
        ),
        (
            Kind::TrafficPermission,
            json!({"sources": all, "destinations": all, "action": "DENY"}),
            "action: unknown field",
        ),
        (
            Kind::Mesh,
            json!({"constraints": {"dataplaneProxy": {"requirement": [{"tags": {"team": "*"}}]}}}),
            "\"requirements\" is known",
        ),
        (
            Kind::MeshTLS,
            json!({"spec": {"rules": [{"default": {"mod": "Strict"}}]}}),
            "default.mod: unknown field",
        ),
        (
            Kind::MeshPassthrough,
            json!({"spec": {"default": {"passthroughmode": "None"}}}),
            "\"passthroughMode\" is known",
        ),
        (
            Kind::Dataplane,
            json!({
                "networking": {"address": "10.0.0.1", "inbound": inbound},
                "probes": {"port": 9000},
            }),
            "probes.port: must differ",
        ),
    ] {
        body["type"] = kind.name().into();
        body["mesh"] = "default".into();
        body["name"] = "x".into();
        let error = decode::decode(kind, &body).unwrap_err().to_string();
        assert!(error.contains(said), "{body}: {error}");
        decode::stored(kind, &body).unwrap();
    }
}

#[test]
fn circuit_breaker() {
    let to = |conf: Value| json!({"to": [{"targetRef": mesh(), "default": conf}]});
    check(
        Kind::MeshCircuitBreaker,
        json!({"rules": [{"default": {}}]}),
        &[
            "spec.from[0].default: at least one of: 'connectionLimits' or 'outlierDetection' \
             should be configured",
        ],
    );
    let detectors = json!({
        "failurePercentage": {"threshold": 101},
        "successRate": {"standardDeviationFactor": "0"},
    });
    check(
        Kind::MeshCircuitBreaker,
        to(json!({
            "outlierDetection": {
                "maxEjectionPercent": 101,
                "healthyPanicThreshold": "100.5",
                "detectors": detectors,
            },
        })),
        &[
            "spec.to[0].default.outlierDetection.detectors.failurePercentage.threshold: must be \
             in inclusive range [0, 100]",
            "spec.to[0].default.outlierDetection.detectors.successRate.standardDeviationFactor: \
             must be greater than 0",
            "spec.to[0].default.outlierDetection.healthyPanicThreshold: must be in inclusive \
             range [0.0, 100.0]",
            "spec.to[0].default.outlierDetection.maxEjectionPercent: must be in inclusive range \
             [0, 100]",
        ],
    );
    check(
        Kind::MeshCircuitBreaker,
        to(json!({
            "outlierDetection": {
                "healthyPanicThreshold": "x",
                "detectors": {"totalFailures": {}},
            },
        })),
        &[
            "spec.to[0].default.outlierDetection.healthyPanicThreshold: string must be a valid \
             number",
        ],
    );
    let body = json!({
        "type": "MeshCircuitBreaker",
        "name": "x",
        "spec": to(json!({"connectionLimits": {"maxRetries": -1}})),
    });
    let error = decode::decode(Kind::MeshCircuitBreaker, &body).unwrap_err();
    let text = r#"invalid MeshCircuitBreaker object: "json: cannot unmarshal number -1 into Go value of type uint32""#;
    assert_eq!(error, DecodeError::Malformed(text.to_owned()));
}

#[test]
fn retry() {
    let to = |conf: Value| json!({"to": [{"targetRef": mesh(), "default": conf}]});
    check(
        Kind::MeshRetry,
        to(json!({"http": {"hostSelectionMaxAttempts": 3}})),
        &["spec.to[0].default.conf.http: must not be empty"],
    );
    let reset = json!([{"name": "x-reset", "format": "Seconds"}]);
    check(
        Kind::MeshRetry,
        to(json!({"grpc": {
            "perTryTimeout": "-1s",
            "backOff": {"baseInterval": "0s"},
            "rateLimitedBackOff": {"resetHeaders": reset, "maxInterval": "0s"},
        }})),
        &[
            "spec.to[0].default.conf.grpc.backOff.baseInterval: must be greater than zero when \
             defined",
            "spec.to[0].default.conf.grpc.perTryTimeout: must not be negative when defined",
            "spec.to[0].default.conf.grpc.rateLimitedBackOff.maxInterval: must be defined and \
             greater than zero",
        ],
    );
    check(
        Kind::MeshRetry,
        to(json!({"http": {"retryOn": ["5xx", "HttpMethodGet", "503", "306", "5XX"]}})),
        &[
            "spec.to[0].default.conf.http.retryOn[3]: unknown item '306'",
            "spec.to[0].default.conf.http.retryOn[4]: unknown item '5XX'",
        ],
    );
    check(
        Kind::MeshRetry,
        to(json!({"http": {"retriableRequestHeaders": [{"name": "X-Upper"}], "numRetries": 1}})),
        &[
            r"spec.to[0].default.http.retriableRequestHeaders[0].name: in body should match '^[a-z0-9!#$%&'*+\-.^_\x60|~]+$'",
        ],
    );
    check(
        Kind::MeshRetry,
        json!({"targetRef": {"kind": "MeshHTTPRoute", "name": "r"}, "to": []}),
        &[],
    );
}

/// A MeshHTTPRoute with one rule.
fn route(top: Value, target: Value, rule: Value) -> Value {
    json!({"targetRef": top, "to": [{"targetRef": target, "rules": [rule]}]})
}

#[test]
fn http_route() {
    let service = || json!({"kind": "MeshService", "name": "backend"});
    let prefix = || json!([{"path": {"type": "PathPrefix", "value": "/"}}]);
    let filters = |filters: Value| {
        route(
            mesh(),
            service(),
            json!({"matches": prefix(), "default": {"filters": filters}}),
        )
    };
    let at = "spec.to[0].rules[0].default.filters";
    for (kind, object) in [
        ("RequestHeaderModifier", "requestHeaderModifier"),
        ("ResponseHeaderModifier", "responseHeaderModifier"),
        ("RequestRedirect", "requestRedirect"),
        ("URLRewrite", "urlRewrite"),
        ("RequestMirror", "requestMirror"),
    ] {
        check(
            Kind::MeshHTTPRoute,
            filters(json!([{"type": kind}])),
            &[&format!("{at}[0].{object}: must be defined")],
        );
    }
    check(
        Kind::MeshHTTPRoute,
        filters(json!([
            {
                "type": "RequestRedirect",
                "requestRedirect": {"hostname": "10.0.0.1", "path": {"type": "ReplaceFullPath"}},
            },
            {"type": "URLRewrite", "urlRewrite": {"path": {"type": "ReplacePrefixMatch"}}},
            {
                "type": "RequestMirror",
                "requestMirror": {
                    "percentage": "x",
                    "backendRef": {"kind": "MeshExternalService", "name": "e"},
                },
            },
        ])),
        &[
            &format!("{at}[0].requestRedirect.hostname: cannot be an IP address"),
            &format!("{at}[0].requestRedirect.path.replaceFullPath: must be defined"),
            &format!("{at}[1].urlRewrite.path.replacePrefixMatch: must be defined"),
            &format!(
                "{at}[2].requestMirror.backendRef.kind: value 'MeshExternalService' is not \
                 supported"
            ),
            &format!("{at}[2].requestMirror.percentage: string must be a valid number"),
        ],
    );
    check(
        Kind::MeshHTTPRoute,
        filters(json!([{
            "type": "RequestRedirect",
            "requestRedirect": {"hostname": "A", "port": 0, "scheme": "ftp", "statusCode": 304},
        }])),
        &[
            &format!(
                "{at}[0].requestRedirect.hostname: in body should match \
                 '^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$'"
            ),
            &format!("{at}[0].requestRedirect.port: in body should be greater than or equal to 1"),
            &format!("{at}[0].requestRedirect.scheme: in body should be one of [http https]"),
            &format!(
                "{at}[0].requestRedirect.statusCode: in body should be one of [301 302 303 307 \
                 308]"
            ),
        ],
    );
    let gateway = || json!({"kind": "MeshGateway", "name": "edge", "tags": {"port": "http/8080"}});
    let rewrite = json!([{
        "type": "URLRewrite",
        "urlRewrite": {"hostname": "a.b", "hostToBackendHostname": true},
    }]);
    check(
        Kind::MeshHTTPRoute,
        route(
            gateway(),
            mesh(),
            json!({"matches": prefix(), "default": {"filters": rewrite}}),
        ),
        &[
            "spec.to[0].rules[0].default.backendRefs: must not be empty",
            &format!(
                "{at}[0].urlRewrite.hostToBackendHostname: cannot be set together with hostname"
            ),
        ],
    );
    let redirect = json!([{"type": "RequestRedirect", "requestRedirect": {}}]);
    check(
        Kind::MeshHTTPRoute,
        route(
            gateway(),
            mesh(),
            json!({"matches": prefix(), "default": {"filters": redirect}}),
        ),
        &[],
    );
    check(
        Kind::MeshHTTPRoute,
        route(
            mesh(),
            service(),
            json!({
                "matches": [{
                    "headers": [
                        {"name": "a", "type": "Present", "value": "x"},
                        {"name": "b", "type": "Absent"},
                    ],
                }],
                "default": {
                    "backendRefs": [
                        {"kind": "MeshService", "name": "kuma.io/unresolved-backend"},
                        {"kind": "MeshService", "name": "a/b"},
                    ],
                },
            }),
        ),
        &[
            "spec.to[0].rules[0].default.backendRefs[1].name: invalid characters: must consist of \
             lower case alphanumeric characters, '-', '.' and '_'.",
            "spec.to[0].rules[0].matches[0].headers[0].value: must not be defined",
        ],
    );
    check(
        Kind::MeshHTTPRoute,
        route(mesh(), service(), json!({"matches": [], "default": {}})),
        &["spec.to[0].rules[0].matches: in body should have at least 1 items"],
    );
}

#[test]
fn defaults_are_stored() {
    let rule = json!({
        "matches": [{"headers": [{"name": "a", "value": "x"}]}],
        "default": {
            "filters": [{"type": "RequestRedirect", "requestRedirect": {"port": 80.0}}],
            "backendRefs": [{"kind": "MeshService", "name": "b"}],
        },
    });
    let spec = route(
        mesh(),
        json!({"kind": "MeshService", "name": "backend"}),
        rule,
    );
    let decoded = decode::decode(
        Kind::MeshHTTPRoute,
        &json!({"type": "MeshHTTPRoute", "name": "x", "spec": spec}),
    )
    .unwrap();
    let rule = &decoded.spec.value()["to"][0]["rules"][0];
    assert_eq!(
        rule["matches"][0]["headers"],
        json!([{"type": "Exact", "name": "a", "value": "x"}])
    );
    assert_eq!(
        rule["default"]["filters"][0]["requestRedirect"],
        json!({"port": 80, "statusCode": 302})
    );
    assert_eq!(
        rule["default"]["backendRefs"],
        json!([{"kind": "MeshService", "name": "b", "weight": 1}])
    );
    assert_eq!(decoded.mesh.as_deref(), Some("default"));

    let spec = json!({"ports": [{"port": 80, "targetPort": "http"}]});
    let decoded = decode::decode(
        Kind::MeshService,
        &json!({"type": "MeshService", "name": "x", "spec": spec, "status": {"vips": 1}}),
    )
    .unwrap();
    assert_eq!(
        decoded.spec.value(),
        &json!({
            "state": "Unavailable",
            "selector": {},
            "ports": [{"port": 80, "targetPort": "http", "appProtocol": "tcp"}],
        })
    );
}

#[test]
fn roles_narrow_the_top_level() {
    let spec = json!({
        "targetRef": {"kind": "MeshGateway", "name": "g"},
        "to": [{"targetRef": mesh(), "default": {"idleTimeout": "1s"}}],
    });
    let count = |role: &str| {
        let labels = [("kuma.io/policy-role".to_owned(), role.to_owned())]
            .into_iter()
            .collect();
        decode::validate(Kind::MeshTimeout, "default", "x", &labels, &spec).len()
    };
    assert_eq!((count("system"), count("consumer")), (0, 1));
}

#[test]
fn deprecations() {
    let conf = json!({"idleTimeout": "1s"});
    let spec = json!({
        "targetRef": {"kind": "MeshSubset"},
        "from": [{"targetRef": mesh(), "default": conf}],
    });
    assert_eq!(
        warnings(Kind::MeshTimeout, spec),
        [
            "'from' field is deprecated, use 'rules' instead",
            "MeshSubset value for 'targetRef.kind' is deprecated, use Dataplane with labels \
             instead"
        ]
    );
    assert_eq!(
        warnings(
            Kind::MeshRetry,
            json!({"targetRef": {"kind": "MeshHTTPRoute", "name": "r"}, "to": []})
        ),
        [
            "MeshHTTPRoute value for 'targetRef.kind' is deprecated, use MeshHTTPRoute in \
             spec.to[].targetRef"
        ]
    );
    let from = json!([{
        "targetRef": {"kind": "MeshService", "name": "a"},
        "default": {"action": "Allow"},
    }]);
    assert_eq!(
        warnings(Kind::MeshTrafficPermission, json!({"from": from})),
        [
            "'from' field is deprecated and will be removed in 3.0, use 'rules' with MeshIdentity \
             (spiffeId) instead",
            "MeshService value for 'from[].targetRef.kind' is deprecated, use MeshSubset with \
             'kuma.io/service' instead",
        ]
    );
    assert_eq!(
        warnings(
            Kind::MeshHTTPRoute,
            json!({"targetRef": {"kind": "Dataplane"}, "to": []})
        ),
        Vec::<String>::new()
    );
}

/// What a stock control plane stores is valid here and already canonical.
#[test]
#[ignore = "needs shared"]
fn recorded_resources_are_canonical() {
    let dir = ikada_testkit::shared("live").join("01-defaults/rest");
    let mut count = 0;
    for list in [
        "meshtimeouts",
        "meshcircuitbreakers",
        "meshretries",
        "meshtrafficpermissions",
        "meshservices",
    ] {
        let text = fs::read_to_string(dir.join(list).with_extension("txt")).unwrap();
        let json = text.split_once('\n').map_or("", |(_, rest)| rest);
        let list: Value = serde_json::from_str(json).unwrap();
        for item in list["items"].as_array().unwrap() {
            let kind = Kind::by_name(item["type"].as_str().unwrap()).unwrap();
            let decoded = decode::decode(kind, item).unwrap();
            assert_eq!(decoded.spec.value(), &item["spec"]);
            assert_eq!(
                decode::validate(
                    kind,
                    "default",
                    &decoded.name,
                    &decoded.labels,
                    decoded.spec.value()
                ),
                []
            );
            count += 1;
        }
    }
    println!("{count} recorded resources");
    assert!(count >= 7, "only {count} recorded resources");
}

/// What a stock control plane took and proxies ran with is taken here too.
#[test]
#[ignore = "needs shared"]
fn recorded_inputs_are_valid() {
    let dir = ikada_testkit::shared("live").join("inputs");
    let mut count = 0;
    for file in fs::read_dir(dir)
        .unwrap()
        .map(|e| e.unwrap().path())
        .filter(|p| p.extension().is_some_and(|e| e == "yaml"))
    {
        for body in yaml::parse_documents(&fs::read_to_string(&file).unwrap()).unwrap() {
            let kind = Kind::by_name(body["type"].as_str().unwrap()).unwrap();
            if body.get("spec").is_some() {
                assert_eq!(
                    found(kind, body["spec"].clone()),
                    Vec::<String>::new(),
                    "{}",
                    file.display()
                );
                count += 1;
            }
        }
    }
    println!("{count} recorded inputs");
    assert!(count >= 15, "only {count} recorded inputs");
}
