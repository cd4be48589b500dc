//! The causes of failures, from counters as Envoy 1.40 gives them for each fault.

use crate::{synced, world};
use ikada_api_types::top::{FailureSymptom as Symptom, Rates};
use ikada_model::labels::{ADDRESS_PREFIX, BY_ADDRESS, INSTANCES};
use ikada_traffic::{
    Directory, Meter, ProxyStats,
    top::{Focus, FocusError, Rows, shared_machines},
};
use serde_json::{Value, json};
use std::time::{Duration, Instant};

pub fn sidecar(name: &str, service: &str, zone: &str, address: &str) -> Value {
    let inbound = json!({"port": 80, "servicePort": 8080, "tags": {"kuma.io/service": service}});
    let networking = json!({"address": address, "inbound": [inbound]});
    let dataplane = json!({"type": "Dataplane", "name": name, "networking": networking});
    synced(dataplane, zone)
}

/// `shop` in the east calls two instances of `web` behind the ingress of the west.
fn directory() -> Directory {
    let networking = json!({
        "address": "10.1.0.9",
        "port": 10001,
        "advertisedAddress": "192.0.2.1",
        "advertisedPort": 10001,
    });
    let ingress = json!({"type": "ZoneIngress", "name": "in", "networking": networking});
    let resources = [
        sidecar("shop", "shop", "east", "10.0.0.1"),
        sidecar("web-1", "web", "west", "10.1.0.1"),
        sidecar("web-2", "web", "west", "10.1.0.2"),
        synced(ingress, "west"),
    ];
    Directory::of(&world(resources), "default", None)
}

/// Turns `rq_5xx=2 cx_total=1` into lines of a cluster.
pub fn cluster(name: &str, counters: &str) -> String {
    let line = |it: &str| format!("cluster.{name}.upstream_{}\n", it.replace('=', ": "));
    counters.split_whitespace().map(line).collect()
}

/// A proxy that has counted this in one second. Its gauges had their values before.
pub fn meter(page: &str) -> Meter {
    let is_lasting = |line: &&str| line.contains("pending_active") || line.contains("cx_active");
    let before = Vec::from_iter(page.lines().filter(is_lasting)).join("\n");
    let start = Instant::now();
    let mut meter = Meter::new(ProxyStats::parse(&before), start, 100);
    meter.add(ProxyStats::parse(page), start + Duration::from_secs(1), 100);
    meter
}

/// The pages are those of the first proxies of the directory.
fn rows(pages: &[String]) -> Rows {
    let directory = directory();
    let meters: Vec<Meter> = pages.iter().map(|page| meter(page)).collect();
    let meters: Vec<_> = meters.iter().map(Some).enumerate().collect();
    let focus = Focus::new(&directory, Some("web"), None, None).unwrap();
    Rows::new(&directory, &focus, &meters, 10)
}

pub fn causes(rates: &Rates) -> Vec<(Symptom, f64)> {
    rates
        .failures
        .iter()
        .map(|it| (it.cause, it.rate))
        .collect()
}

fn of_client(counters: &str, instance: &str) -> Vec<(Symptom, f64)> {
    let client = cluster("web", counters);
    causes(&rows(&[client, instance.to_string()]).lines[0].row.rates)
}

