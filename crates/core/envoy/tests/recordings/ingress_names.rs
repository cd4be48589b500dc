//! An ingress that advertises a name with several addresses.

use crate::{
    common::Filler,
    live_zones::configuration_with,
    zones::{EVERYWHERE, east},
};
use ikada_envoy::{
    ProxyMetadata, Settings,
    type_urls::{CLUSTER, ENDPOINT},
};
use ikada_model::{JsonExt, labels};
use ikada_topology::{HostAddresses, MAX_ADDRESSES};
use serde_json::{Value, json};
use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

const NAME: &str = "north.example.org";
const NORTH: &str = "default_web__north_msvc_80";
const NORTH_PORT: u64 = 3;

/// The zone `east`. The only ingress of `north` advertises [`NAME`].
fn zone(mesh_labels: &Value) -> Filler {
    let mut zone = east();
    zone.put(&json!({
        "type": "Mesh",
        "name": "default",
        "labels": mesh_labels,
        "mtls": {"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]},
    }));
    let tags = json!({"kuma.io/service": "web", "kuma.io/zone": "north"});
    zone.put(&json!({
        "type": "ZoneIngress",
        "name": "n",
        "zone": "north",
        "availableServices": [{"mesh": "default", "instances": 1, "tags": tags}],
        "networking": {"port": 8, "advertisedAddress": NAME, "advertisedPort": NORTH_PORT},
    }));

    let north = json!({"kind": "MeshService", "labels": {"kuma.io/zone": "north"}, "port": 80});
    let everywhere = json!({"kind": "MeshMultiZoneService", "name": "web", "port": 80});
    let networking = json!({
        "address": "10.0.0.2",
        "inbound": [{"port": 80, "tags": {"kuma.io/service": "shop"}}],
        "outbound": [
            {"port": 1001, "tags": {"kuma.io/service": "web"}},
            {"port": 1002, "backendRef": everywhere},
            {"port": 1003, "backendRef": north},
        ],
    });
    zone.put_in_zone(
        &json!({"type": "Dataplane", "mesh": "default", "name": "shop", "networking": networking}),
        "east",
    );
    zone
}

/// The configuration of `shop` while the name has so many addresses.
fn shop(zone: &Filler, count: usize) -> Value {
    let answer = (1..)
        .take(count)
        .map(|last| IpAddr::from([192, 0, 2, last]));
    let settings = Settings {
        zone: "east".to_owned(),
        hosts: Arc::new([(NAME.to_owned(), HostAddresses::of(answer).unwrap())].into()),
        ..Settings::default()
    };
    configuration_with(&zone.world, &settings, "shop", &ProxyMetadata::default())
}

/// The weight of each address, by port. Each zone has ports of its own.
fn weights(xds: &Value, cluster: &str) -> BTreeMap<u64, BTreeMap<String, u64>> {
    let mut found = BTreeMap::<_, BTreeMap<_, _>>::new();
    for group in xds[ENDPOINT][cluster]["endpoints"].items() {
        for endpoint in group["lbEndpoints"].items() {
            let socket = &endpoint["endpoint"]["address"]["socketAddress"];
            let of_port = found
                .entry(socket["portValue"].as_u64().unwrap())
                .or_default();
            let weight = endpoint["loadBalancingWeight"].as_u64().unwrap();
            of_port.insert(socket["address"].text().to_owned(), weight);
        }
    }
    found
}

/// The weight of `north`, and that of all endpoints.
fn share_of_north(xds: &Value, cluster: &str) -> (u64, u64) {
    let all = weights(xds, cluster);
    let total = all.values().flat_map(BTreeMap::values).sum();
    (all[&NORTH_PORT].values().sum(), total)
}

#[test]
fn each_address_is_an_endpoint_and_together_they_weigh_as_much_as_one() {
    for mesh_labels in [json!({}), json!({labels::DEFAULTS: "0.5.0"})] {
        let zone = zone(&mesh_labels);
        let with_one = shop(&zone, 1);

        for count in [2, 3, 7, MAX_ADDRESSES] {
            let xds = shop(&zone, count);
            for cluster in ["web", EVERYWHERE, NORTH] {
                let (before, total_before) = share_of_north(&with_one, cluster);
                let (after, total_after) = share_of_north(&xds, cluster);

                let case = format!("{count} addresses of {cluster} with {mesh_labels}");
                assert_eq!(weights(&xds, cluster)[&NORTH_PORT].len(), count, "{case}");
                assert_eq!(after * total_before, before * total_after, "{case}");
            }
        }
    }
}

#[test]
fn a_client_ejects_a_dead_address_only_if_the_name_has_another() {
    let zone = zone(&json!({}));
    let ejects = |count| shop(&zone, count)[CLUSTER][NORTH]["outlierDetection"].is_object();

    assert!(!ejects(1));
    assert!(ejects(2));
}

#[test]
fn a_mesh_zone_address_is_dialled_at_all_addresses_too() {
    let mut zone = zone(&json!({}));
    zone.put(&json!({
        "type": "MeshZoneAddress",
        "mesh": "default",
        "name": "edge",
        "labels": {"kuma.io/zone": "north", "kuma.io/origin": "global"},
        "spec": {"address": NAME, "port": 4},
    }));

    let found = weights(&shop(&zone, 2), NORTH);

    assert_eq!(Vec::from_iter(found[&4].keys()), ["192.0.2.1", "192.0.2.2"]);
}
