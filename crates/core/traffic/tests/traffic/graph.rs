use crate::{mesh_service, synced, world};
use ikada_api_types::service_map::{EdgeState, HttpTraffic, MapEdge, MapNode, NodeKind};
use ikada_traffic::{Directory, Graph, Meter, ProxyStats, sample};
use serde_json::{Value, json};
use std::time::{Duration, Instant};

fn sidecar(name: &str, service: &str) -> Value {
    json!({
        "type": "Dataplane",
        "name": name,
        "networking": {
            "address": "10.0.0.1",
            "inbound": [{"port": 8080, "tags": {"kuma.io/service": service}}],
        },
    })
}

/// A proxy that was read every 5 seconds.
fn meter(pages: &[String]) -> Meter {
    let start = Instant::now();
    let mut meter = Meter::new(ProxyStats::parse(&pages[0]), start, 100);
    for (page, round) in pages[1..].iter().zip(1..) {
        meter.add(
            ProxyStats::parse(page),
            start + Duration::from_secs(5 * round),
            100,
        );
    }
    meter
}

fn requests(cluster: &str, count: u64) -> String {
    format!("cluster.{cluster}.upstream_rq_completed: {count}\n")
}

/// All proxies are connected, and the named ones were read.
fn graph(directory: &Directory, meters: &[(&str, &Meter)]) -> Graph {
    let of_proxy = |name: &str| {
        meters
            .iter()
            .find(|(known, _)| *known == name)
            .map(|(_, meter)| *meter)
    };
    let meters: Vec<Option<&Meter>> = directory
        .proxies
        .iter()
        .map(|proxy| of_proxy(proxy.resource.display_name()))
        .collect();
    Graph::new(directory, &vec![true; meters.len()], &meters, 100)
}

fn http(edge: &MapEdge) -> HttpTraffic {
    edge.traffic.clone().unwrap().http.unwrap()
}

fn node<'g>(graph: &'g Graph, id: &str) -> &'g MapNode {
    graph
        .nodes
        .iter()
        .find(|node| node.id == id)
        .unwrap_or_else(|| panic!("{id} is not among {:#?}", graph.nodes))
}

fn pairs(graph: &Graph) -> Vec<String> {
    let mut all: Vec<String> = graph
        .edges
        .iter()
        .map(|(edge, _)| format!("{} > {}", edge.from, edge.to))
        .collect();
    all.sort();
    all
}

fn web_and_api(webs: usize) -> Directory {
    let proxies = (0..webs)
        .map(|i| sidecar(&format!("web-{i}"), "web"))
        .chain([sidecar("api-0", "api")]);
    Directory::of(&world(proxies), "default", Some("east"))
}

#[test]
fn rates_survive_resets_of_counters() {
    let rate = |readings: &[(u64, u64, u64)]| {
        let page = |&(uptime, epoch, count): &(u64, u64, u64)| {
            format!(
                "server.uptime: {uptime}\nserver.hot_restart_epoch: {epoch}\n{}",
                requests("api", count)
            )
        };
        let meter = meter(&readings.iter().map(page).collect::<Vec<_>>());
        http(&graph(&web_and_api(1), &[("web-0", &meter)]).edges[0].0).requests
    };
    assert_eq!(
        rate(&[(100, 0, 0), (105, 0, 50)]),
        10.0,
        "the first call of a cluster"
    );
    assert_eq!(
        rate(&[(100, 0, 9000), (105, 0, 9050), (110, 0, 50)]),
        10.0,
        "the cluster was removed and added"
    );
    assert_eq!(
        rate(&[(100, 0, 20), (4, 0, 50)]),
        10.0,
        "Envoy has restarted, and counted more than before"
    );
    assert_eq!(
        rate(&[(100, 0, 9000), (105, 0, 9050), (110, 1, 50), (115, 1, 100)]),
        10.0,
        "a hot restart counts from zero, and keeps the uptime"
    );
    assert_eq!(
        rate(&[
            (100, 0, 0),
            (105, 0, 500),
            (110, 0, 505),
            (115, 0, 510),
            (120, 0, 515)
        ]),
        1.0,
        "old intervals leave the window"
    );
}

