//! Three zones, beyond what was recorded: weights, priorities, subsets and names.

use crate::{common::Filler, live_zones::configuration};
use ikada_envoy::{
    ProxyMetadata,
    type_urls::{CLUSTER, ENDPOINT, LISTENER},
};
use serde_json::{Value, json};

pub const EVERYWHERE: &str = "default_web___mzsvc_80";
const WEST: &str = "default_web__west_msvc_80";

fn mesh(routing: &Value) -> Value {
    json!({
        "type": "Mesh",
        "name": "default",
        "routing": routing,
        "mtls": {"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]},
    })
}

fn in_mesh(kind: &str, spec: &Value) -> Value {
    json!({"type": kind, "mesh": "default", "name": "web", "spec": spec})
}

fn service(zone: &str, state: &str) -> Value {
    let (name, origin) = if zone == "east" {
        ("web".to_owned(), "zone")
    } else {
        (format!("web-{zone}"), "global")
    };
    json!({
        "type": "MeshService",
        "mesh": "default",
        "name": name,
        "labels": {"kuma.io/display-name": "web", "kuma.io/zone": zone, "kuma.io/origin": origin},
        "spec": {
            "state": state,
            "selector": {"dataplaneTags": {"kuma.io/service": "web"}},
            "ports": [{"port": 80, "targetPort": 80, "appProtocol": "http"}],
        },
    })
}

/// Zone east. Endpoints are told apart by port: 80 is the own instance, 1 and 2 lead to west, 3 to
/// north, 9 is the egress.
pub fn east() -> Filler {
    let mut w = Filler::default();
    w.put(&mesh(&json!({})));
    for (name, zone, port) in [
        ("own", "", 8),
        ("w1", "west", 1),
        ("w1-twin", "west", 1),
        ("w2", "west", 2),
        ("n", "north", 3),
    ] {
        let offer = json!({
            "mesh": "default",
            "instances": 5,
            "tags": {"kuma.io/service": "web", "kuma.io/zone": zone},
        });
        w.put(&json!({
            "type": "ZoneIngress",
            "name": name,
            "zone": zone,
            "availableServices": [offer],
            "networking": {
                "address": "10.0.0.8",
                "port": 8,
                "advertisedAddress": "10.9.0.1",
                "advertisedPort": port,
            },
        }));
    }
    w.put(&json!({
        "type": "ZoneEgress",
        "name": "out",
        "networking": {"address": "10.0.0.9", "port": 9},
    }));
    ["east", "west", "north"]
        .into_iter()
        .for_each(|zone| w.put(&service(zone, "Available")));
    let selector = json!({"meshService": {"matchLabels": {"kuma.io/display-name": "web"}}});
    w.put(&in_mesh(
        "MeshMultiZoneService",
        &json!({"selector": selector, "ports": [{"port": 80, "appProtocol": "http"}]}),
    ));
    let outbound = json!([
        {"port": 1001, "tags": {"kuma.io/service": "web"}},
        {"port": 1002, "backendRef": {"kind": "MeshMultiZoneService", "name": "web", "port": 80}},
        {
            "port": 1003,
            "backendRef": {"kind": "MeshService", "labels": {"kuma.io/zone": "west"}, "port": 80},
        },
    ]);
    let networking = json!({
        "address": "10.0.0.1",
        "inbound": [{"port": 80, "tags": {"kuma.io/service": "web"}}],
        "outbound": outbound,
    });
    w.put_in_zone(
        &json!({"type": "Dataplane", "mesh": "default", "name": "web", "networking": networking}),
        "east",
    );
    w
}

pub fn of(w: &Filler, proxy: &str) -> Value {
    configuration(
        &w.world,
        "east",
        proxy,
        &ProxyMetadata {
            dns_port: 15053,
            ..ProxyMetadata::default()
        },
    )
}

/// Port, priority and weight, in the order of ports.
fn endpoints(w: &Filler, proxy: &str, cluster: &str) -> Vec<[u64; 3]> {
    let all = of(w, proxy);
    let mut found = Vec::new();
    assert!(all[CLUSTER][cluster].is_object(), "{cluster}");
    for locality in all[ENDPOINT][cluster]["endpoints"]
        .as_array()
        .into_iter()
        .flatten()
    {
        for e in locality["lbEndpoints"].as_array().unwrap() {
            found.push(
                [
                    &e["endpoint"]["address"]["socketAddress"]["portValue"],
                    &locality["priority"],
                    &e["loadBalancingWeight"],
                ]
                .map(|n| n.as_u64().unwrap_or(0)),
            );
        }
    }
    found.sort_unstable();
    found.dedup();
    found
}

#[test]
fn weights_and_priorities() {
    let mut w = east();
    assert_eq!(
        endpoints(&w, "web", "web"),
        [[1, 0, 5], [2, 0, 5], [3, 0, 5], [80, 0, 3]]
    );
    assert_eq!(
        endpoints(&w, "web", EVERYWHERE),
        [[1, 1, 1], [2, 1, 1], [3, 1, 1], [80, 0, 1]]
    );
    assert_eq!(
        endpoints(&w, "own", EVERYWHERE),
        [[80, 0, 1]],
        "an ingress sends nothing on to other zones"
    );
    w.put(&service("west", "Unavailable"));
    assert_eq!(endpoints(&w, "web", EVERYWHERE), [[3, 1, 1], [80, 0, 1]]);
    w.put(&mesh(
        &json!({"localityAwareLoadBalancing": true, "zoneEgress": true}),
    ));
    assert_eq!(endpoints(&w, "web", "web"), [[9, 1, 1], [80, 0, 3]]);
    assert_eq!(
        endpoints(&w, "web", WEST),
        [[1, 1, 1], [2, 1, 1]],
        "never by the egress"
    );
    w.put(&json!({"type": "Mesh", "name": "default"}));
    assert_eq!(
        [
            endpoints(&w, "web", "web"),
            endpoints(&w, "web", EVERYWHERE)
        ],
        [[[80, 0, 1]]; 2],
        "plain text stays in its zone"
    );
}

#[test]
fn an_egress_that_is_not_ready_gets_calls_only_if_no_other_is() {
    let unready = |name: &str, port: u16, state: &str| {
        json!({
            "type": "ZoneEgress",
            "name": name,
            "labels": {"ikada.io/not-ready": state},
            "networking": {"address": "10.0.0.9", "port": port},
        })
    };
    let ports =
        |w: &Filler| Vec::from_iter(endpoints(w, "web", "web").iter().map(|[port, ..]| *port));
    let mut w = east();
    w.put(&mesh(&json!({"zoneEgress": true})));
    w.put(&unready("starting", 10, "true"));
    assert_eq!(ports(&w), [9, 80]);
    w.put(&unready("out", 9, "terminating"));
    assert_eq!(ports(&w), [9, 80]);
    w.put(&unready("out", 9, "true"));
    assert_eq!(ports(&w), [9, 10, 80]);
}

#[test]
fn a_strategy_orders_zones_at_the_client_or_at_the_egress() {
    let mut w = east();
    let failover = json!([{"to": {"type": "Only", "zones": ["north"]}}, {"to": {"type": "Any"}}]);
    let to = json!({
        "targetRef": {"kind": "Mesh"},
        "default": {"localityAwareness": {"crossZone": {"failover": failover}}},
    });
    w.put(&in_mesh("MeshLoadBalancingStrategy", &json!({"to": [to]})));
    assert_eq!(
        endpoints(&w, "web", EVERYWHERE),
        [[1, 2, 1], [2, 2, 1], [3, 1, 1], [80, 0, 1]]
    );
    w.put(&mesh(&json!({"zoneEgress": true})));
    assert_eq!(endpoints(&w, "web", "web"), [[9, 1, 1], [80, 0, 3]]);
    assert_eq!(
        endpoints(&w, "out", "default:web"),
        [[1, 2, 5], [2, 2, 5], [3, 1, 5]]
    );
}

#[test]
fn a_circuit_breaker_has_the_last_word_on_leaving_endpoints() {
    let mut w = east();
    let leaves = |w: &Filler| {
        ["web", EVERYWHERE, WEST]
            .map(|cluster| of(w, "web")[CLUSTER][cluster]["outlierDetection"].is_object())
    };
    assert_eq!(leaves(&w), [true; 3]);
    let to = json!({
        "targetRef": {"kind": "MeshMultiZoneService", "name": "web"},
        "default": {"outlierDetection": {"disabled": true}},
    });
    w.put(&in_mesh("MeshCircuitBreaker", &json!({"to": [to]})));
    assert_eq!(leaves(&w), [true, false, true]);
}

#[test]
fn subsets_of_routes_have_one_server_name_each() {
    let mut w = east();
    let subset = |tags: Value| json!({"kind": "MeshServiceSubset", "name": "web", "tags": tags});
    let backends = [
        json!({"v": "A", "kuma.io/zone": "east"}),
        json!({"v": "a", "kuma.io/zone": "east"}),
        json!({"v": "*"}),
    ]
    .map(subset);
    let to = json!({
        "targetRef": {"kind": "MeshService", "name": "web"},
        "rules": [{"default": {"backendRefs": backends}}],
    });
    w.put(&in_mesh("MeshTCPRoute", &json!({"to": [to]})));
    let ingress = of(&w, "own");
    let chains = ingress[LISTENER]["inbound:10.0.0.8:8"]["filterChains"]
        .as_array()
        .unwrap()
        .iter();
    let legacy = chains
        .map(|c| {
            (
                &c["filterChainMatch"]["serverNames"][0],
                &c["filters"][0]["typedConfig"],
            )
        })
        .filter(|(_, to)| to["cluster"] == "default:web");
    let found: Value = legacy
        .map(|(name, to)| json!([name, to["metadataMatch"]["filterMetadata"]["envoy.lb"]]))
        .collect();
    assert_eq!(
        found,
        json!([
            ["web{mesh=default}", null],
            ["web{kuma.io/zone=east,mesh=default,v=A}", {"v": "A"}],
        ])
    );
    assert_eq!(
        ingress[CLUSTER]["default:web"]["lbSubsetConfig"]["subsetSelectors"][0]["keys"],
        json!(["v"])
    );
}

#[test]
fn destinations_of_all_kinds_have_names_and_virtual_addresses() {
    use ikada_model::Kind::{MeshExternalService, MeshMultiZoneService, MeshService};
    let mut w = east();
    w.put(&in_mesh(
        "MeshExternalService",
        &json!({"match": {"port": 80}, "endpoints": [{"address": "10.7.0.1", "port": 80}]}),
    ));
    let networking = json!({
        "address": "10.0.0.2",
        "transparentProxying": {"redirectPortInbound": 15006, "redirectPortOutbound": 15001},
    });
    w.put(
        &json!({"type": "Dataplane", "mesh": "default", "name": "cli", "networking": networking}),
    );
    for (kind, name, ip, host, cluster) in [
        (
            MeshService,
            "web-west",
            "241.0.0.1",
            "web.svc.west.mesh.local",
            WEST,
        ),
        (
            MeshExternalService,
            "web",
            "242.0.0.1",
            "web.extsvc.mesh.local",
            "default_web___extsvc_80",
        ),
        (
            MeshMultiZoneService,
            "web",
            "243.0.0.1",
            "web.mzsvc.mesh.local",
            EVERYWHERE,
        ),
    ] {
        let mut status = if kind == MeshExternalService {
            json!({"vip": {"ip": ip}})
        } else {
            json!({"vips": [{"ip": ip}]})
        };
        status["addresses"] = json!([{"hostname": host}]);
        w.status(kind, name, &status);
        let listeners = &of(&w, "cli")[LISTENER];
        assert!(
            listeners[format!("outbound:{ip}:80")]
                .to_string()
                .contains(cluster),
            "{kind}"
        );
        assert!(listeners["kuma:dns"].to_string().contains(host), "{kind}");
    }
}

#[test]
fn the_best_older_permission_counts_until_a_newer_kind_speaks() {
    let mut w = east();
    let allowed = |w: &Filler| {
        of(w, "web")[LISTENER]["inbound:10.0.0.1:80"]["filterChains"][0]["filters"][0]
            ["typedConfig"]["rules"]["policies"]
            .take()
    };
    let selector = |service: &str| json!([{"match": {"kuma.io/service": service}}]);
    for (name, from, to) in [
        ("exact", "cli", "web"),
        ("any", "*", "*"),
        ("other", "*", "db"),
    ] {
        w.put(&json!({
            "type": "TrafficPermission",
            "mesh": "default",
            "name": name,
            "sources": selector(from),
            "destinations": selector(to),
        }));
    }
    let client = json!({"authenticated": {"principalName": {"exact": "spiffe://default/cli"}}});
    assert_eq!(
        allowed(&w),
        json!({"exact": {"permissions": [{"any": true}], "principals": [client]}})
    );
    w.put(&in_mesh(
        "MeshTrafficPermission",
        &json!({"from": [{"targetRef": {"kind": "Mesh"}, "default": {"action": "Deny"}}]}),
    ));
    assert_eq!(allowed(&w), Value::Null);
}

#[test]
fn what_comes_from_elsewhere_takes_no_local_traffic() {
    let mut w = east();
    w.put(&mesh(&json!({"zoneEgress": true})));
    let offer =
        json!({"mesh": "default", "externalService": true, "tags": {"kuma.io/service": "web"}});
    w.put(&json!({
        "type": "ZoneIngress",
        "name": "n",
        "zone": "north",
        "availableServices": [offer],
        "networking": {"advertisedAddress": "10.9.0.1", "advertisedPort": 3},
    }));
    assert_eq!(endpoints(&w, "web", "web"), [[9, 0, 1], [80, 0, 3]]);
    let mut outside = in_mesh("MeshExternalService", &json!({"match": {"port": 80}}));
    w.put_in_zone(&outside, "east");
    outside["name"] = ikada_model::kri::synced_name("default", "web", None, None).into();
    outside["labels"] = json!({"kuma.io/origin": "global", "kuma.io/display-name": "web"});
    w.put(&outside);
    assert_eq!(
        of(&w, "out")[LISTENER]["inbound:10.0.0.9:9"]["filterChains"]
            .as_array()
            .unwrap()
            .len(),
        3
    );
}

#[test]
fn only_http_clusters_that_cross_zones_renew_their_connections() {
    let mut w = east();
    let limit = |w: &Filler, cluster: &str| {
        let options = &of(w, "web")[CLUSTER][cluster]["typedExtensionProtocolOptions"]["envoy.extensions.upstreams.http.v3.HttpProtocolOptions"];
        options["commonHttpProtocolOptions"]["maxRequestsPerConnection"].as_u64()
    };
    assert_eq!(
        [WEST, EVERYWHERE, "web"].map(|cluster| limit(&w, cluster)),
        [Some(50), Some(50), None],
        "the tag has no protocol"
    );
    for (connections, expected) in [(2, None), (100, Some(50))] {
        let conf = json!({"connectionLimits": {"maxConnections": connections}});
        w.put(&in_mesh(
            "MeshCircuitBreaker",
            &json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": conf}]}),
        ));
        assert_eq!(
            limit(&w, WEST),
            expected,
            "with at most {connections} connections"
        );
    }
    ["web-west", "web-north"]
        .into_iter()
        .for_each(|name| w.delete(ikada_model::Kind::MeshService, name));
    assert_eq!(limit(&w, EVERYWHERE), None);
}

#[test]
fn a_limit_of_retries_does_not_keep_requests_from_the_standby() {
    let mut w = east();
    let endpoints = [0, 1].map(
        |priority| json!({"address": "10.7.0.1", "port": 80 + priority, "priority": priority}),
    );
    w.put_in_zone(
        &in_mesh(
            "MeshExternalService",
            &json!({"match": {"port": 80, "protocol": "http"}, "endpoints": endpoints}),
        ),
        "east",
    );
    let conf = json!({"connectionLimits": {"maxRetries": 3}});
    w.put(&in_mesh(
        "MeshCircuitBreaker",
        &json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": conf}]}),
    ));
    let thresholds =
        of(&w, "out")[CLUSTER]["default_web__east_extsvc_80"]["circuitBreakers"]["thresholds"]
            .take();
    assert_eq!(
        thresholds.as_array().map(Vec::len),
        Some(1),
        "Envoy reads only the first: {thresholds}"
    );
    assert_eq!(
        thresholds[0]["retryBudget"]["minRetryConcurrency"],
        u32::MAX
    );
}

/// A MeshExternalService `pay` of the global, as a zone stores it, and a client that names it
/// without a port.
fn with_service_of_global(zone: &str) -> Filler {
    let mut w = east();
    let mut pay = in_mesh(
        "MeshExternalService",
        &json!({"match": {"port": 80}, "endpoints": [{"address": "10.7.0.1", "port": 80}]}),
    );
    pay["name"] = "pay-hashed".into();
    pay["labels"] =
        json!({"kuma.io/origin": "global", "kuma.io/display-name": "pay", "kuma.io/zone": zone});
    w.put(&pay);
    let outbound =
        json!([{"port": 1001, "backendRef": {"kind": "MeshExternalService", "name": "pay"}}]);
    w.put(&json!({
        "type": "Dataplane",
        "mesh": "default",
        "name": "cli",
        "networking": {"address": "10.0.0.2", "outbound": outbound},
    }));
    w
}

#[test]
fn only_the_egress_of_its_own_zone_calls_a_bound_external_service() {
    let w = with_service_of_global("west");
    let cluster = "default_pay__west_extsvc_80";
    assert_eq!(
        endpoints(&w, "cli", cluster),
        [[1, 0, 1], [2, 0, 1]],
        "the ingresses of west"
    );
    assert!(
        ["out", "own"]
            .iter()
            .all(|proxy| of(&w, proxy)[CLUSTER][cluster].is_null())
    );
    let w = with_service_of_global("east");
    let cluster = "default_pay__east_extsvc_80";
    assert_eq!(
        [endpoints(&w, "cli", cluster), endpoints(&w, "own", cluster)],
        [[[9, 0, 1]]; 2],
        "the own egress"
    );
    assert!(
        of(&w, "out")[CLUSTER][cluster]
            .to_string()
            .contains("10.7.0.1")
    );
}

#[test]
fn a_route_of_a_zone_finds_a_service_of_the_global_by_name_unless_the_zone_has_its_own() {
    let mut w = with_service_of_global("east");
    let rules =
        json!([{"default": {"backendRefs": [{"kind": "MeshExternalService", "name": "pay"}]}}]);
    w.put_in_zone(
        &in_mesh(
            "MeshTCPRoute",
            &json!({"to": [{"targetRef": {"kind": "MeshService", "name": "web"}, "rules": rules}]}),
        ),
        "east",
    );
    let target = |w: &Filler| {
        of(w, "web")[LISTENER]["outbound:127.0.0.1:1001"]["filterChains"][0]["filters"][0]
            ["typedConfig"]["cluster"]
            .take()
    };
    assert_eq!(target(&w), "default_pay__east_extsvc_80");
    w.put_in_zone(
        &json!({
            "type": "MeshExternalService",
            "mesh": "default",
            "name": "pay",
            "spec": {"match": {"port": 81}},
        }),
        "east",
    );
    assert_eq!(target(&w), "default_pay__east_extsvc_81");
}

#[test]
fn an_ingress_without_services_greets_a_silent_probe() {
    let mut w = Filler::default();
    w.put(&json!({
        "type": "ZoneIngress",
        "name": "own",
        "networking": {"address": "10.0.0.8", "port": 8},
    }));
    let gives_up = |w: &Filler| {
        of(w, "own")[LISTENER]["inbound:10.0.0.8:8"]["continueOnListenerFiltersTimeout"] == true
    };
    assert_eq!([gives_up(&w), gives_up(&east())], [true, false]);
}
