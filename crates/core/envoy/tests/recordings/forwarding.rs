//! A sidecar on a control plane's machine must not make its clients look local to that control
//! plane.

use crate::{common::Filler, routes::dataplane};
use ikada_envoy::{
    ProxyContext, ProxyMetadata, ProxySecrets, Settings, config_view, generate, type_urls,
};
use ikada_model::Kind;
use serde_json::json;

#[test]
fn a_tcp_inbound_reaches_the_api_from_the_forwarding_address() {
    let inbound = |port: u32, service_port: u32| {
        json!({
            "port": port,
            "servicePort": service_port,
            "serviceAddress": "127.0.0.1",
            "tags": {"kuma.io/service": "cp"},
        })
    };
    let mut w = Filler::default();
    w.put(&json!({"type": "Mesh", "name": "default"}));
    w.put(&dataplane(
        "cp",
        &json!({"address": "10.0.0.1", "inbound": [inbound(80, 5681), inbound(81, 8080)]}),
    ));
    let world = w.world();
    let metadata = ProxyMetadata::default();
    let secrets = ProxySecrets::default();
    let settings = Settings {
        control_plane_ports: vec![5681],
        ..Settings::default()
    };
    let dataplane = world.find(Kind::Dataplane, "default", "cp").unwrap();
    let context = ProxyContext {
        world: &world,
        dataplane,
        metadata: &metadata,
        settings: &settings,
        secrets: &secrets,
        include_shadow: false,
    };
    let view = config_view(&generate(&context).unwrap()).unwrap();
    let clusters = &view["xds"][type_urls::CLUSTER];
    assert_eq!(
        clusters["localhost:5681"]["upstreamBindConfig"]["sourceAddress"]["address"], "127.0.0.6",
        "{clusters}"
    );
    assert!(
        clusters["localhost:8080"].is_object()
            && clusters["localhost:8080"]["upstreamBindConfig"].is_null(),
        "{clusters}"
    );
}