#[test]
fn a_sample_is_scaled_up_and_a_slow_proxy_shows_in_the_tail() {
    let reading = |count: u64, millis: u64| {
        let quantiles = [
            "0", "25", "50", "75", "90", "95", "99", "99.5", "99.9", "100",
        ]
        .map(|p| format!("P{p}({millis},1)"))
        .join(" ");
        meter(&[
            String::new(),
            format!(
                "{}cluster.api.upstream_rq_time: {quantiles}\n",
                requests("api", count)
            ),
        ])
    };
    let graph = graph(
        &web_and_api(6),
        &[("web-0", &reading(90, 10)), ("web-1", &reading(10, 800))],
    );
    let traffic = http(&graph.edges[0].0);
    let proxies = node(&graph, "service/east/web").proxies;
    assert_eq!(
        (traffic.requests, proxies.online, proxies.read),
        (60.0, 6, 2)
    );
    let latency = traffic.latency.unwrap();
    assert_eq!([latency.p50.round(), latency.p95.round()], [10.0, 800.0]);
}

#[test]
fn a_global_maps_every_kind_of_destination() {
    let by_tag =
        |name: &str| mesh_service(name, json!({"dataplaneTags": {"kuma.io/service": name}}));
    let untagged = json!({
        "type": "Dataplane",
        "name": "db-1",
        "labels": {"app": "pg"},
        "networking": {"address": "10.0.0.2", "inbound": [{"port": 8080}]},
    });
    let gateway = json!({
        "type": "Dataplane",
        "name": "edge-1",
        "networking": {
            "address": "10.0.0.3",
            "gateway": {"type": "BUILTIN", "tags": {"kuma.io/service": "edge"}},
        },
    });
    let east = [
        sidecar("web-1", "web"),
        sidecar("api-1", "api"),
        by_tag("api"),
        gateway,
    ];
    let west = [
        sidecar("api-2", "api"),
        by_tag("api"),
        untagged,
        mesh_service(
            "db",
            json!({"dataplaneLabels": {"matchLabels": {"app": "pg"}}}),
        ),
    ];
    let global = [
        json!({
            "type": "MeshMultiZoneService",
            "name": "apis",
            "spec": {
                "selector": {"meshService": {"matchLabels": {"kuma.io/display-name": "api"}}},
                "ports": [{"port": 80}],
            },
        }),
        json!({
            "type": "MeshExternalService",
            "name": "bank",
            "spec": {
                "match": {"type": "HostnameGenerator", "port": 443, "protocol": "tcp"},
                "endpoints": [{"address": "192.0.2.1", "port": 443}],
            },
        }),
        json!({
            "type": "ExternalService",
            "name": "mail-1",
            "tags": {"kuma.io/service": "mail"},
            "networking": {"address": "192.0.2.2:25"},
        }),
    ];
    let all = east
        .map(|r| synced(r, "east"))
        .into_iter()
        .chain(west.map(|r| synced(r, "west")))
        .chain(global);
    let directory = Directory::of(&world(all), "default", None);
    let called = [
        "api",
        "default_api__west_msvc_80",
        "kri_mzsvc_default___apis_80",
        "default_bank___extsvc_443",
        "mail",
        "outbound_passthrough_ipv4",
        "ads_cluster",
    ];
    let tcp = "cluster.kri_msvc_default_west__db_http.upstream_cx_total: 10\n";
    let web = meter(&[
        String::new(),
        called.map(|cluster| requests(cluster, 5)).concat() + &requests("localhost_8080", 20) + tcp,
    ]);
    let edge = meter(&[String::new(), requests("web-0123456789abcdef", 15)]);
    let graph = graph(&directory, &[("web-1", &web), ("edge-1", &edge)]);
    let expected = [
        "service/east/edge > service/east/web",
        "service/east/web > external-tag//mail",
        "service/east/web > external//bank",
        "service/east/web > multi-zone//apis",
        "service/east/web > passthrough//outside the mesh",
        "service/east/web > service//api",
        "service/east/web > service/west/api",
        "service/east/web > service/west/db",
    ];
    assert_eq!(pairs(&graph), expected);
    for id in ["service//api", "multi-zone//apis"] {
        assert_eq!(node(&graph, id).kind, NodeKind::MultiZone);
        assert_eq!(
            node(&graph, id).members,
            ["service/east/api", "service/west/api"]
        );
    }
    let rate = |id: &str| {
        node(&graph, id)
            .traffic
            .clone()
            .unwrap()
            .http
            .unwrap()
            .requests
    };
    assert_eq!(
        [
            rate("service/east/web"),
            rate("service/east/edge"),
            rate("external//bank")
        ],
        [4.0, 3.0, 1.0]
    );
    let to_db = graph
        .edges
        .iter()
        .find(|(edge, _)| edge.to == "service/west/db")
        .unwrap()
        .0
        .traffic
        .clone()
        .unwrap();
    assert_eq!(
        (
            to_db.http,
            to_db.connections,
            node(&graph, "service/west/db").proxies.total
        ),
        (None, 2.0, 1)
    );
}

