use crate::{mesh, sidecar, with};
use ikada_api_types::{batch::BatchRequest, explain::Impact};
use ikada_convert::Plan;
use ikada_explain::{Explainer, Scope};
use ikada_model::{Key, Kind, Mesh, Resource, Timestamp, rest};
use ikada_world::{Command, EntryMeta, Expect, Op, World};
use serde_json::{Value, json};
use std::{
    pin::pin,
    task::{Context, Poll, Waker},
};

fn service(name: &str) -> Value {
    json!({"kuma.io/service": name})
}

fn policy(kind: &str, name: &str, source: Value, destination: &str, conf: Value) -> Value {
    let mut body = json!({
        "type": kind,
        "name": name,
        "sources": [{"match": source}],
        "destinations": [{"match": service(destination)}],
    });
    if !conf.is_null() {
        body["conf"] = conf;
    }
    body
}

fn route_all() -> Value {
    policy(
        "TrafficRoute",
        "all",
        service("*"),
        "*",
        json!({"destination": service("*")}),
    )
}

fn plan(bodies: &[Value]) -> Plan {
    let inbound = |name: &str, protocol: &str| {
        json!({
            "port": 80,
            "tags": {"kuma.io/service": name, "kuma.io/protocol": protocol},
        })
    };
    let networking =
        json!({"address": "192.0.2.1", "inbound": [inbound("web", "http"), inbound("db", "tcp")]});
    let common = [
        json!({"type": "Mesh", "name": "default"}),
        json!({"type": "Dataplane", "name": "both", "networking": networking}),
    ];
    let all: Vec<Resource> = common
        .iter()
        .chain(bodies)
        .map(|body| rest::from_value_verbatim(body).unwrap())
        .collect();
    Plan::of(all[0].view::<Mesh>().unwrap(), &all)
}

fn names(plan: &Plan) -> Vec<String> {
    plan.created
        .iter()
        .map(|body| {
            format!(
                "{} {}",
                body["type"].as_str().unwrap(),
                body["name"].as_str().unwrap()
            )
        })
        .collect()
}

#[test]
fn the_closer_permission_sorts_first_and_denies_what_the_wider_allows() {
    let permission = |name: &str, source: &str, destination: &str| {
        policy(
            "TrafficPermission",
            name,
            service(source),
            destination,
            Value::Null,
        )
    };
    let plan = plan(&[permission("all", "*", "*"), permission("db", "web", "db")]);
    assert_eq!(
        names(&plan),
        [
            "MeshTrafficPermission legacy-1-db",
            "MeshTrafficPermission legacy-2-all"
        ]
    );
    let from = json!([
        {"targetRef": {"kind": "Mesh"}, "default": {"action": "Deny"}},
        {
            "targetRef": {"kind": "MeshSubset", "tags": service("web")},
            "default": {"action": "Allow"},
        },
    ]);
    assert_eq!(
        plan.created[0]["spec"],
        json!({"targetRef": {"kind": "MeshSubset", "tags": service("db")}, "from": from})
    );
}

#[test]
fn a_route_becomes_the_kind_that_fits_its_protocol() {
    let rule = json!({
        "match": {
            "path": {"prefix": "/v1/"},
            "method": {"exact": "GET"},
            "headers": {"X-A": {"prefix": "b"}},
        },
        "modify": {
            "host": {"value": "web.example"},
            "requestHeaders": {"add": [{"name": "x-b", "value": "c"}]},
        },
        "destination": service("*"),
    });
    let canary = json!({"kuma.io/service": "*", "version": "v2"});
    let plan = plan(&[
        route_all(),
        policy(
            "TrafficRoute",
            "web",
            service("cli"),
            "web",
            json!({"http": [rule], "destination": canary}),
        ),
        policy(
            "TrafficRoute",
            "db",
            service("*"),
            "db",
            json!({"destination": canary, "loadBalancer": {"random": {}}}),
        ),
    ]);
    assert_eq!(
        names(&plan),
        [
            "MeshHTTPRoute legacy-1-web",
            "MeshLoadBalancingStrategy legacy-2-db",
            "MeshTCPRoute legacy-3-db"
        ]
    );
    let backends = json!([{
        "kind": "MeshServiceSubset",
        "name": "web",
        "tags": {"version": "v2"},
        "weight": 1,
    }]);
    assert_eq!(
        plan.created[0]["spec"]["to"][0]["rules"][1]["default"]["backendRefs"],
        backends
    );
    assert_eq!(plan.deleted.len(), 3);
}

