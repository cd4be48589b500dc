//! Holds a connection to a service that is not loaded, where the library cannot. That is so if the
//! library's lists cannot be written, and for an Envoy that starts from a saved configuration
//! although it cannot take the library. The old Envoy of a reload to a plan without the library
//! holds its connections in this way too.
//!
//! Envoy holds a connection in a rate limit filter, which asks [`serve_detour`]. Then Envoy
//! connects to a socket of its own, names the original addresses in a PROXY protocol header, and
//! hands the connection to the service's listener.

use super::RelayDriver;
use crate::{
    envoy::bootstrap::{EnvoyBootstrap, XdsMode, pipe_cluster, proxy_protocol_listener},
    host::workdir::WorkDir,
};
use envoy_types::pb::envoy::service::ratelimit::v3::{
    RateLimitRequest, RateLimitResponse, rate_limit_response::Code,
};
use ikada_dp_common::{
    grpc::{self, Messages},
    net::within,
};
use ikada_first_use::{HOLD_CLUSTER, HOLD_TIMEOUT, NAME, RETURN_CLUSTER};
use ikada_message::message;
use serde_json::json;
use std::{net::SocketAddr, sync::Arc};
use tokio::net::UnixListener;

const LOG_TARGET: &str = "ikada_dp::first_use::detour";

/// Envoy asks [`serve_detour`] on this socket.
pub const HOLD_SOCKET: &str = "kuma-hold";
const RETURN_SOCKET: &str = "kuma-back";
/// Envoy holds this many connections at a time, and closes further ones.
const MAX_HELD: u32 = 4096;

/// Adds the detour if Envoy gets its services on first use. All Envoys of a proxy share its
/// sockets.
pub fn add_detour(bootstrap: &mut EnvoyBootstrap, dir: &WorkDir) -> anyhow::Result<()> {
    if bootstrap.mode() != XdsMode::FirstUse {
        return Ok(());
    }

    let back = dir.socket(RETURN_SOCKET);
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
    let mut asking = pipe_cluster(HOLD_CLUSTER, &dir.socket(HOLD_SOCKET), true);
    asking["circuitBreakers"] = limits(MAX_HELD);
    // The service's own limits apply.
    let mut returning = pipe_cluster(RETURN_CLUSTER, &back, false);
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

    let of_filters =
        ["listener", "tcp", "ratelimit", "proxy_proto"].map(|kind| format!("{kind}.{NAME}."));
    let of_clusters = [HOLD_CLUSTER, RETURN_CLUSTER].map(|name| format!("cluster.{name}."));
    bootstrap.add_static(
        vec![asking, returning],
        vec![proxy_protocol_listener(NAME, &back)],
        of_filters.into_iter().chain(of_clusters),
    )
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
    // Envoy closes a connection that is over the limit.
    let code = within(HOLD_TIMEOUT, load)
        .await
        .inspect_err(|e| tracing::debug!(target: LOG_TARGET, "a held connection is closed: {e:#}"))
        .map_or(Code::OverLimit, |()| Code::Ok);
    grpc::unary(Ok(message!(RateLimitResponse {
        overall_code: code.into(),
    })))
}