#[test]
fn a_client_knows_the_causes_on_its_own_side() {
    let ten = "rq_completed=10 cx_rx_bytes_total=99";
    for (counters, cause) in [
        ("rq_5xx=4 rq_timeout=4", Symptom::Timeout),
        ("rq_5xx=4 rq_per_try_timeout=12", Symptom::Timeout),
        ("rq_5xx=4 cx_none_healthy=4", Symptom::NoHealthyEndpoint),
        ("rq_5xx=4 cx_connect_fail=24", Symptom::ConnectionFailed),
        ("rq_5xx=4 rq_rx_reset=4", Symptom::ConnectionFailed),
        (
            "rq_5xx=4 cx_connect_fail=1 rq_pending_failure_eject=4",
            Symptom::ConnectionFailed,
        ),
        (
            "rq_5xx=4 cx_destroy_local_with_active_rq=1",
            Symptom::ConnectionFailed,
        ),
        ("rq_5xx=4 rq_pending_overflow=4", Symptom::CircuitBreaker),
        ("rq_5xx=4 cx_overflow=4", Symptom::Application),
        ("rq_403=4", Symptom::Denied),
        ("rq_429=4", Symptom::RateLimit),
    ] {
        let found = of_client(&format!("{ten} {counters}"), "");
        assert_eq!(found, [(cause, 4.0)], "{counters}");
    }
    let retried = format!("{ten} cx_connect_fail=3 rq_retry=3");
    assert_eq!(of_client(&retried, ""), []);
    let tcp = of_client("cx_total=5 cx_connect_fail=2 cx_overflow=1", "");
    assert_eq!(
        tcp,
        [
            (Symptom::ConnectionFailed, 2.0),
            (Symptom::CircuitBreaker, 1.0)
        ]
    );
}

#[test]
fn dropped_packets_are_no_fault_of_the_timeout() {
    let ended = "rq_completed=2 rq_5xx=2 rq_timeout=2 cx_connect_fail=6 cx_connect_timeout=6";
    assert_eq!(of_client(ended, ""), [(Symptom::ConnectionFailed, 2.0)]);
    let hanging = "cx_active=1 cx_http2_total=1 rq_pending_active=7";
    assert_eq!(of_client(hanging, ""), [(Symptom::ConnectionFailed, 0.0)]);
}

#[test]
fn the_instances_tell_whether_the_sidecar_or_the_application_has_answered() {
    let app = |counters| cluster("localhost_8080", &format!("rq_completed=4 {counters}"));
    let denied = |scope: &str| format!("{scope}.rbac.denied: 4\n");
    let limited = "rate_limit.http_local_rate_limit.enforced: 4\n".to_owned();
    for (answers, instance, cause) in [
        ("rq_403=4", denied("http.localhost_8080"), Symptom::Denied),
        ("rq_403=4", app("rq_403=4"), Symptom::Application),
        ("rq_429=4", limited, Symptom::RateLimit),
        ("rq_429=4", app("rq_429=4"), Symptom::Application),
        ("rq_5xx=4", app("rq_5xx=4 rq_timeout=4"), Symptom::Timeout),
        (
            "rq_5xx=4",
            app("rq_5xx=4 cx_connect_fail=4"),
            Symptom::ConnectionFailed,
        ),
        (
            "rq_5xx=4 rq_rx_reset=4",
            denied("inbound_10_1_0_1_80"),
            Symptom::Denied,
        ),
    ] {
        let found = of_client(&format!("rq_completed=9 {answers}"), &instance);
        assert_eq!(found, [(cause, 4.0)], "{instance}");
    }
}

#[test]
fn a_bad_instance_comes_first_although_retries_hide_it() {
    let rows = rows(&[
        cluster("web", "rq_completed=10 rq_retry=5"),
        cluster("localhost_8080", "rq_completed=10"),
        cluster("localhost_8080", "rq_completed=5 rq_5xx=5"),
    ]);
    assert_eq!(rows.services[0].rates.failed, 0.0);
    let worst = &rows.instances[0].1;
    assert_eq!((&*worst.name, &*worst.address), ("web-2", "10.1.0.2:80"));
    assert_eq!(causes(&worst.rates), [(Symptom::Application, 5.0)]);
    assert_eq!(rows.zones["east"].sent.calls, 10.0);
    assert_eq!(rows.zones["west"].received.calls, 15.0);
}

