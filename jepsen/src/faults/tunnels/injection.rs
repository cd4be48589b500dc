//! Injects and repairs the faults of the tunnels.

use super::RoutePart;
use crate::{
    bed::{self, nat::NatProbe},
    cluster::{Cluster, READY},
    faults::{FaultEvidence, FaultRepair, PlacedFault},
    mesh::{
        ProxyProcess,
        layout::{self, closed_zones::EAST},
    },
};
use anyhow::Result;
use ikada_harness::Wait;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

/// A fault that has just been injected.
pub struct Injection {
    /// It may have broken the connections that were open through its parts.
    pub breaks_connections: bool,
    pub repair: FaultRepair,
}

impl Injection {
    fn breaking(repair: FaultRepair) -> Injection {
        Injection {
            breaks_connections: true,
            repair,
        }
    }

    fn skipped() -> Injection {
        Injection {
            breaks_connections: false,
            repair: FaultEvidence::Skipped("the ingress was dead".to_owned()).without_repair(),
        }
    }
}

pub fn drop_nat_state(cluster: &mut Cluster, parts: &[RoutePart]) -> Result<Injection> {
    let topology = cluster.shared.topology.clone();
    let mut zones = Vec::new();
    let mut probes = Vec::new();
    for part in parts {
        if let RoutePart::Router(zone) = *part {
            let inside = topology.zones[zone].hosts.start;
            if let Some(probe) = NatProbe::open(&cluster.net, inside, topology.main.hosts.start)?
                && probe.gets_answer()?
            {
                probes.push(probe);
            }
            zones.push(zone);
        }
    }

    for &zone in &zones {
        cluster.net.router(zone)?.drop_state()?;
    }

    Ok(Injection::breaking(Box::new(move |_| {
        let mut is_forgotten = probes.len() == zones.len();
        for probe in probes {
            is_forgotten &= !probe.gets_answer()?;
        }
        Ok(FaultEvidence::of(
            is_forgotten,
            "an answer passed before, and none afterwards",
        ))
    })))
}

/// Only `east` loses links, so its router drops the packets.
pub fn cut(cluster: &mut Cluster, hit: &PlacedFault, parts: &[RoutePart]) -> Result<Injection> {
    let topology = cluster.shared.topology.clone();
    let mut links = Vec::new();
    for part in parts {
        let hosts = part.hosts(&topology);
        if let RoutePart::Link { .. } = part {
            links.push((hosts[0], hosts[1]));
            continue;
        }
        for outside in (0..layout::host_count(&topology)).filter(|host| !hosts.contains(host)) {
            links.extend(hosts.iter().map(|&inside| (inside, outside)));
        }
    }

    let table = hit.fault.name().replace('-', "_");
    let was_open = cluster.net.delivers_any(&links)?;
    cluster.net.router(EAST)?.cut(&table, &links)?;

    Ok(Injection::breaking(Box::new(move |cluster| {
        let is_silent = !cluster.net.delivers_any(&links)?;
        cluster.net.router(EAST)?.mend(&table)?;
        Ok(FaultEvidence::of(
            was_open && is_silent,
            "a datagram passed before, and none afterwards",
        ))
    })))
}

/// The repair starts them as systemd would, which needs no node.
pub fn kill_ingresses(cluster: &mut Cluster, hit: &PlacedFault) -> Result<Injection> {
    let mut killed = Vec::new();
    let mut children = Vec::new();
    for &host in &hit.hosts {
        let proxy = cluster.proxy_on(host)?;
        if !proxy.has_exited() {
            children.extend(proxy.envoys()?);
            children.extend(proxy.tunnel_processes()?);
            proxy.kill();
            killed.push(host);
        }
    }
    if killed.is_empty() {
        return Ok(Injection::skipped());
    }
    await_exits(&children)?;

    Ok(Injection::breaking(Box::new(move |cluster| {
        for &host in &killed {
            cluster.proxy_on(host)?.start_without_join()?;
        }
        for &host in &killed {
            await_tunnel_process(cluster.proxy_on(host)?)?;
        }
        let what = format!("{} processes died with ikada-dp", children.len());
        Ok(FaultEvidence::of(!children.is_empty(), what))
    })))
}

/// `ikada-dp` must start the next one by itself.
pub fn kill_tunnel_processes(cluster: &mut Cluster, hit: &PlacedFault) -> Result<Injection> {
    let host = hit.host();
    let proxy = cluster.proxy_on(host)?;
    if proxy.has_exited() {
        return Ok(Injection::skipped());
    }

    let processes = proxy.tunnel_processes()?;
    for &process in &processes {
        // One from before a reload may have just ended.
        kill(process, Signal::SIGKILL).ok();
    }
    await_exits(&processes)?;

    Ok(Injection::breaking(Box::new(move |cluster| {
        await_tunnel_process(cluster.proxy_on(host)?)?;
        Ok(FaultEvidence::of(
            !processes.is_empty(),
            "ikada-dp has replaced it",
        ))
    })))
}

pub fn reload(cluster: &mut Cluster, hit: &PlacedFault) -> Result<Injection> {
    let proxy = cluster.proxy_on(hit.host())?;
    if proxy.has_exited() {
        return Ok(Injection::skipped());
    }

    let envoys = proxy.envoys()?;
    let old = proxy.tunnel_processes()?;
    proxy.reload()?;

    let host = hit.host();
    Ok(Injection {
        // A further reload stops the Envoy that the previous one has left.
        breaks_connections: envoys.len() > 1,
        repair: Box::new(move |cluster| {
            let current = cluster.proxy_on(host)?.tunnel_processes()?;
            let is_replaced = current.iter().any(|process| !old.contains(process));
            Ok(FaultEvidence::of(is_replaced, "a new tunnel process runs"))
        }),
    })
}

fn await_exits(processes: &[Pid]) -> Result<()> {
    let wait = Wait::new("the processes of the ingress end", READY);
    while let Some(process) = processes
        .iter()
        .find(|&&process| !matches!(bed::process_state(process), None | Some('Z')))
    {
        wait.retry_blocking(&format!("{process} runs"))?;
    }
    Ok(())
}

fn await_tunnel_process(proxy: &ProxyProcess) -> Result<()> {
    let wait = Wait::new("the ingress starts a tunnel process", READY);
    while proxy.tunnel_processes()?.is_empty() {
        wait.retry_blocking(&proxy.last_line())?;
    }
    Ok(())
}
