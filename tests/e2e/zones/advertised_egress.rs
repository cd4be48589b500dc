//! `why` and `top` find an egress that clients reach through a forwarded address.
//!
//! The checks run in the mesh of `trust`, where `cli` calls `outside` through the egress `gate`.

use super::global_nodes::forward;
use anyhow::{Context, Result};
use ikada_harness::{Node, WAIT_LIMIT, Wait, apps, ctl, resources::ADDRESS};
use serde_json::{Value, json};
use tokio::{net::TcpListener, task::JoinHandle};

const ADVERTISED_HOST: &str = "127.0.0.3";
const WHY: [&str; 3] = ["why", "cli", "outside"];
const WHY_SEND: [&str; 4] = ["why", "cli", "outside", "--send"];

pub struct AdvertisedEgress {
    /// The address and port that clients dial.
    address: String,
    forwarder: JoinHandle<Result<()>>,
}

async fn forward_port(port: &Value) -> Result<JoinHandle<Result<()>>> {
    let port = u16::try_from(port.as_u64().context("a port is a number")?)?;
    let listener = TcpListener::bind((ADVERTISED_HOST, port)).await?;
    Ok(tokio::spawn(forward(listener, ADDRESS, port)))
}

/// Runs a command until the text at `pointer` of its answer contains `wanted`. Returns that answer.
async fn ask_until(node: &Node, command: &[&str], pointer: &str, wanted: &str) -> Result<Value> {
    let wait = Wait::new(
        &format!("{command:?} has {wanted} at {pointer}"),
        WAIT_LIMIT,
    );
    loop {
        let output = ctl(Some(node), &[command, &["-o", "json"]].concat()).await;
        let answer: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();

        let found = answer.pointer(pointer).and_then(Value::as_str);
        if found.is_some_and(|text| text.contains(wanted)) {
            return Ok(answer);
        }
        let error = String::from_utf8_lossy(&output.stderr);
        wait.retry(&format!("{answer:#}{error}")).await?;
    }
}

impl AdvertisedEgress {
    /// Gives the Dataplane of an egress an advertised address, and forwards its ports from there.
    pub async fn forward_to(egress: &mut Value) -> Result<AdvertisedEgress> {
        let networking = &mut egress["networking"];
        networking["advertisedAddress"] = ADVERTISED_HOST.into();
        forward_port(&networking["admin"]["port"]).await?;

        let port = &networking["listeners"][0]["port"];
        Ok(AdvertisedEgress {
            address: format!("{ADVERTISED_HOST}:{port}"),
            forwarder: forward_port(port).await?,
        })
    }

    /// The prediction and a real call both pass the egress.
    pub async fn check_why(&self, node: &Node) -> Result<()> {
        let why = ask_until(node, &WHY, "/calls/0/verdict", "allowed").await?;
        let endpoint = &why["calls"][0]["backends"][0]["endpoints"][0];
        assert_eq!(endpoint["address"], self.address, "{why:#}");
        assert_eq!(endpoint["proxy"]["name"], "gate", "{why:#}");

        let sent = ask_until(node, &WHY_SEND, "/outcome", "reached").await?;
        let evidence = sent["evidence"].to_string();
        assert!(evidence.contains("egress gate"), "{sent:#}");
        Ok(())
    }

    /// Stops forwarding. The egress still runs, and is named as the place at which calls fail.
    pub async fn check_failure(self, node: &Node, outbound_port: u16) -> Result<()> {
        self.forwarder.abort();
        let egress =
            json!({"role": "egress", "name": "gate", "zone": "east", "address": self.address});

        let sent = ask_until(node, &WHY_SEND, "/cause", "connectionFailed").await?;
        assert_eq!(sent["hop"], egress, "{sent:#}");

        let calls = tokio::spawn(async move {
            while apps::get(outbound_port, "/").await.is_ok() {
                tokio::time::sleep(std::time::Duration::from_millis(50)).await;
            }
        });
        let command = ["top", "outside"];
        let top = ask_until(node, &command, "/incidents/0/cause", "proxy-unreachable").await?;
        calls.abort();

        assert_eq!(top["incidents"][0]["places"], json!([egress]), "{top:#}");
        assert_eq!(top["endpoints"][0]["address"], self.address, "{top:#}");
        assert_eq!(top["endpoints"][0]["proxy"]["name"], "gate", "{top:#}");
        Ok(())
    }
}
