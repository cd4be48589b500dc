//! SIGKILL of an ingress, so it neither drains nor deregisters.

use super::{
    FaultScope::{AllIngresses, OneIngress},
    TrafficFault,
};
use crate::{
    cluster::Cluster,
    faults::{FaultEvidence, FaultRepair, PlacedFault},
    topology::INGRESS_PORT,
};
use anyhow::Result;
use std::time::Duration;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

pub static INGRESSES: [TrafficFault; 2] = [
    TrafficFault::new("killed-ingress", "One ingress is killed", OneIngress, kill).needing_nodes(),
    TrafficFault::new(
        "killed-ingresses",
        "All ingresses are killed",
        AllIngresses,
        kill,
    )
    .needing_nodes(),
];

fn kill(cluster: &mut Cluster, hit: &PlacedFault) -> Result<FaultRepair> {
    let hosts = hit.hosts.clone();
    for &host in &hosts {
        cluster.proxy_on(host)?.kill();
    }

    Ok(Box::new(move |cluster| {
        let mut is_closed = true;
        for host in hosts {
            let connected = cluster
                .net
                .time_to_connect(host, INGRESS_PORT, CONNECT_TIMEOUT)?;
            is_closed &= connected.is_none();
            cluster.proxy_on(host)?.restart()?;
        }
        Ok(FaultEvidence::of(is_closed, "the port was closed"))
    }))
}
