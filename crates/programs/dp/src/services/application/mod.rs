//! Observes the application for an [`ApplicationWatch`], and applies the health that it decides.
//!
//! After `/healthcheck/fail`, Envoy's health report makes the inbounds `NotReady`. Envoy then also
//! closes each inbound HTTP connection with its next response, so that a client behind an ingress
//! reaches another instance.
//!
//! An application whose calls succeed gets no request from here, because some log or block an
//! unknown client.

mod calls;
mod counters;
mod envoy;
mod listener;
mod port;
mod probe;

pub use envoy::add_runtime_layer;
pub use listener::accept_queue;

use crate::{control_plane::Identity, host::workdir::WorkDir, services::readiness::Readiness};
use calls::CallReader;
use envoy::{ClosedPorts, EnvoyHealth};
use ikada_dp_common::admin::AdminAddress;
use ikada_instance_health::{ApplicationWatch, InstanceHealth, LISTENER_INTERVAL};
use listener::PortListener;
use port::ApplicationPort;
use std::time::{Duration, Instant};

const ADMIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Watches the application until dropped. It ends at once if there is nothing to watch.
pub async fn watch(
    identity: &Identity,
    admin: &AdminAddress,
    readiness: &Readiness,
    dir: &WorkDir,
) {
    let Some(ports) = ApplicationPort::all(identity).filter(|all| !all.is_empty()) else {
        return;
    };
    let mut listeners: Vec<_> = ports
        .iter()
        .map(|it| PortListener::new(it.address))
        .collect();
    let mut calls = CallReader::new(&ports, admin);
    let mut closed_ports = ClosedPorts::new(admin);
    let mut envoy = EnvoyHealth::resume(admin, readiness, dir);

    let mut watch = ApplicationWatch::new(ports.iter().map(ApplicationPort::kind), Instant::now());
    if envoy.may_be_failed() {
        // The application was a server before the reload.
        watch.observe_listeners(false);
    }

    loop {
        let mut are_closed = Vec::new();
        for listener in &mut listeners {
            are_closed.push(listener.is_closed().await);
        }
        watch.observe_listeners(!are_closed.contains(&false));
        calls.advance(&mut watch);

        let health = match watch.health(Instant::now()) {
            // Kuma would remove the instance.
            InstanceHealth::Suspected(_) if !readiness.has_last_resorts() => InstanceHealth::Ready,
            health => health,
        };
        closed_ports.apply(&ports, &are_closed).await;
        envoy.apply(health).await;

        tokio::time::sleep(LISTENER_INTERVAL).await;
    }
}
