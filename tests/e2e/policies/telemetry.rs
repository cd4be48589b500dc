//! Metrics, access logs and traces of a sidecar that `ikada-dp` runs.

use crate::proxies::mesh::{LIMIT, dataplane, mesh, permission, with_outbound};
use anyhow::Result;
use ikada_harness::{
    Node, Sidecar, Wait,
    apps::{self, App},
    collector::Collector,
    envoy, free_port,
};
use serde_json::{Value, json};
use std::{collections::BTreeSet, path::Path, time::Duration};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::TcpListener,
    time::{sleep, timeout},
};

const METRICS: &str = "# TYPE jobs_total counter\njobs_total{queue=\"mail\"} 3\n# TYPE wait \
                       histogram\nwait_bucket{le=\"1\"} 2\nwait_bucket{le=\"5\"} \
                       6\nwait_bucket{le=\"+Inf\"} 7\nwait_sum 20\nwait_count 7\n# TYPE size \
                       summary\nsize{quantile=\"0.5\"} 9\nsize_sum 30\nsize_count 4\n";

/// A service that calls itself through the mesh, twenty times a second.
struct Service {
    sidecar: Sidecar,
    cp: Node,
    _app: App,
}

impl Service {
    async fn start(
        dir: &Path,
        mesh: Value,
        metrics: Value,
        env: &[(&str, &str)],
    ) -> Result<Service> {
        let envoy = envoy();
        let cp = Node::start(dir, &[], &[]).await?;
        cp.api.apply(&mesh).await?;
        cp.api.apply(&permission("Allow")).await?;
        let app = App::start("web").await?;
        let port = free_port()?;
        let out = free_port()?;
        let mut web = with_outbound(dataplane("web", port, app.port), out, "web", port);
        web["metrics"] = metrics;
        let mut command = Sidecar::command(&[&cp], &envoy)?;
        command.args(["--readiness-port", &free_port()?.to_string()]);
        command.args(["--drain-time=0s", "--envoy-log-level=warning"]);
        command.args([
            "--dataplane",
            &web.to_string(),
            "--dataplane-token",
            &cp.api.dataplane_token("default", "web").await?,
        ]);
        command.env_clear().envs(env.iter().copied()).env(
            "KUMA_DATAPLANE_RUNTIME_DYNAMIC_CONFIGURATION_REFRESH_INTERVAL",
            "100ms",
        );
        let sidecar = Sidecar::spawn(command, dir, "web")?;
        text_at(out, "/", |text| text.starts_with("web")).await;
        tokio::spawn(async move {
            loop {
                // Envoy writes a log when it has 64 KiB, else after ten seconds.
                let _ = apps::get_with(out, "/orders", &[("x-filler", &"x".repeat(8000))]).await;
                sleep(Duration::from_millis(50)).await;
            }
        });
        Ok(Service {
            sidecar,
            cp,
            _app: app,
        })
    }

    async fn apply(&self, kind: &str, spec: Value) {
        self.cp
            .api
            .apply(&json!({
                "type": kind,
                "mesh": "default",
                "name": "p",
                "labels": {"for": "all"},
                "spec": spec,
            }))
            .await
            .unwrap();
    }

