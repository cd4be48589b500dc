//! A firewall separates machines from all others, including the nodes. Their processes keep
//! running.

use super::{
    FaultScope::{AllIngresses, AllInstances, OneIngress, OneInstance, ZoneLinks},
    TrafficFault,
};
use crate::{
    bed::net,
    cluster::Cluster,
    faults::{FaultEvidence, FaultRepair, PlacedFault},
    mesh::layout::{self, REMOTE_CLIENT},
};
use anyhow::Result;

const TABLE: &str = "isolation";

pub static MACHINES: [TrafficFault; 2] = [
    TrafficFault::new(
        "silent-machine",
        "One machine goes silent",
        OneInstance,
        drop_packets,
    ),
    TrafficFault::new(
        "silent-machines",
        "All machines go silent",
        AllInstances,
        drop_packets,
    ),
];

pub static INGRESSES: [TrafficFault; 2] = [
    TrafficFault::new(
        "silent-ingress",
        "One ingress goes silent",
        OneIngress,
        drop_packets,
    ),
    TrafficFault::new(
        "silent-ingresses",
        "All ingresses go silent",
        AllIngresses,
        drop_packets,
    ),
];

pub static ZONE_LINKS: [TrafficFault; 2] = [
    TrafficFault::new(
        "silent-zone-link",
        "The zone's link goes silent",
        ZoneLinks,
        drop_packets,
    ),
    TrafficFault::new(
        "resetting-zone-link",
        "The zone's link resets connections",
        ZoneLinks,
        reset_connections,
    ),
];

fn drop_packets(cluster: &mut Cluster, hit: &PlacedFault) -> Result<FaultRepair> {
    add_filters(cluster, hit, "drop")?;

    let global = cluster.shared.topology.main.hosts.start;
    let links: Vec<_> = hit.hosts.iter().map(|&host| (global, host)).collect();
    let is_silent = !cluster.net.delivers_any(&links)?;

    let hosts = hit.hosts.clone();
    Ok(Box::new(move |_| {
        delete_filters(&hosts)?;
        Ok(FaultEvidence::of(is_silent, "no datagram arrived"))
    }))
}

fn reset_connections(cluster: &mut Cluster, hit: &PlacedFault) -> Result<FaultRepair> {
    // The resets themselves must pass.
    add_filters(cluster, hit, "tcp flags & rst == 0 reject with tcp reset")?;

    let hosts = hit.hosts.clone();
    Ok(Box::new(move |cluster| {
        let is_serving = cluster.running_mesh()?.is_serving(&hosts, REMOTE_CLIENT);
        delete_filters(&hosts)?;
        Ok(FaultEvidence::of(
            !is_serving,
            "no more calls entered the zone",
        ))
    }))
}

fn add_filters(cluster: &Cluster, hit: &PlacedFault, action: &str) -> Result<()> {
    let others: Vec<String> = (0..layout::host_count(&cluster.shared.topology))
        .filter(|&host| !hit.includes(host))
        .map(net::address)
        .collect();
    let others = others.join(", ");

    let rules = format!("ip saddr {{ {others} }} {action}; ip daddr {{ {others} }} {action}");
    hit.hosts
        .iter()
        .try_for_each(|&host| net::add_filter(&net::name(host), TABLE, &rules))
}

fn delete_filters(hosts: &[usize]) -> Result<()> {
    hosts
        .iter()
        .try_for_each(|&host| net::delete_filter(&net::name(host), TABLE))
}
