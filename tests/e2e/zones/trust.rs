//! Who vouches for proxies changes while requests cross zones.

use super::advertised_egress::AdvertisedEgress;
use crate::{
    mtls::{
        identities::{Traffic, identity},
        rotation::plain_tcp,
    },
    proxies::mesh::LIMIT,
};
use anyhow::Result;
use ikada_harness::{
    Global, answers,
    apps::App,
    envoy, free_port, ikadactl,
    resources::mesh_with,
    resources::{ADDRESS, dataplane, mesh, outbound, permission},
    shows, wait_until,
};
use serde_json::{Value, json};

fn resource(kind: &str, name: &str, spec: Value) -> Value {
    json!({"type": kind, "mesh": "default", "name": name, "labels": {"app": name}, "spec": spec})
}

fn external(protocol: &str, app: &App) -> Value {
    let traffic = json!({"type": "HostnameGenerator", "port": 80, "protocol": protocol});
    resource(
        "MeshExternalService",
        "outside",
        json!({"match": traffic, "endpoints": [{"address": "127.0.0.1", "port": app.port}]}),
    )
}

fn calls(local: u16, kind: &str, name: &str, port: u16) -> Value {
    json!({"port": local, "backendRef": {"kind": kind, "labels": {"app": name}, "port": port}})
}

/// With the label that its SPIFFE id is made of.
fn named(mut dataplane: Value) -> Value {
    dataplane["labels"] = json!({"app": dataplane["name"]});
    dataplane
}

fn gate(kind: &str, port: u16) -> Result<Value> {
    let networking = json!({
        "address": ADDRESS,
        "admin": {"port": free_port()?},
        "listeners": [{"type": kind, "address": ADDRESS, "port": port}],
    });
    Ok(named(
        json!({"type": "Dataplane", "mesh": "default", "name": "gate", "networking": networking}),
    ))
}

#[tokio::test]
async fn zones_trust_each_other_and_dataplanes_are_their_proxies() -> Result<()> {
    let envoy = envoy();
    let dir = tempfile::tempdir()?;
    let app = App::start("web").await?;
    let outside = App::start("outside").await?;
    let [server, ingress, egress, to_web, to_any, to_outside] =
        [(); 6].map(|()| free_port().unwrap());
    let global = Global::start(dir.path(), &[]).await?;
    let client = "spiffe://default.east.mesh.local/app/cli";
    let allow = |app: &str, rule: Value| {
        resource(
            "MeshTrafficPermission",
            app,
            json!({
                "targetRef": {"kind": "Dataplane", "labels": {"app": app}},
                "rules": [{"default": {"allow": [rule]}}],
            }),
        )
    };
    let anywhere = json!({
        "selector": {"meshService": {"matchLabels": {"kuma.io/display-name": "web"}}},
        "ports": [{"name": "api", "port": server, "appProtocol": "http"}],
    });
    for written in [
        mesh_with("default", json!({"meshServices": {"mode": "Exclusive"}})),
        identity(),
        external("http", &outside),
        resource("MeshMultiZoneService", "any", anywhere),
        allow(
            "web",
            json!({"spiffeID": {"type": "Exact", "value": client}}),
        ),
    ] {
        global.cp.api.apply(&written).await?;
    }
    let east = global.zone(dir.path(), "east", &[]).await?;
    let west = global.zone(dir.path(), "west", &[]).await?;
    let outbounds = [
        outbound(to_web, "west", "web", server),
        calls(to_any, "MeshMultiZoneService", "any", server),
        calls(to_outside, "MeshExternalService", "outside", 80),
    ];
    let mut egress = gate("ZoneEgress", egress)?;
    let advertised = AdvertisedEgress::forward_to(&mut egress).await?;
    let _proxies = [
        west.sidecar(&envoy, &named(dataplane("web", server, app.port, &[])?))
            .await?,
        west.sidecar(&envoy, &gate("ZoneIngress", ingress)?).await?,
        east.sidecar(
            &envoy,
            &named(dataplane("cli", free_port()?, app.port, &outbounds)?),
        )
        .await?,
        east.sidecar(&envoy, &egress).await?,
    ];
    let mut address = resource(
        "MeshZoneAddress",
        "gate",
        json!({"address": ADDRESS, "port": ingress}),
    );
    address["labels"]["kuma.io/origin"] = json!("zone");
    west.cp.api.apply(&address).await?;

    // Nobody wrote a MeshTrust.
    for port in [to_web, to_any] {
        answers(port, 3, |a| {
            a.app == "web" && a.body.contains(&format!("URI={client}"))
        })
        .await?;
    }
    answers(to_outside, 1, |a| a.status == 403).await?;
    global
        .cp
        .api
        .apply(&allow(
            "gate",
            json!({"sni": {"type": "Exact", "value": "sni.extsvc.default.outside.80"}}),
        ))
        .await?;
    answers(to_outside, 1, |a| a.app == "outside").await?;

    for node in [&east.cp, &global.cp] {
        advertised.check_why(node).await?;
    }
    advertised.check_failure(&east.cp, to_outside).await?;

    // Everybody may inspect a configuration, and not everybody may read Secrets.
    let ca = ikada_pki::identity_ca("outside", std::time::SystemTime::now())?.bundle();
    let data = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, ca);
    global
        .cp
        .api
        .apply(&json!({"type": "Secret", "mesh": "default", "name": "ca-and-key", "data": data}))
        .await?;
    for (secret, is_ca) in [
        ("ca-and-key", true),
        ("dataplane-token-signing-key-default-1", false),
    ] {
        let mut secured = external("http", &outside);
        secured["spec"]["tls"] =
            json!({"enabled": true, "verification": {"caCert": {"secret": secret}}});
        global.cp.api.apply(&secured).await?;
        let is_hidden = |config: &str| {
            if is_ca {
                config.contains(r#""trustedCa":{"inlineString":"[redacted]"}"#)
            } else {
                !config.contains("outside")
            }
        };
        shows(
            &east.cp,
            "/meshes/default/dataplanes/gate/_config",
            |config| is_hidden(&config.to_string()),
        )
        .await?;
    }
    Ok(())
}

