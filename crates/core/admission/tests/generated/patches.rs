//! MeshProxyPatches are read as leniently as Kuma reads them, and have the effect that their
//! writers mean.

use crate::{
    envoy::Batch,
    mesh::{self, body, generate, with, write},
};
use ikada_admission::{Context, Origin, WarningKind, WriteRequest};
use ikada_envoy::{Budget, Memo, json::to_value, type_urls};
use ikada_model::{Json, Key, Kind, Labels};
use serde_json::{Value, json};

fn policy(modifications: Value) -> Value {
    body(json!({
        "type": "MeshProxyPatch",
        "spec": {"default": {"appendModifications": modifications}},
    }))
}

fn cluster_value(value: &str) -> Value {
    json!({"cluster": {"operation": "Patch", "value": value}})
}

fn cluster_add(path: &str, value: Value) -> Value {
    json!({
        "cluster": {
            "operation": "Patch",
            "jsonPatches": [{"op": "add", "path": path, "value": value}],
        },
    })
}

/// A resource of the proxy after these modifications, which the write and Envoy have accepted.
fn patched(type_url: &str, name: &str, modifications: Value) -> Value {
    let base = mesh::mesh(1);
    let policy = policy(modifications);
    let mut batch = Batch::default();
    write(&base, &policy).unwrap();
    let world = with(&base, &policy);
    batch.add("the patch", &world);
    assert_eq!(batch.rejected(), Vec::<String>::new());
    let all = generate(&world, Budget::PROXY, &Memo::default()).unwrap();
    to_value(
        type_url,
        &all.iter()
            .find(|r| r.type_url == type_url && &*r.name == name)
            .unwrap()
            .bytes,
    )
    .unwrap()
}

#[test]
fn durations_of_go_and_unknown_fields_are_accepted() {
    let options = "typedExtensionProtocolOptions: \
                   {envoy.extensions.upstreams.http.v3.HttpProtocolOptions: {'@type': \
                   type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions, \
                   explicitHttpConfig: {http2ProtocolOptions: {}}, common_http_protocol_options: \
                   {idle_timeout: 1h30m, colour: red}}}";
    let modifications = json!([
        cluster_value("{connectTimeout: 2m, noSuchField: 1}"),
        cluster_add("/cleanupInterval", json!("250ms")),
        cluster_value(options)
    ]);
    let cluster = patched(type_urls::CLUSTER, "web", modifications.clone());
    assert_eq!(
        (&cluster["connectTimeout"], &cluster["cleanupInterval"]),
        (&json!("120s"), &json!("0.250s"))
    );
    assert!(
        cluster["typedExtensionProtocolOptions"]
            .to_string()
            .contains(r#""idleTimeout":"5400s""#),
        "{cluster}"
    );
    let key = Key::new(Kind::MeshProxyPatch, "default", "example");
    let spec = Json::from_value(&policy(modifications)["spec"]);
    let all = ikada_admission::warnings(
        Context::offline(),
        WriteRequest::new(Origin::File, &key, &Labels::new(), &spec),
        None,
    );
    let warnings: Vec<String> = all
        .into_iter()
        .filter(|w| w.kind == WarningKind::IgnoredField)
        .map(|w| w.message)
        .collect();
    assert!(
        warnings.len() == 2
            && warnings[0].contains("Cluster.noSuchField")
            && warnings[1].contains("colour"),
        "{warnings:?}"
    );
}

#[test]
fn a_patched_limit_is_merged_into_the_threshold_that_envoy_reads() {
    let modifications = json!([
        cluster_value(
            "circuitBreakers: {thresholds: [{maxConnections: 5000}, {priority: HIGH, maxRetries: \
             7}]}"
        ),
        cluster_add(
            "/circuitBreakers/thresholds/-",
            json!({"priority": "DEFAULT", "maxRequests": 9})
        ),
        cluster_value(
            "circuitBreakers: {perHostThresholds: [{maxConnections: 1}, {maxConnections: 2}]}"
        ),
    ]);
    let expected = json!({
        "perHostThresholds": [{"maxConnections": 2}],
        "thresholds": [
            {"maxConnections": 5000, "maxRequests": 9, "trackRemaining": true},
            {"priority": "HIGH", "maxRetries": 7},
        ],
    });
    assert_eq!(
        patched(type_urls::CLUSTER, "web", modifications)["circuitBreakers"],
        expected
    );
}

#[test]
fn a_filter_that_is_added_last_comes_before_the_router() {
    let cors = "{name: cors, typedConfig: {'@type': \
                type.googleapis.com/envoy.extensions.filters.http.cors.v3.Cors}}";
    let listener = patched(
        type_urls::LISTENER,
        "outbound:240.0.0.1:80",
        json!([{"httpFilter": {"operation": "AddLast", "value": cors}}]),
    );
    let filters = listener
        .pointer("/filterChains/0/filters/0/typedConfig/httpFilters")
        .unwrap()
        .as_array()
        .unwrap();
    assert_eq!(
        filters
            .iter()
            .map(|filter| &filter["name"])
            .collect::<Vec<_>>(),
        ["cors", "envoy.filters.http.router"]
    );
}

#[test]
fn a_value_that_envoy_rejects_is_rejected_at_write() {
    let timeout = json!([{"op": "add", "path": "/streamIdleTimeout", "value": "-1s"}]);
    for modification in [
        cluster_value("connectTimeout: 0s"),
        cluster_value("healthChecks: [{timeout: 1s}]"),
        cluster_add("/outlierDetection/maxEjectionPercent", json!(101)),
        cluster_add("/connectTimeout", json!("soon")),
        cluster_add(&"/a".repeat(20_000), json!(1)),
        json!({
            "networkFilter": {
                "operation": "Patch",
                "match": {"name": "envoy.filters.network.http_connection_manager"},
                "jsonPatches": timeout,
            },
        }),
    ] {
        let why = write(&mesh::mesh(1), &policy(json!([modification])))
            .map(drop)
            .unwrap_err();
        assert!(why.contains("native Envoy resource is not valid"), "{why}");
    }
}
