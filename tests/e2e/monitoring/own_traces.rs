//! The control plane's own traces and metrics in a real collector: a global of three nodes, and a
//! zone with a real proxy.

use anyhow::{Context, Result};
use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_harness::{
    Api, Node, WAIT_LIMIT, Wait, Zone,
    collector::Collector,
    envoy, free_port, path_of,
    resources::{dataplane, mesh, permission},
    shows, wait_until,
};
use ikada_model::JsonExt;
use serde_json::{Value, json};
use std::{collections::BTreeSet, time::Duration};

const CALLER_SPAN: u64 = 0x00f0_67aa_0ba9_02b7;

/// A span with the resource of its process.
#[derive(Debug)]
struct Span {
    span: Value,
    resource: Value,
}

fn attribute<'a>(owner: &'a Value, key: &str) -> &'a str {
    let value = owner["attributes"]
        .items()
        .iter()
        .find(|attribute| attribute["key"] == key)
        .map_or(&Value::Null, |attribute| &attribute["value"]);
    value["string_value"]
        .as_str()
        .or(value["int_value"].as_str())
        .unwrap_or_default()
}

impl Span {
    /// `ZONE: NAME`.
    fn title(&self) -> String {
        format!(
            "{}: {}",
            attribute(&self.resource, "kuma.zone"),
            self.span["name"].as_str().unwrap_or_default()
        )
    }
}

async fn spans(collector: &Collector, trace: u128) -> Result<Vec<Span>> {
    let received = collector.received("traces").await?;
    let id = STANDARD.encode(trace.to_be_bytes());
    let mut found = Vec::new();
    for process in received
        .items()
        .iter()
        .flat_map(|request| request["resource_spans"].items().iter())
    {
        let of_trace = process["scope_spans"]
            .items()
            .iter()
            .flat_map(|scope| scope["spans"].items().iter())
            .filter(|span| span["trace_id"] == id);
        found.extend(of_trace.map(|span| Span {
            span: span.clone(),
            resource: process["resource"].clone(),
        }));
    }
    Ok(found)
}

/// The spans from the caller's down to the one with this title, or `None` while one of them is
/// missing.
fn path_to<'a>(spans: &'a [Span], title: &str) -> Option<Vec<&'a Span>> {
    let mut path = vec![spans.iter().find(|span| span.title() == title)?];
    while path[0].span["parent_span_id"] != STANDARD.encode(CALLER_SPAN.to_be_bytes()) {
        path.insert(
            0,
            spans
                .iter()
                .find(|span| span.span["span_id"] == path[0].span["parent_span_id"])?,
        );
    }
    Some(path)
}

/// Waits until the spans of a trace are `wanted`.
async fn trace(
    collector: &Collector,
    trace: u128,
    wanted: impl Fn(&[Span]) -> bool,
) -> Result<Vec<Span>> {
    let is_complete = || async {
        spans(collector, trace)
            .await
            .is_ok_and(|spans| wanted(&spans))
    };
    let wait = Wait::new(&format!("trace {trace}"), WAIT_LIMIT).every(Duration::from_millis(200));
    let waited = wait.until(is_complete).await;
    let spans = spans(collector, trace).await?;
    waited.with_context(|| {
        format!(
            "its spans: {:?}",
            spans.iter().map(Span::title).collect::<Vec<_>>()
        )
    })?;
    Ok(spans)
}

async fn write(api: Api, resource: Value, trace: u128, flags: &str) -> Result<()> {
    let parent = format!("00-{trace:032x}-{CALLER_SPAN:016x}-{flags}");
    let answer = api
        .request_with(
            "PUT",
            &path_of(&resource)?,
            Some(&resource),
            &[("traceparent", parent.as_str())],
        )
        .await?;
    anyhow::ensure!(answer.status < 300, "{}", answer.text);
    Ok(())
}

fn policy(kind: &str, name: &str, spec: Value) -> Value {
    json!({"type": kind, "mesh": "default", "name": name, "spec": spec})
}

