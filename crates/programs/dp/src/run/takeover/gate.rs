//! Keeps a new Envoy from accepting connections while it loads its configuration.
//!
//! Envoy starts its workers only when every listener has its routes. The gate is one more listener,
//! which nobody calls, and whose routes come from `ikada-dp`.

use crate::{
    envoy::bootstrap::{EnvoyBootstrap, pipe_cluster},
    host::workdir::WorkDir,
};
use bytes::Bytes;
use http::Response;
use http_body_util::Full;
use ikada_dp_common::{
    net::{listen_at, serve_http},
    tasks::TaskSet,
};
use ikada_relay::RELOAD_GATE as NAME;
use serde_json::json;
use std::path::PathBuf;
use tokio::sync::watch;

/// Envoy needs a limit for its request, and a time for the next one.
const NEVER: &str = "315360000s";

pub struct Gate {
    server: PathBuf,
    listener: PathBuf,
    is_open: watch::Sender<bool>,
    _task: TaskSet,
}

async fn routes(mut is_open: watch::Receiver<bool>) -> Response<Full<Bytes>> {
    if is_open.wait_for(|is_open| *is_open).await.is_err() {
        std::future::pending::<()>().await;
    }
    let routes = json!({
        "resources": [{
            "@type": "type.googleapis.com/envoy.config.route.v3.RouteConfiguration",
            "name": NAME,
        }],
    });
    Response::new(Full::from(routes.to_string()))
}

impl Gate {
    pub fn close(dir: &WorkDir) -> anyhow::Result<Gate> {
        let server = dir.socket("kuma-gate-rds");
        let (is_open, seen) = watch::channel(false);
        let mut task = TaskSet::default();
        let socket = listen_at(&server)?;
        task.spawn(async move {
            serve_http(|| socket.accept(), move |_| routes(seen.clone())).await;
        });
        Ok(Gate {
            server,
            listener: dir.socket("kuma-gate"),
            is_open,
            _task: task,
        })
    }

    pub fn open(&self) {
        self.is_open.send_replace(true);
    }

    pub fn add_to(&self, bootstrap: &mut EnvoyBootstrap) -> anyhow::Result<()> {
        let source = json!({
            "apiType": "REST",
            "transportApiVersion": "V3",
            "clusterNames": [NAME],
            "refreshDelay": NEVER,
            "requestTimeout": NEVER,
        });
        let manager = json!({
            "@type": "type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager",
            "statPrefix": NAME,
            "rds": {
                "routeConfigName": NAME,
                "configSource": {"initialFetchTimeout": "0s", "apiConfigSource": source},
            },
        });
        let listener = json!({
            "name": NAME,
            "statPrefix": NAME,
            "address": {"pipe": {"path": self.listener, "mode": 0o600}},
            "filterChains": [{
                "filters": [{
                    "name": "envoy.filters.network.http_connection_manager",
                    "typedConfig": manager,
                }],
            }],
        });
        // The gate would add 400 series to the proxy's metrics.
        let hidden = ["cluster", "listener", "http"].map(|kind| format!("{kind}.{NAME}."));
        bootstrap.add_static(
            vec![pipe_cluster(NAME, &self.server, false)],
            vec![listener],
            hidden,
        )
    }
}