    /// Has all three signals sent to where `target` says, and finds them at the collector with the
    /// `mark` on them.
    async fn reports_to(&self, collector: &Collector, target: Value, mark: &str) {
        let backends = |more: Value| {
            let conf: Value = [&target, &more]
                .into_iter()
                .flat_map(|part| part.as_object().unwrap().clone())
                .collect();
            json!([{"type": "OpenTelemetry", "openTelemetry": conf}])
        };
        self.apply(
            "MeshTrace",
            json!({
                "default": {
                    "backends": backends(json!({})),
                    "tags": [{"name": "mark", "literal": mark}],
                },
            }),
        )
        .await;
        let body = json!({"body": {"stringValue": format!("{mark} %REQ(:PATH)% %RESPONSE_CODE%")}});
        self.apply(
            "MeshAccessLog",
            json!({"rules": [{"default": {"backends": backends(body)}}]}),
        )
        .await;
        let conf = json!({
            "backends": backends(json!({"refreshInterval": "500ms"})),
            "sidecar": only("envoy_server_live"),
            "applications": [{"name": mark, "port": application_with_metrics().await}],
        });
        self.apply("MeshMetric", json!({"default": conf})).await;

        collector
            .finds("logs", |part| *part == format!("{mark} /orders 200"))
            .await
            .unwrap();
        let span = collector
            .finds("traces", |part| {
                part["attributes"].to_string().contains(mark)
            })
            .await
            .unwrap();
        assert!(span.to_string().contains("/orders"), "{span}");
        collector
            .finds("metrics", |part| {
                part["name"] == "envoy_server_live"
                    && part["gauge"]["data_points"][0]["as_double"] == 1.0
            })
            .await
            .unwrap();
        let scope = collector
            .finds("metrics", |part| part["scope"]["name"] == mark)
            .await
            .unwrap();
        for (pointer, expected) in [
            ("/0/sum/is_monotonic", json!(true)),
            ("/0/sum/data_points/0/as_double", json!(3.0)),
            (
                "/0/sum/data_points/0/attributes/0",
                json!({"key": "queue", "value": {"string_value": "mail"}}),
            ),
            (
                "/1/summary/data_points/0/quantile_values",
                json!([{"quantile": 0.5, "value": 9.0}]),
            ),
            (
                "/2/histogram/data_points/0/bucket_counts",
                json!(["2", "4", "1"]),
            ),
            (
                "/2/histogram/data_points/0/explicit_bounds",
                json!([1.0, 5.0]),
            ),
            ("/2/histogram/data_points/0/sum", json!(20.0)),
        ] {
            assert_eq!(
                scope["metrics"].pointer(pointer),
                Some(&expected),
                "{pointer} in {scope}"
            );
        }
    }
}

/// Its port.
async fn application_with_metrics() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let mut lines = BufReader::new(stream).lines();
            while lines
                .next_line()
                .await
                .is_ok_and(|line| line.is_some_and(|line| !line.is_empty()))
            {}
            let _ = lines
                .get_mut()
                .write_all(format!("HTTP/1.0 200 OK\r\n\r\n{METRICS}").as_bytes())
                .await;
        }
    });
    port
}

/// `sidecar` of a MeshMetric.
fn only(names: &str) -> Value {
    json!({
        "profiles": {
            "appendProfiles": [{"name": "None"}],
            "include": [{"type": "Regex", "match": format!("^({names})$")}],
        },
    })
}

fn by_labels() -> Value {
    json!({"backendRef": {"kind": "MeshOpenTelemetryBackend", "labels": {"for": "all"}}})
}

async fn awaited(read: impl AsyncFn() -> String, wanted: impl Fn(&str) -> bool) -> String {
    let wait = Wait::new("the wanted text", LIMIT).every(Duration::from_millis(100));
    loop {
        let text = read().await;
        if wanted(&text) {
            return text;
        }
        wait.retry(&format!("{text:.3000}")).await.unwrap();
    }
}

/// Waits for an answer; none counts as an empty one.
async fn text_at(port: u16, path: &str, wanted: impl Fn(&str) -> bool) -> String {
    awaited(
        async || {
            apps::get(port, path)
                .await
                .map(|answer| answer.body)
                .unwrap_or_default()
        },
        wanted,
    )
    .await
}

fn families(text: &str) -> BTreeSet<&str> {
    text.lines()
        .filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next())
        .collect()
}

