//! The server on a store that lives in this process.

use crate::{HTTP_SD_PATH, MADS_PATH, Options, Server, catalog::Catalog};
use bytes::Bytes;
use http::Request;
use http_body_util::Full;
use ikada_fake_store::FakeStore;
use ikada_model::{Json, Key, Kind, Labels};
use ikada_request_budget::Load;
use ikada_world::{Expect, Op, Put, Replicator};
use proptest::prelude::*;
use serde_json::{Value, json};
use std::{sync::Arc, time::Duration};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

const DEADLINE: Duration = Duration::from_secs(60);

struct Store(Arc<FakeStore>);

impl Store {
    /// A store without a quorum, which discovery does not need. Its subscribers lag soon.
    fn new() -> Store {
        let store = FakeStore::lagging_after(4);
        store.conditions().refuses_writes = true;
        store.conditions().contact.leader = None;
        Store(store)
    }

    fn put(&self, kind: Kind, mesh: &str, name: &str, spec: &Value) {
        self.0.apply(vec![Op::Put(Put::new(
            Key::new(kind, mesh, name),
            Labels::new(),
            Json::from_value(spec),
        ))]);
    }

    fn delete(&self, kind: Kind, mesh: &str, name: &str) {
        self.0.apply(vec![Op::Delete {
            key: Key::new(kind, mesh, name),
            expect: Expect::Any,
        }]);
    }

    fn mesh_with_metrics(&self, name: &str, conf: &Value) {
        self.put(
            Kind::Mesh,
            "",
            name,
            &json!({
                "metrics": {
                    "enabledBackend": "p",
                    "backends": [{"name": "p", "type": "prometheus", "conf": conf}],
                },
            }),
        );
    }

    fn dataplane(&self, mesh: &str, name: &str, address: &str) {
        let inbound = json!([{"port": 80, "tags": {"kuma.io/service": name}}]);
        self.put(
            Kind::Dataplane,
            mesh,
            name,
            &json!({"networking": {"address": address, "inbound": inbound}}),
        );
    }

    /// A MeshMetric for one service, or for `*`.
    fn metric(&self, mesh: &str, service: &str, backend: &Value) {
        let target = json!({"kind": "MeshSubset", "tags": {"kuma.io/service": service}});
        self.put(
            Kind::MeshMetric,
            mesh,
            service,
            &json!({"targetRef": target, "default": {"backends": [backend]}}),
        );
    }
}

fn prometheus(port: u16, client: Option<&str>) -> Value {
    json!({
        "type": "Prometheus",
        "prometheus": {"port": port, "path": "/stats", "clientId": client},
    })
}

#[derive(Clone)]
struct Client {
    server: Arc<Server>,
    stop: CancellationToken,
}

impl Client {
    fn of(store: &Store) -> Client {
        let options = Options {
            refresh_interval: Duration::ZERO,
            default_fetch_timeout: 10 * DEADLINE,
            waiters: 3,
        };
        let stop = CancellationToken::new();
        Client {
            server: Arc::new(Server::new(
                store.0.clone(),
                options,
                Load::default(),
                stop.clone(),
            )),
            stop,
        }
    }

    async fn send(&self, method: &str, uri: &str, body: String) -> (u16, Value) {
        let request = Request::builder()
            .method(method)
            .uri(uri)
            .header("content-type", "application/json; charset=utf-8");
        let response = tokio::time::timeout(
            DEADLINE,
            self.server
                .handle(request.body(Full::new(Bytes::from(body))).unwrap()),
        )
        .await
        .unwrap();
        (
            response.status().as_u16(),
            serde_json::from_slice(response.body()).unwrap_or_default(),
        )
    }

    async fn fetch(&self, query: &str, body: Value) -> (u16, Value) {
        self.send("POST", &format!("{MADS_PATH}?{query}"), body.to_string())
            .await
    }

    async fn urls(&self, client: &str) -> Vec<String> {
        urls(&self.fetch("", json!({"node": {"id": client}})).await.1)
    }

    async fn version(&self) -> Value {
        self.fetch("", json!({})).await.1["version_info"].clone()
    }

    fn poll(&self, version: &Value) -> JoinHandle<(u16, Value)> {
        let client = self.clone();
        let body = json!({"version_info": version});
        tokio::spawn(async move { client.fetch("", body).await })
    }
}

