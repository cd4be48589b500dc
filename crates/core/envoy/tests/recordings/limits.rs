//! The limits and HTTP options that replace Envoy's.

use crate::{
    common::Filler,
    golden::{ZONE, add_policies, zone},
    live_zones::configuration,
    real_envoy::validate,
};
use ikada_envoy::{
    ProxyMetadata, RESILIENCE_FEATURE,
    type_urls::{CLUSTER, LISTENER},
};
use ikada_model::{JsonExt, labels::DEFAULTS};
use serde_json::{Value, json};

const RAISED: [Option<u64>; 3] = [Some(65_536); 3];
const HTTP_INBOUND: [Option<u64>; 3] = [Some(65_536), Some(1024), Some(8192)];
const TRANSPARENT: &str = "feature-transparent-proxy-in-dataplane-metadata";
const APPLICATION: &str = "localhost:8001";
const OUTSIDE: &str = "outbound:passthrough:ipv4";

fn adopted() -> Filler {
    let mut zone = zone();
    let mut mesh = zone.world.mesh("default").unwrap().spec.parsed();
    mesh["type"] = json!("Mesh");
    mesh["name"] = json!("default");
    mesh["labels"] = json!({DEFAULTS: "0.5.0"});
    zone.put(&mesh);
    zone
}

fn generate(zone: &Filler, proxy: &str, features: &[&str]) -> Value {
    let metadata = ProxyMetadata::from_json(&json!({"features": features, "workdir": "/tmp"}));
    configuration(&zone.world, ZONE, proxy, &metadata)
}

fn with_policy(mut zone: Filler, kind: &str, spec: &Value) -> Value {
    let policy = json!({"type": kind, "mesh": "default", "name": "p", "spec": spec});
    zone.put_in_zone(&policy, ZONE);
    generate(&zone, "shop", &[RESILIENCE_FEATURE])
}

fn limits(xds: &Value, cluster: &str) -> [Option<u64>; 3] {
    let found = xds[CLUSTER].get(cluster).unwrap();
    ["maxConnections", "maxPendingRequests", "maxRequests"]
        .map(|field| found["circuitBreakers"]["thresholds"][0][field].as_u64())
}

fn inbound(xds: &Value) -> &Value {
    let filters = xds[LISTENER]["inbound:192.0.2.1:8000"]["filterChains"][0]["filters"].items();
    &filters.last().unwrap()["typedConfig"]
}

#[test]
fn in_an_older_mesh_only_our_sidecar_takes_more_than_1024_connections() {
    let ours = generate(&zone(), "shop", &[TRANSPARENT, RESILIENCE_FEATURE]);
    let stock = generate(&zone(), "shop", &[TRANSPARENT]);

    assert_eq!(limits(&ours, APPLICATION), HTTP_INBOUND);
    assert_eq!(limits(&stock, APPLICATION), [None; 3]);
    for cluster in [OUTSIDE, "inbound:passthrough:ipv4"] {
        assert_eq!(limits(&ours, cluster), RAISED);
        assert_eq!(limits(&stock, cluster), [None; 3]);
    }
    assert!(inbound(&ours)["httpProtocolOptions"].is_null());
}

#[test]
fn the_label_raises_every_cluster_of_applications() {
    let mut zone = adopted();
    add_policies(&mut zone, "MeshPassthrough");
    let kept = ["admin", "readiness", "no_destination"];

    for proxy in ["shop", "transparent", "ingress", "egress", "mesh-ingress"] {
        let xds = generate(&zone, proxy, &[RESILIENCE_FEATURE]);
        for (name, _) in xds[CLUSTER].entries() {
            let is_kept = kept.iter().any(|word| name.contains(word));
            assert_eq!(
                limits(&xds, name)[0] != RAISED[0],
                is_kept,
                "{proxy}: {name}"
            );
        }
    }
}

#[test]
fn a_stock_sidecar_keeps_the_limit_that_ends_a_passthrough_loop() {
    let xds = generate(&adopted(), "shop", &[TRANSPARENT]);

    assert_eq!(limits(&xds, APPLICATION), HTTP_INBOUND);
    assert_eq!(limits(&xds, OUTSIDE), [None; 3]);
}

#[test]
fn envoy_accepts_the_http_options() {
    let xds = generate(&adopted(), "shop", &[TRANSPARENT, RESILIENCE_FEATURE]);
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("envoy.json");

    validate(&ikada_testkit::envoy(), &file, &xds);
    let manager = inbound(&xds);
    assert_eq!(manager["proxy100Continue"], true);
    assert!(manager["httpProtocolOptions"]["ignoreHttp11Upgrade"].is_array());
}

#[test]
fn a_policy_keeps_its_limit() {
    let spec = json!({"rules": [{"default": {"connectionLimits": {"maxConnections": 7}}}]});

    let older = with_policy(zone(), "MeshCircuitBreaker", &spec);
    let newer = with_policy(adopted(), "MeshCircuitBreaker", &spec);

    assert_eq!(limits(&older, APPLICATION), [Some(7), None, None]);
    assert_eq!(
        limits(&newer, APPLICATION),
        [Some(7), Some(1024), Some(8192)]
    );
}

#[test]
fn an_upgrade_that_a_patch_accepts_is_not_ignored() {
    let add = json!({"op": "add", "path": "/upgradeConfigs", "value": [{"upgradeType": "tcp"}]});
    let modification = json!({
        "operation": "Patch",
        "match": {"name": "envoy.filters.network.http_connection_manager"},
        "jsonPatches": [add],
    });
    let spec = json!({"default": {"appendModifications": [{"networkFilter": modification}]}});

    let xds = with_policy(adopted(), "MeshProxyPatch", &spec);

    assert!(inbound(&xds)["httpProtocolOptions"]["ignoreHttp11Upgrade"].is_null());
}

#[test]
fn an_inbound_whose_rego_reads_the_body_sends_100_itself() {
    let mut zone = adopted();
    add_policies(&mut zone, "MeshOPA");

    let xds = generate(&zone, "shop", &["feature-opa-via-ikada-dp"]);

    assert!(inbound(&xds)["proxy100Continue"].is_null());
}
