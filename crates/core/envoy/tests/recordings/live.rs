//! The recorded configurations of a running stock Kuma: the same resources must give the same
//! configuration.

use crate::common::{Filler, differences_from_kuma, recorded, yaml};
use ikada_envoy::{
    ProxyContext, ProxyMetadata, ProxySecrets, Settings, config_view, generate, type_urls,
};
use ikada_model::{Kind, Resource};
use ikada_world::World;
use serde_json::{Value, json};
use std::{path::Path, sync::Arc};

/// What the recorded proxies sent.
fn metadata(name: &str, readiness: u32) -> ProxyMetadata {
    ProxyMetadata::from_json(&json!({
        "features": [
            "feature-tcp-accesslog-via-named-pipe",
            "feature-otel-via-kuma-dp",
            "feature-strict-inbound-ports",
            "feature-reuse-port",
        ],
        "workdir": format!("/workdir/{name}"),
        "dataplane.admin.port": "9901",
        "dataplane.admin.socketPath": format!("/workdir/{name}/kuma-envoy-admin.sock"),
        "dataplane.readinessReporter.port": readiness.to_string(),
        "ipv6Enabled": true,
    }))
}

/// Mesh and default policies as recorded.
fn base(live: &Path) -> Filler {
    let mut w = Filler::default();
    let rest = live.join("01-defaults/rest");
    w.put(&recorded(&rest.join("mesh.txt")));
    for list in [
        "meshcircuitbreakers",
        "meshretries",
        "meshtimeouts",
        "meshtrafficpermissions",
    ] {
        for item in recorded(&rest.join(format!("{list}.txt")))["items"]
            .as_array()
            .unwrap()
        {
            w.put(item);
        }
    }
    w
}

/// The base, services as recorded, dataplanes and the scenario's own resources as applied.
fn world(live: &Path, scenario: Option<&str>) -> World {
    let mut w = base(live);
    for item in recorded(&live.join("01-defaults/rest/meshservices.txt"))["items"]
        .as_array()
        .unwrap()
    {
        w.put(item);
    }
    for input in ["cli", "web", "permit-all"].into_iter().chain(scenario) {
        for body in yaml(&live.join(format!("inputs/{input}.yaml"))) {
            w.put_in_zone(&body, "default");
        }
    }
    w.world()
}

fn dataplane(world: &World, name: &str) -> Arc<Resource> {
    world
        .find(Kind::Dataplane, "default", name)
        .unwrap()
        .clone()
}

/// `redacted`: as `_config` shows it, from which the recordings are.
fn view(world: &World, name: &str, metadata: &ProxyMetadata, redacted: bool) -> Value {
    let dp = dataplane(world, name);
    let settings = Settings::default();
    let secrets = ProxySecrets {
        redacted,
        ..ProxySecrets::dummy()
    };
    let context = ProxyContext {
        world,
        dataplane: &dp,
        metadata,
        settings: &settings,
        secrets: &secrets,
        include_shadow: false,
    };
    config_view(&generate(&context).unwrap()).unwrap()
}

/// As kuma-dp with transparent proxying and CoreDNS.
fn transparent_metadata(name: &str, readiness: u32) -> ProxyMetadata {
    ProxyMetadata {
        dns_port: 15054,
        ..metadata(name, readiness)
    }
}

/// MeshServices as the generator and the allocator made them while 09 and 10 were recorded:
/// addresses in the order web, db, cli.
fn with_virtual_addresses(w: &mut Filler) {
    for (i, (name, port, section, protocol)) in [
        ("web", 21000, "http", "http"),
        ("db", 21020, "tcp", "tcp"),
        ("cli", 21010, "21010", "http"),
    ]
    .iter()
    .enumerate()
    {
        w.put(&json!({
            "type": "MeshService",
            "mesh": "default",
            "name": name,
            "labels": {
                "kuma.io/display-name": name,
                "kuma.io/env": "universal",
                "kuma.io/managed-by": "meshservice-generator",
                "kuma.io/mesh": "default",
                "kuma.io/origin": "zone",
                "kuma.io/zone": "default",
            },
            "spec": {
                "state": "Available",
                "selector": {"dataplaneTags": {"kuma.io/service": name}},
                "ports": [{
                    "name": section,
                    "port": port,
                    "targetPort": port,
                    "appProtocol": protocol,
                }],
                "identities": [{"type": "ServiceTag", "value": name}],
            },
            "status": {
                "addresses": [{"hostname": format!("{name}.svc.mesh.local")}],
                "vips": [{"ip": format!("241.0.0.{i}")}],
                "tls": {"status": "Ready"},
            },
        }));
    }
}