fn urls(response: &Value) -> Vec<String> {
    let targets = response["resources"]
        .as_array()
        .into_iter()
        .flatten()
        .map(|resource| &resource["targets"][0]);
    targets
        .map(|target| {
            format!(
                "{}://{}{}",
                target["scheme"], target["address"], target["metrics_path"]
            )
            .replace('"', "")
        })
        .collect()
}

async fn until(condition: impl Fn() -> bool) {
    let met = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(DEADLINE, met).await.unwrap();
}

#[tokio::test]
async fn a_mesh_metric_replaces_mesh_metrics_only_for_the_proxies_that_it_selects() {
    let store = Store::new();
    let client = Client::of(&store);
    store.mesh_with_metrics("m", &json!({"tls": {"mode": "providedTLS"}}));
    for (name, address) in [
        ("a", "10.0.0.1"),
        ("b", "fd00::2"),
        ("c", "10.0.0.3"),
        ("d", "10.0.0.4"),
    ] {
        store.dataplane("m", name, address);
    }
    store.metric("m", "b", &prometheus(9000, None));
    store.metric("m", "c", &prometheus(9001, Some("team")));
    store.metric(
        "m",
        "d",
        &json!({"type": "OpenTelemetry", "openTelemetry": {"endpoint": "collector:4317"}}),
    );
    store.metric("m", "absent", &prometheus(9002, Some("idle")));
    assert_eq!(
        client.urls("anybody").await,
        [
            "https://10.0.0.1:5670/metrics",
            "http://[fd00::2]:9000/stats"
        ]
    );
    assert_eq!(client.urls("team").await, ["http://10.0.0.3:9001/stats"]);
    assert_eq!(client.urls("idle").await, [""; 0]);

    store.delete(Kind::MeshMetric, "m", "b");
    assert_eq!(
        client.urls("anybody").await,
        [
            "https://10.0.0.1:5670/metrics",
            "https://[fd00::2]:5670/metrics"
        ]
    );
    store.delete(Kind::MeshMetric, "m", "c");
    assert_eq!(client.urls("team").await.len(), 3);
    let named = json!({
        "resource_names": [
            "/meshes/m/dataplanes/c",
            "/meshes/m/dataplanes/c",
            "/meshes/x/dataplanes/a",
            "a",
        ],
    });
    assert_eq!(
        urls(&client.fetch("", named).await.1),
        ["https://10.0.0.3:5670/metrics"]
    );
}

#[tokio::test]
async fn http_sd_has_the_labels_that_prometheus_derives_from_mads() {
    let store = Store::new();
    let client = Client::of(&store);
    assert_eq!(
        client.send("GET", HTTP_SD_PATH, String::new()).await,
        (200, json!([]))
    );
    store.mesh_with_metrics("m", &json!({}));
    let networking = json!({
        "address": "10.0.0.1",
        "advertisedAddress": "vm.example",
        "inbound": [{"port": 80, "tags": {"kuma.io/service": "web"}}],
    });
    store.put(
        Kind::Dataplane,
        "m",
        "a",
        &json!({
            "networking": networking,
            "metrics": {"type": "prometheus", "conf": {"port": 1, "path": "/own"}},
        }),
    );
    store.dataplane("m", "b", "10.0.0.2");
    store.metric("m", "b", &prometheus(9000, Some("team b")));
    let labels = json!({
        "__scheme__": "http", "__metrics_path__": "/own", "instance": "a", "__meta_ikada_zone": "",
        "__meta_kuma_mesh": "m", "__meta_kuma_service": "web", "__meta_kuma_dataplane": "a",
        "__meta_kuma_label_kuma_io_service": "web", "__meta_kuma_label_kuma_io_services": ",web,",
    });
    assert_eq!(
        client.send("GET", HTTP_SD_PATH, String::new()).await.1,
        json!([{"targets": ["vm.example:1"], "labels": labels}])
    );
    assert_eq!(
        client
            .send("GET", "/http_sd?client_id=team%20b", String::new())
            .await
            .1[0]["targets"],
        json!(["10.0.0.2:9000"])
    );
    assert_eq!(
        client
            .send("GET", "/http_sd?clientId=team", String::new())
            .await
            .0,
        400
    );
}

