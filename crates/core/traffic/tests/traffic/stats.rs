use crate::{mesh_service, synced, world};
use ikada_model::Kind;
use ikada_traffic::{Counters, Destination, Destinations, ProxyStats};
use serde_json::json;

const PAGE: &str = "\
cluster.idle.membership_total: 1
cluster.idle.upstream_cx_total: 0
cluster.none.upstream_cx_none_healthy: 1
cluster.web.external.upstream_rq_5xx: 1
cluster.web.external.upstream_rq_completed: 4
cluster.web.grpc.14: 2
cluster.web.grpc.5: 1
cluster.web.retry.upstream_rq_5xx: 2
cluster.web.retry.upstream_rq_completed: 2
cluster.web.upstream_cx_active: 1
cluster.web.upstream_cx_rx_bytes_total: 321
cluster.web.upstream_cx_total: 1
cluster.web.upstream_rq_5xx: 1
cluster.web.upstream_rq_completed: 4
cluster.web.upstream_rq_total: 6
cluster.web.zone.east.west.upstream_rq_completed: 4
server.uptime: 75
cluster.web.upstream_rq_time: P0(0,0) P25(0,0) P50(0,0) P75(2.05,2) P90(2.05,2) P95(2.05,2) \
                    P99(2.05,2) P99.5(2.05,2) P99.9(2.05,2) P100(3,3)
cluster.none.upstream_rq_time: P0(nan,0) P25(nan,0) P50(nan,0) P75(nan,2) P90(nan,2) P95(nan,2) \
                    P99(nan,2) P99.5(nan,2) P99.9(nan,2) P100(nan,3)
";

#[test]
fn only_called_clusters_are_read_and_each_request_counts_once() {
    let stats = ProxyStats::parse(PAGE);
    assert_eq!(stats.uptime_seconds, 75);
    assert_eq!(
        Vec::from_iter(stats.clusters.keys().map(String::as_str)),
        ["none", "web"]
    );
    let web = &stats.clusters["web"];
    let none = &stats.clusters["none"];
    assert_eq!(
        web.counters,
        Counters {
            requests: 4,
            server_errors: 1,
            grpc_errors: 2,
            connections: 1,
            received_bytes: 321,
            attempts: 6,
            ..Counters::default()
        }
    );
    assert_eq!(
        (
            web.is_http,
            web.latency.is_some(),
            none.is_http,
            none.latency.is_some()
        ),
        (true, true, false, false)
    );
}

#[test]
fn a_damaged_line_does_not_affect_the_others() {
    let mut state = ikada_testkit::seed();
    let mut below = |limit: usize| {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) as usize % limit
    };
    let pieces = [
        "",
        ".",
        ": ",
        "(",
        ",",
        "-1",
        "é",
        "inf",
        "18446744073709551615",
        "99999999999999999999999",
        ".grpc.14: 18446744073709551615\n",
    ];
    for _ in 0..2000 {
        let mut page = PAGE.to_owned();
        let at = below(page.len() - 4);
        page.replace_range(at..at + below(4), pieces[below(pieces.len())]);
        let stats = ProxyStats::parse(&format!("{page}\ncluster.last.upstream_cx_total: 7\n"));
        assert_eq!(stats.clusters["last"].counters.calls(), 7, "{page}");
    }
}

#[test]
fn clusters_are_recognized_in_every_style_of_name() {
    let world = world([synced(mesh_service("api.v2", json!({})), "west")]);
    let destinations = Destinations::new(
        ["a.b", "a_b", "web:80"],
        world.list(Kind::MeshService).map(|resource| &**resource),
    );
    let names = |cluster: &str| -> Vec<String> {
        let name = |destination: &Destination| match destination {
            Destination::Service(name) => name.clone(),
            Destination::Resource { kri, port } => format!("{}/{}:{port}", kri.zone, kri.name),
            Destination::ByAddress { .. } => unreachable!("only a directory has addresses"),
        };
        destinations.of_cluster(cluster).iter().map(name).collect()
    };
    for cluster in [
        "default_api_v2__west_msvc_80",
        "kri_msvc_default_west__api.v2_http",
        "default_api_v2__west_msvc_80-0123456789abcdef",
    ] {
        assert_eq!(names(cluster), ["west/api.v2:80"], "{cluster}");
    }
    assert_eq!(names("web_80-0123456789abcdef"), ["web:80"]);
    assert_eq!(names("a_b"), ["a.b", "a_b"]);
    assert!(
        ["localhost_8080", "kuma_envoy_admin", "web_80-v2"]
            .into_iter()
            .all(|cluster| names(cluster).is_empty())
    );
}

#[test]
fn a_counter_that_envoy_drops_does_not_reset_the_others() {
    let before = Counters {
        requests: 1000,
        cut_answers: 2,
        ..Counters::default()
    };
    let now = Counters {
        requests: 1005,
        ..Counters::default()
    };

    assert_eq!(now.since(&before).requests, 5);
}