#[test]
fn a_zone_knows_the_services_behind_other_ingresses_and_the_declared_outbounds() {
    let mut web = sidecar("web-1", "web");
    web["networking"]["outbound"] = json!([
        {"port": 1, "tags": {"kuma.io/service": "far"}},
        {"port": 2, "backendRef": {"kind": "MeshService", "name": "api", "port": 80}},
        {
            "port": 4,
            "backendRef": {
                "kind": "MeshService",
                "labels": {"kuma.io/display-name": "db"},
                "port": 80,
            },
        },
        {"port": 3, "tags": {"kuma.io/service": "missing"}},
    ]);
    let offered = json!([{"mesh": "default", "instances": 1, "tags": {"kuma.io/service": "far"}}]);
    let ingress = json!({
        "type": "ZoneIngress",
        "name": "in",
        "zone": "west",
        "networking": {"address": "10.0.1.1", "port": 1},
        "availableServices": offered,
    });
    let graph = graph(
        &Directory::of(
            &world([
                web,
                ingress,
                mesh_service("api", json!({})),
                mesh_service("db", json!({})),
            ]),
            "default",
            Some("east"),
        ),
        &[],
    );
    assert_eq!(
        pairs(&graph),
        [
            "service/east/web > service/east/api",
            "service/east/web > service/east/db",
            "service/east/web > service/west/far"
        ]
    );
    assert!(
        graph
            .edges
            .iter()
            .all(|(edge, _)| edge.state == EdgeState::Declared && edge.traffic.is_none())
    );
    assert_eq!(
        [
            node(&graph, "service/west/far").remote,
            node(&graph, "service/east/api").remote
        ],
        [true, false]
    );
}

#[test]
fn a_sample_has_every_service_and_every_version_within_its_budget() {
    let mut canary = sidecar("web-z", "web");
    canary["labels"] = json!({"version": "2"});
    let proxies = (0..20)
        .map(|i| sidecar(&format!("web-{i:02}"), "web"))
        .chain([canary, sidecar("api-0", "api")]);
    let directory = Directory::of(&world(proxies), "default", Some("east"));
    let chosen = |budget: usize, failed: &str| -> Vec<String> {
        let indexes = sample(
            &directory,
            &[true; 22],
            |proxy| u8::from(proxy.resource.name() == failed),
            budget,
            100,
        );
        indexes
            .into_iter()
            .map(|index| directory.proxies[index].resource.name().to_owned())
            .collect()
    };
    assert_eq!(chosen(22, "").len(), 22);
    assert_eq!(chosen(3, ""), ["api-0", "web-00", "web-z"]);
    assert_eq!(chosen(1, "web-00"), ["api-0", "web-01"]);
}

#[test]
fn declared_edges_beyond_the_limit_are_counted_and_observed_ones_stay() {
    let caller = |i: usize| {
        let mut proxy = sidecar(&format!("s{i}-0"), &format!("s{i}"));
        proxy["networking"]["outbound"] = (0..11)
            .map(|to| json!({"port": 10000 + to, "tags": {"kuma.io/service": format!("s{to}")}}))
            .collect();
        proxy
    };
    let directory = Directory::of(&world((0..11).map(caller)), "default", Some("east"));
    let graph = graph(
        &directory,
        &[("s9-0", &meter(&[String::new(), requests("s8", 50)]))],
    );
    assert_eq!((graph.edges.len(), graph.omitted_edges), (100, 21));
    assert!(
        graph
            .edges
            .iter()
            .any(|(edge, _)| edge.state == EdgeState::Active && edge.declared)
    );
}

#[test]
fn an_edge_names_the_zone_proxies_on_its_way_and_a_node_its_instances() {
    let proxies = [
        synced(sidecar("web-0", "web"), "east"),
        synced(sidecar("api-0", "api"), "west"),
    ];
    let directory = Directory::of(&world(proxies), "default", None);
    let client = meter(&[String::new(), requests("api", 50)]);
    let server = meter(&[String::new(), requests("localhost_8080", 40)]);
    let graph = graph(&directory, &[("web-0", &client), ("api-0", &server)]);
    assert_eq!(graph.edges[0].0.via, ["ingress/west"]);
    let instance = &node(&graph, "service/west/api").instances[0];
    let http = instance.traffic.clone().unwrap().http.unwrap();
    assert_eq!((instance.name.as_str(), http.requests), ("api-0", 8.0));
}