#[tokio::test]
#[ignore = "long"]
async fn the_global_replaces_the_ca_of_all_zones() -> Result<()> {
    let envoy = envoy();
    let dir = tempfile::tempdir()?;
    let app = App::start("web").await?;
    let [server, to_web, to_outside] = [(); 3].map(|()| free_port().unwrap());
    let global = Global::start(dir.path(), &[]).await?;
    for written in [mesh(), permission("Allow"), external("tcp", &app)] {
        global.cp.api.apply(&written).await?;
    }
    let east = global.zone(dir.path(), "east", &[]).await?;
    let mut west = global.zone(dir.path(), "west", &[]).await?;
    let outbounds = [
        outbound(to_web, "west", "web", server),
        calls(to_outside, "MeshExternalService", "outside", 80),
    ];
    let _proxies = [
        west.sidecar(&envoy, &plain_tcp(dataplane("web", server, app.port, &[])?))
            .await?,
        west.ingress(&global, &envoy, "in").await?,
        east.sidecar(
            &envoy,
            &dataplane("cli", free_port()?, app.port, &outbounds)?,
        )
        .await?,
        east.egress(&global, &envoy, "out").await?,
    ];
    for port in [to_web, to_outside] {
        answers(port, 5, |a| a.status == 200).await?;
    }
    let traffic = [to_web, to_outside].map(Traffic::through);
    assert!(
        ikadactl(&east.cp, &["ca", "start"]).await.is_err(),
        "the Mesh is the global's"
    );

    // The proxies of a zone whose control plane is away know the old CA alone.
    west.cp.process.kill();
    ikadactl(&global.cp, &["ca", "start"]).await?;
    let refusal = ikadactl(&global.cp, &["ca", "switch", "--timeout", "0s"])
        .await
        .unwrap_err()
        .to_string();
    assert!(refusal.contains("west/web"), "{refusal}");
    west.cp.restart().await?;
    shows(&global.cp, "/meshes/default/_ca", |status| {
        status["rotation"]["acknowledged"] == 3
    })
    .await?;
    for step in ["switch", "finish"] {
        ikadactl(&global.cp, &["ca", step, "--timeout", "90s"]).await?;
    }
    for zone in [&east, &west] {
        let has_one_ca = || async {
            zone.cp
                .api
                .get("/meshes/default/dataplanes/_overview")
                .await
                .is_ok_and(|a| a.text.contains("ca-2") && !a.text.contains("ca-1"))
        };
        wait_until("the new CA and no other", LIMIT, has_one_ca).await?;
    }
    for requests in traffic {
        assert_eq!(requests.failures().await, [""; 0]);
    }
    Ok(())
}