#[tokio::test]
async fn a_scrape_has_just_the_metrics_asked_for() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let app = application_with_metrics().await;
    let old_port = free_port()?;
    let port = free_port()?;
    let mut mesh = mesh("default");
    let conf = json!({
        "path": "/old",
        "envoy": {"filterRegex": "^server\\.(li.+|uptime)$"},
        "aggregate": [{"name": "shop", "port": app, "path": "/metrics"}],
    });
    mesh["metrics"] = json!({
        "enabledBackend": "p",
        "backends": [{"name": "p", "type": "prometheus", "conf": conf}],
    });
    let service = Service::start(
        dir.path(),
        mesh,
        json!({"type": "prometheus", "conf": {"port": old_port}}),
        &[],
    )
    .await?;
    let of_mesh = |text: &str| {
        families(text)
            == [
                "envoy_server_live",
                "envoy_server_uptime",
                "jobs_total",
                "size",
                "wait",
            ]
            .into()
    };
    text_at(old_port, "/old", of_mesh).await;

    // One application is none for metrics.
    let stranger = App::start("stranger").await?;
    let applications =
        json!([{"name": "shop", "port": app}, {"name": "odd", "port": stranger.port}]);
    let backends = |port: u16| {
        json!([{
            "type": "Prometheus",
            "prometheus": {"port": port, "path": "/metrics"},
        }])
    };
    let sidecar = only("envoy_cluster_upstream_rq_total|ikada_dp_scrape_up");
    service.apply("MeshMetric", json!({
        "default": {"backends": backends(port), "applications": applications, "sidecar": sidecar},
    })).await;
    let text = text_at(port, "/metrics", |text| text.contains("jobs_total")).await;
    assert_eq!(
        families(&text),
        [
            "envoy_cluster_upstream_rq_total",
            "ikada_dp_scrape_up",
            "jobs_total",
            "size",
            "wait"
        ]
        .into()
    );
    for parts in [
        [
            "jobs_total{otel_scope_name=\"shop\",queue=\"mail\"",
            "kuma_proxy_role=\"sidecar\"",
            "} 3",
        ],
        [
            "ikada_dp_scrape_up{source=\"odd\"",
            "dataplane=\"web\"",
            "} 0",
        ],
        [
            "envoy_cluster_name=\"default_web_",
            "kuma_io_mesh_traffic=\"true\"",
            "mesh=\"default\"",
        ],
    ] {
        assert!(
            text.lines()
                .any(|line| parts.iter().all(|part| line.contains(part))),
            "{parts:?} in {text}"
        );
    }
    text_at(old_port, "/old", str::is_empty).await;

    service
        .apply(
            "MeshMetric",
            json!({"default": {"backends": backends(port)}}),
        )
        .await;
    let basic = text_at(port, "/metrics", |text| text.contains("envoy_server_live")).await;
    assert!(
        [
            "jobs_total",
            "envoy_runtime_",
            "ads_cluster",
            "upstream_rq_timeout"
        ]
        .iter()
        .all(|part| !basic.contains(part)),
        "{basic}"
    );
    service
        .cp
        .api
        .request("DELETE", "/meshes/default/meshmetrics/p", None)
        .await?;
    text_at(old_port, "/old", of_mesh).await;
    // A MeshMetric takes over the port.
    let all = json!({"includeUnused": true, "profiles": {"appendProfiles": [{"name": "All"}]}});
    service
        .apply(
            "MeshMetric",
            json!({"default": {"backends": backends(old_port), "sidecar": all}}),
        )
        .await;
    text_at(old_port, "/metrics", |text| {
        text.contains("envoy_runtime_") && text.contains("upstream_rq_timeout")
    })
    .await;
    assert!(
        !service.sidecar.process.output().contains("DNS"),
        "a proxy without virtual addresses takes no port for DNS"
    );
    Ok(())
}

