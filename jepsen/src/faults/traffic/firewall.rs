//! A firewall between the sites drops some packets of an ingress. Its own zone still reaches it.

use super::{
    FaultScope::{AllIngresses, Proxy},
    TrafficFault,
};
use crate::{
    bed::net,
    cluster::Cluster,
    faults::{FaultEvidence, FaultRepair, PlacedFault},
    mesh::layout::{self, PRIMARY_ZONE, STANDBY_INGRESS, STANDBY_ZONE},
    topology::INGRESS_PORT,
};
use anyhow::Result;
use std::time::Duration;

const TABLE: &str = "firewall";
const LARGEST_PACKET_BYTES: usize = 1400;
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);

pub static BLOCKED_STANDBY: [TrafficFault; 1] = [TrafficFault::incident(
    "blocked-standby",
    "The port of an ingress without calls is blocked",
    Proxy(STANDBY_INGRESS),
    block_port,
)];
/// No form hits only one of two busy ingresses. Its client would keep ejecting it and trying it
/// again, so its rates would never be steady enough for a tally.
pub static LARGE_PACKETS: [TrafficFault; 2] = [
    TrafficFault::incident(
        "low-mtu-standby",
        "Large packets of an ingress without calls are lost",
        Proxy(STANDBY_INGRESS),
        |cluster, hit| drop_large_packets(cluster, hit, STANDBY_ZONE),
    ),
    TrafficFault::incident(
        "low-mtu-ingresses",
        "Large packets of all ingresses are lost",
        AllIngresses,
        |cluster, hit| drop_large_packets(cluster, hit, PRIMARY_ZONE),
    ),
];

fn block_port(cluster: &mut Cluster, hit: &PlacedFault) -> Result<FaultRepair> {
    let host = hit.host();
    let own_zone = address_set(&layout::zone_hosts(&cluster.shared.topology, STANDBY_ZONE));
    let rule = format!("iif eth0 ip saddr != {own_zone} tcp dport {INGRESS_PORT} drop");
    net::add_filter(&net::name(host), TABLE, &rule)?;

    Ok(Box::new(move |cluster| {
        let connected = cluster
            .net
            .time_to_connect(host, INGRESS_PORT, CONNECT_TIMEOUT)?;
        net::delete_filter(&net::name(host), TABLE)?;
        Ok(FaultEvidence::of(
            connected.is_none(),
            "the port did not answer",
        ))
    }))
}

/// The receivers drop the packets, because a sender's kernel would notice its own filter.
fn drop_large_packets(cluster: &Cluster, hit: &PlacedFault, zone: usize) -> Result<FaultRepair> {
    let topology = &cluster.shared.topology;
    let own_zone = layout::zone_hosts(topology, zone);
    let receivers: Vec<String> = (0..layout::host_count(topology))
        .filter(|host| !own_zone.contains(host))
        .map(net::name)
        .collect();

    let rule = format!(
        "ip saddr {} meta length > {LARGEST_PACKET_BYTES} drop",
        address_set(&hit.hosts)
    );
    for receiver in &receivers {
        net::add_filter(receiver, TABLE, &rule)?;
    }

    let links = [(hit.host(), topology.main.hosts.start)];
    let is_selective = cluster.net.delivers_any(&links)?
        && !cluster
            .net
            .delivers_any_of_size(&links, LARGEST_PACKET_BYTES)?;

    Ok(Box::new(move |_| {
        receivers
            .iter()
            .try_for_each(|receiver| net::delete_filter(receiver, TABLE))?;
        Ok(FaultEvidence::of(
            is_selective,
            "only a small datagram arrived",
        ))
    }))
}

fn address_set(hosts: &[usize]) -> String {
    let addresses: Vec<String> = hosts.iter().copied().map(net::address).collect();
    format!("{{ {} }}", addresses.join(", "))
}
