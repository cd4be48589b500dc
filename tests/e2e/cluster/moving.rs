//! Proxies that move between the nodes of a cluster: nothing that they have is sent again.

use crate::support::streams::{self, Connected, Proxy, Received};
use ikada_harness::{
    Cluster, Node, Wait,
    resources::{mesh, mesh_with},
};
use serde_json::{Value, json};
use std::time::Duration;

/// A look at the stream, between two questions to the node.
const QUIET: Duration = Duration::from_millis(500);
/// When a test gives up.
const LIMIT: Duration = Duration::from_secs(60);
const SECRETS: [&str; 2] = ["identity_cert:secret:default", "mesh_ca:secret:default"];

fn dataplane(name: &str, address: &str, reaches: &[&str]) -> Value {
    let outbound: Vec<_> = reaches
        .iter()
        .enumerate()
        .map(|(i, s)| json!({"port": 10_001 + i, "tags": {"kuma.io/service": s}}))
        .collect();
    json!({
        "type": "Dataplane",
        "mesh": "default",
        "name": name,
        "networking": {
            "address": address,
            "outbound": outbound,
            "inbound": [{
                "port": 8080,
                "servicePort": 80,
                "tags": {"kuma.io/service": name.split('-').next().unwrap()},
            }],
        },
    })
}

fn proxy(name: &str, address: &str, reaches: &[&str]) -> Proxy {
    let admin = [
        ("dataplane.admin.port", "9901"),
        ("dataplane.readinessReporter.port", "9902"),
    ];
    Proxy::new(&dataplane(name, address, reaches), &admin, &SECRETS)
}

/// Takes what comes until the node says that the proxy has acknowledged everything up to what is
/// stored now.
async fn settle(
    node: &Node,
    proxy: &mut Proxy,
    name: &str,
    stream: &mut Connected,
    mut so_far: Received,
) -> Received {
    let revision = node
        .api
        .get("/meshes/default/dataplanes")
        .await
        .unwrap()
        .revision;
    let wait = Wait::new(&format!("{name} has ACKed everything"), LIMIT);
    loop {
        // The proxies of this test ACK only while it reads their streams, so the node must not wait
        // for them.
        let report = node.propagation_within(revision, "100ms").await.unwrap();
        let there = report["proxies"]
            .as_array()
            .into_iter()
            .flatten()
            .any(|p| p["name"] == name && p["synced"] == true);
        let more = proxy.take(stream, QUIET).await.unwrap();
        if there && more.is_empty() {
            return so_far;
        }
        so_far.add(more);
        wait.retry(&report.to_string()).await.unwrap();
    }
}

fn has(received: &Received, name: &str) -> bool {
    received.resources.iter().flatten().any(|n| n == name)
}

#[tokio::test]
async fn a_proxy_that_moves_to_another_node_is_sent_nothing_that_it_has() {
    let c = Cluster::start(3).await.unwrap();
    let mtls = mesh_with("default", json!({"mtls": mesh()["mtls"]}));
    c.nodes[0].api.apply(&mtls).await.unwrap();
    let mut channels = Vec::new();
    for node in &c.nodes {
        channels.push(streams::connect(node.ports.dp).await.unwrap());
    }
    let mut web = proxy("web-1", "192.168.0.1", &["api"]);
    let mut api = proxy("api-1", "192.168.0.2", &[]);
    let (first, mut api_stream) = api.connect(&channels[0], QUIET).await.unwrap();
    settle(&c.nodes[0], &mut api, "api-1", &mut api_stream, first).await;
    let (full, mut stream) = web.connect(&channels[0], QUIET).await.unwrap();
    let full = settle(&c.nodes[0], &mut web, "web-1", &mut stream, full).await;
    assert!(
        SECRETS.iter().all(|s| has(&full, s))
            && has(&full, "kuma:envoy:admin")
            && has(&full, "api"),
        "{full:?}"
    );
    let everything = web.has.clone();

    // To every node in turn, and back to the first one, which has forgotten it meanwhile or has
    // not.
    for to in [1, 2, 0] {
        drop(stream);
        let received;
        (received, stream) = web.connect(&channels[to], QUIET).await.unwrap();
        let received = settle(&c.nodes[to], &mut web, "web-1", &mut stream, received).await;
        assert!(
            received.is_empty() && received.bytes == 0,
            "to node {to}: {received:?}"
        );
        assert_eq!(web.has, everything);
    }

    // While it is away, something changes: it gets that, and nothing else.
    drop(stream);
    let mut second = proxy("api-2", "192.168.0.3", &[]);
    let (first, mut second_stream) = second.connect(&channels[2], QUIET).await.unwrap();
    settle(&c.nodes[2], &mut second, "api-2", &mut second_stream, first).await;
    let (received, mut stream) = web.connect(&channels[1], QUIET).await.unwrap();
    let received = settle(&c.nodes[1], &mut web, "web-1", &mut stream, received).await;
    assert_eq!(
        received.resources,
        [vec![], vec!["api".to_owned()], vec![], vec![]],
        "{received:?}"
    );
    assert!(
        received.bytes * 5 < full.bytes,
        "{} bytes of {}",
        received.bytes,
        full.bytes
    );

    // A change that comes while it is there comes as well.
    let mut third = proxy("api-3", "192.168.0.5", &[]);
    let (first, mut third_stream) = third.connect(&channels[0], QUIET).await.unwrap();
    settle(&c.nodes[0], &mut third, "api-3", &mut third_stream, first).await;
    let received = settle(
        &c.nodes[1],
        &mut web,
        "web-1",
        &mut stream,
        Received::default(),
    )
    .await;
    assert_eq!(
        received.resources,
        [vec![], vec!["api".to_owned()], vec![], vec![]],
        "{received:?}"
    );

    // Who claims another's certificate gets its own.
    let mut thief = proxy("web-2", "192.168.0.4", &["api"]);
    thief.has = web.has.clone();
    let (received, mut thief_stream) = thief.connect(&channels[0], QUIET).await.unwrap();
    let received = settle(
        &c.nodes[0],
        &mut thief,
        "web-2",
        &mut thief_stream,
        received,
    )
    .await;
    assert!(
        has(&received, SECRETS[0]) && !has(&received, SECRETS[1]),
        "{received:?}"
    );
    assert_ne!(thief.has[3][SECRETS[0]], web.has[3][SECRETS[0]]);
    drop((
        stream,
        api_stream,
        second_stream,
        third_stream,
        thief_stream,
    ));
}