#[test]
fn one_policy_without_a_successor_keeps_its_kind_and_the_routes_that_it_needs() {
    let limit = |name: &str, source: &str| {
        policy(
            "RateLimit",
            name,
            service(source),
            "web",
            json!({"http": {"requests": 1, "interval": "1s"}}),
        )
    };
    let log = policy(
        "TrafficLog",
        "log",
        service("*"),
        "*",
        json!({"backend": "missing"}),
    );
    let plan = plan(&[route_all(), limit("all", "*"), limit("cli", "cli"), log]);
    assert!(plan.deleted.is_empty() && plan.created.is_empty());
    let report = plan.to_string();
    assert!(
        [
            "RateLimit all, cli: \"cli\" cannot",
            "TrafficRoute all: a TrafficLog stays"
        ]
        .iter()
        .all(|part| report.contains(part)),
        "{report}"
    );
}

#[test]
fn a_conversion_neither_activates_a_policy_nor_opens_an_external_service() {
    let timeout = policy(
        "Timeout",
        "t",
        service("*"),
        "*",
        json!({"http": {"requestTimeout": "1s"}}),
    );
    assert!(plan(std::slice::from_ref(&timeout)).deleted.is_empty());
    let external = json!({
        "type": "ExternalService",
        "name": "pay",
        "tags": service("pay"),
        "networking": {"address": "pay.example:80"},
    });
    let plan = plan(&[
        timeout,
        route_all(),
        external,
        policy("TrafficPermission", "p", service("cli"), "pay", Value::Null),
    ]);
    assert_eq!(names(&plan), ["MeshTimeout legacy-1-t"]);
    assert_eq!(plan.deleted.len(), 1);
}

#[test]
fn a_route_from_a_service_without_inbounds_is_for_tcp() {
    let plan = plan(&[policy(
        "TrafficRoute",
        "old",
        service("*"),
        "old",
        json!({"destination": service("web")}),
    )]);
    assert_eq!(names(&plan), ["MeshTCPRoute legacy-1-old"]);
}

#[test]
fn the_successors_of_inbound_policies_and_health_checks_are_valid() {
    let check = json!({
        "interval": "1s",
        "timeout": "1s",
        "healthyThreshold": 1,
        "unhealthyThreshold": 1,
        "http": {"path": "/"},
    });
    let plan = plan(&[
        route_all(),
        policy(
            "FaultInjection",
            "f",
            service("cli"),
            "*",
            json!({"abort": {"httpStatus": 500, "percentage": 1.5}}),
        ),
        policy(
            "RateLimit",
            "r",
            service("*"),
            "web",
            json!({"http": {"requests": 1, "interval": "1s"}}),
        ),
        policy("HealthCheck", "h", service("*"), "web", check),
        policy(
            "Retry",
            "any-team",
            json!({"kuma.io/service": "*", "team": "*"}),
            "web",
            json!({"tcp": {"maxConnectAttempts": 2}}),
        ),
    ]);
    assert_eq!(
        names(&plan),
        [
            "MeshFaultInjection legacy-1-f",
            "MeshRateLimit legacy-1-r",
            "MeshHealthCheck legacy-1-h"
        ]
    );
    assert_eq!(
        plan.created[2]["spec"]["to"][0]["default"]["http"]["disabled"],
        false
    );
    assert!(
        plan.kept[0]
            .reason
            .contains("every value of the tag \"team\"")
    );
}

