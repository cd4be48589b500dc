//! Unified naming, collectors, direct access and old versions of Envoy, from inputs written here.

use crate::{common::Filler, live_zones::configuration};
use ikada_envoy::{
    Memo, ProxyContext, ProxyMetadata, ProxySecrets, Settings,
    type_urls::{CLUSTER, LISTENER},
    version_warnings,
};
use ikada_model::Kind;
use serde_json::{Value, json};

const INBOUND: &str = "self_inbound_dp_80";

fn policy(kind: &str, spec: &Value) -> Value {
    json!({"type": kind, "mesh": "default", "name": "p", "spec": spec})
}

fn proxy(name: &str, address: &str, more: &Value) -> Value {
    let mut networking = json!({
        "address": address,
        "inbound": [{"port": 80, "tags": {"kuma.io/service": name, "kuma.io/protocol": "http"}}],
    });
    networking
        .as_object_mut()
        .unwrap()
        .extend(more.as_object().cloned().unwrap_or_default());
    json!({"type": "Dataplane", "mesh": "default", "name": name, "networking": networking})
}

fn mesh(resources: &[Value]) -> Filler {
    let mut w = Filler::default();
    w.put(
        &json!({"type": "Mesh", "name": "default", "meshServices": {"mode": "Exclusive"},
        "metrics": {"enabledBackend": "p", "backends": [{"name": "p", "type": "prometheus"}]},
        "mtls": {"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]}}),
    );
    w.put_in_zone(&proxy("web", "10.0.0.1", &Value::Null), "east");
    resources
        .iter()
        .for_each(|resource| w.put_in_zone(resource, "east"));
    w
}

fn unified(resources: &[Value]) -> Value {
    let metadata = ProxyMetadata::from_json(
        &json!({"features": ["feature-unified-resource-naming"], "dataplane.admin.port": "9901",
        "dataplane.readinessReporter.port": "9902"}),
    );
    configuration(&mesh(resources).world, "east", "web", &metadata)
}

fn names(config: &Value, type_url: &str, prefix: &str) -> Vec<String> {
    config[type_url]
        .as_object()
        .unwrap()
        .keys()
        .filter(|name| name.starts_with(prefix))
        .cloned()
        .collect()
}

fn logs_to(endpoints: &[&str]) -> Value {
    json!({
        "backends": endpoints.iter().map(
            |e| json!({"type": "OpenTelemetry", "openTelemetry": {"endpoint": e}})
        ).collect::<Value>(),
    })
}

#[test]
fn legacy_policies_apply_with_unified_naming() {
    let any = json!([{"match": {"kuma.io/service": "*"}}]);
    for (kind, conf, effect) in [
        ("TrafficPermission", Value::Null, r#""legacy":{"#),
        (
            "FaultInjection",
            json!({"abort": {"percentage": 50, "httpStatus": 503}}),
            "envoy.filters.http.fault",
        ),
        (
            "RateLimit",
            json!({"http": {"requests": 3, "interval": "1s"}}),
            "envoy.filters.http.local_ratelimit",
        ),
    ] {
        let legacy = json!({
            "type": kind,
            "mesh": "default",
            "name": "legacy",
            "sources": any,
            "destinations": any,
            "conf": conf,
        });
        let has_effect = |resources: &[Value]| {
            unified(resources)[LISTENER][INBOUND]
                .to_string()
                .contains(effect)
        };
        assert!(has_effect(&[legacy]) && !has_effect(&[]), "{kind}");
    }
}

#[test]
fn statistics_are_named_by_listener_and_have_no_label_per_proxy() {
    let redirected = json!({
        "transparentProxying": {"redirectPortInbound": 15006, "redirectPortOutbound": 15001},
    });
    let backend = json!({
        "type": "Prometheus",
        "prometheus": {"clientId": "main", "port": 5670, "path": "/metrics"},
    });
    let config = unified(&[
        proxy("web", "10.0.0.1", &redirected),
        policy("MeshMetric", &json!({"default": {"backends": [backend]}})),
    ]);
    let named = ["self_", "system_dynamicconfig", "system_meshmetric"]
        .map(|prefix| names(&config, LISTENER, prefix))
        .concat();
    assert_eq!(named.len(), 7, "{named:?}");
    for name in named {
        assert_eq!(config[LISTENER][&name]["statPrefix"], name);
    }
    let for_sidecar = config[LISTENER]["system_dynamicconfig"].to_string();
    assert!(
        for_sidecar.contains("kuma.proxy_role")
            && !for_sidecar.contains(r#"\"dataplane\""#)
            && !for_sidecar.contains(r#"\"service\""#)
    );
    assert_eq!(
        unified(&[])[CLUSTER]["kuma:metrics:hijacker"]["circuitBreakers"],
        json!({"thresholds": [{"trackRemaining": true}]})
    );
}

#[test]
fn datadog_keeps_the_legacy_name_of_a_destination_and_local_members_give_http_timeouts() {
    let ports = json!([{"name": "api", "port": 80, "targetPort": 80, "appProtocol": "http"}]);
    let outbound = json!({
        "outbound": [{
            "port": 1080,
            "backendRef": {"kind": "MeshMultiZoneService", "name": "p", "port": 80},
        }],
    });
    let datadog =
        json!({"type": "Datadog", "datadog": {"url": "http://agent:8126", "splitService": true}});
    let mut resources = vec![
        proxy("web", "10.0.0.1", &outbound),
        policy(
            "MeshMultiZoneService",
            &json!({
                "selector": {"meshService": {"matchLabels": {"kuma.io/zone": "east"}}},
                "ports": ports,
            }),
        ),
        policy("MeshTrace", &json!({"default": {"backends": [datadog]}})),
    ];
    let has_timeouts = |config: &Value| {
        config[CLUSTER]["kri_mzsvc_default___p_api"]
            .to_string()
            .contains("commonHttpProtocolOptions")
    };
    assert!(!has_timeouts(&unified(&resources)));
    resources.push(policy(
        "MeshService",
        &json!({"selector": {"dataplaneTags": {"kuma.io/service": "web"}}, "ports": ports}),
    ));
    let config = unified(&resources);
    assert!(has_timeouts(&config), "{:?}", names(&config, CLUSTER, ""));
    assert!(
        config[LISTENER]
            .to_string()
            .contains(r#""serviceName":"web_OUTBOUND_default_p___mzsvc_80""#)
    );
}

#[test]
fn a_collector_has_one_cluster_where_it_is_used() {
    let unreached = json!([{
        "targetRef": {"kind": "MeshService", "name": "other"},
        "default": logs_to(&["unused:4317"]),
    }]);
    let mut second = policy("MeshAccessLog", &json!({"to": unreached}));
    second["name"] = "second".into();
    let config = unified(&[
        policy(
            "MeshAccessLog",
            &json!({"rules": [{"default": logs_to(&["otel", "otel:4317"])}]}),
        ),
        second,
    ]);
    assert_eq!(
        names(&config, CLUSTER, "system_meshaccesslog"),
        ["system_meshaccesslog_otel-4317"]
    );
}

#[test]
fn collectors_are_resolved_in_the_address_family_of_the_proxy() {
    let backends = logs_to(&["otel:4317"]);
    for (address, family) in [("10.0.0.1", json!("V4_ONLY")), ("2001:db8::1", Value::Null)] {
        let config = unified(&[
            proxy("web", address, &Value::Null),
            policy("MeshAccessLog", &json!({"rules": [{"default": backends}]})),
            policy("MeshTrace", &json!({"default": backends})),
            policy("MeshMetric", &json!({"default": backends})),
        ]);
        let by_name = config[CLUSTER]
            .as_object()
            .unwrap()
            .values()
            .filter(|cluster| cluster["type"] == "STRICT_DNS");
        assert_eq!(
            by_name
                .map(|cluster| &cluster["dnsLookupFamily"])
                .collect::<Vec<_>>(),
            [&family; 3]
        );
    }
}

#[test]
fn direct_access_leaves_out_the_address_of_a_listed_outbound() {
    let more = json!({
        "outbound": [{"address": "10.0.0.2", "port": 80, "tags": {"kuma.io/service": "db"}}],
        "transparentProxying": {
            "redirectPortInbound": 15006,
            "redirectPortOutbound": 15001,
            "directAccessServices": ["db", "cart"],
        },
    });
    let config = unified(&[
        proxy("web", "10.0.0.1", &more),
        proxy("db", "10.0.0.2", &Value::Null),
        proxy("cart", "10.0.0.3", &Value::Null),
    ]);
    assert_eq!(
        names(&config, LISTENER, "direct_access"),
        ["direct_access_10.0.0.3:80"]
    );
}

#[test]
fn an_old_envoy_gets_a_warning_for_each_policy_that_needs_a_newer_one() {
    let warnings = |version: &str, resources: &[Value]| {
        let world = mesh(resources).world();
        let metadata =
            ProxyMetadata::from_json(&json!({"version": {"envoy": {"version": version}}}));
        let dataplane = world.find(Kind::Dataplane, "default", "web").unwrap();
        let settings = Settings::default();
        let secrets = ProxySecrets::dummy();
        let context = ProxyContext {
            world: &world,
            dataplane,
            metadata: &metadata,
            settings: &settings,
            secrets: &secrets,
            include_shadow: false,
        };
        version_warnings(&context, &Memo::default())
    };
    let by_client = json!([{
        "matches": [{"spiffeID": {"type": "Exact", "value": "spiffe://default/a"}}],
        "default": {"http": {"requestTimeout": "1s"}},
    }]);
    let newer = [
        policy(
            "MeshAccessLog",
            &json!({"rules": [{"default": logs_to(&["otel"])}]}),
        ),
        policy("MeshTimeout", &json!({"rules": by_client})),
    ];
    assert_eq!(
        warnings("1.36.4", &newer),
        [
            "MeshAccessLog \"p\" needs Envoy 1.37 or newer, and this proxy runs 1.36: it rejects \
             listeners that have an OpenTelemetry access log",
            "MeshTimeout \"p\" needs Envoy 1.37 or newer, and this proxy runs 1.36: rules with \
             `matches` apply to no client",
        ]
    );
    for version in ["1.37.0-dev", "1.100.0", "2.0.0", "", "unknown"] {
        assert_eq!(warnings(version, &newer), [""; 0], "{version}");
    }
    let elsewhere = policy(
        "MeshTimeout",
        &json!({"targetRef": {"kind": "Dataplane", "name": "other"}, "rules": by_client}),
    );
    let to_file = policy(
        "MeshAccessLog",
        &json!({
            "rules": [{"default": {"backends": [{"type": "File", "file": {"path": "/log"}}]}}],
        }),
    );
    assert_eq!(warnings("1.36.4", &[elsewhere, to_file]), [""; 0]);
}
