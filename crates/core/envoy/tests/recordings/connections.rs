//! Keepalive, retries of connections, draining and HTTP/1.0.

use crate::{
    common::{Filler, yaml},
    golden::{ZONE, add_policies, input, zone},
    live_zones::configuration,
    real_envoy::validate,
};
use ikada_envoy::{
    ProxyMetadata, RESILIENCE_FEATURE,
    type_urls::{CLUSTER, LISTENER},
};
use ikada_model::JsonExt;
use serde_json::{Value, json};

const REUSE_PORT: &str = "feature-reuse-port";
const TRANSPARENT: &str = "feature-transparent-proxy-in-dataplane-metadata";
const INSTALLED: &[&str] = &[RESILIENCE_FEATURE, REUSE_PORT, TRANSPARENT];
const TO_HTTP: &str = "outbound:241.0.0.1:9000";
const TO_TCP: &str = "outbound:241.0.0.2:5432";

fn of(zone: &Filler, proxy: &str, features: &[&str]) -> Value {
    let metadata = ProxyMetadata::from_json(&json!({"features": features, "workdir": "/tmp"}));
    configuration(&zone.world, ZONE, proxy, &metadata)
}

fn with_policy(kind: &str, spec: Value) -> Value {
    let mut zone = zone();
    let policy = json!({"type": kind, "mesh": "default", "name": "p", "spec": spec});
    zone.put_in_zone(&policy, ZONE);
    of(&zone, "shop", INSTALLED)
}

fn with_conf(kind: &str, conf: Value) -> Value {
    with_policy(
        kind,
        json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": conf}]}),
    )
}

fn filter<'x>(xds: &'x Value, listener: &str) -> &'x Value {
    let filters = xds[LISTENER][listener]["filterChains"][0]["filters"].items();
    &filters.last().unwrap()["typedConfig"]
}

fn retries(xds: &Value) -> &Value {
    &filter(xds, TO_HTTP)["routeConfig"]["virtualHosts"][0]["routes"][0]["route"]["retryPolicy"]
}

fn ledger(xds: &Value) -> &Value {
    &xds[CLUSTER][filter(xds, TO_TCP)["cluster"].as_str().unwrap()]
}

fn probing_listeners(xds: &Value) -> Vec<&String> {
    xds[LISTENER]
        .entries()
        .filter(|(_, listener)| listener["tcpKeepalive"].is_object())
        .map(|(name, _)| name)
        .collect()
}

#[test]
fn every_cluster_that_leaves_the_machine_is_probed() {
    let mut zone = zone();
    add_policies(&mut zone, "MeshPassthrough");
    add_policies(&mut zone, "MeshTrace");
    for proxy in ["transparent", "ingress", "egress", "mesh-ingress"] {
        for (name, cluster) in of(&zone, proxy, &[])[CLUSTER].entries() {
            let is_local = ["localhost", "inbound", "admin", "readiness"]
                .iter()
                .any(|word| name.contains(word));
            let probes = &cluster["upstreamConnectionOptions"]["tcpKeepalive"];
            assert_eq!(probes.is_null(), is_local, "{proxy}: {name}");
        }
    }
}

#[test]
fn the_new_defaults_limit_retransmissions_and_let_an_ingress_eject_instances() {
    let older = zone();
    let mut newer = zone();
    let mut mesh = yaml(&input("mesh.yaml")).remove(0);
    mesh["labels"][ikada_model::labels::DEFAULTS] = "0.5.0".into();
    newer.put_in_zone(&mesh, ZONE);

    for (proxy, field) in [
        ("shop", "socketOptions"),
        ("ingress", "outlierDetection"),
        ("mesh-ingress", "outlierDetection"),
    ] {
        let [before, after] = [&older, &newer].map(|zone| {
            let clusters = of(zone, proxy, &[])[CLUSTER].to_string();
            clusters.matches(field).count()
        });
        assert!(after > before, "{proxy}");
    }
}

#[test]
fn a_proxy_probes_its_clients_only_if_it_asks_and_reuses_ports() {
    let zone = zone();
    for proxy in ["shop", "transparent", "ingress", "egress", "mesh-ingress"] {
        let count = |features: &[&str]| probing_listeners(&of(&zone, proxy, features)).len();
        assert_ne!(count(&[RESILIENCE_FEATURE, REUSE_PORT]), 0, "{proxy}");
        assert_eq!(count(&[RESILIENCE_FEATURE]), 0, "{proxy}");
        assert_eq!(count(&[REUSE_PORT]), 0, "{proxy}");
    }
    let xds = of(&zone, "transparent", &[RESILIENCE_FEATURE, REUSE_PORT]);
    let probing = probing_listeners(&xds);
    let catches_outbound = |name: &&String| name.contains("outbound");
    assert!(probing.iter().any(catches_outbound), "{probing:?}");
}

