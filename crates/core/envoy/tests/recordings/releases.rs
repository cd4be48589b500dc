//! The `kuma-dp` of each release, from its bootstrap request to its configuration.

use crate::common::Filler;
use ikada_envoy::{
    ProxyContext, ProxyMetadata, ProxySecrets, Settings,
    bootstrap::{self, BootstrapParams, BootstrapRequest, Subject},
    config_view, generate,
};
use ikada_model::{Kind, release::Release};
use serde_json::{Value, json};

/// Checks the configuration of the proxy that sends this request, and returns its bootstrap.
fn start(release: Release, request: &Value) -> Value {
    let request = BootstrapRequest::parse(request.to_string().as_bytes()).unwrap();
    let mut filler = Filler::default();
    filler.put(&json!({"type": "Mesh", "name": "default", "meshServices": {"mode": "Exclusive"}}));
    filler.put(&request.inline_resource().unwrap().unwrap());
    let world = &filler.world();
    let dataplane = world
        .find(Kind::Dataplane, "default", &request.name)
        .unwrap();
    let subject = Subject {
        resource: dataplane,
        mesh: world.mesh("default").map(|mesh| &**mesh),
        host: "localhost",
        ipv4_only: false,
        server_pem: "PEM",
    };
    let bootstrap = bootstrap::generate(&request, &subject, &BootstrapParams::default()).unwrap();
    let context = ProxyContext {
        world,
        dataplane,
        metadata: &ProxyMetadata::from_json(&bootstrap["node"]["metadata"]),
        settings: &Settings::default(),
        secrets: &ProxySecrets::dummy(),
        include_shadow: false,
    };
    let all = config_view(&generate(&context).unwrap())
        .unwrap()
        .to_string();
    let has_socket = release != Release::V2_13;
    assert_eq!(
        bootstrap["admin"]["address"]["pipe"].is_object(),
        has_socket,
        "{release}"
    );
    assert_eq!(
        all.contains("kuma-envoy-admin.sock"),
        has_socket,
        "{release}"
    );
    assert_eq!(
        ads_type(&bootstrap) == "DELTA_GRPC",
        release == Release::V3_0
    );
    assert_eq!(
        all.contains("self_inbound_"),
        release == Release::V3_0,
        "{all}"
    );
    assert_eq!(bootstrap["node"]["cluster"], "cart");
    if request.dataplane_config.is_some() {
        assert!(
            all.contains("\"/dns\"") && !all.contains("dns_filter"),
            "{release}: {all}"
        );
    }
    bootstrap
}

fn ads_type(bootstrap: &Value) -> &Value {
    &bootstrap["dynamicResources"]["adsConfig"]["apiType"]
}

#[test]
fn a_proxy_gets_the_admin_api_the_dns_records_and_the_xds_of_its_release() {
    for release in Release::ALL {
        let mut features = vec!["feature-transparent-proxy-in-dataplane-metadata"];
        let mut inbound = json!({"port": 80});
        if release != Release::V3_0 {
            features.push("feature-embedded-dns");
            inbound["tags"] = json!({"kuma.io/service": "cart"});
        }
        let dataplane = json!({
            "type": "Dataplane",
            "mesh": "default",
            "name": "cart-1",
            "labels": {"kuma.io/workload": "cart"},
            "networking": {"address": "192.0.2.1", "inbound": [inbound]},
        });
        let request = json!({
            "mesh": "default",
            "name": "cart-1",
            "dataplaneResource": dataplane.to_string(),
            "version": {"kumaDp": {"version": format!("{release}.1")}},
            "features": features,
            "workdir": "/run/kuma",
            "dnsPort": 15053,
            "readinessPort": 9902,
            "dataplaneConfig": {"ipFamilyMode": "dualstack"},
        });
        start(release, &request);
    }
}

#[test]
#[ignore = "needs shared"]
fn recorded_requests_get_the_node_that_their_own_release_gave() {
    let dir = ikada_testkit::shared("reference").join("kuma-versions");
    for (release, name) in Release::ALL
        .into_iter()
        .zip(["2.13", "2.14", "3.0-derived"])
    {
        let text = std::fs::read(dir.join(format!("bootstrap-{name}.json"))).unwrap();
        let cases: Value = serde_json::from_slice(&text).unwrap();
        for case in [
            &cases["defaults"],
            &cases["transparentProxyWithEmbeddedDns"],
        ] {
            let bootstrap = start(release, &case["request"]);
            assert_eq!(*ads_type(&bootstrap), case["adsApiType"]);
            assert_eq!(bootstrap["node"]["id"], case["node"]["id"]);
            // Kuma also writes the fields of the inventory that are not set.
            let recorded = ProxyMetadata {
                otel_env: case["request"]["otelEnv"].clone(),
                ..ProxyMetadata::from_json(&case["node"]["metadata"])
            };
            assert_eq!(
                ProxyMetadata::from_json(&bootstrap["node"]["metadata"]),
                recorded
            );
        }
    }
}
