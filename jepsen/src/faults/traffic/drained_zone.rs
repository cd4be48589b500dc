//! An operator disables the Zone on the global, as for maintenance.

use super::{FaultScope::ZoneResource, TrafficFault};
use crate::{
    cluster::{Cluster, READY},
    faults::{FaultEvidence, FaultRepair, PlacedFault},
    http::Ask,
    mesh::layout::REMOTE_CLIENT,
};
use anyhow::Result;
use http::Method;
use serde_json::json;

pub static ZONE: [TrafficFault; 1] =
    [
        TrafficFault::new("drained-zone", "The zone is drained", ZoneResource, drain)
            .needing_nodes(),
    ];

fn drain(cluster: &mut Cluster, hit: &PlacedFault) -> Result<FaultRepair> {
    let zone = hit.site.name;
    set_enabled(cluster, zone, false)?;

    let hosts = hit.hosts.clone();
    Ok(Box::new(move |cluster| {
        let is_serving = cluster.running_mesh()?.is_serving(&hosts, REMOTE_CLIENT);
        set_enabled(cluster, zone, true)?;
        Ok(FaultEvidence::of(
            !is_serving,
            "no more calls entered the zone",
        ))
    }))
}

fn set_enabled(cluster: &mut Cluster, name: &str, enabled: bool) -> Result<()> {
    let global = cluster.shared.topology.main.hosts.start;
    let zone = json!({"type": "Zone", "name": name, "enabled": enabled});
    let ask = Ask::send(Method::PUT, format!("/zones/{name}"), &zone);
    cluster
        .until(global, READY, &ask, |a| a.status.is_success())
        .map(drop)
}
