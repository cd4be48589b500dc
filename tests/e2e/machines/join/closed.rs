//! An ingress that is enrolled as closed. `zones/tunnels.rs` has the calls through it.

use super::{Host, TIMEOUT, UNCHANGED};
use anyhow::Result;
use ikada_harness::{free_port, init, wait_until};
use serde_json::Value;
use std::{fs, os::unix::fs::PermissionsExt};

const VARIABLES: &str = "etc/ikada/dp/ingress.env";

async fn ingress_of(node: &Host) -> Value {
    let printed = node.run("ikadactl get zoneingress site-1 -o json").await;
    let json = printed.map(|it| it.stdout).unwrap_or_default();
    serde_json::from_str(&json).unwrap_or_default()
}

/// Waits until the ingress has published a key other than the `earlier` one.
async fn next_key(node: &Host, earlier: &Value) -> Result<Value> {
    let key = || async { ingress_of(node).await["tunnel"]["key"].take() };
    let is_new = || async {
        let key = key().await;
        key.is_string() && key != *earlier
    };
    wait_until("a new key is published", TIMEOUT, is_new).await?;
    Ok(key().await)
}

#[tokio::test]
async fn a_closed_ingress_keeps_its_http_proxy_secret_and_has_a_key_for_each_enrollment()
-> Result<()> {
    init();
    let dir = tempfile::tempdir()?;
    let node = Host::new(dir.path(), "cp-1")?;
    let mut host = Host::new(dir.path(), "site-1")?;
    let proxy = format!("http://site:password@127.0.0.1:{}", free_port()?);
    host.variables.insert("https_proxy", proxy.clone());
    node.run("ikada-cp init").await?;
    let port = free_port()?;
    let join_command = async |flags: &str| {
        let enroll = format!("ikadactl enroll --ingress --port {port}{flags}");
        let token = node.run(&enroll).await?.stdout;
        anyhow::Ok(format!(
            "ikada-dp join {token} --name site-1 --address 127.0.0.1"
        ))
    };

    let join = join_command(" --closed").await?;
    let joined = host.run(&join).await?;
    let first_key = next_key(&node, &Value::Null).await?;

    let networking = ingress_of(&node).await["networking"].take();
    assert_eq!(networking["closed"], true);
    assert_eq!(networking["advertisedAddress"], Value::Null);
    assert!(
        host.read(VARIABLES)
            .contains(&format!("HTTPS_PROXY={proxy}\n"))
    );
    let permissions = fs::metadata(host.root.join(VARIABLES))?.permissions();
    assert_eq!(permissions.mode() & 0o777, 0o600);
    assert!(!joined.stderr.contains("password"), "{}", joined.stderr);

    assert!(host.run(&join).await?.stderr.contains(UNCHANGED));
    let advertising = format!("{join} --advertised-port 443");
    host.fails(&advertising, "do not dial a closed ingress")
        .await;
    host.fails(&join_command("").await?, "--ingress --closed")
        .await;
    node.fails("ikadactl enroll --egress --closed", "needs --ingress")
        .await;

    host.run(&join_command(" --closed").await?).await?;
    next_key(&node, &first_key).await?;

    let corrected = proxy.replace("password", "corrected");
    host.variables.insert("https_proxy", corrected.clone());
    host.run(&join).await?;
    assert!(host.read(VARIABLES).contains(&corrected));

    host.run("ikada-dp leave").await?;
    assert!(!host.root.join("var/lib/ikada-dp/ingress").exists());
    assert!(!host.root.join(VARIABLES).exists());
    Ok(())
}
