//! Sidecars that share an address serve their metrics on different ports.

use crate::{common::Filler, routes::dataplane};
use ikada_envoy::{
    ProxyContext, ProxyMetadata, ProxySecrets, Settings, config_view, generate, scrape::Finder,
    type_urls,
};
use ikada_model::{Kind, labels::METRICS_PORT};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// Returns the ports of a proxy's metrics listeners, which must be those that Prometheus is told.
fn ports(resources: &[Value], label: Option<&str>) -> Vec<u64> {
    let inbound = json!({"port": 80, "tags": {"kuma.io/service": "web"}});
    let mut web = dataplane("web", &json!({"address": "10.0.0.2", "inbound": [inbound]}));
    if let Some(port) = label {
        web["labels"] = json!({METRICS_PORT: port});
    }
    let mut filler = Filler::default();
    for resource in resources.iter().chain([&web]) {
        filler.put(resource);
    }

    let world = filler.world();
    let context = ProxyContext {
        world: &world,
        dataplane: world.find(Kind::Dataplane, "default", "web").unwrap(),
        metadata: &ProxyMetadata::from_json(&json!({
            "dataplane.admin.port": "9901",
            "dataplane.readinessReporter.port": "9902",
        })),
        settings: &Settings::default(),
        secrets: &ProxySecrets::dummy(),
        include_shadow: false,
    };
    let view = config_view(&generate(&context).unwrap()).unwrap();
    let listeners = view["xds"][type_urls::LISTENER].as_object().unwrap();
    let served: BTreeSet<u64> = listeners
        .iter()
        .filter(|(name, _)| name.contains("prometheus"))
        .filter_map(|(_, listener)| listener["address"]["socketAddress"]["portValue"].as_u64())
        .collect();

    let targets = Finder::new(&world, "default").targets(context.dataplane);
    assert_eq!(
        BTreeSet::from_iter(targets.into_values().map(|target| target.address)),
        BTreeSet::from_iter(served.iter().map(|port| format!("10.0.0.2:{port}")))
    );
    Vec::from_iter(served)
}

#[test]
fn the_label_moves_all_ports_of_a_mesh_metric() {
    let backend = |port: u16, client: &str| {
        let prometheus = json!({"port": port, "path": "/metrics", "clientId": client});
        json!({"type": "Prometheus", "prometheus": prometheus})
    };
    let spec = json!({"default": {"backends": [backend(9000, "team"), backend(5670, "all")]}});
    let resources = [
        json!({"type": "Mesh", "name": "default"}),
        json!({"type": "MeshMetric", "mesh": "default", "name": "metrics", "spec": spec}),
    ];

    assert_eq!(ports(&resources, None), [5670, 9000]);
    assert_eq!(ports(&resources, Some("15103")), [15103, 15104]);
    assert_eq!(ports(&resources, Some("none")), [5670, 9000]);
}

#[test]
fn the_label_moves_the_port_of_the_mesh() {
    let backends = json!([{"name": "p", "type": "prometheus"}]);
    let metrics = json!({"enabledBackend": "p", "backends": backends});
    let resources = [json!({"type": "Mesh", "name": "default", "metrics": metrics})];

    assert_eq!(ports(&resources, None), [5670]);
    assert_eq!(ports(&resources, Some("15103")), [15103]);
}