#[test]
fn a_template_without_selectors_becomes_a_patch_for_the_mesh() {
    let change = json!({"cluster": {"operation": "patch", "value": "connectTimeout: 1s"}});
    let plan = plan(&[json!({
        "type": "ProxyTemplate",
        "name": "t",
        "conf": {"imports": ["default-proxy"], "modifications": [change]},
    })]);
    assert_eq!(names(&plan), ["MeshProxyPatch legacy-1-t"]);
    assert_eq!(
        plan.created[0]["spec"]["targetRef"],
        json!({"kind": "Mesh"})
    );
}

#[test]
fn a_binary_probe_and_an_exemption_from_a_route_stay() {
    let check = json!({
        "interval": "1s",
        "timeout": "1s",
        "healthyThreshold": 1,
        "unhealthyThreshold": 1,
        "tcp": {"send": "/wA="},
    });
    assert!(
        plan(&[
            route_all(),
            policy("HealthCheck", "h", service("*"), "db", check)
        ])
        .deleted
        .is_empty()
    );
    let canary = policy(
        "TrafficRoute",
        "canary",
        service("*"),
        "web",
        json!({"destination": {"kuma.io/service": "web", "version": "v2"}}),
    );
    let exempt = policy(
        "TrafficRoute",
        "exempt",
        json!({"kuma.io/service": "cli", "team": "a"}),
        "*",
        json!({"destination": service("*")}),
    );
    assert!(plan(&[route_all(), canary, exempt]).deleted.is_empty());
}

/// Converts a mesh in which `cli` and the gateway `edge` call `web` and `canary`, and compares the
/// generated configuration.
fn verified(policies: &[Value], accepts_changes: bool) -> Plan {
    let mut cli = sidecar("cli-1", "cli", 1);
    cli["networking"]["outbound"] = json!([
        {"port": 10001, "tags": service("web")},
        {"port": 10002, "tags": service("canary")},
    ]);
    let listeners = json!([{"port": 80, "protocol": "HTTP"}, {"port": 81, "protocol": "TCP"}]);
    let gateway = json!({
        "type": "MeshGateway",
        "name": "edge",
        "selectors": [{"match": service("edge")}],
        "conf": {"listeners": listeners},
    });
    let networking =
        json!({"address": "10.0.0.9", "gateway": {"type": "BUILTIN", "tags": service("edge")}});
    let edge = json!({"type": "Dataplane", "name": "edge-1", "networking": networking});
    let common = [
        mesh(true),
        cli,
        sidecar("web-1", "web", 2),
        sidecar("canary-1", "canary", 3),
        gateway,
        edge,
        route_all(),
    ];
    let world = with(
        &World::empty(),
        common.into_iter().chain(policies.iter().cloned()),
    );
    let all: Vec<Resource> = ikada_convert::kinds()
        .flat_map(|kind| world.list_in(kind, "default"))
        .map(|it| Resource::clone(it))
        .collect();
    let preview = async |batch: BatchRequest| {
        let keys = batch
            .delete
            .iter()
            .map(|id| Key::new(Kind::by_name(&id.kind).unwrap(), &id.mesh, &id.name));
        let command = Command {
            id: [7; 16],
            ops: keys
                .map(|key| Op::Delete {
                    key,
                    expect: Expect::Exists,
                })
                .collect(),
        };
        let (rest, ..) = world.apply(
            EntryMeta {
                index: world.index() + 1,
                time: Timestamp::ZERO,
            },
            &command,
        );
        let after = if batch.resources.is_empty() {
            rest
        } else {
            with(&rest, batch.resources)
        };
        Ok::<_, ()>(Explainer::default().impact(
            &world,
            &after,
            &Scope {
                includes: &|_| true,
                shows_content: &|_| true,
            },
        ))
    };
    let conversion = pin!(ikada_convert::verified(
        world.mesh("default").unwrap().view::<Mesh>().unwrap(),
        &all,
        accepts_changes,
        preview
    ));
    let Poll::Ready(Ok((plan, impact))) = conversion.poll(&mut Context::from_waker(Waker::noop()))
    else {
        panic!("nothing waits or fails")
    };
    assert!(
        impact.permissions.is_empty() && impact.incomplete.is_empty(),
        "{impact:?}"
    );
    plan
}

