//! After a rolling restart, real proxies spread over the nodes again while their traffic flows.

use crate::proxies::mesh::LIMIT;
use ikada_harness::{
    Cluster, Node, Sidecar,
    apps::{self, App},
    envoy, free_port,
    resources::mesh_with,
    wait_until,
};
use nix::sys::signal::Signal;
use serde_json::json;
use std::time::Duration;

/// However two nodes divide this many, one has two more than its third, and releases some.
const PROXIES: usize = 9;

async fn shares(nodes: &[Node]) -> Vec<usize> {
    let mut shares = Vec::new();
    for node in nodes {
        let page = apps::get(node.ports.diagnostics, "/metrics")
            .await
            .unwrap()
            .body;
        let line = page
            .lines()
            .find(|line| line.starts_with("xds_streams_active"))
            .unwrap();
        shares.push(line.rsplit(' ').next().unwrap().parse().unwrap());
    }
    shares
}

async fn stop(node: &mut Node) {
    node.process.signal(Signal::SIGTERM).unwrap();
    node.process.wait(LIMIT).await.unwrap();
}

#[tokio::test]
#[ignore = "long"]
async fn proxies_spread_after_a_rolling_restart_and_no_request_fails() {
    let envoy = envoy();
    let dir = tempfile::tempdir().unwrap();
    let app = App::start("web").await.unwrap();
    let mut c = Cluster::start(3).await.unwrap();
    let api = c.nodes[0].api.clone();
    let mtls = json!({"enabledBackend": "ca-1", "backends": [{"name": "ca-1", "type": "builtin"}]});
    api.apply(&mesh_with("default", json!({"mtls": mtls})))
        .await
        .unwrap();
    let allow = json!({"from": [{"targetRef": {"kind": "Mesh"}, "default": {"action": "Allow"}}]});
    api.apply(
        &json!({"type": "MeshTrafficPermission", "mesh": "default", "name": "all", "spec": allow}),
    )
    .await
    .unwrap();
    // A retry would hide a failed request.
    api.request(
        "DELETE",
        "/meshes/default/meshretries/mesh-retry-all-default",
        None,
    )
    .await
    .unwrap();

    // Each proxy calls the next one, so each is the only client and the only server of one call.
    let mut outbounds = Vec::new();
    let mut sidecars = Vec::new();
    for n in 0..PROXIES {
        let name = format!("s{n}");
        let outbound = free_port().unwrap();
        let networking = json!({
            "address": "127.0.0.1",
            "admin": {"port": free_port().unwrap()},
            "inbound": [{
                "port": free_port().unwrap(),
                "servicePort": app.port,
                "tags": {"kuma.io/service": name, "kuma.io/protocol": "http"},
            }],
            "outbound": [{
                "port": outbound,
                "tags": {"kuma.io/service": format!("s{}", (n + 1) % PROXIES)},
            }],
        });
        let dataplane =
            json!({"type": "Dataplane", "mesh": "default", "name": name, "networking": networking})
                .to_string();
        let nodes = Vec::from_iter(&c.nodes);
        let token = api.dataplane_token("default", &name).await.unwrap();
        sidecars.push(
            Sidecar::start_with_token(&nodes, &envoy, dir.path(), &name, &dataplane, &token)
                .unwrap(),
        );
        outbounds.push(outbound);
    }
    for port in &outbounds {
        wait_until("the first request passes", LIMIT, || async {
            apps::get(*port, "/").await.is_ok_and(|a| a.status == 200)
        })
        .await
        .unwrap();
    }

    let traffic = async {
        for port in outbounds.iter().cycle() {
            let answer = apps::get(*port, "/").await;
            assert!(answer.as_ref().is_ok_and(|a| a.status == 200), "{answer:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let operator = async {
        // A proxy goes to another node when its own stops, so the last node ends up without any.
        for n in 0..3 {
            stop(&mut c.nodes[n]).await;
            let others =
                [(n + 1) % 3, (n + 2) % 3].map(|other| std::slice::from_ref(&c.nodes[other]));
            wait_until("all proxies find another node", LIMIT, || async {
                shares(others[0]).await[0] + shares(others[1]).await[0] == PROXIES
            })
            .await
            .unwrap();
            c.nodes[n].set("IKADA_DP_SERVER_REBALANCE_INTERVAL", "2s");
            c.nodes[n].restart().await.unwrap();
        }
        assert_eq!(
            shares(&c.nodes).await[2],
            0,
            "the node that was restarted last starts without proxies"
        );
        let is_even = || async {
            let shares = shares(&c.nodes).await;
            shares.iter().sum::<usize>() == PROXIES && shares.iter().all(|share| *share < 5)
        };
        wait_until(
            "no node has more than its share",
            Duration::from_secs(120),
            is_even,
        )
        .await
        .unwrap();
    };
    tokio::select! {
        () = traffic => {}
        () = operator => {}
    }
    assert!(c.nodes.iter().any(|node| {
        node.process
            .output()
            .contains("more than its share of proxies")
    }));
    assert!(
        c.nodes
            .iter()
            .all(|node| !node.process.output().contains("deregistered"))
    );
}
