//! The way in which `ikada-dp` 0.3.0 holds a connection. The old Envoy of a reload from or to that
//! release uses it, and its connections may come back through the new one. So does an Envoy whose
//! library's lists cannot be written, and one that starts from a saved configuration although it
//! cannot take the library.
//!
//! Envoy holds a connection in a rate limit filter, which asks [`serve_detour`]. Then Envoy
//! connects to a socket of its own, names the original addresses in a PROXY protocol header, and
//! hands the connection to the service's listener.

use super::{RelayDriver, has_first_use};
use crate::{
    envoy::static_resources::{add_static, pipe_cluster},
    host::workdir::WorkDir,
};
use ikada_dp_common::{
    grpc::{self, Messages},
    net::within,
};
use ikada_first_use::{HOLD_CLUSTER, HOLD_TIMEOUT, NAME, RETURN_CLUSTER};
use prost::Message;
use serde_json::{Value, json};
use std::{net::SocketAddr, path::Path, sync::Arc};
use tokio::net::UnixListener;

const LOG_TARGET: &str = "ikada_dp::first_use::detour";

/// Envoy asks [`serve_detour`] on this socket.
pub const HOLD_SOCKET: &str = "kuma-hold";
const RETURN_SOCKET: &str = "kuma-back";
/// Envoy holds this many connections at a time, and closes further ones.
const MAX_HELD: u32 = 4096;

/// Only the first entry is read.
#[derive(Clone, PartialEq, Message)]
struct RateLimitRequest {
    #[prost(message, repeated, tag = "2")]
    descriptors: Vec<Descriptor>,
}

#[derive(Clone, PartialEq, Message)]
struct Descriptor {
    #[prost(message, repeated, tag = "1")]
    entries: Vec<Entry>,
}

#[derive(Clone, PartialEq, Message)]
struct Entry {
    #[prost(string, tag = "2")]
    value: String,
}

#[derive(Clone, PartialEq, Message)]
struct RateLimitResponse {
    #[prost(int32, tag = "1")]
    code: i32,
}

const OK: RateLimitResponse = RateLimitResponse { code: 1 };
/// Envoy closes the connection.
const OVER_LIMIT: RateLimitResponse = RateLimitResponse { code: 2 };

/// Returns the bootstrap configuration with the detour, if it has services on first use.
pub fn with_detour(config: String, dir: &WorkDir) -> anyhow::Result<String> {
    if has_first_use(&config) {
        add_detour(
            &config,
            &dir.socket(HOLD_SOCKET),
            &dir.socket(RETURN_SOCKET),
        )
    } else {
        Ok(config)
    }
}

/// All Envoys of a proxy share the sockets: that of [`serve_detour`], and the one that leads
/// `back`.
fn add_detour(config: &str, hold: &Path, back: &Path) -> anyhow::Result<String> {
    let extension = |name: &str| format!("type.googleapis.com/envoy.extensions.{name}");
    let limits = |most: u32| {
        let thresholds = json!({
            "maxConnections": most,
            "maxPendingRequests": most,
            "maxRequests": most,
            "maxRetries": most,
        });
        json!({"thresholds": [thresholds]})
    };
    let mut asking = pipe_cluster(HOLD_CLUSTER, hold, true);
    asking["circuitBreakers"] = limits(MAX_HELD);
    // The service's own limits apply.
    let mut returning = pipe_cluster(RETURN_CLUSTER, back, false);
    returning["circuitBreakers"] = limits(u32::MAX >> 1);
    let raw = json!({"@type": extension("transport_sockets.raw_buffer.v3.RawBuffer")});
    returning["transportSocket"] = json!({
        "name": "envoy.transport_sockets.upstream_proxy_protocol",
        "typedConfig": {
            "@type": extension(
                "transport_sockets.proxy_protocol.v3.ProxyProtocolUpstreamTransport"
            ),
            "config": {"version": "V2"},
            "transportSocket": {"name": "envoy.transport_sockets.raw_buffer", "typedConfig": raw},
        },
    });
    let header = json!({
        "@type": extension("filters.listener.proxy_protocol.v3.ProxyProtocol"),
        "statPrefix": NAME,
    });
    // Whoever can connect to it can claim any source address.
    let listener = json!({
        "name": NAME,
        "statPrefix": NAME,
        "address": {"pipe": {"path": back, "mode": 0o600}},
        "useOriginalDst": true,
        "listenerFilters": [{
            "name": "envoy.filters.listener.proxy_protocol",
            "typedConfig": header,
        }],
        "filterChains": [{}],
    });
    let of_filters =
        ["listener", "tcp", "ratelimit", "proxy_proto"].map(|kind| format!("{kind}.{NAME}."));
    let of_clusters = [HOLD_CLUSTER, RETURN_CLUSTER].map(|name| format!("cluster.{name}."));
    let mut config: Value = serde_json::from_str(config)?;
    add_static(
        &mut config,
        vec![asking, returning],
        vec![listener],
        of_filters.into_iter().chain(of_clusters),
    )?;
    Ok(config.to_string())
}

/// Answers Envoy's rate limit filter when the service is loaded, until dropped.
pub async fn serve_detour(listener: UnixListener, driver: Arc<RelayDriver>) {
    grpc::Server::default()
        .with_max_streams(MAX_HELD)
        .serve(&listener, move |request| answer(request, driver.clone()))
        .await;
}

async fn answer(request: grpc::Request, driver: Arc<RelayDriver>) -> grpc::Response {
    let load = async {
        let message: RateLimitRequest = Messages::new(request.into_body()).next().await?;
        let entry = message
            .descriptors
            .first()
            .and_then(|descriptor| descriptor.entries.first());
        let destination: SocketAddr = entry.map_or("", |entry| entry.value.as_str()).parse()?;
        anyhow::ensure!(
            driver.load_for_connection(destination).await,
            "Envoy has no listener for {destination}"
        );
        Ok(())
    };
    let answer = within(HOLD_TIMEOUT, load)
        .await
        .inspect_err(|e| tracing::debug!(target: LOG_TARGET, "a held connection is closed: {e:#}"))
        .map_or(OVER_LIMIT, |()| OK);
    grpc::unary(Ok(answer))
}
