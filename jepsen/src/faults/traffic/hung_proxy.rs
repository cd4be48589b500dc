//! SIGSTOP of Envoy. Its kernel still accepts connections, and `ikada-dp` stays connected to the
//! control plane.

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

pub static SIDECARS: [TrafficFault; 2] = [
    TrafficFault::new("hung-sidecar", "One sidecar hangs", OneInstance, stop),
    TrafficFault::new("hung-sidecars", "All sidecars hang", AllInstances, stop),
];

pub static INGRESSES: [TrafficFault; 2] = [
    TrafficFault::new("hung-ingress", "One ingress hangs", OneIngress, stop),
    TrafficFault::new("hung-ingresses", "All ingresses hang", AllIngresses, stop),
];

fn stop(cluster: &mut Cluster, hit: &PlacedFault) -> Result<FaultRepair> {
    let mut envoys = Vec::new();
    for &host in &hit.hosts {
        let envoy = cluster.proxy_on(host)?.envoy()?;
        kill(envoy, Signal::SIGSTOP)?;
        envoys.push((host, envoy));
    }

    Ok(Box::new(move |cluster| {
        let mut is_running = false;
        for (host, envoy) in envoys {
            match bed::process_state(envoy) {
                Some('T') => kill(envoy, Signal::SIGCONT)?,
                // `ikada-dp` kills an Envoy that hangs for long, and leaves the restart to systemd.
                None | Some('Z') => cluster.proxy_on(host)?.restart()?,
                Some(_) => is_running = true,
            }
        }
        Ok(FaultEvidence::of(!is_running, "Envoy was stopped"))
    }))
}
