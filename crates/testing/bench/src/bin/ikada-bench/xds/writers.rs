//! Measures how many policies 64 clients can write per second to a cluster of three nodes.

use anyhow::{Result, ensure};
use hyper::Method;
use ikada_bench::{http::Connection, nodes};
use ikada_harness::{Program, cluster};
use serde_json::json;
use std::{
    path::Path,
    time::{Duration, Instant},
};
use tokio::task::JoinSet;

pub const CLIENTS: u32 = 64;
const TIME: Duration = Duration::from_secs(5);

/// Changes one policy again and again until `end`, and returns how often.
async fn write(address: String, client: u32, end: Instant) -> Result<u32> {
    let mut connection = Connection::open(&address).await?;
    let name = format!("bench-{client}");
    let path = format!("/meshes/default/meshtimeouts/{name}");
    let mut written = 0;
    while Instant::now() < end {
        let to = json!([{
            "targetRef": {"kind": "Mesh"},
            "default": {"connectionTimeout": format!("{}ms", written + 1)},
        }]);
        let policy =
            json!({"type": "MeshTimeout", "mesh": "default", "name": name, "spec": {"to": to}});
        let (status, answer) = connection
            .ask(Method::PUT, &path, &[], policy.to_string().into())
            .await?;
        ensure!(
            status < 300,
            "PUT {path} answered {status}: {}",
            String::from_utf8_lossy(&answer)
        );
        written += 1;
    }
    Ok(written)
}

/// Writes per second.
pub async fn measure(program: &Program, dir: &Path) -> Result<f64> {
    let nodes = nodes::start_cluster(program, dir, 0).await?;
    let leader = &nodes[cluster::leader_of(&nodes).await?];
    let start = Instant::now();
    let clients: JoinSet<_> = (0..CLIENTS)
        .map(|client| write(nodes::api_address(leader), client, start + TIME))
        .collect();
    let written = clients.join_all().await.into_iter().sum::<Result<u32>>()?;
    Ok(f64::from(written) / start.elapsed().as_secs_f64())
}
