//! A node stores the callers in plain text that a sidecar reports.

use super::*;
use envoy_types::pb::google::protobuf::{self, ListValue, value};
use ikada_model::{
    DataplaneInsight, Timestamp,
    plain_text::{MAX_CALLERS, ObservedPort, PlainTextCaller, PlainTextReport},
};
use std::net::SocketAddr;

const HOUR_NANOS: i64 = 3600 * 1_000_000_000;

fn peer(port: u16) -> Option<SocketAddr> {
    Some(SocketAddr::from(([192, 0, 2, 1], port)))
}

async fn bench() -> Bench {
    let bench = Bench::new(Duration::from_secs(3600)).await;
    bench.mesh(rotating("1h")).await;
    bench
}

async fn connect(b: &Bench, feature: &str) -> session::ProxySession {
    let value = |kind| message!(protobuf::Value { kind: Some(kind) });
    let values = vec![value(value::Kind::StringValue(feature.to_owned()))];
    let features = value(value::Kind::ListValue(message!(ListValue { values })));

    let metadata = json!({"dataplane.resource": resource("web").to_string()});
    let mut open = b.opening("web", &metadata, false);
    open.peer = peer(4000);
    let fields = &mut open.node.metadata.as_mut().unwrap().fields;
    fields.insert("features".to_owned(), features);
    ProxySource(b.proxies.clone()).open(open).await.unwrap()
}

async fn connect_sidecar(b: &Bench) -> session::ProxySession {
    connect(b, ikada_listeners::plain_text::FEATURE).await
}

fn report_at(time: Timestamp) -> PlainTextReport {
    let caller = PlainTextCaller {
        address: [10, 0, 0, 5].into(),
        port: 8080,
        last_call: time,
        last_start: Some(time),
        accepted: 1,
        rejected: 0,
        is_rejected: false,
        is_active: true,
        bypasses: true,
    };
    let port = ObservedPort {
        port: 8080,
        since: time,
    };
    PlainTextReport {
        ports: vec![port],
        callers: vec![caller],
        ..PlainTextReport::default()
    }
}

async fn upload(b: &Bench, from_port: u16, report: &PlainTextReport, sent: Timestamp) -> bool {
    let id = b.id("web");
    let recorded = (b.proxies).record_plain_text(&id, None, peer(from_port), report.clone(), sent);
    recorded.await.is_ok()
}

async fn stored(b: &Bench) -> Option<PlainTextReport> {
    b.proxies.flush_insights().await;
    let world = b.store.world();
    let insight = world.get(&b.id("web").insight())?;
    let report = insight.view::<DataplaneInsight>()?.plain_text.as_deref();
    report.cloned()
}

#[tokio::test]
async fn a_report_is_written_once_and_only_from_the_connection_of_the_stream() {
    let b = bench().await;
    let _session = connect_sidecar(&b).await;
    let report = report_at(now());

    assert!(!upload(&b, 4001, &report, now()).await);
    assert_eq!(stored(&b).await, None);

    assert!(upload(&b, 4000, &report, now()).await);
    assert_eq!(stored(&b).await.unwrap(), report);

    assert!(upload(&b, 4000, &report, now()).await);
    assert_eq!(b.proxies.flush_insights().await, 0);
}

#[tokio::test]
async fn a_caller_that_the_sidecar_has_lost_stays_until_it_is_old_or_its_port_goes() {
    let b = bench().await;
    let _session = connect_sidecar(&b).await;
    let mut report = report_at(now());
    let mut old = report.callers[0].clone();
    old.address = [10, 0, 0, 6].into();
    old.last_call = Timestamp(now().0 - 35 * 24 * HOUR_NANOS);
    report.callers.push(old);
    upload(&b, 4000, &report, now()).await;

    report.callers.clear();
    upload(&b, 4000, &report, now()).await;
    let kept = stored(&b).await.unwrap().callers;
    assert_eq!(kept.len(), 1);
    assert_eq!(kept[0].address.to_string(), "10.0.0.5");
    assert!(!kept[0].is_active);

    report.ports[0].port = 9090;
    upload(&b, 4000, &report, now()).await;
    assert_eq!(stored(&b).await.unwrap().callers, []);
}

#[tokio::test]
async fn a_lost_caller_replaces_a_rejected_one_in_a_full_report_or_counts_as_lost() {
    let b = bench().await;
    let _session = connect_sidecar(&b).await;
    let first = report_at(now());
    let full_report = |accepted: u64| {
        let caller = |n: u32| PlainTextCaller {
            address: std::net::Ipv4Addr::from_bits(0xc612_0000 + n).into(),
            accepted,
            rejected: 1,
            ..first.callers[0].clone()
        };
        PlainTextReport {
            callers: (0..).map(caller).take(MAX_CALLERS).collect(),
            ..first.clone()
        }
    };
    upload(&b, 4000, &first, now()).await;

    upload(&b, 4000, &full_report(0), now()).await;
    let after_scan = stored(&b).await.unwrap();
    assert_eq!(after_scan.callers.len(), MAX_CALLERS);
    assert_eq!(after_scan.callers[0].address, first.callers[0].address);
    assert!(after_scan.lost_rejected.is_some());
    assert_eq!(after_scan.lost_accepted, None);

    for _ in 0..2 {
        upload(&b, 4000, &full_report(1), now()).await;
        assert!(stored(&b).await.unwrap().lost_accepted.is_some());
    }
}

#[tokio::test]
async fn a_report_with_too_many_callers_is_rejected() {
    let b = bench().await;
    let _session = connect_sidecar(&b).await;
    let mut report = report_at(now());
    report.callers = vec![report.callers[0].clone(); MAX_CALLERS + 1];

    assert!(!upload(&b, 4000, &report, now()).await);
}

#[tokio::test]
async fn a_slow_clock_does_not_lengthen_the_observation() {
    let b = bench().await;
    let _session = connect_sidecar(&b).await;
    let began = now();
    let slow = Timestamp(began.0 - HOUR_NANOS);

    upload(&b, 4000, &report_at(slow), slow).await;

    assert!(stored(&b).await.unwrap().observed_since(8080) >= Some(began));
}

#[tokio::test]
async fn a_report_outlives_its_stream_without_current_callers_until_another_program_connects() {
    let b = bench().await;
    let session = connect_sidecar(&b).await;
    upload(&b, 4000, &report_at(now()), now()).await;

    b.proxies.clone().on_disconnect(b.proxy("web"));
    drop(session);
    let ended = stored(&b).await.unwrap();
    assert!(!ended.callers[0].is_active);
    assert!(!ended.callers[0].bypasses);

    let _same = connect_sidecar(&b).await;
    assert_eq!(stored(&b).await, Some(ended));

    let _other = connect(&b, "feature-of-another-program").await;
    assert_eq!(stored(&b).await, None);
}
