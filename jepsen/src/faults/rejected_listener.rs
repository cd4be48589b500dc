//! A policy gives every inbound an access log that cannot be opened, so Envoy rejects each new
//! version of those listeners. The last accepted ones must follow later denials.

use super::{Fault, FaultEvidence, FaultKind, FaultRepair, FaultRequirement, PlacedFault, Target};
use crate::{
    cluster::{Cluster, READY},
    facts::RolloutOutcome,
    http::{Answer, Ask},
    mesh::{layout, rollout},
    rng::Rng,
    topology::Site,
};
use anyhow::{Context, Result};
use http::{Method, StatusCode};
use serde_json::json;

const NAME: &str = "unwritable";

pub struct RejectedListener;

impl FaultKind for RejectedListener {
    fn name(&self) -> &'static str {
        "rejected-listener"
    }

    /// Both the fault and its repair are writes, which another fault might prevent.
    fn needs(&self) -> &'static [FaultRequirement] {
        &[
            FaultRequirement::Mesh,
            FaultRequirement::ChangingPermissions,
            FaultRequirement::Alone,
        ]
    }

    fn target(&self, _variant: usize, _rng: &mut Rng, _site: &Site) -> Target {
        Target::All
    }

    fn describe(&self, _fault: Fault) -> String {
        "sidecars reject their inbound listeners".to_owned()
    }

    fn inject(&self, cluster: &mut Cluster, _hit: &PlacedFault) -> Result<FaultRepair> {
        let path = format!("/meshes/default/meshaccesslogs/{NAME}");
        let backend = json!({"type": "File", "file": {"path": "/run/missing/access.log"}});
        let policy = json!({
            "type": "MeshAccessLog",
            "mesh": "default",
            "name": NAME,
            "spec": {"targetRef": {"kind": "Mesh"}, "rules": [{"default": {"backends": [backend]}}]},
        });

        let host = running_node(cluster)?;
        let put = Ask::send(Method::PUT, &path, &policy);
        let written = cluster.until(host, READY, &put, |answer| answer.status.is_success())?;
        let revision = written
            .number(rollout::REVISION_HEADER)
            .context("the write has no revision")?;

        let services = layout::changing_services(&cluster.shared.topology);
        let all_reject = |answer: &Answer| match rollout::outcome(&answer.body) {
            Some(RolloutOutcome::Rejected(proxies)) => services
                .iter()
                .all(|service| proxies.iter().any(|proxy| proxy == service.dataplane)),
            _ => false,
        };
        let is_rejected = cluster
            .until(host, READY, &rollout::request(revision), all_reject)
            .is_ok();

        Ok(Box::new(move |cluster| {
            let host = running_node(cluster)?;
            let delete = Ask {
                method: Method::DELETE,
                ..Ask::get(path)
            };
            cluster.until(host, READY, &delete, |answer| {
                answer.status.is_success() || answer.status == StatusCode::NOT_FOUND
            })?;

            let what = format!(
                "the rollout reports a rejection by {} sidecars",
                services.len()
            );
            Ok(FaultEvidence::of(is_rejected, what))
        }))
    }
}

/// Finds a node that takes policies. The trial at the end of a fault may have killed one.
fn running_node(cluster: &Cluster) -> Result<usize> {
    let mut hosts = cluster.shared.topology.main.hosts.clone();
    hosts
        .find(|&host| cluster.nodes[host].wanted)
        .context("no node runs")
}
