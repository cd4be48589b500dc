//! What a node tells `join` and `leave` about the calls that they would make fail.

use super::{Host, Mesh, TIMEOUT};
use anyhow::{Context, Result, bail};
use ikada_cli::{ServerTrust, http_client};
use ikada_enroll::{Invitation, check_in::PATH};
use serde_json::{Value, json};

const LEGACY: &str = "192.0.2.9";

/// Returns the status and the body of a check-in.
async fn ask(mesh: &Mesh, token: &str, request: &Value) -> Result<(u16, String)> {
    let port = &mesh.node.variables["KUMA_DP_SERVER_PORT"];
    let url = format!("https://127.0.0.1:{port}");
    let trust = ServerTrust {
        ca_pem: Some(mesh.client.read("etc/ikada/dp/app.ca.pem")),
        skip_verify: false,
    };

    let request = http_client(&url, &trust, TIMEOUT)?
        .post(format!("{url}{PATH}"))
        .header("authorization", token)
        .json(request);
    let response = request.send().await?;
    Ok((response.status().as_u16(), response.text().await?))
}

async fn verdict(mesh: &Mesh, token: &str, request: &Value) -> Result<Value> {
    let (_, body) = ask(mesh, token, request).await?;
    serde_json::from_str(&body).context(body)
}

async fn enroll(node: &Host, arguments: &str) -> Result<String> {
    let printed = node.run(&format!("ikadactl enroll {arguments}")).await?;
    match Invitation::from_argument(&printed.stdout)? {
        Invitation::Proxy(invitation) => Ok(invitation.token),
        _ => bail!("the token is not for a proxy"),
    }
}

fn proxy(name: &str) -> Value {
    json!({"proxyType": "dataplane", "mesh": "default", "name": name})
}

fn joining(service: &str) -> Value {
    let inbound = json!({"port": 5432, "tags": {"kuma.io/service": service}});
    let dataplane = json!({
        "type": "Dataplane",
        "mesh": "default",
        "name": "db-1",
        "labels": {"app": service, "kuma.io/workload": service},
        "networking": {"address": "192.0.2.1", "inbound": [inbound]},
    });

    json!({"joining": {
        "proxy": proxy("db-1"),
        "dataplane": dataplane.to_string(),
        "callers": [{"port": 5432, "address": LEGACY}],
    }})
}

#[tokio::test]
async fn a_node_answers_only_about_the_dataplane_of_the_token() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mesh = Mesh::start(dir.path(), "").await?;
    let token = enroll(&mesh.node, "db --port 5432").await?;

    let strict = verdict(&mesh, &token, &joining("db")).await?;
    assert_eq!(strict["joining"]["strictPorts"], json!([5432]));
    assert_eq!(strict["joining"]["affected"][0]["address"], LEGACY);

    enroll(&mesh.node, "db --port 5432 --adopt").await?;
    let adopted = verdict(&mesh, &token, &joining("db")).await?;
    assert_eq!(
        adopted["joining"],
        json!({"strictPorts": [], "affected": []})
    );

    let reopening = "ikadactl enroll web --port 80 --adopt";
    mesh.node.fails(reopening, "without --adopt").await;

    let own_token = mesh.client.read("etc/ikada/dp/app.token");
    let leaving = json!({"leaving": {"proxy": proxy("app-1"), "clusters": ["web"]}});
    let called = verdict(&mesh, own_token.trim(), &leaving).await?;
    assert_eq!(called["leaving"]["calledByName"], json!(["web"]));

    assert_eq!(ask(&mesh, &token, &joining("web")).await?.0, 403);
    assert_eq!(ask(&mesh, &token, &leaving).await?.0, 403);
    assert_eq!(ask(&mesh, "", &joining("db")).await?.0, 401);
    mesh.node.fails("ikadactl get dataplane db-1", "db-1").await;
    Ok(())
}
