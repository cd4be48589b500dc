//! Golden files of generated configuration, from inputs in `tests/golden`. They need nothing beside
//! the repository.
//!
//! A policy's file shows only what the policy changes, so that a change to the common part touches
//! one file. The inputs have a Mesh without labels, as in Kuma. The files `installed-*` show what
//! differs in the mesh of `ikada-cp init`. `make golden` rewrites all of them.

use crate::{
    common::{Filler, yaml},
    gateways,
    live_zones::configuration,
};
use ikada_envoy::{
    POLICIES, ProxyMetadata,
    bootstrap::{BootstrapParams, BootstrapRequest, Subject, generate, to_yaml},
    type_urls,
};
use ikada_model::{Kind, ProxyKind, decode, mesh::installed, tunnel};
use serde_json::{Map, Value, json};
use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

pub const ZONE: &str = "east";

pub fn input(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/golden")
        .join(name)
}

/// Adds the sample policies of a kind.
pub fn add_policies(zone: &mut Filler, kind: &str) {
    for policy in yaml(&input(&format!("policies/{kind}.yaml"))) {
        zone.put_in_zone(&policy, ZONE);
    }
}

/// The zone with a Mesh as in Kuma.
pub fn zone() -> Filler {
    zone_of("mesh.yaml")
}

/// Gives the Mesh of a zone the labels of `ikada-cp init`.
pub fn as_installed(mut zone: Filler) -> Filler {
    let mut mesh = zone.world.mesh("default").unwrap().spec.parsed();
    mesh["type"] = json!("Mesh");
    mesh["name"] = json!("default");
    mesh["labels"] = json!(installed::labels());
    zone.put(&mesh);
    zone
}

fn zone_of(file: &str) -> Filler {
    let mut zone = Filler::default();
    yaml(&input(file))
        .iter()
        .for_each(|resource| zone.put_in_zone(resource, ZONE));
    zone
}

fn generated(zone: &Filler, proxy: &str) -> Value {
    let metadata = json!({
        "features": [
            "feature-embedded-dns",
            "feature-strict-inbound-ports",
            "feature-opa-via-ikada-dp",
        ],
        "dataplane.dns.port": "15053",
        "workdir": "/run/ikada",
    });
    configuration(
        &zone.world,
        ZONE,
        proxy,
        &ProxyMetadata::from_json(&metadata),
    )
}

fn assert_golden(name: &str, value: &Value) {
    insta::with_settings!({ snapshot_path => input("expected"), prepend_module_to_snapshot => false, omit_expression => true }, {
        insta::assert_snapshot!(name, to_yaml(value).unwrap());
    });
}

/// Returns the parts of `after` that differ from `before`. A list of the same length becomes a map
/// from the indexes that differ.
fn changes(before: &Value, after: &Value) -> Option<Value> {
    match (before, after) {
        _ if before == after => None,
        (Value::Object(old), Value::Object(new)) => {
            let keys: BTreeSet<_> = old.keys().chain(new.keys()).collect();
            Some(
                keys.into_iter()
                    .filter_map(|key| Some((key.clone(), changes(&before[key], &after[key])?)))
                    .collect(),
            )
        }
        (Value::Array(old), Value::Array(new)) if old.len() == new.len() => Some(
            old.iter()
                .zip(new)
                .enumerate()
                .filter_map(|(i, (old, new))| Some((format!("[{i}]"), changes(old, new)?)))
                .collect(),
        ),
        (_, Value::Null) => Some("(removed)".into()),
        _ => Some(after.clone()),
    }
}

#[test]
fn each_type_of_proxy_without_policies() {
    let installed = as_installed(zone());
    let zone = zone();
    for proxy in ["shop", "transparent", "ingress", "egress", "mesh-ingress"] {
        let xds = generated(&zone, proxy);
        let changed = changes(&xds, &generated(&installed, proxy));

        assert_golden(&format!("proxy-{proxy}"), &xds);
        assert_golden(&format!("installed-proxy-{proxy}"), &changed.into());
    }
}

