//! A real Envoy that rejects a listener, and one that warms a cluster for minutes, with both
//! variants of xDS.

use ikada_harness::{
    Node,
    apps::{App, get},
    envoy, free_port,
    resources::mesh_with,
    stock::{Features, StockEnvoy},
    wait_until,
};
use serde_json::{Value, json};
use std::{path::Path, time::Duration};
use tokio::net::TcpListener;

const LIMIT: Duration = Duration::from_secs(60);

fn dataplane(mesh: &str, name: &str, port: u16, outbounds: &[(u16, &str)]) -> Value {
    let outbound: Vec<Value> = outbounds
        .iter()
        .map(|(port, service)| json!({"port": port, "tags": {"kuma.io/service": service}}))
        .collect();
    let inbound = json!([{
        "port": port,
        "servicePort": 9,
        "tags": {"kuma.io/service": name, "kuma.io/protocol": "tcp"},
    }]);
    json!({
        "type": "Dataplane",
        "mesh": mesh,
        "name": name,
        "networking": {"address": "127.0.0.1", "inbound": inbound, "outbound": outbound},
    })
}

async fn reaches(port: u16, what: &str) {
    wait_until(what, LIMIT, || async {
        get(port, "/")
            .await
            .is_ok_and(|answer| answer.status == 200)
    })
    .await
    .unwrap();
}

async fn recovers(cp: &Node, envoy: &Path, dir: &Path, mesh: &str, features: Features) {
    cp.api.apply(&mesh_with(mesh, json!({}))).await.unwrap();
    // Without mTLS the servers need no proxies. The database accepts connections and never answers.
    let app = App::start("web").await.unwrap();
    let database = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let silent = database.local_addr().unwrap().port();
    for (name, port) in [("web", app.port), ("cart", app.port), ("db", silent)] {
        cp.api
            .apply(&dataplane(mesh, name, port, &[]))
            .await
            .unwrap();
    }
    let [own, to_web, to_db, to_cart] = [(); 4].map(|()| free_port().unwrap());
    let client = |outbounds: &[(u16, &str)]| dataplane(mesh, "client", own, outbounds);
    let working = client(&[(to_web, "web"), (to_db, "db")]);
    let token = cp.api.dataplane_token(mesh, "client").await.unwrap();
    let proxy = StockEnvoy::start(cp, envoy, &dir.join(mesh), &working, &token, features)
        .await
        .unwrap();
    let shows = async |path: &str, line: &str| {
        wait_until(line, LIMIT, || async {
            proxy
                .admin(path)
                .await
                .is_ok_and(|text| text.contains(line))
        })
        .await
        .unwrap();
    };
    reaches(to_web, "the first request").await;

    // Envoy removes the old listener, and cannot bind the new one.
    cp.api
        .apply(&client(&[(silent, "web"), (to_db, "db")]))
        .await
        .unwrap();
    // Each retry adds to the count.
    let has_rejected = || async {
        proxy
            .admin("/stats?filter=lds.update_rejected")
            .await
            .is_ok_and(|text| !text.contains("update_rejected: 0"))
    };
    wait_until("Envoy rejects the listener", LIMIT, has_rejected)
        .await
        .unwrap();
    cp.api.apply(&working).await.unwrap();
    reaches(to_web, "the listener is back").await;

    let check = json!({"timeout": "10m", "tcp": {"send": "cGluZw==", "receive": ["cG9uZw=="]}});
    let spec =
        json!({"to": [{"targetRef": {"kind": "MeshService", "name": "db"}, "default": check}]});
    cp.api
        .apply(&json!({"type": "MeshHealthCheck", "mesh": mesh, "name": "db", "spec": spec}))
        .await
        .unwrap();
    shows("/stats?filter=warming_clusters", "warming_clusters: 1").await;
    cp.api
        .apply(&client(&[
            (to_web, "web"),
            (to_db, "db"),
            (to_cart, "cart"),
        ]))
        .await
        .unwrap();
    reaches(
        to_cart,
        "a new cluster and its listener arrive while another cluster warms",
    )
    .await;
    shows("/stats?filter=warming_clusters", "warming_clusters: 1").await;
}

#[tokio::test]
async fn neither_a_rejection_nor_a_warming_cluster_stops_later_changes() {
    let envoy = envoy();
    let dir = tempfile::tempdir().unwrap();
    let cp = Node::start(dir.path(), &[("KUMA_XDS_SERVER_NACK_BACKOFF", "2s")], &[])
        .await
        .unwrap();
    tokio::join!(
        recovers(&cp, &envoy, dir.path(), "delta", Features::Delta),
        recovers(&cp, &envoy, dir.path(), "full", Features::Sotw)
    );
}
