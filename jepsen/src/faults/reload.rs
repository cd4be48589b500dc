//! Sidecars are reloaded. Their streams stay with the old Envoy, which must follow later denials.

use super::{Fault, FaultEvidence, FaultKind, FaultRepair, FaultRequirement, PlacedFault, Target};
use crate::{
    cluster::Cluster,
    facts::{MeshEvent, ProxyInterruption, TrafficLoss},
    mesh::layout,
    rng::Rng,
    topology::Site,
};
use anyhow::Result;

pub struct SidecarReload;

impl FaultKind for SidecarReload {
    fn name(&self) -> &'static str {
        "reload"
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
        "sidecars are reloaded".to_owned()
    }

    fn inject(&self, cluster: &mut Cluster, _hit: &PlacedFault) -> Result<FaultRepair> {
        let shared = cluster.shared.clone();
        let services = layout::restarted_services(&shared.topology);

        let mut problems = Vec::new();
        for service in &services {
            let proxy = cluster.proxy_on(service.host)?;
            let before = proxy.envoys()?;
            let began = shared.recorder.seconds();
            let reloaded = proxy.reload();

            shared
                .recorder
                .note(MeshEvent::Interruption(ProxyInterruption {
                    service: service.name.to_owned(),
                    began,
                    loss: match before.len() {
                        1 => TrafficLoss::KeepAlive,
                        _ => TrafficLoss::Streams,
                    },
                }));

            let after = proxy.envoys()?;
            let old = after.iter().filter(|envoy| before.contains(envoy)).count();
            if let Err(error) = reloaded {
                problems.push(format!("{}: {error:#}", service.name));
            } else if old == 0 || old == after.len() {
                problems.push(format!(
                    "{} had the Envoys {before:?}, and has {after:?}",
                    service.name
                ));
            }
        }

        let what = format!(
            "{} sidecars run a new Envoy beside the old one",
            services.len()
        );
        Ok(FaultEvidence::unless(what, &problems).without_repair())
    }
}
