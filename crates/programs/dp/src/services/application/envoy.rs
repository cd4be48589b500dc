//! Tells Envoy the health of its instance, and which TCP ports are closed.

use super::{
    ADMIN_TIMEOUT,
    port::{ApplicationPort, PortProtocol},
};
use crate::{
    envoy::bootstrap::EnvoyBootstrap, host::workdir::WorkDir, services::readiness::Readiness,
};
use http::Method;
use ikada_dp_common::{
    admin::{self, AdminAddress},
    logging::ThrottledWarning,
};
use ikada_instance_health::InstanceHealth;
use ikada_listeners::closed_port;
use serde_json::{Value, json};
use std::{collections::BTreeMap, fs};

/// This file exists while Envoy may be out of service, so that a reload does not forget it.
const MARKER: &str = "application-stopped";

/// Adds the layer that [`ClosedPorts`] writes to.
pub fn add_runtime_layer(bootstrap: &mut EnvoyBootstrap) -> anyhow::Result<()> {
    let layers = bootstrap.runtime_layers()?;
    // Envoy allows only one.
    if !layers.iter().any(is_admin_layer) {
        layers.push(json!({"name": "ikada-watch", "adminLayer": {}}));
    }
    Ok(())
}

fn is_admin_layer(layer: &Value) -> bool {
    layer
        .get("adminLayer")
        .or(layer.get("admin_layer"))
        .is_some()
}

/// The switches of [`closed_port`] in Envoy's runtime.
pub struct ClosedPorts<'a> {
    admin: &'a AdminAddress,
    /// Which ports Envoy takes for closed. It is empty while that is unknown.
    applied: Vec<bool>,
}

impl<'a> ClosedPorts<'a> {
    pub fn new(admin: &'a AdminAddress) -> ClosedPorts<'a> {
        ClosedPorts {
            admin,
            applied: Vec::new(),
        }
    }

    pub async fn apply(&mut self, ports: &[ApplicationPort], are_closed: &[bool]) {
        if self.applied == are_closed {
            return;
        }

        if let Some(path) = runtime_path(ports, are_closed) {
            self.applied.clear();
            match admin::call(self.admin, Method::POST, &path, ADMIN_TIMEOUT).await {
                // An Envoy without the layer has no such filters either.
                Ok(status) => tracing::debug!(
                    path,
                    %status,
                    "told Envoy of the closed ports"
                ),
                Err(error) => {
                    return tracing::debug!(
                        %error,
                        "cannot tell Envoy of closed ports"
                    );
                }
            }
        }
        self.applied = are_closed.to_vec();
    }
}

/// It is `None` without a TCP port.
fn runtime_path(ports: &[ApplicationPort], are_closed: &[bool]) -> Option<String> {
    // Two addresses with one port number share a cluster.
    let mut keys = BTreeMap::new();
    for (port, is_closed) in ports.iter().zip(are_closed) {
        if port.protocol == PortProtocol::Tcp {
            for cluster in &port.clusters {
                *keys
                    .entry(closed_port::runtime_key(cluster))
                    .or_insert(true) &= is_closed;
            }
        }
    }

    let pairs: Vec<_> = keys
        .iter()
        .map(|(key, is_closed)| format!("{key}={is_closed}"))
        .collect();
    (!pairs.is_empty()).then(|| format!("/runtime_modify?{}", pairs.join("&")))
}

/// Envoy's own health check.
pub struct EnvoyHealth<'a> {
    admin: &'a AdminAddress,
    readiness: &'a Readiness,
    dir: &'a WorkDir,
    /// Whether the watch has left it passing. It is `None` while that is unknown.
    is_ready: Option<bool>,
    warning: ThrottledWarning,
}

