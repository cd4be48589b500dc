//! How an inbound calls its application: from which address, at which, and on whose connections.

use crate::{
    common::Filler,
    golden::{ZONE, as_installed, zone},
    live_zones::configuration,
    real_envoy::validate,
};
use ikada_envoy::{
    CLIENT_ADDRESS_FEATURE, ISOLATION_FEATURE, ProxyMetadata, RESILIENCE_FEATURE,
    type_urls::{CLUSTER, LISTENER},
};
use ikada_model::{
    JsonExt, dataplane::addresses::AddressRecord, forwarding::MESH_SCOPE_FEATURE, labels::Labels,
};
use serde_json::{Value, json};

const TRANSPARENT: &str = "feature-transparent-proxy-in-dataplane-metadata";
const SCOPE_ALL: [&str; 3] = [TRANSPARENT, RESILIENCE_FEATURE, ISOLATION_FEATURE];
const SCOPE_MESH: [&str; 5] = [
    TRANSPARENT,
    RESILIENCE_FEATURE,
    ISOLATION_FEATURE,
    MESH_SCOPE_FEATURE,
    CLIENT_ADDRESS_FEATURE,
];
const CLIENT_POOLS: &str = "envoy.filters.http.set_filter_state";

/// Adds the proxy `host`. Port 80 has HTTP, and the others have a `serviceAddress`.
fn with_host(mut zone: Filler, second_addresses: &[&str]) -> Filler {
    let inbound = |port: u16, protocol: &str, service_address: &str| {
        let tags = json!({"kuma.io/service": format!("s{port}"), "kuma.io/protocol": protocol});
        json!({"port": port, "serviceAddress": service_address, "tags": tags})
    };
    let inbounds = [
        inbound(80, "http", ""),
        inbound(81, "tcp", "127.0.0.1"),
        inbound(82, "tcp", "::1"),
        inbound(83, "tcp", "172.17.0.2"),
    ];
    let addresses = second_addresses.iter().map(|it| it.parse().unwrap());
    let mut labels = Labels::default();
    AddressRecord::of(addresses.map(|address| (address, true))).write(&mut labels);

    let host = json!({
        "type": "Dataplane",
        "mesh": "default",
        "name": "host",
        "labels": labels,
        "networking": {"address": "192.0.2.9", "inbound": inbounds},
    });
    zone.put(&host);
    zone
}

fn generate(zone: &Filler, features: &[&str]) -> Value {
    let metadata = ProxyMetadata::from_json(&json!({"features": features, "workdir": "/tmp"}));
    configuration(&zone.world, ZONE, "host", &metadata)
}

fn source(xds: &Value, port: u16) -> &Value {
    let cluster = &xds[CLUSTER][format!("localhost:{port}")];
    &cluster["upstreamBindConfig"]["sourceAddress"]["address"]
}

/// The ports whose clients keep their address.
fn kept_ports(xds: &Value, family: &str) -> Vec<u64> {
    let filters = &xds[LISTENER][format!("inbound:passthrough:{family}")]["listenerFilters"];
    let rules = filters[1]["filterDisabled"]["notMatch"]["orMatch"]["rules"].items();
    let ports = rules.iter().map(|it| &it["destinationPortRange"]["start"]);
    ports.filter_map(Value::as_u64).collect()
}

fn manager<'a>(xds: &'a Value, listener: &str) -> &'a Value {
    let filters = xds[LISTENER][listener]["filterChains"][0]["filters"].items();
    &filters.last().unwrap()["typedConfig"]
}

fn has_filter(manager: &Value, name: &str) -> bool {
    let filters = manager["httpFilters"].items();
    filters.iter().any(|filter| filter["name"] == name)
}

#[test]
fn a_client_keeps_its_address_if_the_application_is_local_and_of_its_family() {
    let xds = generate(&with_host(as_installed(zone()), &[]), &SCOPE_MESH);

    assert_eq!(kept_ports(&xds, "ipv4"), [80, 81]);
    assert_eq!(kept_ports(&xds, "ipv6"), [80, 82]);
    assert_eq!(source(&xds, 81), "192.0.0.8");
    assert_eq!(source(&xds, 82), "::6");
    assert_eq!(source(&xds, 83), "127.0.0.6");
}

#[test]
fn the_scope_all_and_kumas_mode_keep_the_sidecars_address() {
    let scope_all = generate(&with_host(as_installed(zone()), &[]), &SCOPE_ALL);
    let kumas_mode = generate(&with_host(zone(), &[]), &SCOPE_MESH);

    for xds in [scope_all, kumas_mode] {
        assert_eq!(source(&xds, 80), "127.0.0.6");
        assert!(!xds.to_string().contains("original_src"));
    }
}