#[test]
fn what_tunnels_add_to_an_open_and_a_closed_ingress() {
    let mut zone = as_installed(zone());
    for ingress in yaml(&input("tunnels.yaml")) {
        zone.put(&ingress);
    }

    for (name, proxy) in [("open", "ingress"), ("closed", "closed-ingress")] {
        let metadata = json!({"features": [tunnel::FEATURE], "workdir": "/run/ikada"});
        let metadata = ProxyMetadata::from_json(&metadata);
        let with_tunnels = configuration(&zone.world, ZONE, proxy, &metadata);

        let changed = changes(&generated(&zone, proxy), &with_tunnels);
        assert_golden(&format!("tunnels-{name}-ingress"), &changed.into());
    }
}

#[test]
fn the_initial_policies_of_the_installed_mesh() {
    let mut zone = with_gateway(as_installed(zone()));
    let both = |zone: &Filler| json!({"shop": generated(zone, "shop"), "edge": gateway_xds(zone)});
    let before = both(&zone);

    let policies = ikada_admission::default_policies("default", &installed::labels(), false);
    for (kind, name, spec) in policies {
        let policy = json!({"type": kind.name(), "mesh": "default", "name": name, "spec": spec});
        zone.put_in_zone(&policy, ZONE);
    }

    let changed = changes(&before, &both(&zone)).unwrap();
    assert_golden("installed-initial-policies", &changed);
}

/// A new row of [`POLICIES`] fails here until it has an input.
#[test]
fn each_policy_on_a_sidecar() {
    let kinds = POLICIES.iter().map(|policy| policy.kind);
    assert_policies("mesh.yaml", "policies", kinds, "installed-policies");
}

/// The filters are left out, because they are those of a permissive inbound.
#[test]
fn the_chains_of_an_inbound_that_admits_addresses() {
    let mut zone = zone();
    for permission in yaml(&input("addresses.yaml")) {
        zone.put_in_zone(&permission, ZONE);
    }

    let listeners = &mut generated(&zone, "ledger-1")[type_urls::LISTENER];
    let mut inbound = listeners["inbound:192.0.2.3:5432"].take();
    for chain in inbound["filterChains"].as_array_mut().unwrap() {
        chain["filters"] = "…".into();
        if let Some(socket) = chain.get_mut("transportSocket") {
            *socket = "…".into();
        }
    }

    assert_golden("admitted-addresses", &inbound);
}

/// Compares what each kind changes with its own file. The file `installed_name` has the kinds that
/// change something else in the installed mesh.
fn assert_policies(
    mesh_file: &str,
    folder: &str,
    kinds: impl Iterator<Item = Kind>,
    installed_name: &str,
) {
    let mut differing = Map::new();
    for kind in kinds {
        let in_kuma_mesh = change_by(zone_of(mesh_file), kind, folder);
        let in_installed_mesh = change_by(as_installed(zone_of(mesh_file)), kind, folder);

        assert_golden(kind.name(), &in_kuma_mesh);
        if in_installed_mesh != in_kuma_mesh {
            differing.insert(kind.name().to_owned(), in_installed_mesh);
        }
    }
    assert_golden(installed_name, &differing.into());
}

/// Returns what the sample policies of a kind change in the proxy that shows them best.
fn change_by(mut zone: Filler, kind: Kind, folder: &str) -> Value {
    let proxy = match kind {
        Kind::MeshPassthrough => "transparent",
        // It reaches sidecars through the virtual IPs that a controller stores.
        Kind::VirtualOutbound => "ingress",
        _ => "shop",
    };

    let before = generated(&zone, proxy);
    add_valid(&mut zone, &format!("{folder}/{}.yaml", kind.name()));
    changes(&before, &generated(&zone, proxy))
        .unwrap_or_else(|| panic!("{} changes nothing", kind.name()))
}

#[test]
fn each_legacy_policy() {
    let kinds = ikada_envoy::legacy_kinds().chain([Kind::ExternalService, Kind::VirtualOutbound]);
    assert_policies(
        "legacy/mesh.yaml",
        "legacy",
        kinds,
        "installed-legacy-policies",
    );
}