#[test]
fn an_installed_sidecar_skips_unreachable_instances_unless_a_policy_decides() {
    let xds = of(&zone(), "shop", INSTALLED);
    let dir = tempfile::tempdir().unwrap();
    validate(
        &ikada_testkit::envoy(),
        &dir.path().join("envoy.json"),
        &xds,
    );
    assert_eq!(retries(&xds)["retryOn"], "connect-failure");
    assert_eq!(filter(&xds, TO_TCP)["maxConnectAttempts"], 5);
    assert_eq!(ledger(&xds)["outlierDetection"]["maxEjectionTime"], "10s");
    assert_eq!(xds[LISTENER][TO_HTTP]["drainType"], "MODIFY_ONLY");

    let older = of(&zone(), "shop", &[TRANSPARENT]);
    assert!(retries(&older).is_null() && older[LISTENER][TO_HTTP]["drainType"].is_null());

    let xds = with_conf("MeshRetry", json!({"http": {"numRetries": 2}}));
    assert_eq!(retries(&xds)["numRetries"], 2);
    assert_eq!(retries(&xds)["retryHostPredicate"].items().len(), 1);

    let conf = json!({"http": {"numRetries": 0}, "tcp": {"maxConnectAttempt": 1}});
    let xds = with_conf("MeshRetry", conf);
    assert!(retries(&xds).is_null());
    assert_eq!(filter(&xds, TO_TCP)["maxConnectAttempts"], 1);
    for (kind, conf) in [
        (
            "MeshCircuitBreaker",
            json!({"outlierDetection": {"disabled": true}}),
        ),
        ("MeshHealthCheck", json!({"tcp": {}})),
    ] {
        assert!(
            ledger(&with_conf(kind, conf))["outlierDetection"].is_null(),
            "{kind}"
        );
    }
}

#[test]
fn the_default_ejection_is_not_merged_with_other_updates_of_the_endpoints() {
    let merge_window = |xds: &Value| ledger(xds)["commonLbConfig"]["updateMergeWindow"].clone();
    let own_detection = json!({"outlierDetection": {"interval": "1s"}});
    let patch = json!({"operation": "Patch", "value": own_detection.to_string()});
    let modifications = json!({"default": {"appendModifications": [{"cluster": patch}]}});

    assert_eq!(merge_window(&of(&zone(), "shop", INSTALLED)), "0s");
    for replaced in [
        with_conf("MeshCircuitBreaker", own_detection),
        with_conf("MeshHealthCheck", json!({"tcp": {}})),
        with_policy("MeshProxyPatch", modifications),
    ] {
        assert_eq!(merge_window(&replaced), Value::Null);
    }
}

#[test]
fn in_an_older_mesh_only_a_sidecar_that_asks_retries_in_other_priorities() {
    let mut with_retry = zone();
    let to = json!([{"targetRef": {"kind": "Mesh"}, "default": {"http": {"numRetries": 5}}}]);
    let policy = json!({"type": "MeshRetry", "mesh": "default", "name": "p", "spec": {"to": to}});
    with_retry.put_in_zone(&policy, ZONE);

    for zone in [zone(), with_retry] {
        assert!(retries(&of(&zone, "shop", &[REUSE_PORT, TRANSPARENT]))["retryPriority"].is_null());
        assert!(retries(&of(&zone, "shop", INSTALLED))["retryPriority"].is_object());
    }
}

#[test]
fn probes_retries_and_ejection_give_way_to_patches() {
    let merge = |value: &Value| json!({"operation": "Patch", "value": value.to_string()});
    let cluster = json!({
        "upstream_connection_options": {"tcpKeepalive": {"keepaliveTime": 300}},
        "outlierDetection": {"consecutive5xx": 2},
    });
    let modifications = json!([
        {"cluster": merge(&cluster)},
        {"listener": merge(&json!({"socketOptions": [{"level": 1, "name": 9, "intValue": 0}]}))},
        {"virtualHost": merge(&json!({"retryPolicy": {"retryOn": "5xx"}}))},
    ]);
    let xds = with_policy(
        "MeshProxyPatch",
        json!({"default": {"appendModifications": modifications}}),
    );
    assert_eq!(
        ledger(&xds)["upstreamConnectionOptions"],
        cluster["upstream_connection_options"]
    );
    assert_eq!(
        ledger(&xds)["outlierDetection"],
        cluster["outlierDetection"]
    );
    assert!(probing_listeners(&xds).is_empty());
    assert!(retries(&xds).is_null());
}

#[test]
fn a_cluster_that_a_patch_leads_to_a_unix_socket_is_not_probed() {
    let endpoint = json!({"endpoint": {"address": {"pipe": {"path": "/run/ledger.sock"}}}});
    let value = json!({"loadAssignment": {"endpoints": [{"lbEndpoints": [endpoint]}]}});
    let modification = json!({"cluster": {"operation": "Patch", "value": value.to_string()}});
    let xds = with_policy(
        "MeshProxyPatch",
        json!({"default": {"appendModifications": [modification]}}),
    );
    assert!(ledger(&xds)["upstreamConnectionOptions"]["tcpKeepalive"].is_null());
}

#[test]
fn the_label_of_the_mesh_lets_both_directions_accept_http10() {
    let mut zone = zone();
    for value in ["enabled", "disabled", "true"] {
        zone.put(&json!({
            "type": "Mesh",
            "name": "default",
            "labels": {ikada_model::labels::HTTP10: value},
            "meshServices": {"mode": "Exclusive"},
        }));
        let xds = of(&zone, "shop", &[TRANSPARENT]);
        for listener in [TO_HTTP, "inbound:192.0.2.1:8000"] {
            let accepts = filter(&xds, listener)["httpProtocolOptions"]["acceptHttp10"] == true;
            assert_eq!(accepts, value == "enabled", "{listener}");
        }
    }
}
