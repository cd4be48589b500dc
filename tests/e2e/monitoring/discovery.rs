//! The MADS port of a real node.

use super::{
    prometheus::{Prometheus, until_complete},
    text,
};
use ikada_harness::{
    Node, Sidecar, envoy, free_port, init,
    resources::mesh_with,
    resources::{ADDRESS, dataplane},
};
use ikada_model::JsonExt;
use serde_json::{Value, json};
use std::{collections::BTreeMap, fs};

fn mesh(port: u16) -> Value {
    let backend =
        json!({"name": "p", "type": "prometheus", "conf": {"port": port, "path": "/of-the-mesh"}});
    mesh_with(
        "default",
        json!({"metrics": {"enabledBackend": "p", "backends": [backend]}}),
    )
}

/// Waits until each discovery has exactly these targets, given as `URL HEALTH`, and until the two
/// agree on the labels.
async fn has_targets(prometheus: &Prometheus, expected: &[String]) {
    until_complete(async || {
        let data = prometheus.get("targets", &[]).await;
        let of_job = |job: &str| -> BTreeMap<String, Value> {
            let targets = data["activeTargets"]
                .items()
                .iter()
                .filter(|target| target["scrapePool"] == job);
            let entry = |target: &Value| {
                let mut labels = target["discoveredLabels"].as_object().unwrap().clone();
                labels.retain(|name, _| {
                    !["job", "__meta_url", "__meta_ikada_zone"].contains(&name.as_str())
                });
                (
                    format!("{} {}", text(&target["scrapeUrl"]), text(&target["health"])),
                    Value::Object(labels),
                )
            };
            targets.map(entry).collect()
        };
        let mads = of_job("mads");
        let http = of_job("http");
        if mads == http && mads.keys().eq(expected) {
            Vec::new()
        } else {
            vec![format!(
                "{expected:?}, and there are {mads:#?} and {http:#?}"
            )]
        }
    })
    .await;
}

#[tokio::test]
#[ignore = "needs kuma_sd"]
async fn prometheus_follows_changes_through_both_discoveries() {
    let dir = tempfile::tempdir().unwrap();
    let old_port = free_port().unwrap();
    let new_port = free_port().unwrap();
    let cp = Node::start(dir.path(), &[], &[]).await.unwrap();
    cp.api.apply(&mesh(old_port)).await.unwrap();
    let web = dataplane("web", free_port().unwrap(), free_port().unwrap(), &[]).unwrap();
    let _proxy = Sidecar::start(
        &cp,
        &envoy(),
        dir.path(),
        "default",
        "web",
        &web.to_string(),
    )
    .await
    .unwrap();
    let server = format!("http://127.0.0.1:{}", cp.ports.mads);
    let config = json!({"global": {"scrape_interval": "2s"}, "scrape_configs": [
        // The long poll outlasts the test's deadline, so only a change can end it.
        {
            "job_name": "mads",
            "kuma_sd_configs": [{"server": server, "refresh_interval": "1s", "fetch_timeout": "9m"}],
        },
        {
            "job_name": "http",
            "http_sd_configs": [{"url": format!("{server}/http_sd"), "refresh_interval": "1s"}],
        },
    ]});
    let prometheus = Prometheus::start("prometheus-kuma", dir.path(), &config.to_string()).await;
    has_targets(
        &prometheus,
        &[format!("http://{ADDRESS}:{old_port}/of-the-mesh up")],
    )
    .await;

    let backend =
        json!({"type": "Prometheus", "prometheus": {"port": new_port, "path": "/of-the-policy"}});
    cp.api
        .apply(&json!({
            "type": "MeshMetric",
            "mesh": "default",
            "name": "all",
            "spec": {"default": {"backends": [backend]}},
        }))
        .await
        .unwrap();
    has_targets(
        &prometheus,
        &[format!("http://{ADDRESS}:{new_port}/of-the-policy up")],
    )
    .await;
}

#[tokio::test]
async fn mads_serves_tls_and_another_process_knows_its_version() {
    init();
    let dir = tempfile::tempdir().unwrap();
    let mut cp = Node::start(
        dir.path(),
        &[("KUMA_MONITORING_ASSIGNMENT_SERVER_TLS_ENABLED", "true")],
        &[],
    )
    .await
    .unwrap();
    cp.api.apply(&mesh(9000)).await.unwrap();
    cp.api
        .apply(&dataplane("web", 8000, 8001, &[]).unwrap())
        .await
        .unwrap();
    let ca = reqwest::Certificate::from_pem(&fs::read(cp.data().join("tls/kuma-cp.crt")).unwrap())
        .unwrap();
    let client = reqwest::Client::builder()
        .no_proxy()
        .add_root_certificate(ca)
        .pool_max_idle_per_host(0)
        .http1_only()
        .build()
        .unwrap();
    let url = format!(
        "://localhost:{}/v3/discovery:monitoringassignments?fetch-timeout=0s",
        cp.ports.mads
    );
    assert!(
        client
            .post(format!("http{url}"))
            .json(&json!({}))
            .send()
            .await
            .is_err()
    );
    let first: Value = client
        .post(format!("https{url}"))
        .json(&json!({}))
        .send()
        .await
        .unwrap()
        .json()
        .await
        .unwrap();
    assert_eq!(
        first["resources"][0]["targets"][0]["address"],
        format!("{ADDRESS}:9000")
    );

    cp.process.kill();
    cp.restart().await.unwrap();
    let again = client
        .post(format!("https{url}"))
        .json(&json!({"version_info": first["version_info"]}))
        .send()
        .await
        .unwrap();
    assert_eq!(again.status(), 304);
}
