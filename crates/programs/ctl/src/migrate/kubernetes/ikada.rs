//! Ikada's installation beside Kuma, and whether it is ready to take over.

use super::{
    cluster::{Cluster, Deployment, Metadata, Pod, PodStatus, Service},
    kuma::Kuma,
    tunnel::{ControlPlaneApi, IkadaApi},
};
use crate::base::typed;
use anyhow::{Context, Result, bail, ensure};
use ikada_api_types::{
    cause::Cause,
    check::{CheckReport, Severity, Topic},
    kubernetes::TakeoverFacts,
};
use serde::Deserialize;

/// The chart's name for the members, and the value of their label `app`.
pub const STATEFUL_SET: &str = "ikada-control-plane";
const SERVICE_VARIABLE: &str = "IKADA_RUNTIME_KUBERNETES_CONTROL_PLANE_SERVICE_NAME";

pub struct IkadaInstallation {
    members: u64,
    /// Its own Service, as it was when the command started.
    pub service: Service,
}

#[derive(Default, Deserialize)]
struct VolumeClaim {
    metadata: Metadata,
    status: ClaimStatus,
}

#[derive(Default, Deserialize)]
struct ClaimStatus {
    phase: String,
}

fn why_unready(status: &PodStatus) -> String {
    let mut containers = status.container_statuses.iter();
    let waiting = containers.find_map(|container| container.state.waiting.as_ref());
    let mut unmet = status.conditions.iter().filter(|it| it.status != "True");
    match waiting.or_else(|| unmet.find(|it| !it.reason.is_empty())) {
        Some(cause) if cause.message.is_empty() => cause.reason.clone(),
        Some(cause) => format!("{}: {}", cause.reason, cause.message),
        None => status.phase.clone(),
    }
}

impl IkadaInstallation {
    pub fn read(cluster: &Cluster, kuma: &Kuma) -> Result<IkadaInstallation> {
        let sets: Vec<Deployment> = cluster.list(&["statefulsets"])?;
        let set = sets.iter().find(|it| it.metadata.name == STATEFUL_SET);
        let set = set.with_context(|| {
            format!(
                "Ikada is not installed in {}: install its chart with takeover.passive=true",
                cluster.namespace
            )
        })?;

        let containers = set.spec.template.spec.containers.iter();
        let mut variables = containers.flat_map(|container| &container.env);
        let variable = variables.rfind(|it| it.name == SERVICE_VARIABLE);
        let name = variable.map_or(STATEFUL_SET, |it| &it.value);
        let service = kuma.services.iter().find(|it| it.metadata.name == name);
        Ok(IkadaInstallation {
            members: set.spec.replicas,
            service: service
                .cloned()
                .with_context(|| format!("Ikada's Service {name} is missing"))?,
        })
    }

    pub fn has_annotation(&self, name: &str) -> bool {
        self.service.metadata.annotations.contains_key(name)
    }

    pub fn is_behind(&self, service: &Service) -> bool {
        service.spec.selector == self.service.spec.selector
    }

    pub fn require_passive(&self) -> Result<()> {
        ensure!(
            self.has_annotation(TakeoverFacts::PASSIVE),
            "Ikada is not passive: install its chart with takeover.passive=true"
        );
        Ok(())
    }

    /// Fails with the cause for each member that is not ready.
    pub async fn require_members(&self, cluster: &Cluster) -> Result<()> {
        ensure!(self.members > 0, "Ikada's StatefulSet is scaled to zero");
        let selector = format!("--selector=app={STATEFUL_SET}");
        let pods: Vec<Pod> = cluster.poll(&["pods", &selector]).await?;
        let mut causes = Vec::new();
        for name in (0..self.members).map(|index| format!("{STATEFUL_SET}-{index}")) {
            let cause = match pods.iter().find(|pod| pod.metadata.name == name) {
                Some(pod) if pod.metadata.deletion_timestamp.is_some() => "Terminating".to_owned(),
                Some(pod) if pod.status.is_ready() => continue,
                Some(pod) => why_unready(&pod.status),
                None => "it has no Pod, see the StatefulSet's Events".to_owned(),
            };
            causes.push(format!("{name} is not ready ({cause})"));
        }
        if causes.is_empty() {
            return Ok(());
        }

        let claims: Vec<VolumeClaim> = cluster.poll(&["persistentvolumeclaims", &selector]).await?;
        let unbound = claims.iter().filter(|it| it.status.phase != "Bound");
        causes.extend(unbound.map(|it| format!("the claim {} is not bound", it.metadata.name)));
        bail!("{}", causes.join("; "))
    }
}

/// Fails with the reason why `check` does not call Ikada ready for the switch.
pub async fn require_ready_check(api: &IkadaApi<'_>) -> Result<()> {
    let report: CheckReport = typed::decode(&api.get("/_check").await?)?;
    ensure!(!report.stale, "Ikada has no quorum");
    let check = report
        .checks
        .iter()
        .find(|it| it.topic == Topic::Kubernetes);
    let check = check.context("Ikada's leader has not reported on the cluster")?;
    let find = |cause: Cause| check.findings.iter().find(|it| it.id == cause.id());
    if let Some(blocked) = find(Cause::TakeoverBlocked) {
        bail!("{}", blocked.message);
    }

    // A long list omits warnings. An obstacle is critical, so it would precede a listed warning.
    let last = check.findings.last();
    let is_omitted = check.omitted > 0 && last.is_some_and(|it| it.severity < Severity::Critical);
    ensure!(
        find(Cause::TakeoverUnfinished).is_some() || is_omitted,
        "`ikadactl check` in a member does not say that Ikada is ready for the switch"
    );
    Ok(())
}