#[test]
fn a_proxy_without_an_evaluator_denies_requests_and_gets_no_modules() {
    let mut zone = zone();
    add_policies(&mut zone, "MeshOPA");
    let own = generated(&zone, "shop").to_string();
    let stock = configuration(&zone.world, ZONE, "shop", &ProxyMetadata::default()).to_string();
    assert!(own.contains("failureModeAllow") && own.contains("package reads"));
    assert!(
        stock.contains("ExtAuthz")
            && !stock.contains("failureModeAllow")
            && !stock.contains("package reads")
    );
}

#[test]
fn a_mesh_health_check_replaces_a_health_check() {
    let with = |files: &[&str]| {
        let mut zone = zone_of("legacy/mesh.yaml");
        files
            .iter()
            .flat_map(|file| yaml(&input(file)))
            .for_each(|policy| zone.put_in_zone(&policy, ZONE));
        generated(&zone, "shop")[ikada_envoy::type_urls::CLUSTER]["stock"]["healthChecks"].clone()
    };
    let old = "legacy/HealthCheck.yaml";
    let new = "policies/MeshHealthCheck.yaml";
    assert!(with(&[old]).is_array() && with(&[old]) != with(&[new]));
    assert_eq!(with(&[old, new]), with(&[new]));
}

/// The configuration of "shop" in the legacy mesh, with these resources added.
fn legacy_shop_with(resources: &[Value]) -> Value {
    let mut zone = zone_of("legacy/mesh.yaml");
    resources
        .iter()
        .for_each(|resource| zone.put_in_zone(resource, ZONE));
    generated(&zone, "shop")
}

fn outbound_filter(xds: &Value, port: u32) -> Value {
    xds[ikada_envoy::type_urls::LISTENER][format!("outbound:127.0.0.1:{port}")]["filterChains"][0]
        ["filters"][0]["typedConfig"]
        .clone()
}

fn from_shop(kind: &str, service: &str, conf: Value) -> Value {
    let [sources, destinations] =
        ["shop", service].map(|name| json!([{"match": {"kuma.io/service": name}}]));
    json!({
        "type": kind,
        "mesh": "default",
        "name": service,
        "sources": sources,
        "destinations": destinations,
        "conf": conf,
    })
}

#[test]
fn a_traffic_route_carries_web_sockets() {
    let xds = legacy_shop_with(&[
        json!({"type": "Mesh", "name": "default", "networking": {"webSockets": true}}),
    ]);
    assert_eq!(
        outbound_filter(&xds, 7001)["upgradeConfigs"][0]["upgradeType"],
        "websocket"
    );
}

#[test]
fn a_service_that_only_a_traffic_route_makes_http_keeps_its_timeout() {
    let to =
        json!([{"targetRef": {"kind": "Mesh"}, "default": {"http": {"requestTimeout": "15s"}}}]);
    let xds = legacy_shop_with(&[
        from_shop(
            "TrafficRoute",
            "payments",
            json!({"destination": {"kuma.io/service": "stock"}}),
        ),
        from_shop(
            "Timeout",
            "payments",
            json!({"http": {"requestTimeout": "60s", "idleTimeout": "40s"}}),
        ),
        json!({"type": "MeshTimeout", "mesh": "default", "name": "all", "spec": {"to": to}}),
    ]);
    let timeout = |port: u32| {
        outbound_filter(&xds, port)["routeConfig"]["virtualHosts"][0]["routes"][0]["route"]
            ["timeout"]
            .clone()
    };
    assert_eq!([timeout(7001), timeout(7004)], ["15s", "60s"]);
    assert_eq!(
        outbound_filter(&xds, 7004)["commonHttpProtocolOptions"]["idleTimeout"],
        "40s"
    );
}

#[test]
fn a_route_to_a_mesh_external_service_leaves_the_traffic_routes_in_force() {
    let canary = from_shop(
        "TrafficRoute",
        "stock",
        json!({"destination": {"kuma.io/service": "stock", "version": "v2"}}),
    );
    let outside = json!({
        "match": {"type": "HostnameGenerator", "port": 80, "protocol": "http"},
        "endpoints": [{"address": "a.example", "port": 80}],
    });
    let rule = json!({"matches": [{"path": {"type": "PathPrefix", "value": "/a"}}], "default": {}});
    let to =
        json!([{"targetRef": {"kind": "MeshExternalService", "name": "outside"}, "rules": [rule]}]);
    let all = [
        canary,
        json!({
            "type": "MeshExternalService",
            "mesh": "default",
            "name": "outside",
            "spec": outside,
        }),
        json!({"type": "MeshHTTPRoute", "mesh": "default", "name": "outside", "spec": {"to": to}}),
    ];
    assert_eq!(
        outbound_filter(&legacy_shop_with(&all), 7001),
        outbound_filter(&legacy_shop_with(&all[..1]), 7001)
    );
}

