//! Beside its usual calls, a client calls a name or a port that does not exist.

use super::{FaultScope::Proxy, TrafficFault, expecting_failures};
use crate::{
    cluster::Cluster,
    faults::{FaultRepair, PlacedFault},
    mesh::{
        flow_client,
        layout::{self, LOCAL_CLIENT, PORT, REMOTE_CLIENT},
    },
};
use anyhow::{Context, Result};

/// The ids of the services under which `top` counts these calls.
pub const MISTYPED_ID: &str = "unresolved//odrers.svc.mesh.local";
pub const EXTERNAL_ID: &str = "unresolved//payments.example.test";
pub const PASSTHROUGH_ID: &str = "passthrough//outside the mesh";

pub static MISTYPED_NAME: [TrafficFault; 1] = [TrafficFault::incident(
    "mistyped-name",
    "A client calls a mistyped name of the mesh",
    Proxy(LOCAL_CLIENT),
    |cluster, hit| call(cluster, hit, "odrers.svc.mesh.local", PORT, MISTYPED_ID),
)];
pub static EXTERNAL_NAME: [TrafficFault; 1] = [TrafficFault::incident(
    "unresolved-name",
    "A client calls an external name that does not resolve",
    Proxy(REMOTE_CLIENT),
    |cluster, hit| call(cluster, hit, "payments.example.test", PORT, EXTERNAL_ID),
)];
pub static WRONG_PORT: [TrafficFault; 1] = [TrafficFault::incident(
    "wrong-port",
    "A client calls a port that the service does not have",
    Proxy(LOCAL_CLIENT),
    |cluster, hit| {
        call(
            cluster,
            hit,
            "orders.svc.mesh.local",
            PORT + 1,
            PASSTHROUGH_ID,
        )
    },
)];

fn call(
    cluster: &mut Cluster,
    hit: &PlacedFault,
    host_name: &str,
    port: u16,
    service_id: &'static str,
) -> Result<FaultRepair> {
    let flow = layout::flows(&cluster.shared.topology)
        .into_iter()
        .find(|flow| hit.includes(flow.client.host))
        .context("the host has no client")?;
    let client = flow_client(cluster, &flow)?.misdirected(host_name, port, service_id);
    let failures = cluster.running_mesh()?.steady_failures.clone();
    let calls = cluster
        .runtime
        .spawn(client.keep_calling_steadily(failures));

    expecting_failures(cluster, move |_| {
        calls.abort();
        Ok(())
    })
}
