//! SIGSTOP of a proxy, whose kernel still accepts connections. If only Envoy is stopped, `ikada-dp`
//! stays connected to the control plane.

use super::{
    FaultScope::{AllIngresses, AllInstances, OneIngress, OneInstance},
    TrafficFault,
};
use crate::{
    bed,
    cluster::Cluster,
    faults::{FaultEvidence, FaultRepair, PlacedFault},
};
use anyhow::Result;
use nix::sys::signal::{Signal, kill};

const PROCESSES: &[&str] = &["only Envoy", "Envoy and ikada-dp"];
const BOTH_PROCESSES: usize = 1;

pub static SIDECARS: [TrafficFault; 2] = [
    TrafficFault::new("hung-sidecar", "One sidecar hangs", OneInstance, stop)
        .with_variants(PROCESSES),
    TrafficFault::new("hung-sidecars", "All sidecars hang", AllInstances, stop)
        .with_variants(PROCESSES),
];

pub static INGRESSES: [TrafficFault; 2] = [
    TrafficFault::new("hung-ingress", "One ingress hangs", OneIngress, stop)
        .with_variants(PROCESSES),
    TrafficFault::new("hung-ingresses", "All ingresses hang", AllIngresses, stop)
        .with_variants(PROCESSES),
];

fn stop(cluster: &mut Cluster, hit: &PlacedFault) -> Result<FaultRepair> {
    let mut stopped = Vec::new();
    for &host in &hit.hosts {
        let proxy = cluster.proxy_on(host)?;
        stopped.push((host, proxy.envoy()?));
        if hit.fault.variant == BOTH_PROCESSES {
            stopped.push((host, proxy.ikada_dp()?));
        }
    }
    for &(_, pid) in &stopped {
        kill(pid, Signal::SIGSTOP)?;
    }

    Ok(Box::new(move |cluster| {
        let mut is_running = false;
        for (host, pid) in stopped {
            match bed::process_state(pid) {
                Some('T') => kill(pid, Signal::SIGCONT)?,
                // `ikada-dp` kills an Envoy that hangs for long, and leaves the restart to systemd.
                None | Some('Z') => cluster.proxy_on(host)?.restart()?,
                Some(_) => is_running = true,
            }
        }
        Ok(FaultEvidence::of(!is_running, "Envoy was stopped"))
    }))
}