#[test]
fn a_raw_resource_replaces_the_one_with_its_inner_name() {
    let raw = json!({
        "name": "other",
        "version": "v1",
        "resource": "{'@type': type.googleapis.com/envoy.config.cluster.v3.Cluster, name: ledger}",
    });
    let conf = json!({"imports": ["default-proxy"], "resources": [raw]});
    let xds = legacy_shop_with(&[
        json!({"type": "ProxyTemplate", "mesh": "default", "name": "raw", "conf": conf}),
    ]);
    let clusters = &xds[ikada_envoy::type_urls::CLUSTER];
    assert_eq!(
        (&clusters["ledger"], &clusters["other"]),
        (&json!({"name": "ledger"}), &Value::Null)
    );
}

fn add_valid(zone: &mut Filler, file: &str) {
    for resource in yaml(&input(file)) {
        let kind = resource["type"].as_str().and_then(Kind::by_name).unwrap();
        decode::decode(kind, &resource)
            .unwrap_or_else(|error| panic!("{kind} in {file} is not valid: {error:?}"));
        zone.put_in_zone(&resource, ZONE);
    }
}

fn with_gateway(mut zone: Filler) -> Filler {
    let certificate = gateways::certificate().bundle();
    zone.put(&gateways::secret("shop-example", &certificate));
    add_valid(&mut zone, "gateway.yaml");
    zone
}

fn gateway_xds(zone: &Filler) -> Value {
    let mut xds = generated(zone, "edge");
    xds[ikada_envoy::type_urls::SECRET]["cert.ecdsa:secret:shop-example"]["tlsCertificate"] =
        "(new for each run)".into();
    xds
}

#[test]
fn a_gateway_and_its_policies() {
    let [(plain, edits), (installed_plain, installed_edits)] =
        [zone(), as_installed(zone())].map(|zone| {
            let mut zone = with_gateway(zone);
            let plain = gateway_xds(&zone);
            add_valid(&mut zone, "gateway-policies.yaml");
            let edits = changes(&plain, &gateway_xds(&zone)).unwrap();
            (plain, edits)
        });

    assert_golden("proxy-gateway", &plain);
    assert_golden("gateway-policies", &edits);
    assert_golden(
        "installed-proxy-gateway",
        &changes(&plain, &installed_plain).into(),
    );
    assert_golden("installed-gateway-policies", &installed_edits);
}

#[test]
fn the_bootstrap_of_each_type_of_proxy() {
    let world = zone().world();
    for (name, proxy_type, mesh) in [
        ("shop", "dataplane", "default"),
        ("ingress", "ingress", ""),
        ("egress", "egress", ""),
    ] {
        let request = json!({
            "mesh": mesh,
            "name": name,
            "proxyType": proxy_type,
            "dataplaneToken": "token",
            "workdir": "/run/ikada",
            "version": {"kumaDp": {"version": "2.14.3"}, "envoy": {"version": "1.40.0"}},
        });
        let request = BootstrapRequest::parse(request.to_string().as_bytes()).unwrap();
        let resource = ProxyKind::ALL
            .into_iter()
            .flat_map(|kind| world.list(kind.resource()))
            .find(|proxy| proxy.name() == name)
            .unwrap();
        let subject = Subject {
            resource,
            mesh: world.mesh(mesh).map(|mesh| &**mesh),
            host: "cp.example",
            ipv4_only: false,
            server_pem: "PEM",
        };
        assert_golden(
            &format!("bootstrap-{name}"),
            &generate(&request, &subject, &BootstrapParams::default()).unwrap(),
        );
    }
}