fn transparent(live: &Path, cli: &str) -> Filler {
    let mut w = base(live);
    with_virtual_addresses(&mut w);
    for input in ["transparent/web", "transparent/db", cli, "permit-all"] {
        for body in yaml(&live.join(format!("inputs/{input}.yaml"))) {
            w.put_in_zone(&body, "default");
        }
    }
    w
}

fn check(scenario: &str, input: Option<&str>) {
    let live = ikada_testkit::shared("live");
    let proxies = [
        ("cli", metadata("cli", 9912)),
        ("web", metadata("web", 9911)),
    ];
    compare(&live, scenario, &world(&live, input), &proxies);
}

/// The recordings have no certificates.
fn mask_trust_bundle(config: &mut Value) {
    let domains =
        "/system_trust_bundle/validationContext/customValidatorConfig/typedConfig/trustDomains";
    let domains = config["xds"]
        .get_mut(type_urls::SECRET)
        .and_then(|secrets| secrets.pointer_mut(domains)?.as_array_mut());
    domains
        .into_iter()
        .flatten()
        .for_each(|domain| domain["trustBundle"]["inlineBytes"] = "MASKED".into());
}

fn compare(live: &Path, scenario: &str, world: &World, proxies: &[(&str, ProxyMetadata)]) {
    let mut wrong = Vec::new();
    for (name, metadata) in proxies {
        let want = recorded(&live.join(scenario).join(format!("{name}._config.json")));
        let mut got = view(world, name, metadata, true);
        mask_trust_bundle(&mut got);
        assert!(
            want["xds"].as_object().is_some_and(|t| t.len() >= 2),
            "{scenario}: the recording is empty"
        );
        differences_from_kuma(
            &format!("live/{scenario}"),
            name,
            &got["xds"],
            &want["xds"],
            &mut wrong,
        );
    }
    assert!(
        wrong.is_empty(),
        "{scenario}: {} differences\n{}",
        wrong.len(),
        wrong.join("\n")
    );
}

#[test]
#[ignore = "needs shared"]
fn defaults() {
    check("01-defaults", None);
}
#[test]
#[ignore = "needs shared"]
fn mesh_http_route() {
    check("02-meshhttproute", Some("02-meshhttproute"));
}
#[test]
#[ignore = "needs shared"]
fn mesh_timeout() {
    check("03-meshtimeout", Some("03-meshtimeout"));
}
#[test]
#[ignore = "needs shared"]
fn mesh_circuit_breaker() {
    check("04-meshcircuitbreaker", Some("04-meshcircuitbreaker"));
}
#[test]
#[ignore = "needs shared"]
fn mesh_retry() {
    check("05-meshretry", Some("05-meshretry"));
}
#[test]
#[ignore = "needs shared"]
fn mesh_traffic_permission() {
    check("06-meshtrafficpermission", Some("06-meshtrafficpermission"));
}
#[test]
#[ignore = "needs shared"]
fn permissive_mtls() {
    check("07-permissive-mtls", Some("07-permissive-mtls"));
}
#[test]
#[ignore = "needs shared"]
fn no_mtls() {
    check("08-no-mtls", Some("08-no-mtls"));
}

#[test]
#[ignore = "needs shared"]
fn mesh_health_check() {
    check("13-meshhealthcheck", Some("13-meshhealthcheck"));
}

#[test]
#[ignore = "needs shared"]
fn mesh_tls() {
    check("14-meshtls", Some("14-meshtls"));
}

/// Envoy would refuse it.
#[test]
#[ignore = "needs shared"]
fn mesh_tls_opens_no_ipv6_listener_on_a_machine_without_ipv6() {
    let live = ikada_testkit::shared("live");
    let got = view(
        &world(&live, Some("14-meshtls")),
        "web",
        &ProxyMetadata {
            ipv6_enabled: false,
            ..metadata("web", 9911)
        },
        false,
    );
    let names: Vec<_> = got["xds"][type_urls::LISTENER]
        .as_object()
        .unwrap()
        .keys()
        .collect();
    assert_eq!(
        names,
        ["inbound:127.0.0.1:21000", "inbound:passthrough:ipv4"]
    );
}

#[test]
#[ignore = "needs shared"]
fn mesh_tcp_route() {
    check("15-meshtcproute", Some("15-meshtcproute"));
}

#[test]
#[ignore = "needs shared"]
fn mesh_load_balancing() {
    check("16-meshloadbalancing", Some("16-meshloadbalancing"));
}

#[test]
#[ignore = "needs shared"]
fn mesh_fault_injection() {
    check("19-meshfaultinjection", Some("19-meshfaultinjection"));
}

