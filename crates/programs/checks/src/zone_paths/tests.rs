//! `shop` in the zone `east` calls `web` in the zone `west`. The global reads its counters.

use super::*;
use ikada_api_types::zone_paths::PathState;
use ikada_health::Visibility;
use ikada_model::{Json, Kind, Labels, now};
use ikada_traffic::{Endpoints, ProxyStats};
use ikada_world::{Command, EntryMeta, Op, Put, World};
use serde_json::{Value, json};
use std::sync::Arc;

const INGRESS: &str = "10.1.0.9:10001";
const EGRESS: &str = "10.0.0.9:10002";

/// A resource of a zone, and the insight that says that it is connected.
fn connected(kind: Kind, name: &str, zone: &str, spec: Value) -> Vec<Op> {
    let mesh = if kind.is_mesh_scoped() { "default" } else { "" };
    let labels = Labels::from([("kuma.io/zone".to_owned(), zone.to_owned())]);
    let put = |kind, spec| {
        let key = Key::new(kind, mesh, name);
        Op::Put(Put::new(key, labels.clone(), Json::from_value(&spec)))
    };
    let stream = json!({"subscriptions": [{"id": "1", "connectTime": "2024-01-01T00:00:00Z"}]});
    let insight = Kind::by_name(&format!("{kind}Insight")).unwrap();
    vec![put(kind, spec), put(insight, stream)]
}

fn ingress(advertised_port: u32) -> Vec<Op> {
    let networking = json!({
        "address": "10.1.0.9",
        "port": 10001,
        "advertisedAddress": "10.1.0.9",
        "advertisedPort": advertised_port,
    });
    let spec = json!({"zone": "west", "networking": networking});
    connected(Kind::ZoneIngress, "in", "west", spec)
}

fn egress() -> Vec<Op> {
    let spec = json!({"zone": "east", "networking": {"address": "10.0.0.9", "port": 10002}});
    connected(Kind::ZoneEgress, "out", "east", spec)
}