#[test]
fn a_second_address_gets_a_copy_of_each_inbound_and_changes_no_listener() {
    let before = generate(&with_host(as_installed(zone()), &[]), &SCOPE_MESH);
    let zone = with_host(as_installed(zone()), &["192.0.2.10", "2001:db8::9"]);

    let after = generate(&zone, &SCOPE_MESH);

    for (name, listener) in before[LISTENER].entries() {
        assert_eq!(after[LISTENER][name], *listener, "{name}");
    }
    for address in ["192.0.2.10", "2001:db8::9"] {
        let copy = &after[LISTENER][format!("inbound:192.0.2.9:80@{address}")];
        let original = &after[LISTENER]["inbound:192.0.2.9:80"];
        assert_eq!(copy["address"]["socketAddress"]["address"], address);
        assert_eq!(copy["filterChains"], original["filterChains"]);
    }
    assert_eq!(after[CLUSTER]["localhost:80"]["type"], "ORIGINAL_DST");
    assert_eq!(after[CLUSTER]["localhost:81"]["type"], "STATIC");

    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("envoy.json");
    validate(&ikada_testkit::envoy(), &file, &after);
}

#[test]
fn only_the_scope_mesh_takes_local_calls_at_the_loopback_addresses() {
    let zone = with_host(as_installed(zone()), &[]);

    let scope_mesh = generate(&zone, &SCOPE_MESH);
    let scope_all = generate(&zone, &SCOPE_ALL);

    for address in ["127.0.0.1", "127.0.1.1", "::1"] {
        let name = format!("inbound:192.0.2.9:80@{address}");
        let original = &scope_mesh[LISTENER]["inbound:192.0.2.9:80"];
        assert_eq!(
            scope_mesh[LISTENER][&name]["filterChains"],
            original["filterChains"]
        );
        assert_eq!(scope_all[LISTENER][&name], Value::Null);
    }
    assert_eq!(scope_mesh[CLUSTER]["localhost:80"]["type"], "ORIGINAL_DST");
}

#[test]
fn a_call_at_a_loopback_address_stays_there_although_the_inbound_has_a_service_address() {
    let xds = generate(&with_host(as_installed(zone()), &[]), &SCOPE_MESH);

    for port in [81, 82, 83] {
        let name = format!("localhost:{port}@127.0.0.1");
        let cluster = &xds[CLUSTER][&name];
        assert_eq!(cluster["type"], "ORIGINAL_DST");
        assert_eq!(cluster["altStatName"], format!("localhost_{port}"));
        assert_eq!(cluster["upstreamBindConfig"], Value::Null);

        for address in ["127.0.0.1", "::1"] {
            let tcp = manager(&xds, &format!("inbound:192.0.2.9:{port}@{address}"));
            assert_eq!(tcp["cluster"], name);
        }
    }
}

#[test]
fn no_second_address_leads_around_a_patch_of_its_inbound() {
    let mut zone = with_host(as_installed(zone()), &["192.0.2.10"]);
    let removal = json!({
        "operation": "Remove",
        "match": {"name": CLIENT_POOLS, "origin": "inbound", "listenerName": "inbound:192.0.2.9:80"},
    });
    let spec = json!({"default": {"appendModifications": [{"httpFilter": removal}]}});
    let patch = json!({"type": "MeshProxyPatch", "mesh": "default", "name": "p", "spec": spec});
    zone.put_in_zone(&patch, ZONE);

    let xds = generate(&zone, &SCOPE_MESH);

    let copy = manager(&xds, "inbound:192.0.2.9:80@192.0.2.10");
    assert!(!has_filter(copy, CLIENT_POOLS));
}

#[test]
fn only_a_sidecar_that_asks_in_ikadas_mode_isolates_calls() {
    let installed = with_host(as_installed(zone()), &[]);
    let ours = generate(&installed, &SCOPE_ALL);
    let released = generate(&installed, &[TRANSPARENT, RESILIENCE_FEATURE]);
    let kumas_mode = generate(&with_host(zone(), &[]), &SCOPE_ALL);

    let inbound = manager(&ours, "inbound:192.0.2.9:80");
    assert!(has_filter(inbound, CLIENT_POOLS));
    assert!(inbound["http2ProtocolOptions"]["initialStreamWindowSize"].is_number());
    for xds in [released, kumas_mode] {
        let text = xds.to_string();
        assert!(!text.contains(CLIENT_POOLS));
        assert!(!text.contains("WindowSize"));
    }
}