fn timeout(seconds: u128) -> Value {
    policy(
        "MeshTimeout",
        &format!("t{seconds}"),
        json!({"rules": [{"default": {"idleTimeout": format!("{seconds}s")}}]}),
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn one_trace_leads_from_a_write_to_the_last_ack() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let ports = [free_port()?, free_port()?, free_port()?];
    let collector = Collector::start(dir.path())?;
    wait_until("the collector answers", WAIT_LIMIT, || async {
        collector.received("traces").await.is_ok()
    })
    .await?;
    let [grpc, http] =
        [collector.grpc, collector.http].map(|port| format!("http://127.0.0.1:{port}"));
    let common = [
        ("KUMA_TRACING_OPENTELEMETRY_ENABLED", "true"),
        ("OTEL_BSP_SCHEDULE_DELAY", "100"),
        ("OTEL_EXPORTER_OTLP_TIMEOUT", "30000"),
        ("OTEL_EXPORTER_OTLP_HEADERS", "x-key=sesame"),
    ];
    let of_global = [
        ("KUMA_MODE", "global"),
        ("KUMA_MULTIZONE_GLOBAL_KDS_TLS_ENABLED", "false"),
        ("KUMA_MULTIZONE_GLOBAL_KDS_AUTH_TYPE", "none"),
        ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", grpc.as_str()),
        ("OTEL_EXPORTER_OTLP_COMPRESSION", "gzip"),
    ];
    let global =
        crate::zones::sync::three(dir.path(), &[&common[..], &of_global[..]].concat(), ports)
            .await?;
    let api = &global[1].api;
    let address = format!("grpc://127.0.0.1:{}", ports[2]);
    api.apply(&mesh()).await?;
    let of_zone = [
        ("KUMA_MULTIZONE_ZONE_GLOBAL_ADDRESS", address.as_str()),
        ("OTEL_EXPORTER_OTLP_ENDPOINT", http.as_str()),
        ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/protobuf"),
        ("OTEL_METRICS_EXPORTER", "none"),
        ("OTEL_SERVICE_NAME", "mesh-cp"),
    ];
    let zone = Zone::start(dir.path(), "east", &[&common[..], &of_zone[..]].concat()).await?;
    let _proxy = zone
        .sidecar(
            &envoy(),
            &dataplane("web", free_port()?, free_port()?, &[])?,
        )
        .await?;
    super::own_metrics::counts(&zone.cp, "xds_delivery", "").await?;

    // The write enters at one follower, and the zone is connected to the other.
    write(api.clone(), timeout(1), 1, "00").await?;
    write(api.clone(), permission("Allow"), 2, "01").await?;
    let appliers = |spans: &[Span]| {
        let applied = spans
            .iter()
            .filter(|span| span.title() == "Global: raft apply");
        applied
            .map(|span| attribute(&span.resource, "service.instance.id"))
            .collect::<BTreeSet<_>>()
            .len()
    };
    let all = trace(&collector, 2, |spans| {
        path_to(spans, "east: xds push").is_some() && appliers(spans) == 3
    })
    .await?;
    let path = path_to(&all, "east: xds push").context("the path")?;
    assert_eq!(
        path.iter().map(|span| span.title()).collect::<Vec<_>>(),
        [
            "Global: PUT /meshes/{mesh}/{kind}/{name}",
            "Global: raft commit",
            "Global: raft apply",
            "Global: kds send",
            "east: kds receive",
            "east: raft commit",
            "east: raft apply",
            "east: xds rollout",
            "east: xds push"
        ]
    );
    assert!(
        path.iter().all(|span| span.span["status"].is_null()),
        "{path:#?}"
    );
    assert_ne!(path[0].resource, path[3].resource);
    assert_eq!(
        attribute(&path[1].span, "ikada.resource.type"),
        "MeshTrafficPermission"
    );
    assert_ne!(attribute(&path[5].span, "ikada.resource.type"), "Config");
    assert_eq!(
        (
            attribute(&path[7].span, "ikada.proxies.acknowledged"),
            attribute(&path[8].span, "ikada.proxy.name")
        ),
        ("1", "web")
    );
    assert_eq!(
        path[7].span["end_time_unix_nano"],
        path[8].span["end_time_unix_nano"]
    );
    assert_eq!(attribute(&path[8].resource, "service.name"), "mesh-cp");

    // Concurrent writes share batches and pushes, and each keeps its trace.
    let mut writes: tokio::task::JoinSet<_> = (10..20)
        .map(|n| write(api.clone(), timeout(n), n, "01"))
        .collect();
    while let Some(written) = writes.join_next().await {
        written??;
    }
    for n in 10..20 {
        let all = trace(&collector, n, |spans| {
            path_to(spans, "east: xds rollout").is_some()
        })
        .await?;
        let sends: BTreeSet<_> = all
            .iter()
            .filter(|span| span.span["name"] == "kds send")
            .map(|span| span.span["span_id"].as_str())
            .collect();
        assert_eq!(sends.len(), 1, "{all:#?}");
    }

    // A write in the zone goes to the global, and a NACK is an error.
    let taken = std::net::TcpListener::bind("127.0.0.1:0")?;
    let socket = json!({"address": "127.0.0.1", "portValue": taken.local_addr()?.port()});
    let listener =
        json!({"name": "sesame", "address": {"socketAddress": socket}, "filterChains": [{}]});
    let mut patch = policy(
        "MeshProxyPatch",
        "bad",
        json!({
            "default": {
                "appendModifications": [{
                    "listener": {"operation": "Add", "value": listener.to_string()},
                }],
            },
        }),
    );
    patch["labels"] = json!({"kuma.io/origin": "zone"});
    write(zone.cp.api.clone(), patch, 3, "01").await?;
    let all = trace(&collector, 3, |spans| {
        path_to(spans, "east: xds push")
            .and(path_to(spans, "Global: raft apply"))
            .is_some()
    })
    .await?;
    let push = path_to(&all, "east: xds push")
        .and_then(|mut path| path.pop())
        .context("the push")?;
    assert_eq!(
        (
            attribute(&push.span, "ikada.proxy.waits_for"),
            &push.span["status"]["code"]
        ),
        ("rejected", &json!("STATUS_CODE_ERROR"))
    );

    assert!(
        spans(&collector, 1).await?.is_empty(),
        "the caller did not sample this trace"
    );
    let shown = [
        collector.received("traces").await?.to_string(),
        zone.cp.api.get("/config").await?.text,
        global[1].process.output(),
    ];
    assert!(
        !shown.concat().contains("sesame"),
        "a header or a spec has leaked"
    );

    drop(collector);
    write(api.clone(), permission("Deny"), 4, "01").await?;
    shows(&zone.cp, "/meshes/default/meshtrafficpermissions", |list| {
        list.to_string().contains("Deny")
    })
    .await?;
    wait_until("the warning", WAIT_LIMIT, || async {
        global[1]
            .process
            .output()
            .contains("OTLP export of traces failed")
    })
    .await?;
    Ok(())
}

/// The collector answers each query with all that it has, so this test gives it few exports.
#[tokio::test]
async fn an_endpoint_alone_turns_the_export_of_metrics_on() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let collector = Collector::start(dir.path())?;
    wait_until("the collector answers", WAIT_LIMIT, || async {
        collector.received("metrics").await.is_ok()
    })
    .await?;
    let endpoint = format!("http://127.0.0.1:{}", collector.grpc);
    let env = [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", endpoint.as_str()),
        ("OTEL_METRIC_EXPORT_INTERVAL", "5000"),
    ];
    let cp = Node::start(dir.path(), &env, &[]).await?;
    collector
        .finds("metrics", |metric| {
            metric["name"] == "store" && metric["histogram"]["data_points"][0]["count"].is_string()
        })
        .await?;
    drop(cp);
    collector
        .finds("metrics", |metric| {
            metric["name"] == "process_cpu_seconds_total" && metric["sum"]["is_monotonic"] == true
        })
        .await?;
    assert_eq!(collector.received("traces").await?, json!([]));
    Ok(())
}
