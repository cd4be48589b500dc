//! The resources of the installed mesh, and the instances that come and go in it.

use crate::{
    api::Api,
    proxy::FleetState,
    scenario::Installed,
    steps::NEXT_SERVICE,
    topology::{INBOUND_PORT, Topology},
};
use anyhow::{Result, ensure};
use serde_json::{Value, json};
use std::{
    collections::VecDeque,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

/// The leader may take this long to give a service its address.
const DERIVATION: Duration = Duration::from_secs(300);
/// An instance of the churn goes when this many are running.
const CHURNING: usize = 10;

fn policy(topology: &Topology, kind: &str, name: &str, spec: Value) -> Value {
    json!({"type": kind, "mesh": topology.mesh(), "name": name, "spec": spec})
}

fn observability(topology: &Topology) -> [Value; 3] {
    let file = json!({"backends": [{"type": "File", "file": {"path": "/dev/stdout"}}]});
    let log = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": file}]});
    let collector = json!({"endpoint": "127.0.0.1:4317"});
    let trace = json!({"default": {
        "sampling": {"overall": 10},
        "backends": [{"type": "OpenTelemetry", "openTelemetry": collector}],
    }});
    let prometheus = json!({"type": "Prometheus", "prometheus": {"port": 5670}});
    let metrics = json!({"default": {"backends": [prometheus]}});
    [
        policy(topology, "MeshAccessLog", "all", log),
        policy(topology, "MeshTrace", "all", trace),
        policy(topology, "MeshMetric", "all", metrics),
    ]
}

/// A timeout for all calls of a team's proxies, and a route for all clients of its first service.
fn team_policies(topology: &Topology, team: usize) -> [Value; 2] {
    let name = topology.team_name(team);
    let service = Topology::service_name(team);
    let timeout = json!({
        "targetRef": {"kind": "Dataplane", "labels": {"team": name}},
        "to": [{
            "targetRef": {"kind": "Mesh"},
            "default": {"http": {"requestTimeout": format!("{}s", 16 + team)}},
        }],
    });
    let header = json!({"set": [{"name": "x-team", "value": name}]});
    let route = json!({"to": [{
        "targetRef": {"kind": "MeshService", "name": service},
        "rules": [{
            "matches": [{"path": {"type": "PathPrefix", "value": "/api"}}],
            "default": {
                "filters": [{"type": "RequestHeaderModifier", "requestHeaderModifier": header}],
                "backendRefs": [{"kind": "MeshService", "name": service, "port": INBOUND_PORT}],
            },
        }],
    }]});
    [
        policy(topology, "MeshTimeout", &name, timeout),
        policy(topology, "MeshHTTPRoute", &name, route),
    ]
}

/// Allows the services that use this one.
fn permission(topology: &Topology, service: usize) -> Value {
    let name = Topology::service_name(service);
    let allow = topology.clients(service).into_iter().map(|client| {
        let id = format!(
            "spiffe://{}/{}",
            topology.mesh(),
            Topology::service_name(client)
        );
        json!({"spiffeID": {"type": "Exact", "value": id}})
    });
    let spec = json!({
        "targetRef": {"kind": "Dataplane", "labels": {"app": name}},
        "rules": [{"default": {"allow": Value::from_iter(allow)}}],
    });
    policy(topology, "MeshTrafficPermission", &name, spec)
}

/// Writes all resources, and waits until the last service has its host name.
pub async fn store(topology: &Topology, installed: &Installed, api: &Api) -> Result<()> {
    let teams = (0..topology.teams()).flat_map(|team| team_policies(topology, team));
    let permissions = (0..topology.services()).map(|service| permission(topology, service));
    api.put_all(teams.chain(permissions).chain(observability(topology)))
        .await?;
    if !installed.register {
        let sidecars = topology.start_order(0..topology.instances());
        api.put_all(
            sidecars
                .into_iter()
                .map(|sidecar| topology.dataplane(sidecar)),
        )
        .await?;
    }
    api.put_all((0..topology.stored()).map(|n| topology.extra(n, n / installed.stored)))
        .await?;

    let last = Topology::service_name(topology.unused().end - 1);
    let start = Instant::now();
    loop {
        let service = api.get("MeshService", topology.mesh(), &last).await?;
        if service.is_some_and(|service| service.pointer("/status/addresses/0").is_some()) {
            return Ok(());
        }
        ensure!(
            start.elapsed() < DERIVATION,
            "the MeshService {last} has got no host name"
        );
        sleep(Duration::from_millis(100)).await;
    }
}

/// Adds or removes an instance `rate` times a second, until dropped. It goes on after a failed
/// write, because a step may stop a node.
pub async fn churn(shared: Arc<FleetState>, api: Api, rate: f64) {
    let topology = &shared.topology;
    let mut ticks = interval(Duration::from_secs_f64(1.0 / rate));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut running = VecDeque::new();
    loop {
        ticks.tick().await;
        drop(shared.churn_pause.lock().await);
        if shared.skips_churn.swap(false, Ordering::Relaxed)
            || !shared.has_churn.load(Ordering::Relaxed)
        {
            continue;
        }
        let written = if running.len() >= CHURNING
            && let Some(n) = running.pop_front()
        {
            api.delete("Dataplane", topology.mesh(), &Topology::extra_name(n))
                .await
        } else {
            let n = shared.next_extra();
            running.push_back(n);
            let instance = topology.extra(n, n * NEXT_SERVICE % topology.services());
            api.put(&instance, topology.mesh()).await
        };
        let counter = match written {
            Ok(()) => &shared.counters.churned,
            Err(_) => &shared.counters.failed_writes,
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }
}
