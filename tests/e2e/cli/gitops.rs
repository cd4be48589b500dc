//! `apply --wait`, `history` and `rollback`, across the nodes of a cluster and across zones.

use ikada_harness::{
    Cluster, Global, ctl, ctl_ok, envoy, free_port, ikadactl, shows,
    stock::{Features, StockEnvoy},
    wait_until,
};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use std::{fs, time::Duration};
use tokio::net::TcpListener;

fn timeout(idle: &str) -> Value {
    let spec = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": idle}}]});
    json!({"type": "MeshTimeout", "mesh": "default", "name": "idle", "spec": spec})
}

#[tokio::test]
async fn a_wait_follows_the_proxies_of_other_nodes() {
    let cluster = Cluster::start(3).await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let writer = &cluster.nodes[0];
    let server = &cluster.nodes[1];
    let own = free_port().unwrap();
    let outbound = free_port().unwrap();
    let dataplane = json!({"type": "Dataplane", "mesh": "default", "name": "web-1", "networking": {
        "address": "127.0.0.1",
        "inbound": [{"port": own, "servicePort": 9, "tags": {"kuma.io/service": "web"}}],
        "outbound": [{"port": outbound, "tags": {"kuma.io/service": "web"}}]}});
    let token = writer
        .api
        .dataplane_token("default", "web-1")
        .await
        .unwrap();
    let proxy = StockEnvoy::start(
        server,
        &envoy(),
        &dir.path().join("web"),
        &dataplane,
        &token,
        Features::Delta,
    )
    .await
    .unwrap();
    let has = async |text: &str| {
        proxy
            .admin("/config_dump")
            .await
            .is_ok_and(|dump| dump.contains(text))
    };
    wait_until(
        "Envoy has its outbound",
        Duration::from_secs(60),
        || async { has("outbound:127.0.0.1").await },
    )
    .await
    .unwrap();
    let file = dir.path().join("policy.json").display().to_string();
    let apply = async |resource: Value, limit: &str| {
        fs::write(&file, resource.to_string()).unwrap();
        let out = ctl(
            Some(writer),
            &[
                "apply",
                "-f",
                &file,
                "--wait",
                "--timeout",
                limit,
                "--message",
                "a test",
            ],
        )
        .await;
        (
            out.status.success(),
            String::from_utf8([out.stdout, out.stderr].concat()).unwrap(),
        )
    };

    let (succeeded, text) = apply(timeout("77s"), "1m").await;
    assert!(
        succeeded && text.contains("(1 acknowledged a change)") && has("\"77s\"").await,
        "{text}"
    );

    // Envoy cannot bind a listener to a port that is in use.
    let taken = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let listener = json!({
        "name": "taken",
        "address": {
            "socketAddress": {
                "address": "127.0.0.1",
                "portValue": taken.local_addr().unwrap().port(),
            },
        },
        "filterChains": [{}],
    });
    let spec = json!({
        "default": {
            "appendModifications": [{
                "listener": {"operation": "Add", "value": listener.to_string()},
            }],
        },
    });
    let patch = json!({"type": "MeshProxyPatch", "mesh": "default", "name": "taken", "spec": spec});
    // A second run writes nothing, and must not hide the rejection.
    for _ in 0..2 {
        let (succeeded, text) = apply(patch.clone(), "1m").await;
        assert!(
            !succeeded && text.contains("default/web-1 (on cp-2): rejected it"),
            "{text}"
        );
    }

    let history: Value = serde_json::from_str(
        &ctl_ok(
            Some(server),
            &["history", "meshtimeout", "idle", "-o", "json"],
        )
        .await,
    )
    .unwrap();
    assert_eq!(history["items"][0]["message"], "a test");
    let good = history["items"][0]["revision"].to_string();
    let text = ctl_ok(
        Some(writer),
        &["rollback", "--all", "--revision", &good, "--wait"],
    )
    .await;
    assert!(
        text.contains("name=\"taken\" Deleted") && text.contains("All affected proxies have"),
        "{text}"
    );

    proxy.process.signal(Signal::SIGSTOP).unwrap();
    let (succeeded, text) = apply(timeout("78s"), "1s").await;
    proxy.process.signal(Signal::SIGCONT).unwrap();
    assert!(
        !succeeded && text.contains("1 proxy does not have it") && text.contains("default/web-1"),
        "{text}"
    );
}

#[tokio::test]
async fn a_zone_records_what_the_global_sends_and_follows_its_rollback() {
    let dir = tempfile::tempdir().unwrap();
    let global = Global::start(dir.path(), &[]).await.unwrap();
    let mut zone = global.zone(dir.path(), "west", &[]).await.unwrap();
    let has = |idle: &'static str| {
        shows(
            &zone.cp,
            "/_history?type=MeshTimeout&content=true",
            move |page| {
                let newest = &page["items"][0];
                newest["after"]["spec"] == timeout(idle)["spec"]
                    && newest["source"] == "kds"
                    && newest["author"] == "global"
            },
        )
    };
    for idle in ["1s", "2s"] {
        global.cp.api.apply(&timeout(idle)).await.unwrap();
        has(idle).await.unwrap();
    }
    ikadactl(&global.cp, &["rollback", "meshtimeout", "idle", "--wait"])
        .await
        .unwrap();
    let newest = zone
        .cp
        .api
        .get("/_history?type=MeshTimeout&content=true")
        .await
        .unwrap()
        .json()
        .unwrap();
    assert_eq!(
        newest["items"][0]["after"]["spec"],
        timeout("1s")["spec"],
        "the wait ends only when the zone has the change"
    );
    has("1s").await.unwrap();
    let has_timeout = |report: &serde_json::Value| {
        report["changes"].as_array().is_some_and(|all| {
            all.iter()
                .any(|change| change["resources"][0]["type"] == "MeshTimeout")
        })
    };
    shows(&global.cp, "/_propagation?zone=west", has_timeout)
        .await
        .unwrap();
    let relayed = global
        .cp
        .api
        .get("/_propagation?zone=west")
        .await
        .unwrap()
        .json()
        .unwrap();
    assert_eq!(
        relayed["instance"],
        zone.cp
            .api
            .get("/_propagation")
            .await
            .unwrap()
            .json()
            .unwrap()["instance"],
        "the report is the zone's"
    );

    let mut own = timeout("3s");
    own["labels"] = json!({"kuma.io/origin": "zone"});
    zone.cp.api.apply(&own).await.unwrap();
    shows(&global.cp, "/_history?type=MeshTimeout", |page| {
        page["items"][0]["author"] == "zone west"
    })
    .await
    .unwrap();

    zone.cp.process.kill();
    let error = ikadactl(
        &global.cp,
        &[
            "rollback",
            "meshtimeout",
            "idle",
            "--wait",
            "--timeout",
            "1s",
        ],
    )
    .await
    .unwrap_err()
    .to_string();
    assert!(
        error.contains("1 zone does not have it") && error.contains("* zone west: "),
        "{error}"
    );
    // A Zone is not sent to zones, so its write waits for none.
    let revision = global
        .cp
        .api
        .apply(&json!({"type": "Zone", "name": "north"}))
        .await
        .unwrap();
    let rollout = global
        .cp
        .api
        .get(&format!("/_rollout?revision={revision}"))
        .await
        .unwrap()
        .json()
        .unwrap();
    assert_eq!(
        rollout,
        json!({"acknowledged": 0, "pending": 0, "proxies": []})
    );
}