#[tokio::test]
async fn a_long_poll_ends_only_when_its_own_list_changes() {
    let store = Store::new();
    let client = Client::of(&store);
    store.mesh_with_metrics("m", &json!({}));
    store.dataplane("m", "a", "10.0.0.1");
    let version = client.version().await;
    assert_eq!(
        store.0.subscribers(),
        0,
        "nothing follows the store while no request waits"
    );
    let first = client.poll(&version);
    until(|| store.0.subscribers() == 1).await;
    let second = client.poll(&version);
    // These are more changes than the channel holds, so the follower lags.
    for n in 0..10 {
        store.put(Kind::MeshTimeout, "m", "t", &json!({"n": n}));
        store.put(Kind::Mesh, "", "quiet", &json!({}));
        store.dataplane("quiet", &format!("q{n}"), "10.0.1.1");
    }
    assert_eq!(
        client
            .fetch("fetch-timeout=20ms", json!({"versionInfo": version}))
            .await
            .0,
        304
    );
    // The request that follows the store goes away, and the other one takes over.
    first.abort();
    store.dataplane("m", "b", "10.0.0.2");
    assert_eq!(urls(&second.await.unwrap().1).len(), 2);
    until(|| store.0.subscribers() == 0).await;
    store.delete(Kind::Dataplane, "m", "b");
    assert_eq!(
        client.version().await,
        version,
        "the version depends only on the content"
    );
}

#[tokio::test]
async fn waiters_and_bodies_are_bounded() {
    let store = Store::new();
    let client = Client::of(&store);
    let version = client.version().await;
    let polls = [
        client.poll(&version),
        client.poll(&version),
        client.poll(&version),
        client.poll(&version),
    ];
    until(|| polls.iter().any(JoinHandle::is_finished)).await;
    assert_eq!(polls.iter().filter(|poll| poll.is_finished()).count(), 1);
    assert_eq!(
        client.fetch("", json!({"version_info": "other"})).await.0,
        200,
        "a request that need not wait is still served"
    );
    client.stop.cancel();
    for poll in polls {
        assert_eq!(poll.await.unwrap().0, 304);
    }
    let padded = |size: usize| format!("{{}}{}", " ".repeat(size - 2));
    assert_eq!(
        client.send("POST", MADS_PATH, padded(64 << 10)).await.0,
        200
    );
    assert_eq!(
        client
            .send("POST", MADS_PATH, padded((64 << 10) + 1))
            .await
            .0,
        413
    );
    assert_eq!(
        client.fetch("fetch-timeout=soon", json!({})).await.1["detail"],
        "time: invalid duration \"soon\""
    );
    assert_eq!(
        client
            .fetch("fetch-timeout=-1s", json!({"version_info": version}))
            .await
            .0,
        304
    );
}

#[test]
fn changes_that_affect_no_target_keep_the_list() {
    let store = Store::new();
    let mut catalog = Catalog::default();
    store.mesh_with_metrics("m", &json!({}));
    store.dataplane("m", "a", "10.0.0.1");
    let before = catalog.list(&store.0.world(), "");
    store.put(Kind::MeshTimeout, "m", "t", &json!({}));
    let unhealthy = json!([{"port": 80, "state": "NotReady", "tags": {"kuma.io/service": "a"}}]);
    store.put(
        Kind::Dataplane,
        "m",
        "a",
        &json!({"networking": {"address": "10.0.0.1", "inbound": unhealthy}}),
    );
    assert!(Arc::ptr_eq(
        &before,
        &catalog.list(&store.0.world(), "another client")
    ));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn an_updated_catalog_equals_a_new_one(steps in prop::collection::vec((0..10u8, 0..2usize, 0..3usize, 1..4u16, any::<bool>()), 1..40)) {
        let store = Store::new();
        let mut catalog = Catalog::default();
        for (action, mesh, name, n, is_asked) in steps {
            let mesh = ["m", "n"][mesh];
            let name = ["a", "b", "*"][name];
            match action {
                0 => store.mesh_with_metrics(mesh, &json!({"port": n})),
                1 => store.put(Kind::Mesh, "", mesh, &json!({})),
                2 => store.delete(Kind::Mesh, "", mesh),
                3..=5 => store.dataplane(mesh, name, &format!("10.0.0.{n}")),
                6 => store.delete(Kind::Dataplane, mesh, name),
                7 | 8 => store.metric(mesh, name, &prometheus(n, (action == 8).then_some("team"))),
                _ => store.delete(Kind::MeshMetric, mesh, name),
            }
            for client in ["", "team"].into_iter().filter(|_| is_asked) {
                let updated = catalog.list(&store.0.world(), client);
                let new = Catalog::default().list(&store.0.world(), client);
                prop_assert_eq!((&updated.version, updated.http_sd()), (&new.version, new.http_sd()));
            }
        }
    }
}