#[test]
fn each_call_that_enters_the_sidecar_counts_once() {
    let entered = |filter: &str, counters: &str| {
        let line = |it: &str| format!("{filter}.web.{}\n", it.replace('=', ": "));
        String::from_iter(counters.split_whitespace().map(line))
    };

    for (what, listener, upstream, expected) in [
        (
            "abandoned",
            entered("http", "downstream_rq_total=5 downstream_rq_rx_reset=5"),
            "cx_total=1 rq_total=5 rq_pending_total=1 rq_tx_reset=5",
            (5.0, 5.0),
        ),
        (
            "streams that their client leaves",
            entered(
                "http",
                "downstream_rq_total=5 downstream_rq_completed=5 downstream_rq_rx_reset=5",
            ),
            "rq_total=5 rq_completed=5 rq_tx_reset=5 cx_rx_bytes_total=9",
            (5.0, 0.0),
        ),
        (
            "without a route",
            entered(
                "http",
                "downstream_rq_total=4 downstream_rq_completed=4 no_route=4",
            ),
            "",
            (4.0, 4.0),
        ),
        (
            "an HTTP cluster behind a TCP listener",
            entered("tcp", "downstream_cx_total=3"),
            "cx_http2_total=1 rq_pending_total=1 cx_none_healthy=3",
            (3.0, 3.0),
        ),
        (
            "retried TCP",
            entered("tcp", "downstream_cx_total=3"),
            "cx_total=11 cx_connect_fail=10 rq_total=1",
            (3.0, 2.0),
        ),
    ] {
        let rows = rows(&[format!("{listener}{}", cluster("web", upstream))]);

        let rates = &rows.lines[0].row.rates;
        assert_eq!((rates.calls, rates.failed), expected, "{what}");
    }
}

#[test]
fn a_question_reads_only_the_proxies_that_can_tell() {
    let directory = directory();
    let read = |service, client, zone| {
        Focus::new(&directory, service, client, zone).map(|focus| focus.proxies(&directory))
    };
    assert_eq!(read(Some("west/web"), None, None), Ok(vec![1, 2, 0]));
    assert_eq!(
        read(Some("service/east/shop"), Some("web-2"), None),
        Ok(vec![0, 2])
    );
    assert_eq!(read(None, None, Some("east")), Ok(vec![0]));
    let unknown = FocusError::Service("east/web".to_owned());
    assert_eq!(read(Some("east/web"), None, None), Err(unknown));
}

#[test]
fn only_shared_machines_in_the_focus_are_listed() {
    let proven = |name: &str, zone: &str, address: &str| {
        let mut dataplane = sidecar(name, name, zone, address);
        dataplane["labels"][INSTANCES] = BY_ADDRESS.into();
        dataplane["labels"][format!("{ADDRESS_PREFIX}{address}")] = "proven".into();
        dataplane
    };
    let resources = [
        proven("shop", "east", "10.0.0.1"),
        proven("cron", "east", "10.0.0.1"),
        sidecar("liar", "liar", "east", "10.0.0.1"),
        proven("alone", "west", "10.0.0.1"),
        proven("db", "east", "10.0.0.2"),
        proven("cache", "east", "10.0.0.2"),
    ];
    let world = world(resources);
    let directory = Directory::of(&world, "default", None);
    let listed = |service, client, limit| {
        let focus = Focus::new(&directory, service, client, None).unwrap();
        let (machines, omitted) = shared_machines(&directory, &world, &focus, limit);
        let workloads = machines.into_iter().flat_map(|it| it.workloads);
        (Vec::from_iter(workloads.map(|it| it.name)), omitted)
    };

    assert_eq!(listed(None, None, 10).0, ["cron", "shop", "cache", "db"]);
    assert_eq!(listed(Some("db"), None, 10).0, ["cache", "db"]);
    assert_eq!(listed(None, Some("cron"), 10).0, ["cron", "shop"]);
    assert!(listed(Some("alone"), None, 10).0.is_empty());
    assert_eq!(listed(None, None, 1).1, 1);
}
