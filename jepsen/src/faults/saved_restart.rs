//! Sidecars are killed as soon as a denial is confirmed, and start again while they reach no node.
//! Their saved configuration must have that denial, and no later one may be confirmed without them.

use super::{
    Fault, FaultEvidence, FaultKind, FaultRepair, FaultRequirement, NodeHarm, PlacedFault, Target,
};
use crate::{
    bed::net,
    cluster::{Cluster, READY},
    facts::{MeshEvent, ProxyInterruption, TrafficLoss},
    mesh::layout::{self, AccessSchedule},
    rng::Rng,
    topology::{PROXY_PORT, Site},
};
use anyhow::Result;
use ikada_harness::Wait;
use std::time::Duration;

const TABLE: &str = "saved_restart";
/// Another fault of the step may keep the denials from being written or confirmed.
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub struct SavedRestart;

impl FaultKind for SavedRestart {
    fn name(&self) -> &'static str {
        "saved-restart"
    }

    fn needs(&self) -> &'static [FaultRequirement] {
        &[
            FaultRequirement::Mesh,
            FaultRequirement::ChangingPermissions,
        ]
    }

    fn target(&self, _variant: usize, _rng: &mut Rng, _site: &Site) -> Target {
        Target::All
    }

    fn describe(&self, _fault: Fault) -> String {
        "sidecars restart from their saved configuration".to_owned()
    }

    fn harm(&self, _hit: &PlacedFault) -> NodeHarm {
        NodeHarm::NoRestartedSidecars
    }

    fn inject(&self, cluster: &mut Cluster, _hit: &PlacedFault) -> Result<FaultRepair> {
        let shared = cluster.shared.clone();
        let services = layout::restarted_services(&shared.topology);
        let rounds = cluster.running_mesh()?.rounds.clone();

        let round = rounds.request_next();
        let is_rolled_out = wait_until(ROLLOUT_TIMEOUT, || rounds.is_rolled_out(round));

        let began = shared.recorder.seconds();
        for service in &services {
            cluster.proxy_on(service.host)?.kill();
        }
        rounds.forget_calls();

        let mut earlier_starts = Vec::new();
        for service in &services {
            let rule = format!("tcp dport {PROXY_PORT} drop");
            net::add_filter(&net::name(service.host), TABLE, &rule)?;

            let proxy = cluster.proxy_on(service.host)?;
            earlier_starts.push(proxy.saved_starts()?);
            proxy.start_without_join()?;
        }

        let mut flows = layout::flows(&shared.topology);
        flows.retain(|flow| flow.access == AccessSchedule::Always);
        let mut problems = Vec::new();
        for (service, earlier) in services.iter().zip(earlier_starts) {
            let serves = || {
                let mut own = flows.iter().filter(|flow| flow.service == *service);
                own.all(|flow| rounds.has_last_call_succeeded(&flow.path()))
            };
            if !wait_until(READY, serves) {
                problems.push(format!("{} serves no calls", service.name));
            } else if cluster.proxy_on(service.host)?.saved_starts()? == earlier {
                problems.push(format!("{} has logged no such start", service.name));
            }

            shared
                .recorder
                .note(MeshEvent::Interruption(ProxyInterruption {
                    service: service.name.to_owned(),
                    began,
                    loss: TrafficLoss::Calls,
                }));
        }

        Ok(Box::new(move |_| {
            for service in &services {
                net::delete_filter(&net::name(service.host), TABLE)?;
            }

            let when = if is_rolled_out {
                "just after"
            } else {
                "without"
            };
            let what = format!(
                "{} sidecars started from their saved configuration, {when} a rollout of denials",
                services.len()
            );
            Ok(FaultEvidence::unless(what, &problems))
        }))
    }
}

/// Returns false if the time is over first.
fn wait_until(limit: Duration, is_done: impl Fn() -> bool) -> bool {
    let wait = Wait::new("the sidecars", limit).every(POLL_INTERVAL);
    while !is_done() {
        if wait.retry_blocking("").is_err() {
            return false;
        }
    }
    true
}
