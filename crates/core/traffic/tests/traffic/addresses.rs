//! Calls by address, which a client counts as TCP connections to a service's port.

use crate::{
    top::{causes, cluster, meter, sidecar},
    world,
};
use ikada_api_types::top::{FailureSymptom as Symptom, MeasuredAt};
use ikada_traffic::{
    Directory, Graph, Meter, Observed, ProxyStats,
    send::Counts,
    top::{Focus, Rows},
};
use serde_json::json;

const BY_ADDRESS: &str = "by_address_web_80";
const CONNECTIONS: &str = "cx_total=2 rq_total=2 cx_rx_bytes_total=99 cx_tx_bytes_total=99";

/// `shop` and two instances of `web` in the east. The west uses one of their addresses too.
fn directory() -> Directory {
    let proxies = [
        ("shop", "shop", "east", "10.0.0.1"),
        ("web-1", "web", "east", "10.0.0.2"),
        ("web-2", "web", "east", "10.0.0.3"),
        ("web-0", "web", "west", "10.0.0.2"),
    ];
    let proven = proxies.map(|(name, service, zone, address)| {
        let mut proxy = sidecar(name, service, zone, address);
        proxy["labels"]["ikada.io/instances"] = "by-address".into();
        proxy["labels"][format!("address.ikada.io/{address}")] = "proven".into();
        proxy
    });
    let mesh = json!({"type": "Mesh", "name": "default", "labels": {"ikada.io/defaults": "0.5.0"}});
    Directory::of(&world(proven.into_iter().chain([mesh])), "default", None)
}

fn index(directory: &Directory, name: &str) -> usize {
    let mut proxies = directory.proxies.iter();
    proxies
        .position(|proxy| proxy.resource.display_name() == name)
        .unwrap()
}

fn rows(of_shop: &str, of_web: &str) -> Rows {
    let directory = directory();
    let meters = [meter(of_shop), meter(of_web)];
    let meters = [
        (index(&directory, "shop"), Some(&meters[0])),
        (index(&directory, "web-1"), Some(&meters[1])),
    ];
    Rows::new(&directory, &Focus::default(), &meters, 10)
}

#[test]
fn top_has_the_connections_of_the_client_and_the_requests_of_the_service() {
    let served = cluster(
        "localhost_8080",
        "rq_completed=30 rq_5xx=3 cx_rx_bytes_total=99",
    );

    let rows = rows(&cluster(BY_ADDRESS, CONNECTIONS), &served);

    assert_eq!(rows.lines.len(), 1);
    assert_eq!(rows.lines[0].row.service.id, "service/east/web");
    assert_eq!(rows.lines[0].row.rates.calls, 2.0);
    assert_eq!(rows.services.len(), 1);
    assert_eq!(rows.services[0].measured_at, MeasuredAt::Instances);
    assert_eq!(rows.services[0].rates.calls, 30.0);
    assert_eq!(
        causes(&rows.services[0].rates),
        [(Symptom::Application, 3.0)]
    );
}

#[test]
fn a_connection_counts_once_however_often_envoy_has_tried() {
    // Two connections have failed three times, and one has succeeded at its second attempt.
    let counters = "cx_total=8 cx_connect_fail=7 cx_connect_attempts_exceeded=2 rq_total=1";

    let rows = rows(&cluster(BY_ADDRESS, counters), "");

    let rates = &rows.lines[0].row.rates;
    assert_eq!(rates.calls, 3.0);
    assert_eq!(rates.retries, 5.0);
    assert_eq!(causes(rates), [(Symptom::ConnectionFailed, 2.0)]);
    assert_eq!(rows.services[0].rates.failed, 2.0);
}

#[test]
fn a_denial_that_an_http_inbound_answers_may_be_that_of_a_call_by_address() {
    let sent = cluster(BY_ADDRESS, CONNECTIONS);

    assert!(rows(&sent, "http.localhost_8080.rbac.denied: 2").lines[0].may_be_denied);
    assert!(!rows(&sent, "").lines[0].may_be_denied);
}

#[test]
fn the_map_has_an_edge_to_the_service_of_the_clients_zone() {
    let directory = directory();
    let sent = meter(&cluster(BY_ADDRESS, CONNECTIONS));
    let mut meters: [Option<&Meter>; 4] = [None; 4];
    meters[index(&directory, "shop")] = Some(&sent);

    let graph = Graph::new(&directory, &[true; 4], &meters, 10);

    let [(edge, routes)] = &graph.edges[..] else {
        panic!("there are {} edges", graph.edges.len());
    };
    assert_eq!(edge.to, "service/east/web");
    assert_eq!(edge.traffic.as_ref().unwrap().connections, 2.0);
    assert!(edge.via.is_empty());
    let address = directory.example_address(&routes[0].destination);
    assert_eq!(address.unwrap().to_string(), "10.0.0.2:80");
}

#[test]
fn addresses_do_not_make_the_instances_of_a_service_differ() {
    let directory = directory();

    let [one, other] = ["web-1", "web-2"].map(|it| &directory.proxies[index(&directory, it)]);

    assert_ne!(one.resource.labels, other.resource.labels);
    assert_eq!(one.variant, other.variant);
}

#[test]
fn a_call_to_a_service_without_a_listed_address_is_known_to_be_missing() {
    let directory = directory();
    let shop = index(&directory, "shop");
    let observe = |name: &str| {
        let page = format!("server.concurrency: 1\n{}", cluster(name, CONNECTIONS));
        let mut observed = Observed::default();
        observed.add(&directory, shop, Ok(ProxyStats::parse(&page)));
        observed
    };

    assert_eq!(observe(BY_ADDRESS).calls.len(), 1);
    assert!(observe(BY_ADDRESS).direct_clients.is_empty());
    assert!(observe("by_address_gone_80").direct_clients.contains(&shop));
}

#[test]
fn an_endpoint_is_read_although_the_name_of_its_cluster_has_an_ipv6_address() {
    let page = "by_address:[fd00::2]:80::[fd00::2]:80::cx_total::1";

    let counts = Counts::parse("", page, |name| name == "by_address__fd00__2__80");

    let address = "[fd00::2]:80".parse().unwrap();
    assert_eq!(counts.endpoints[&address].connections, 1);
}
