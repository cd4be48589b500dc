//! MeshIdentities with real sidecars.

use crate::proxies::mesh::{LIMIT, dataplane, mesh, peer_certificate, with_outbound};
use ikada_harness::{
    Node,
    apps::{self, App},
    envoy, free_port,
    resources::mesh_with,
    stock::{Features, StockEnvoy},
    wait_until,
};
use serde_json::{Value, json};
use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering},
};
use tokio::task::JoinHandle;

const DOMAIN: &str = "spiffe://default.default.mesh.local/app";

pub fn identity() -> Value {
    json!({
        "type": "MeshIdentity",
        "mesh": "default",
        "name": "apps",
        "spec": {
            "selector": {"dataplane": {"matchLabels": {}}},
            "spiffeID": {"path": "/app/{{ label \"app\" }}"},
            "provider": {"type": "Bundled", "bundled": {"autogenerate": {"enabled": true}}},
        },
    })
}

/// Lets both clients in by their certificates of the mesh's CA, and only `cli` by its identity.
fn permission() -> Value {
    let ids = [
        "spiffe://default/cli".to_owned(),
        "spiffe://default/other".to_owned(),
        format!("{DOMAIN}/cli"),
    ];
    let allow = ids.map(|id| json!({"spiffeID": {"type": "Exact", "value": id}}));
    json!({"type": "MeshTrafficPermission", "mesh": "default", "name": "all", "spec": {
        "targetRef": {"kind": "Mesh"}, "rules": [{"default": {"allow": allow}}]}})
}

/// Asks one request after the other, and remembers those that fail.
pub struct Traffic {
    stop: Arc<AtomicBool>,
    asked: Arc<AtomicU64>,
    task: JoinHandle<Vec<String>>,
}

impl Traffic {
    pub fn through(port: u16) -> Traffic {
        let stop = Arc::new(AtomicBool::new(false));
        let asked = Arc::new(AtomicU64::new(0));
        let ended = stop.clone();
        let count = asked.clone();
        let task = tokio::spawn(async move {
            let mut failed = Vec::new();
            while !ended.load(Ordering::Relaxed) {
                match apps::get(port, "/").await {
                    Ok(answer) if answer.status == 200 => {}
                    Ok(answer) => failed.push(format!("{}: {}", answer.status, answer.body)),
                    Err(e) => failed.push(format!("{e:#}")),
                }
                count.fetch_add(1, Ordering::Relaxed);
                tokio::time::sleep(std::time::Duration::from_millis(2)).await;
            }
            failed
        });
        Traffic { stop, asked, task }
    }
    /// Waits until some more requests are over.
    pub async fn goes_on(&self) {
        let enough = self.asked.load(Ordering::Relaxed) + 5;
        wait_until("more requests", LIMIT, || async {
            self.asked.load(Ordering::Relaxed) >= enough
        })
        .await
        .unwrap();
    }
    /// Ends it.
    pub async fn failures(self) -> Vec<String> {
        self.goes_on().await;
        self.stop.store(true, Ordering::Relaxed);
        self.task.await.unwrap()
    }
}

#[tokio::test]
async fn a_live_mesh_moves_to_identities_and_back() {
    let envoy = envoy();
    let dir = tempfile::tempdir().unwrap();
    let cp = Node::start(dir.path(), &[], &[]).await.unwrap();
    cp.api.apply(&mesh("default")).await.unwrap();
    cp.api.apply(&permission()).await.unwrap();
    let app = App::start("web").await.unwrap();
    let server = free_port().unwrap();
    let mut sidecars = Vec::new();
    let mut outs = Vec::new();
    for name in ["web", "cli", "other"] {
        let port = if name == "web" {
            server
        } else {
            free_port().unwrap()
        };
        let out = free_port().unwrap();
        let mut own = with_outbound(dataplane(name, port, app.port), out, "web", server);
        own["labels"] = json!({ "app": name });
        let token = cp.api.dataplane_token("default", name).await.unwrap();
        sidecars.push(
            StockEnvoy::start(
                &cp,
                &envoy,
                &dir.path().join(name),
                &own,
                &token,
                Features::Delta,
            )
            .await
            .unwrap(),
        );
        outs.push(out);
    }
    let cli = outs[1];
    let other = outs[2];
    let answers = |port: u16, status: u16| async move {
        apps::get(port, "/").await.is_ok_and(|a| a.status == status)
    };
    for port in [cli, other] {
        let through = wait_until("a request through the mesh", LIMIT, || answers(port, 200)).await;
        assert!(
            through.is_ok(),
            "{through:?}\n{}\n{}",
            cp.process.output(),
            sidecars[0].process.output()
        );
    }
    let traffic = Traffic::through(cli);
    traffic.goes_on().await;

    // Who the server is, and who the client is to the server.
    let names = || async {
        let seen = apps::get(cli, "/")
            .await
            .map(|a| a.body)
            .unwrap_or_default();
        (peer_certificate(server).await.uris.swap_remove(0), seen)
    };
    let are = |web: String, client: String| async move {
        let (server, seen) = names().await;
        server == web && seen.contains(&format!("URI={client}"))
    };
    cp.api.apply(&identity()).await.unwrap();
    let moved = wait_until("identities", LIMIT, || {
        are(format!("{DOMAIN}/web"), format!("{DOMAIN}/cli"))
    })
    .await;
    let stored = cp
        .api
        .get("/meshes/default/meshidentities/apps")
        .await
        .unwrap()
        .text;
    assert!(
        moved.is_ok(),
        "{moved:?} {:?}\n{stored}\n{}",
        names().await,
        cp.process.output()
    );
    assert!(!stored.contains("PRIVATE KEY"), "{stored}");
    // The policy says nothing of this one's SPIFFE id.
    wait_until("denied by its SPIFFE id", LIMIT, || answers(other, 403))
        .await
        .unwrap();

    // The mesh's own CA goes; everybody has an identity.
    let revision = cp
        .api
        .apply(&mesh_with(
            "default",
            json!({"meshServices": {"mode": "Exclusive"}}),
        ))
        .await
        .unwrap();
    cp.propagation_ms(revision).await.unwrap();
    assert!(are(format!("{DOMAIN}/web"), format!("{DOMAIN}/cli")).await);

    // And back.
    let revision = cp.api.apply(&mesh("default")).await.unwrap();
    cp.propagation_ms(revision).await.unwrap();
    assert_eq!(
        cp.api
            .request("DELETE", "/meshes/default/meshidentities/apps", None)
            .await
            .unwrap()
            .status,
        200
    );
    wait_until("certificates of the mesh", LIMIT, || {
        are("spiffe://default/web".into(), "spiffe://default/cli".into())
    })
    .await
    .unwrap();
    wait_until("allowed again", LIMIT, || answers(other, 200))
        .await
        .unwrap();
    assert_eq!(traffic.failures().await, [""; 0], "{}", cp.process.output());
}