#[test]
#[ignore = "needs shared"]
fn mesh_access_log() {
    check("17-meshaccesslog", Some("17-meshaccesslog"));
}
#[test]
#[ignore = "needs shared"]
fn mesh_trace() {
    check("18-meshtrace", Some("18-meshtrace"));
}
#[test]
#[ignore = "needs shared"]
fn mesh_metric() {
    check("21-meshmetric", Some("21-meshmetric"));
}
#[test]
#[ignore = "needs shared"]
fn mesh_rate_limit() {
    check("20-meshratelimit", Some("20-meshratelimit"));
}

/// What a control plane found out about the recorded identity.
fn ready(w: &mut Filler, identity: &Value) {
    let pattern = format!(
        "spiffe://{}{}",
        identity["spec"]["spiffeID"]["trustDomain"]
            .as_str()
            .unwrap(),
        identity["spec"]["spiffeID"]["path"].as_str().unwrap()
    );
    let mut identity = identity.clone();
    identity["labels"] = json!({"kuma.io/origin": "zone", "kuma.io/zone": "default"});
    identity["status"] = json!({
        "conditions": [
            {"type": "SpiffeIDProvider", "status": "True", "message": pattern},
            {"type": "Ready", "status": "True"},
        ],
    });
    w.put(&identity);
}

#[test]
#[ignore = "needs shared"]
fn mesh_identity() {
    let live = ikada_testkit::shared("live");
    let mut w = base(&live);
    for list in [
        live.join("01-defaults/rest/meshservices.txt"),
        live.join("24-meshidentity/meshtrusts.txt"),
    ] {
        recorded(&list)["items"]
            .as_array()
            .unwrap()
            .iter()
            .for_each(|item| w.put(item));
    }
    for input in ["cli", "web", "permit-all"] {
        yaml(&live.join(format!("inputs/{input}.yaml")))
            .iter()
            .for_each(|body| w.put_in_zone(body, "default"));
    }
    ready(&mut w, &yaml(&live.join("inputs/24-meshidentity.yaml"))[0]);
    let world = w.world();
    compare(
        &live,
        "24-meshidentity",
        &world,
        &[
            ("cli", metadata("cli", 9912)),
            ("web", metadata("web", 9911)),
        ],
    );
    // The path is made of a label that these proxies lack, so what they are sent stays with the
    // mesh's CA.
    let sent = view(&world, "web", &metadata("web", 9911), false);
    assert!(
        sent["xds"][type_urls::LISTENER]
            .to_string()
            .contains("identity_cert:secret:default"),
        "{sent}"
    );
}

#[test]
#[ignore = "needs shared"]
fn mesh_passthrough() {
    check("22-meshpassthrough", Some("22-meshpassthrough"));
}

#[test]
#[ignore = "needs shared"]
fn mesh_proxy_patch() {
    check("23-meshproxypatch", Some("23-meshproxypatch"));
}

#[test]
#[ignore = "needs shared"]
fn transparent_proxying() {
    let live = ikada_testkit::shared("live");
    let world = transparent(&live, "transparent/cli").world();
    let proxies =
        [("cli", 9912), ("web", 9911), ("db", 9913)].map(|(n, p)| (n, transparent_metadata(n, p)));
    compare(&live, "09-transparent", &world, &proxies);
}
#[test]
#[ignore = "needs shared"]
fn reachable_backends() {
    let live = ikada_testkit::shared("live");
    let world = transparent(&live, "transparent/cli-reach").world();
    compare(
        &live,
        "10-reachable-backends",
        &world,
        &[("cli", transparent_metadata("cli", 9912))],
    );
}
#[test]
#[ignore = "needs shared"]
fn reachable_services() {
    let live = ikada_testkit::shared("live");
    let mut w = transparent(&live, "transparent/cli-reach-services");
    w.put(&json!({
        "type": "Mesh",
        "name": "default",
        "mtls": {"enabledBackend": "ca-1", "backends": [{"name": "ca-1", "type": "builtin"}]},
    }));
    for service in ["web", "db", "cli"] {
        w.delete(Kind::MeshService, service);
    }
    let vips = json!({
        "0:cli": {
            "address": "240.0.0.0",
            "outbounds": [{"Port": 0, "TagSet": {"kuma.io/service": "cli"}, "Origin": "service"}],
        },
        "0:web": {
            "address": "240.0.0.2",
            "outbounds": [{"Port": 0, "TagSet": {"kuma.io/service": "web"}, "Origin": "service"}],
        },
    });
    w.put(&json!({"type": "Config", "name": "kuma-default-dns-vips", "config": vips.to_string()}));
    compare(
        &live,
        "12-reachable-services",
        &w.world(),
        &[("cli", transparent_metadata("cli", 9912))],
    );
}
