//! What a proxy gets if its Envoy lacks extensions.

use crate::{
    common::Filler,
    golden::{add_policies, zone},
};
use ikada_envoy::{
    Generation, MISSING_EXTENSIONS_KEY, Memo, MissingExtensions, ProxyContext, ProxyMetadata,
    ProxySecrets, Settings, config_view, generate_traced,
};
use ikada_model::Kind;
use serde_json::{Value, json};

const KAFKA: &str = "envoy.filters.network.kafka_broker";

/// The sidecar `shop` has every kind of listener, and some wait for their first use.
fn lacking(missing: &[&str], zone: &Filler) -> Generation {
    let metadata = json!({
        "features": [ikada_first_use::FEATURE, "feature-transparent-proxy-in-dataplane-metadata"],
        MISSING_EXTENSIONS_KEY: missing,
    });
    let context = ProxyContext {
        world: &zone.world,
        dataplane: zone.world.find(Kind::Dataplane, "default", "shop").unwrap(),
        metadata: &ProxyMetadata::from_json(&metadata),
        settings: &Settings::default(),
        secrets: &ProxySecrets::dummy(),
        include_shadow: false,
    };
    generate_traced(&context, &Memo::default())
}

fn zone_with_port(protocol: &str) -> Filler {
    let mut zone = zone();
    zone.put(&json!({
        "type": "MeshService",
        "mesh": "default",
        "name": "events",
        "spec": {"ports": [{"port": 9092, "appProtocol": protocol}]},
        "status": {"vips": [{"ip": "241.0.0.9"}]},
    }));
    zone
}

/// Removes the objects with this name, and the lists that become empty.
fn remove_named(value: &mut Value, name: &str) {
    match value {
        Value::Array(items) => items.retain_mut(|item| {
            remove_named(item, name);
            item["name"] != name
        }),
        Value::Object(fields) => fields.retain(|_, field| {
            remove_named(field, name);
            field["name"] != name && *field != json!([])
        }),
        _ => {}
    }
}

#[test]
fn kafka_without_its_filter_is_plain_tcp_to_the_byte() {
    let kafka = zone_with_port("kafka");
    let tcp = lacking(&[], &zone_with_port("tcp")).resources.unwrap();
    assert!(lacking(&[], &kafka).resources.unwrap() != tcp);
    assert!(lacking(&[KAFKA], &kafka).resources.unwrap() == tcp);
}

#[test]
fn only_the_missing_observer_is_left_out() {
    let mut zone = zone_with_port("grpc");
    add_policies(&mut zone, "MeshAccessLog");
    add_policies(&mut zone, "MeshTrace");
    let complete = config_view(&lacking(&[], &zone).resources.unwrap()).unwrap();
    for (name, has_warning) in [
        ("envoy.filters.http.grpc_stats", false),
        ("envoy.access_loggers.file", true),
        ("envoy.tracers.zipkin", true),
    ] {
        let mut expected = complete["xds"].clone();
        remove_named(&mut expected, name);
        assert!(expected != complete["xds"], "{name} is not used");
        let generation = lacking(&[KAFKA, name], &zone);
        assert_eq!(generation.warnings.concat().contains(name), has_warning);
        assert_eq!(
            config_view(&generation.resources.unwrap()).unwrap()["xds"],
            expected
        );
    }
}

#[test]
fn any_other_missing_extension_fails_the_generation_by_name_once_it_is_used() {
    for (kind, name) in [
        ("MeshOPA", "envoy.filters.http.ext_authz"),
        ("MeshRateLimit", "envoy.filters.http.local_ratelimit"),
        ("MeshFaultInjection", "envoy.filters.http.fault"),
        ("MeshPassthrough", "envoy.filters.listener.tls_inspector"),
    ] {
        let mut zone = zone();
        assert!(lacking(&[name], &zone).resources.is_ok(), "{name}");
        add_policies(&mut zone, kind);
        let error = lacking(&[name], &zone).resources.unwrap_err();
        assert!(error.to_string().contains(name), "{error}");
    }
    assert!(
        lacking(&["envoy.filters.http.rbac"], &zone())
            .resources
            .is_err()
    );
}

#[test]
fn only_the_list_of_a_real_envoy_counts() {
    let tcp = "envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy";
    let kafka = "envoy.extensions.filters.network.kafka_broker.v3.KafkaBroker";
    let lacks_kafka = |listed: &[&str]| {
        let missing = MissingExtensions::of_listed(listed.iter().map(|name| name.as_bytes()));
        missing.names().iter().any(|name| name == KAFKA)
    };
    assert!(lacks_kafka(&[tcp]));
    assert!(!lacks_kafka(&[kafka, tcp]));
    assert!(!lacks_kafka(&[]));
}
