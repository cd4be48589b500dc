//! Meshes that are written for Kuma 3.0, with real Envoys.

use anyhow::{Result, ensure};
use ikada_harness::{
    Global, Node, Sidecar, Zone, answers, apps::App, ctl, envoy, free_port, resources::ADDRESS,
    shows,
};
use ikada_model::{
    labels::{DISPLAY_NAME, SEMANTICS, WORKLOAD},
    mesh::V3_SETTING,
};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

fn mesh(semantics: &str) -> Value {
    let mut mesh = ikada_harness::resources::mesh_with("default", json!({}));
    mesh["labels"][SEMANTICS] = semantics.into();
    mesh
}

fn resource(kind: &str, name: &str, spec: Value) -> Value {
    json!({"type": kind, "mesh": "default", "name": name, "spec": spec})
}

fn identity() -> Value {
    let spec = json!({
        "selector": {"dataplane": {"matchLabels": {}}},
        "provider": {"type": "Bundled", "bundled": {"autogenerate": {"enabled": true}}},
    });
    resource("MeshIdentity", "all", spec)
}

fn denial() -> Value {
    let client = "spiffe://default.east.mesh.local/workload/guest";
    let spec = json!({
        "targetRef": {"kind": "Dataplane", "labels": {DISPLAY_NAME: "ledger-1"}},
        "rules": [{"default": {"deny": [{"spiffeID": {"type": "Exact", "value": client}}]}}],
    });
    resource("MeshTrafficPermission", "no-guests", spec)
}

fn dataplane(workload: &str, mut networking: Value) -> Result<Value> {
    networking["address"] = json!(ADDRESS);
    networking["admin"] = json!({"port": free_port()?});
    Ok(json!({
        "type": "Dataplane",
        "mesh": "default",
        "name": format!("{workload}-1"),
        "labels": {WORKLOAD: workload, "team": "books"},
        "networking": networking,
    }))
}

fn ledger(port: u16, application: u16) -> Result<Value> {
    let inbound = json!({
        "name": "api",
        "port": port,
        "servicePort": application,
        "serviceAddress": "127.0.0.1",
        "protocol": "http",
    });
    dataplane("ledger", json!({"inbound": [inbound]}))
}

/// Starts a proxy with an ordinary token, whose tag is only a label of the Dataplane.
async fn start(zone: &Zone, dataplane: &Value) -> Result<Sidecar> {
    let key = "/meshes/default/secrets/dataplane-token-signing-key-default-1";
    shows(&zone.cp, key, |_| true).await?;
    let workload = dataplane["labels"][WORKLOAD].as_str().unwrap();
    let claims = json!({"mesh": "default", "workload": workload, "tags": {"team": ["books"]}});
    let token = zone
        .cp
        .api
        .request("POST", "/tokens/dataplane", Some(&claims))
        .await?;
    ensure!(token.status == 200, "{}", token.text);
    Sidecar::start_with_token(
        &[&zone.cp],
        &envoy(),
        &zone.dir,
        workload,
        &dataplane.to_string(),
        &token.text,
    )
}

/// Returns all that `ikadactl apply` prints.
async fn apply(cp: &Node, resource: &Value) -> Result<String> {
    let file = cp.dir().join("resource.json");
    std::fs::write(&file, resource.to_string())?;
    let output = ctl(Some(cp), &["apply", "-f", file.to_str().unwrap()]).await;
    Ok(String::from_utf8([output.stdout, output.stderr].concat())?)
}

