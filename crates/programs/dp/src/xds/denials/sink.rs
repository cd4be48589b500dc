//! Stands in for the application when Envoy has denied a TCP connection after the handshake.
//!
//! Envoy's RBAC filter counts and logs a denial only at the client's first byte. So the connection
//! waits here for a moment, and that byte closes it. No byte passes the filter.

use crate::envoy::bootstrap::{EnvoyBootstrap, pipe_cluster};
use ikada_listeners::{DECIDES_BEFORE_CONNECTING, DENIED_CLUSTER};
use serde_json::json;
use std::{collections::VecDeque, path::Path, time::Duration};
use tokio::{
    net::UnixListener,
    time::{Instant, sleep, sleep_until},
};

/// A client that sends nothing is closed after this long.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(1);
/// Envoy closes further denied connections at once.
const MAX_WAITING: usize = 128;
/// Without it, Envoy chooses the cluster before it knows the client.
const LATE_CLUSTER_CHOICE: &str = "envoy.reloadable_features.tcp_proxy_delay_route_selection";

/// Adds the sink, if an Envoy of this minor version can use it.
pub fn add_sink(
    bootstrap: &mut EnvoyBootstrap,
    socket: &Path,
    minor_version: u32,
) -> anyhow::Result<()> {
    if minor_version < DECIDES_BEFORE_CONNECTING {
        return Ok(());
    }

    let mut cluster = pipe_cluster(DENIED_CLUSTER, socket, false);
    cluster["circuitBreakers"] = json!({"thresholds": [{"maxConnections": MAX_WAITING}]});
    let hidden = [format!("cluster.{DENIED_CLUSTER}.")];
    bootstrap.add_static(vec![cluster], Vec::new(), hidden)?;

    let layer = json!({"name": "ikada", "staticLayer": {LATE_CLUSTER_CHOICE: true}});
    bootstrap.runtime_layers()?.push(layer);
    Ok(())
}

/// Accepts connections and closes them, until dropped.
pub async fn serve_sink(listener: UnixListener) {
    let mut waiting = VecDeque::new();
    loop {
        let oldest = waiting.front().map(|(deadline, _)| *deadline);
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => waiting.push_back((Instant::now() + FIRST_BYTE_TIMEOUT, stream)),
                Err(_) => sleep(Duration::from_millis(100)).await,
            },
            () = sleep_until(oldest.unwrap_or_else(Instant::now)), if oldest.is_some() => {
                waiting.pop_front();
            }
        }
        if waiting.len() > MAX_WAITING {
            waiting.pop_front();
        }
    }
}