#[tokio::test]
async fn a_request_is_logged_in_a_file_and_over_tcp() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let service = Service::start(dir.path(), mesh("default"), Value::Null, &[]).await?;
    let file = dir.path().join("access.log");
    let sink = TcpListener::bind("127.0.0.1:0").await?;
    let plain = json!({
        "type": "Plain",
        "plain": "%KUMA_TRAFFIC_DIRECTION% %REQ(:PATH)% %RESPONSE_CODE% %REQ(x-filler)%",
    });
    let object =
        json!({"type": "Json", "json": [{"key": "to", "value": "%KUMA_DESTINATION_SERVICE%"}]});
    let tcp = |format: &Value| {
        json!({
            "type": "Tcp",
            "tcp": {"address": sink.local_addr().unwrap(), "format": format},
        })
    };
    let backends = json!([
        {"type": "File", "file": {"path": file, "format": plain}},
        tcp(&plain),
        tcp(&object),
    ]);
    service
        .apply(
            "MeshAccessLog",
            json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"backends": backends}}]}),
        )
        .await;

    awaited(
        async || std::fs::read_to_string(&file).unwrap_or_default(),
        |text| text.contains("OUTBOUND /orders 200 x"),
    )
    .await;
    // The sink hangs up, and is called again.
    for expected in ["OUTBOUND /orders 200 x", r#"{"to":"web"}"#] {
        let find = async {
            let mut lines = BufReader::new(sink.accept().await.unwrap().0).lines();
            while !lines
                .next_line()
                .await
                .unwrap()
                .unwrap()
                .starts_with(expected)
            {}
        };
        timeout(LIMIT, find).await.expect(expected);
    }
    Ok(())
}

#[tokio::test]
async fn envoy_reports_to_a_collector() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let collector = Collector::start(dir.path())?;
    let service = Service::start(dir.path(), mesh("default"), Value::Null, &[]).await?;
    service
        .reports_to(
            &collector,
            json!({"endpoint": format!("127.0.0.1:{}", collector.grpc)}),
            "by-envoy",
        )
        .await;
    let backend = json!({
        "type": "Datadog",
        "datadog": {"url": format!("http://127.0.0.1:{}", collector.datadog), "splitService": true},
    });
    service
        .apply("MeshTrace", json!({"default": {"backends": [backend]}}))
        .await;
    collector
        .finds("datadog", |span| {
            span["service"]
                .as_str()
                .is_some_and(|s| s.starts_with("web_OUTBOUND_default_web_"))
        })
        .await
        .unwrap();
    Ok(())
}

#[tokio::test]
async fn the_launcher_relays_to_where_backend_and_environment_say() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let collector = Collector::start(dir.path())?;
    let url = format!("http://127.0.0.1:{}", collector.http);
    let env = [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", url.as_str()),
        ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/protobuf"),
        ("OTEL_EXPORTER_OTLP_COMPRESSION", "gzip"),
        ("OTEL_EXPORTER_OTLP_HEADERS", "x-key=open%20sesame"),
    ];
    let service = Service::start(dir.path(), mesh("default"), Value::Null, &env).await?;
    let backend = |port: u16, precedence: &str| {
        json!({
            "endpoint": {"address": "127.0.0.1", "port": port},
            "env": {"precedence": precedence},
        })
    };
    service
        .apply(
            "MeshOpenTelemetryBackend",
            backend(collector.grpc, "ExplicitFirst"),
        )
        .await;
    service
        .reports_to(&collector, by_labels(), "over-grpc")
        .await;
    // What listens at the backend's own port is no collector.
    let stranger = App::start("stranger").await?;
    service
        .apply(
            "MeshOpenTelemetryBackend",
            backend(stranger.port, "EnvFirst"),
        )
        .await;
    service
        .reports_to(&collector, by_labels(), "over-http")
        .await;
    collector
        .finds("requests", |part| part == "open sesame")
        .await
        .unwrap();
    assert!(
        !service
            .cp
            .api
            .get("/meshes/default/dataplanes/web/_overview")
            .await?
            .text
            .contains("sesame")
    );
    Ok(())
}