fn topology(by_egress: bool, zone_proxies: &[Vec<Op>]) -> Topology {
    let mesh = json!({
        "mtls": {"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]},
        "routing": {"zoneEgress": by_egress},
    });
    let key = Key::new(Kind::Mesh, "", "default");
    let mut ops = vec![Op::Put(Put::new(
        key,
        Labels::new(),
        Json::from_value(&mesh),
    ))];
    for (service, zone) in [("shop", "east"), ("web", "west")] {
        let inbound = json!({"port": 80, "tags": {"kuma.io/service": service}});
        let spec = json!({"networking": {"address": "10.0.0.1", "inbound": [inbound]}});
        ops.extend(connected(Kind::Zone, zone, zone, json!({})));
        ops.extend(connected(Kind::Dataplane, service, zone, spec));
    }
    ops.extend(zone_proxies.concat());
    let entry = EntryMeta {
        index: 1,
        time: now(),
    };
    let (world, ..) = World::empty().apply(entry, &Command { id: [1; 16], ops });
    let visibility = Visibility {
        zone: None,
        is_current: true,
        has_insights: true,
        instances: None,
    };
    Topology::of(&Arc::new(world), &visibility).unwrap()
}

/// A proxy's name, the address that it calls, and the counters of that cluster and endpoint. `N`
/// stands for a number that grows.
type Counted<'a> = (&'a str, &'a str, &'a str, &'a str);

fn reading((name, address, cluster, endpoint): Counted<'_>, at: Instant, n: u64) -> PathReading {
    let prefix = if name == "shop" { "" } else { "default_" };
    let lines = |counters: &str, start: &str, separator: &str| {
        let line = |it: &str| format!("{start}{}\n", it.replace('=', separator));
        let text: String = counters.split_whitespace().map(line).collect();
        text.replace('N', &n.to_string())
    };
    let stats = lines(cluster, &format!("cluster.{prefix}web.upstream_"), ": ");
    let endpoint = format!("{endpoint} zone=west");
    let endpoints = lines(&endpoint, &format!("{prefix}web::{address}::"), "::");
    PathReading {
        at,
        stats: ProxyStats::parse(&stats),
        endpoints: Endpoints::parse(&endpoints),
    }
}

fn round(
    observer: &mut PathObserver,
    topology: &Topology,
    counted: &[Counted<'_>],
    at: Instant,
) -> PathReport {
    let testimony = |witness: Witness| {
        let own = counted.iter().find(|it| it.0 == witness.resource.name());
        let read = |own: &Counted<'_>| Box::new([1, 2].map(|n| reading(*own, at, n)));
        (
            witness,
            own.map(read).map_or(Testimony::Uninvolved, Testimony::Read),
        )
    };
    let witnesses = observer.witnesses(topology).into_iter().flatten();
    let round = witnesses.map(testimony).collect();
    observer.conclude(topology, round, at)
}

/// The state of the path from east to west, and the ids of all findings.
fn verdict(report: PathReport) -> (PathState, Vec<String>) {
    let path = report.paths.iter().find(|path| path.from == "east");
    let ids = report.findings.into_iter().map(|finding| finding.id);
    (path.unwrap().state, ids.collect())
}

fn once(topology: &Topology, counted: &[Counted<'_>]) -> (PathState, Vec<String>) {
    let mut observer = PathObserver::default();
    verdict(round(&mut observer, topology, counted, Instant::now()))
}

fn failing(id: &str) -> (PathState, Vec<String>) {
    (PathState::Failing, vec![id.to_owned()])
}

fn works<'a>(name: &'a str, address: &'a str) -> Counted<'a> {
    (
        name,
        address,
        "cx_total=1 cx_rx_bytes_total=N",
        "rq_total=N",
    )
}

fn refused<'a>(name: &'a str, address: &'a str) -> Counted<'a> {
    (
        name,
        address,
        "cx_total=N cx_connect_fail=N",
        "cx_connect_fail=N",
    )
}

#[test]
fn only_answers_prove_a_path() {
    let topology = topology(false, &[ingress(10001)]);
    let state = |counted| once(&topology, &[counted]);
    assert_eq!(state(works("shop", INGRESS)), (PathState::Reached, vec![]));
    let idle = (
        "shop",
        INGRESS,
        "cx_total=1 cx_active=1",
        "cx_active=1 rq_total=5",
    );
    assert_eq!(state(idle), (PathState::NoTraffic, vec![]));
    let lost = (
        "shop",
        INGRESS,
        "cx_total=1 cx_tx_bytes_total=N",
        "rq_total=N",
    );
    assert_eq!(state(lost), (PathState::Unknown, vec![]));
    let hanging = (
        "shop",
        INGRESS,
        "cx_total=1 rq_pending_active=3",
        "cx_active=1",
    );
    assert_eq!(state(hanging), failing("ingress-unreachable"));
}

#[test]
fn a_missing_zone_proxy_is_a_finding_once_a_call_has_needed_it() {
    let called = [("shop", "", "cx_none_healthy=1", "")];
    let bare = topology(false, &[]);
    assert_eq!(once(&bare, &[]), (PathState::NoTraffic, vec![]));
    assert_eq!(once(&bare, &called), failing("ingress-missing"));
    let without_egress = topology(true, &[ingress(10001)]);
    assert_eq!(once(&without_egress, &called), failing("egress-missing"));
    let without_port = topology(false, &[ingress(0)]);
    assert_eq!(
        once(&without_port, &called),
        failing("ingress-misadvertised")
    );
}

#[test]
fn an_address_that_has_worked_is_not_wrongly_advertised() {
    let topology = topology(false, &[ingress(443)]);
    let mut counted = refused("shop", "10.1.0.9:443");
    assert_eq!(
        once(&topology, &[counted]),
        failing("ingress-misadvertised")
    );
    counted.3 = "cx_connect_fail=N rq_total=7";
    assert_eq!(once(&topology, &[counted]), failing("ingress-unreachable"));
}

#[test]
fn a_zone_proxy_is_not_blamed_for_what_is_behind_it() {
    let direct = topology(false, &[ingress(10001)]);
    let dead_instance = [refused("shop", INGRESS), refused("in", "10.0.0.1:80")];
    assert_eq!(once(&direct, &dead_instance), (PathState::Unknown, vec![]));
    let by_egress = topology(true, &[ingress(10001), egress()]);
    let client = refused("shop", EGRESS);
    assert_eq!(once(&by_egress, &[client]), failing("egress-unreachable"));
    for egress in [refused("out", INGRESS), works("out", INGRESS)] {
        assert_eq!(
            once(&by_egress, &[client, egress]),
            failing("ingress-unreachable")
        );
    }
}

#[test]
fn without_further_calls_a_failure_outlasts_a_success() {
    let topology = topology(false, &[ingress(10001)]);
    let start = Instant::now();
    let states = |counted: Counted<'_>| {
        let mut observer = PathObserver::default();
        round(&mut observer, &topology, &[counted], start);
        let cluster = counted.2.replace('N', "2");
        let endpoint = counted.3.replace('N', "2");
        [30, 200, 400].map(|seconds| {
            let at = start + Duration::from_secs(seconds);
            let unchanged = [("shop", INGRESS, &*cluster, &*endpoint)];
            verdict(round(&mut observer, &topology, &unchanged, at)).0
        })
    };
    use PathState::{Failing, NoTraffic, Reached};
    assert_eq!(
        states(works("shop", INGRESS)),
        [Reached, NoTraffic, NoTraffic]
    );
    assert_eq!(
        states(refused("shop", INGRESS)),
        [Failing, Failing, NoTraffic]
    );
}