fn assert_all_are_converted(policies: &[Value]) {
    let plan = verified(policies, false);
    assert_eq!(plan.deleted.len(), policies.len() + 1, "{plan}");
}

fn route(name: &str, source: &str, matches: &[Value]) -> Value {
    let rule = |(n, matching): (usize, &Value)| {
        let modify =
            json!({"requestHeaders": {"add": [{"name": "X-Rule", "value": format!("{name}{n}")}]}});
        json!({"match": matching, "modify": modify, "destination": service("canary")})
    };
    let rules: Vec<Value> = matches.iter().enumerate().map(rule).collect();
    policy(
        "TrafficRoute",
        name,
        service(source),
        "web",
        json!({"http": rules, "destination": service("web")}),
    )
}

#[test]
fn routes_by_header_expression_and_prefix_keep_their_requests_in_any_order() {
    let header = json!({"headers": {"x-canary": {"exact": "yes"}}});
    let [expression, prefix, exact] = [
        json!({"regex": "/items/[0-9]+"}),
        json!({"prefix": "/item"}),
        json!({"exact": "/items/7"}),
    ]
    .map(|it| json!({"path": it}));
    assert_all_are_converted(&[route("r", "cli", &[header.clone(), expression.clone()])]);
    assert_all_are_converted(&[route(
        "r",
        "cli",
        &[
            prefix.clone(),
            exact.clone(),
            header.clone(),
            expression.clone(),
        ],
    )]);
    assert_all_are_converted(&[
        route("close", "cli", &[header]),
        route("wide", "*", &[exact, expression, prefix]),
    ]);
}

#[test]
fn a_closer_policy_inherits_nothing_from_a_wider_one() {
    let to = |kind: &str, destination: &str, conf: Value| {
        policy(
            kind,
            destination.replace('*', "all").as_str(),
            service("cli"),
            destination,
            conf,
        )
    };
    assert_all_are_converted(&[
        to(
            "Retry",
            "*",
            json!({
                "http": {"numRetries": 5, "perTryTimeout": "1s", "retriableStatusCodes": [500]},
            }),
        ),
        to("Retry", "web", json!({"http": {"numRetries": 2}})),
        to("Retry", "canary", json!({"tcp": {"maxConnectAttempts": 2}})),
        to(
            "CircuitBreaker",
            "*",
            json!({"thresholds": {"maxRequests": 2}, "detectors": {"totalErrors": {}}}),
        ),
        to(
            "CircuitBreaker",
            "web",
            json!({"thresholds": {"maxConnections": 9}}),
        ),
    ]);
    let detectors = [("*", "totalErrors"), ("web", "gatewayErrors")]
        .map(|(name, it)| to("CircuitBreaker", name, json!({"detectors": {it: {}}})));
    assert!(
        plan(&[&detectors[..], &[route_all()]].concat()).kept[0]
            .reason
            .contains("inherit /outlierDetection/detectors/totalFailures")
    );
}