impl<'a> EnvoyHealth<'a> {
    /// Continues from where the watch before a reload has ended.
    pub fn resume(
        admin: &'a AdminAddress,
        readiness: &'a Readiness,
        dir: &'a WorkDir,
    ) -> EnvoyHealth<'a> {
        let was_failed = dir.path().join(MARKER).exists();
        if was_failed {
            readiness.set_watched_health(InstanceHealth::Stopped);
        }
        EnvoyHealth {
            admin,
            readiness,
            dir,
            is_ready: (!was_failed).then_some(true),
            warning: ThrottledWarning::default(),
        }
    }

    pub fn may_be_failed(&self) -> bool {
        self.is_ready != Some(true)
    }

    pub async fn apply(&mut self, health: InstanceHealth) {
        let is_ready = health.encode().is_envoy_ready;
        if self.is_ready == Some(is_ready) {
            return self.readiness.set_watched_health(health);
        }
        // The watch must neither take over its owner's drain nor end it.
        if self.readiness.health().await == InstanceHealth::Drained {
            return;
        }

        // While Envoy may fail its check, `Readiness` has to know that the watch is the cause.
        if !is_ready {
            self.readiness.set_watched_health(health);
            if let Err(error) = self.dir.write_secret(MARKER, &[]) {
                self.warning.log(format_args!(
                    "a reload would forget that the application has stopped: {error:#}"
                ));
            }
        }
        if let Err(error) = self.set_ready(is_ready).await {
            self.is_ready = None;
            return self.warning.log(format_args!(
                "Envoy has not learned the application's state: {error:#}"
            ));
        }

        self.is_ready = Some(is_ready);
        self.readiness.set_watched_health(health);
        if is_ready {
            fs::remove_file(self.dir.path().join(MARKER)).ok();
            tracing::info!("the application gets traffic again");
        } else if health == InstanceHealth::Stopped {
            tracing::warn!("the application has stopped listening, so it gets no traffic");
        } else {
            tracing::warn!("the application hangs or fails every call, so calls avoid it");
        }
    }

    async fn set_ready(&self, is_ready: bool) -> anyhow::Result<()> {
        let path = if is_ready {
            "/healthcheck/ok"
        } else {
            "/healthcheck/fail"
        };
        let status = admin::call(self.admin, Method::POST, path, ADMIN_TIMEOUT).await?;
        anyhow::ensure!(status.is_success(), "{path} returned {status}");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::services::readiness::{self, ReadinessConfig};
    use http_body_util::Full;
    use ikada_dp_common::{net::serve_http, tasks::TaskSet};
    use parking_lot::Mutex;
    use std::sync::Arc;
    use tokio::net::TcpListener;

    /// Starts an admin API that records the paths of its orders.
    async fn start_admin(orders: Arc<Mutex<Vec<String>>>) -> AdminAddress {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let answer = move |request: http::Request<hyper::body::Incoming>| {
            if request.method() == Method::POST {
                orders.lock().push(request.uri().path().to_owned());
            }
            std::future::ready(http::Response::new(Full::default()))
        };

        tokio::spawn(async move { serve_http(|| listener.accept(), answer).await });
        AdminAddress::Tcp(address.ip(), address.port())
    }

    #[tokio::test]
    async fn an_application_that_recovers_does_not_end_the_drain_of_its_proxy() {
        let orders = Arc::new(Mutex::new(Vec::new()));
        let admin = start_admin(orders.clone()).await;
        let config = ReadinessConfig {
            listen: ([127, 0, 0, 1], 0).into(),
            admin: Some(admin.clone()),
            records: None,
            authorizer: None,
            interceptor: None,
        };
        let mut tasks = TaskSet::default();
        let readiness = readiness::start(config, &Arc::default(), &mut tasks).unwrap();
        let dir = WorkDir::open(None).unwrap();
        let mut envoy = EnvoyHealth::resume(&admin, &readiness, &dir);
        envoy.apply(InstanceHealth::Stopped).await;
        envoy.apply(InstanceHealth::Ready).await;
        envoy.apply(InstanceHealth::Stopped).await;

        readiness.terminate();
        envoy.apply(InstanceHealth::Ready).await;

        let expected = ["/healthcheck/fail", "/healthcheck/ok", "/healthcheck/fail"];
        assert_eq!(*orders.lock(), expected);
    }

    #[test]
    fn a_cluster_is_closed_if_all_its_tcp_ports_are() {
        let ports = [
            ApplicationPort::local(80, PortProtocol::Http),
            ApplicationPort::local(81, PortProtocol::Tcp),
            ApplicationPort::local(82, PortProtocol::Tcp),
            ApplicationPort::local(82, PortProtocol::Tcp),
        ];

        assert_eq!(runtime_path(&ports[..1], &[true]), None);
        assert_eq!(
            runtime_path(&ports, &[true, true, true, false]).unwrap(),
            "/runtime_modify?ikada.closed_port.localhost_81=true\
             &ikada.closed_port.localhost_82=false"
        );
    }

    #[test]
    fn a_bootstrap_gets_one_admin_layer() {
        let mut bootstrap = EnvoyBootstrap::parse("{}").unwrap();

        add_runtime_layer(&mut bootstrap).unwrap();
        add_runtime_layer(&mut bootstrap).unwrap();

        assert_eq!(bootstrap.to_string().matches("adminLayer").count(), 1);
    }
}
