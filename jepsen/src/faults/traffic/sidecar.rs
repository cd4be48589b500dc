//! The only sidecar of a service is killed, or its machine has a wrong clock.

use super::{FaultScope::Proxy, TrafficFault, expecting_failures};
use crate::{
    bed::proxy_clock,
    cluster::Cluster,
    faults::{FaultEvidence, FaultRepair, PlacedFault},
    mesh::layout::{DATABASE, REMOTE_CLIENT},
};
use anyhow::Result;

const CLOCKS: &[&str] = &["2 hours behind", "3 hours ahead"];
pub const OFFSET_HOURS: [i64; 2] = [-2, 3];

pub static STOPPED_CLIENT: [TrafficFault; 1] = [TrafficFault::incident(
    "stopped-client",
    "A client's sidecar is killed",
    Proxy(REMOTE_CLIENT),
    kill,
)];
pub static STOPPED_DATABASE: [TrafficFault; 1] = [TrafficFault::incident(
    "stopped-database",
    "The database's sidecar is killed",
    Proxy(DATABASE),
    kill,
)];
pub static WRONG_CLOCKS: [TrafficFault; 2] = [
    TrafficFault::incident(
        "client-clock",
        "A client's clock is wrong",
        Proxy(REMOTE_CLIENT),
        move_clock,
    )
    .with_variants(CLOCKS),
    TrafficFault::incident(
        "database-clock",
        "The database's clock is wrong",
        Proxy(DATABASE),
        move_clock,
    )
    .with_variants(CLOCKS),
];

fn kill(cluster: &mut Cluster, hit: &PlacedFault) -> Result<FaultRepair> {
    let host = hit.host();
    cluster.proxy_on(host)?.kill();
    expecting_failures(cluster, move |cluster| cluster.proxy_on(host)?.restart())
}

fn move_clock(cluster: &mut Cluster, hit: &PlacedFault) -> Result<FaultRepair> {
    let host = hit.host();
    let proxy = cluster.proxy_on(host)?;
    let is_moved = [proxy.ikada_dp()?, proxy.envoy()?]
        .into_iter()
        .all(proxy_clock::applies_to);
    proxy_clock::set_offset(host, 3600 * OFFSET_HOURS[hit.fault.variant])?;

    Ok(Box::new(move |_| {
        proxy_clock::set_offset(host, 0)?;
        Ok(FaultEvidence::of(
            is_moved,
            "ikada-dp and Envoy had the wrong clock",
        ))
    }))
}