#[test]
fn a_kind_whose_successors_change_traffic_stays_unless_that_is_accepted() {
    let mut fault = policy(
        "FaultInjection",
        "f",
        service("cli"),
        "web",
        json!({"abort": {"httpStatus": 500, "percentage": 5}}),
    );
    fault["destinations"][0]["match"]["kuma.io/protocol"] = "http".into();
    // The MeshRetry overrides the Retry, but not its successor.
    let to = json!([{"targetRef": {"kind": "Mesh"}, "default": {"http": {"numRetries": 5}}}]);
    let policies = [
        crate::policy("MeshRetry", "mesh-retry-all", json!({"to": to})),
        policy(
            "Retry",
            "r",
            service("cli"),
            "web",
            json!({"http": {"numRetries": 2}}),
        ),
        policy(
            "Timeout",
            "t",
            service("cli"),
            "web",
            json!({"http": {"requestTimeout": "2s"}}),
        ),
        fault,
        policy(
            "RateLimit",
            "l",
            service("*"),
            "web",
            json!({"http": {"requests": 1, "interval": "1s"}}),
        ),
    ];
    let plan = verified(&policies, false);
    assert_eq!(
        Vec::from_iter(plan.kept.iter().map(|kept| kept.id.name.as_str())),
        ["r", "all"],
        "{plan}"
    );
    assert!(
        plan.kept[0]
            .reason
            .ends_with("GET /: /route/retryPolicy/numRetries: 5 -> 2"),
        "{plan}"
    );
    let accepted = verified(&policies, true);
    assert_eq!(
        (
            accepted.kept.len(),
            accepted.differences[0].change.service.as_str()
        ),
        (0, "web"),
        "{accepted}"
    );
}

#[test]
fn a_replaced_prefix_that_would_match_less_keeps_its_route() {
    let mut replaced = route("r", "cli", &[json!({"path": {"prefix": "/old"}})]);
    replaced["conf"]["http"][0]["modify"] = json!({"path": {"rewritePrefix": "/new"}});
    let plan = verified(&[replaced], false);
    assert!(
        plan.deleted.is_empty() && plan.kept[0].reason.contains("GET /oldx"),
        "{plan}"
    );
}

#[test]
fn the_routes_of_a_gateway_are_converted() {
    let backends = |names: &[&str]| {
        names
            .iter()
            .map(|name| json!({"destination": service(name)}))
            .collect::<Value>()
    };
    let route = |name: &str, conf: Value| {
        json!({
            "type": "MeshGatewayRoute",
            "name": name,
            "selectors": [{"match": service("edge")}],
            "conf": conf,
        })
    };
    let rewritten = json!({
        "matches": [{
            "path": {"match": "PREFIX", "value": "/api/"},
            "headers": [{"name": "X-A", "value": "b"}],
        }],
        "filters": [
            {"rewrite": {"replacePrefixMatch": "/v2"}},
            {"requestHeader": {"set": [{"name": "X-B", "value": "c"}]}},
        ],
        "backends": backends(&["web", "canary"]),
    });
    let redirected = json!({
        "matches": [{"path": {"match": "REGEX", "value": "/old/.+"}, "method": "GET"}],
        "filters": [{"redirect": {"scheme": "https", "hostname": "new.test", "statusCode": 301}}],
    });
    assert_all_are_converted(&[
        route(
            "shop",
            json!({"http": {"hostnames": ["shop.test"], "rules": [rewritten]}}),
        ),
        route(
            "old",
            json!({"http": {"hostnames": ["old.test"], "rules": [redirected]}}),
        ),
        route(
            "raw",
            json!({"tcp": {"rules": [{"backends": backends(&["web"])}]}}),
        ),
    ]);
}

#[test]
fn a_difference_that_stands_for_many_services_keeps_its_kind() {
    let all = [rest::from_value_verbatim(&route_all()).unwrap()];
    let traffic = json!([{"service": "web", "request": "", "path": "/timeout", "minor": false}]);
    let changes = json!([{
        "type": "Listener",
        "name": "web",
        "outcome": "changed",
        "traffic": traffic,
        "similarServices": 99,
    }]);
    let impact = Impact {
        evaluated: 1,
        changes: serde_json::from_value(changes).unwrap(),
        ..Impact::unchanged()
    };
    let preview = async |_: BatchRequest| Ok::<_, ()>(impact.clone());

    let mesh = Mesh::default();
    let conversion = pin!(ikada_convert::verified(&mesh, &all, false, preview));
    let Poll::Ready(Ok((plan, _))) = conversion.poll(&mut Context::from_waker(Waker::noop()))
    else {
        panic!("the conversion waits for nothing");
    };

    assert!(plan.deleted.is_empty());
    assert!(plan.kept[0].reason.contains("web and 99 more like it"));
}
