//! Reachable services with real Envoys: first derived from a permission, then narrowed to the
//! observed calls by `ikadactl tune`.

use crate::proxies::mesh::{LIMIT, dataplane, mesh};
use anyhow::Result;
use ikada_harness::{Node, Sidecar, apps::App, envoy, free_port, ikadactl, wait_until};
use serde_json::{Value, json};
use std::path::Path;
use tokio::net::TcpStream;

/// A client that listens on the virtual IPs itself, so it needs no firewall rules.
async fn start_client(cp: &Node, dir: &Path) -> Result<Sidecar> {
    let mut client = dataplane("web", free_port()?, free_port()?);
    // At 127.0.0.1 the control plane could not read its statistics.
    client["networking"]["address"] = "127.0.0.2".into();
    client["networking"]["admin"] = json!({"port": free_port()?});
    cp.api.apply(&client).await?;
    let token = cp.api.dataplane_token("default", "web").await?;
    let mut command = Sidecar::command(&[cp], &envoy())?;
    command
        .args(["--name=web", "--mesh=default", "--bind-outbounds"])
        .args(["--dns-enabled=false", "--drain-time=0s", "--work-dir"])
        .arg(dir.join("web"))
        .env("KUMA_DATAPLANE_RUNTIME_TOKEN", token);
    Sidecar::spawn(command, dir, "web")
}

async fn address_of(cp: &Node, service: &str, port: u16) -> Result<String> {
    let ip = || async {
        let stored = cp
            .api
            .get(&format!("/meshes/default/meshservices/{service}"))
            .await
            .ok()?
            .json()
            .ok()?;
        stored["status"]["vips"][0]["ip"]
            .as_str()
            .map(str::to_owned)
    };
    wait_until("the service has a virtual IP", LIMIT, || async {
        ip().await.is_some()
    })
    .await?;
    Ok(format!("{}:{port}", ip().await.unwrap()))
}

fn allow(service: &str) -> Value {
    let allow = json!([{"spiffeID": {"type": "Exact", "value": "spiffe://default/web"}}]);
    json!({
        "type": "MeshTrafficPermission",
        "mesh": "default",
        "name": service,
        "spec": {
            "targetRef": {"kind": "Dataplane", "name": service},
            "rules": [{"default": {"allow": allow}}],
        },
    })
}

#[tokio::test]
async fn a_client_gets_the_permitted_services_and_then_only_those_that_it_called() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let env = [
        ("KUMA_EXPERIMENTAL_AUTO_REACHABLE_SERVICES", "true"),
        ("KUMA_IPAM_MESH_SERVICE_CIDR", "127.41.0.0/16"),
    ];
    let cp = Node::start(dir.path(), &env, &[]).await?;
    cp.api.apply(&mesh("default")).await?;
    let app = App::start("backend").await?;
    let ports = [free_port()?, free_port()?];
    let _backend = Sidecar::start(
        &cp,
        &envoy(),
        dir.path(),
        "default",
        "backend",
        &dataplane("backend", ports[0], app.port).to_string(),
    )
    .await?;
    cp.api
        .apply(&dataplane("unused", ports[1], app.port))
        .await?;
    cp.api.apply(&allow("unused")).await?;
    let _client = start_client(&cp, dir.path()).await?;
    let backend = address_of(&cp, "backend", ports[0]).await?;
    let unused = address_of(&cp, "unused", ports[1]).await?;
    let listens = async |address: &String| TcpStream::connect(address).await.is_ok();
    let answers = || async {
        reqwest::get(format!("http://{backend}/"))
            .await
            .is_ok_and(|answer| answer.status() == 200)
    };

    wait_until("the permitted service has a listener", LIMIT, || {
        listens(&unused)
    })
    .await?;
    assert!(!listens(&backend).await);
    cp.api.apply(&allow("backend")).await?;
    wait_until("the call is answered", LIMIT, answers).await?;

    // A second instance that has never connected holds the proposal back.
    let mut silent = dataplane("web", 1, 2);
    silent["name"] = "web-2".into();
    cp.api.apply(&silent).await?;
    let tune = async |args: &str| {
        ikadactl(&cp, &format!("tune {args}").split(' ').collect::<Vec<_>>()).await
    };
    let is_asked = || async {
        tune("reachable")
            .await
            .is_ok_and(|text| text.contains(" 1/2 "))
    };
    wait_until("the client's insight is stored", LIMIT, is_asked).await?;
    let report: Value = serde_json::from_str(&tune("--min-observed 0s -o json").await?)?;
    let web = &report["reachableServices"]["workloads"][0];
    assert!(
        web["proposal"].is_null()
            && web["withheld"]
                .as_str()
                .unwrap()
                .contains("web-2 (it is not connected)"),
        "{report}"
    );
    let asked = report["concurrency"]["proxies"]
        .as_array()
        .unwrap()
        .iter()
        .find(|proxy| proxy["dataplane"] == "web")
        .unwrap();
    assert!(asked["workers"] == 1 && asked["cpus"].is_u64(), "{report}");
    assert!(
        report["replication"]["settings"].is_array()
            && report["refreshInterval"]["current"] == "0s",
        "{report}"
    );
    assert!(
        tune("reachable --partial")
            .await?
            .contains("--min-observed is 1h")
    );

    cp.api
        .apply_yaml(&tune("reachable web --partial --min-observed 0s --print-dataplanes").await?)
        .await?;
    let stored = cp.api.get("/meshes/default/dataplanes/web").await?.json()?;
    assert_eq!(
        stored["networking"]["transparentProxying"]["reachableBackends"]["refs"],
        json!([{"kind": "MeshService", "name": "backend"}])
    );
    wait_until("the unused service loses its listener", LIMIT, || async {
        !listens(&unused).await
    })
    .await?;
    assert!(answers().await);
    Ok(())
}