#[tokio::test]
async fn two_zones_permit_deny_and_encrypt_as_in_kuma_3() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let app = App::start("ledger").await?;
    let [inbound, ingress, of_clerk, of_guest] = [(); 4].map(|()| free_port().unwrap());
    let global = Global::start(dir.path(), &[]).await?;
    let east_zone = json!({"type": "Prefix", "value": "spiffe://default.east.mesh.local"});
    let rules = json!({"rules": [{"default": {"allow": [{"spiffeID": east_zone}]}}]});
    let permission = resource("MeshTrafficPermission", "east", rules);
    for written in [mesh("v3"), identity(), permission, denial()] {
        global.cp.api.apply(&written).await?;
    }

    let without_scope = json!({"zone": "east"});
    let token = global
        .cp
        .api
        .request("POST", "/tokens/zone", Some(&without_scope))
        .await?;
    assert_eq!(token.status, 200, "{}", token.text);
    let token_file = dir.path().join("without-scope.token");
    std::fs::write(&token_file, token.text)?;
    let setting = (
        "KUMA_MULTIZONE_ZONE_KDS_AUTH_TOKEN_PATH",
        token_file.to_str().unwrap(),
    );
    let east = global.zone(dir.path(), "east", &[setting]).await?;
    let west = global.zone(dir.path(), "west", &[]).await?;

    let backend = json!({"kind": "MeshService", "name": "ledger", "port": inbound});
    let calls = |port: u16| json!({"outbound": [{"port": port, "backendRef": backend}]});
    let listener = json!({"type": "ZoneIngress", "address": ADDRESS, "port": ingress});
    let _proxies = [
        start(&east, &dataplane("clerk", calls(of_clerk))?).await?,
        start(&east, &dataplane("guest", calls(of_guest))?).await?,
        start(&west, &ledger(inbound, app.port)?).await?,
        start(&west, &dataplane("door", json!({"listeners": [listener]}))?).await?,
    ];
    let mut address = resource(
        "MeshZoneAddress",
        "west",
        json!({"address": ADDRESS, "port": ingress}),
    );
    address["labels"] = json!({"kuma.io/origin": "zone"});
    west.cp.api.apply(&address).await?;

    let clerk = "URI=spiffe://default.east.mesh.local/workload/clerk";
    answers(of_clerk, 3, |answer| {
        answer.status == 200 && answer.body.contains(clerk)
    })
    .await?;
    let served = app.requests();
    answers(of_guest, 3, |answer| answer.status == 403).await?;
    let mut plain = TcpStream::connect((ADDRESS, inbound)).await?;
    plain
        .write_all(b"GET / HTTP/1.1\r\nHost: ledger\r\nConnection: close\r\n\r\n")
        .await?;
    let mut reply = Vec::new();
    // Envoy may reset the connection.
    plain.read_to_end(&mut reply).await.ok();
    assert!(!reply.starts_with(b"HTTP"));
    assert_eq!(app.requests(), served);

    let service = west
        .cp
        .api
        .get("/meshes/default/meshservices/ledger")
        .await?
        .json()?;
    let name = "spiffe://default.west.mesh.local/workload/ledger";
    assert_eq!(
        service["spec"]["identities"],
        json!([{"type": "SpiffeID", "value": name}])
    );

    // A namespace's policy reaches the clients in other zones, and only for its own service.
    let target = json!({"kind": "MeshService", "labels": {DISPLAY_NAME: "ledger"}});
    let to = json!({"to": [{"targetRef": target, "default": {"idleTimeout": "77s"}}]});
    let mut producer = resource("MeshTimeout", "of-producer", to);
    producer["labels"] = json!({
        "kuma.io/origin": "zone",
        "kuma.io/policy-role": "producer",
        "k8s.kuma.io/namespace": "books",
    });
    west.cp.api.apply(&producer).await?;
    shows(
        &east.cp,
        "/meshes/default/meshtimeouts?name=of-producer",
        |list| {
            list["items"][0]["spec"]["to"][0]["targetRef"]["labels"]["k8s.kuma.io/namespace"]
                == "books"
        },
    )
    .await?;

    // Without the setting, the name no longer finds the service of another zone.
    let mut exclusive = mesh("v2");
    exclusive["meshServices"] = json!({"mode": "Exclusive"});
    let config = "/meshes/default/dataplanes/clerk-1/_config";
    let listener = format!("\"portValue\":{of_clerk}");
    shows(&east.cp, config, |config| {
        config.to_string().contains(&listener)
    })
    .await?;
    global.cp.api.apply(&exclusive).await?;
    shows(&east.cp, config, |config| {
        !config.to_string().contains(&listener)
    })
    .await?;
    let printed = apply(&east.cp, &dataplane("late", calls(of_clerk))?).await?;
    assert!(printed.contains(V3_SETTING), "{printed}");
    Ok(())
}

#[tokio::test]
async fn a_stored_mesh_warns_and_keeps_its_meaning_until_it_is_switched() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let cp = Node::start(dir.path(), &[], &[]).await?;
    cp.api.apply(&mesh("v2")).await?;
    let files = [identity(), ledger(8080, 80)?, denial()];
    for file in &files {
        let printed = apply(&cp, file).await?;
        assert!(printed.contains(V3_SETTING), "{printed}");
    }
    let path = "/meshes/default/dataplanes/ledger-1";
    assert_eq!(
        cp.api.get(path).await?.json()?["labels"][DISPLAY_NAME],
        Value::Null
    );

    let mut contradiction = mesh("v3");
    contradiction["meshServices"] = json!({"mode": "Disabled"});
    for (mistake, reason) in [
        (mesh("3.0"), "must be v2 or v3"),
        (contradiction, "must be Exclusive"),
    ] {
        let error = cp.api.apply(&mistake).await.unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }

    cp.api.apply(&mesh("v3")).await?;
    shows(&cp, path, |stored| {
        stored["labels"][DISPLAY_NAME] == "ledger-1"
    })
    .await?;
    shows(&cp, "/meshes/default/meshservices/ledger", |_| true).await?;
    let selected = "/meshes/default/meshtrafficpermissions/no-guests/_resources/dataplanes";
    shows(&cp, selected, |list| list["total"] == 1).await?;

    // A name that is too long for a label can be read and written back.
    let name = "n".repeat(100);
    let mut long = ledger(8081, 81)?;
    long["name"] = json!(name);
    long["labels"][DISPLAY_NAME] = json!("");
    cp.api.apply(&long).await?;
    let stored = cp
        .api
        .get(&format!("/meshes/default/dataplanes/{name}"))
        .await?
        .json()?;
    assert_eq!(stored["labels"][DISPLAY_NAME], name);
    cp.api.apply(&stored).await?;

    let printed = apply(&cp, &json!({"type": "Mesh", "name": "default"})).await?;
    assert!(printed.contains("would answer plain text"), "{printed}");
    let printed = apply(&cp, &mesh("v2")).await?;
    assert!(
        printed.contains("would turn off the MeshIdentities"),
        "{printed}"
    );
    let mut exclusive = mesh("v2");
    exclusive["meshServices"] = json!({"mode": "Exclusive"});
    let printed = apply(&cp, &exclusive).await?;
    assert!(printed.contains("this write removes"), "{printed}");
    for file in &files {
        cp.api.apply(file).await?;
    }
    Ok(())
}
