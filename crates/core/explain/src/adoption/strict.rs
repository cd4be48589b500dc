//! The write that makes a service strict, unless that would lock somebody out.

use super::{
    Instance, MeshAdoption, StepPlan, UnknownService, first_callers,
    status::{ServiceProgress, UNLESS_JOINED},
};
use crate::least_privilege::{Edits, edited};
use ikada_api_types::adoption::{AdoptionMode, PlainTextCall};
use ikada_model::{Kind, kinds::mesh_tls::Mode, mesh::TlsMode};
use ikada_traffic::span;
use ipnet::IpNet;
use std::net::IpAddr;

/// What the operator accepts.
#[derive(Default)]
pub struct StrictRequest {
    /// The callers from these networks may be locked out.
    pub ignored: Vec<IpNet>,
    /// The reports may be incomplete, or cover too short a time.
    pub accepts_risks: bool,
}

impl StrictRequest {
    fn ignores(&self, call: &PlainTextCall) -> bool {
        let address = call.address.parse::<IpAddr>();
        address.is_ok_and(|it| self.ignored.iter().any(|network| network.contains(&it)))
    }
}

impl MeshAdoption<'_> {
    /// The write that ends the adoption of a service.
    ///
    /// # Errors
    /// The service has no sidecar.
    pub fn strict(
        &self,
        service: &str,
        request: &StrictRequest,
    ) -> Result<StepPlan, UnknownService> {
        let instances = self.instances(service);
        if instances.is_empty() {
            return Err(UnknownService(service.to_owned()));
        }

        let progress = self.progress(&self.view_of(self.world), &instances);
        match progress.mode {
            AdoptionMode::NoMtls => {
                let refusal =
                    format!("{service} has an instance without mTLS. Turn that on first.");
                return Ok(StepPlan::refused(refusal));
            }
            AdoptionMode::Strict | AdoptionMode::OnlyCalls => {
                return Ok(StepPlan::of(Edits::new()));
            }
            AdoptionMode::Permissive => {}
        }

        let remaining = progress.callers.iter().filter(|call| self.remains(call));
        let remaining = Vec::from_iter(remaining.filter(|call| !request.ignores(call)).cloned());
        let mut plan = if !remaining.is_empty() {
            self.refuse_for_callers(service, remaining)
        } else if let Some(risk) = self.risk(&progress).filter(|_| !request.accepts_risks) {
            StepPlan::refused(risk)
        } else {
            self.strict_edits(service, &instances)
        };

        plan.notes = self.notes(service, &progress);
        Ok(plan)
    }

    fn refuse_for_callers(&self, service: &str, callers: Vec<PlainTextCall>) -> StepPlan {
        let mut refusal = format!(
            "Strict mTLS would lock out {}. Join each caller, or run {} for one that can have no \
             sidecar. If one is gone for good, add --ignore ADDRESS.",
            first_callers(&callers),
            self.command("allow", &format!("{service} ADDRESS"))
        );
        let (unjoined, others): (Vec<_>, Vec<_>) =
            callers.iter().partition(|it| it.called_after_join);
        if !unjoined.is_empty() {
            refusal += &format!(
                " A process on {} has called after the last join there, so waiting does not help. \
                 {UNLESS_JOINED}",
                first_callers(unjoined)
            );
        }
        if others.iter().any(|call| !call.workloads.is_empty()) {
            refusal += &format!(
                " A caller on a machine that has joined counts until it has reconnected, and has \
                 made no call in plain text for {} (--min-observed). So does a sidecar whose \
                 handshake with a TCP port was late once, which you may ignore.",
                span(self.min_observed_seconds)
            );
        }

        StepPlan {
            callers,
            ..StepPlan::refused(refusal)
        }
    }

    /// Why a caller may be unknown.
    fn risk(&self, progress: &ServiceProgress) -> Option<String> {
        let Some(observed) = progress
            .observed_seconds
            .filter(|_| progress.gaps.is_empty())
        else {
            let risk = "Callers may be unknown, because reports are incomplete. Repair that, or \
                        add --accept-risks.";
            return Some(risk.to_owned());
        };

        (observed < self.min_observed_seconds).then(|| {
            format!(
                "A rare caller, such as a nightly job, may not have called yet. Wait {} more, or \
                 choose a shorter --min-observed.",
                span(self.min_observed_seconds - observed)
            )
        })
    }

    fn notes(&self, service: &str, progress: &ServiceProgress) -> Vec<String> {
        let mut notes = Vec::from_iter(progress.observed_seconds.map(|seconds| {
            format!(
                "The callers of {service} have been observed for {}. A job that calls less often \
                 may be unknown.",
                span(seconds)
            )
        }));
        notes.extend(progress.gaps.iter().cloned());

        let open = format!("adopt-{service}");
        if (self.world)
            .find(Kind::MeshTrafficPermission, self.mesh, &open)
            .is_some()
        {
            notes.push(format!(
                "MeshTrafficPermission {open} still allows every client of the mesh. `ikadactl \
                 tune permissions` replaces it."
            ));
        }

        let silent = self.silent_callers(progress);
        for (caller, age) in &silent {
            notes.push(format!("{caller} last called in plain text {age} ago."));
        }
        if !silent.is_empty() {
            let note = "Those callers have probably joined since. Strict mTLS rejects a process \
                        that has not, such as a rare job.";
            notes.push(note.to_owned());
        }
        notes
    }

    /// Deletes the service's own policies, or makes them strict if the mesh is not.
    fn strict_edits(&self, service: &str, instances: &[Instance<'_>]) -> StepPlan {
        let strict = self.with_mode(service, instances, Mode::Strict);
        let stored = strict.keys().filter(|key| self.world.get(key).is_some());
        let deleted = Edits::from_iter(stored.map(|key| (key.clone(), None)));

        if (self.policy_against(&deleted, instances, Mode::Strict)).is_none() {
            return StepPlan::of(deleted);
        }
        match self.policy_against(&strict, instances, Mode::Strict) {
            Some(refusal) => StepPlan::refused(refusal),
            None => StepPlan::of(strict),
        }
    }

    /// Says so if a port with mTLS would not have this mode after the edits.
    pub(super) fn policy_against(
        &self,
        edits: &Edits,
        instances: &[Instance<'_>],
        wanted: Mode,
    ) -> Option<String> {
        let wanted = match wanted {
            Mode::Strict => TlsMode::Strict,
            Mode::Permissive => TlsMode::Permissive,
        };
        let world = edited(self.world, edits);
        let view = self.view_of(&world);

        instances.iter().find_map(|Instance { proxy, ports }| {
            let policies = view.policies(proxy)?;
            let differs = |port: &&u16| policies.mode(**port).is_some_and(|mode| mode != wanted);
            let port = *ports.iter().find(differs)?;

            let source = policies.mode_policy(port).map_or_else(
                || "The Mesh".to_owned(),
                |policy| format!("MeshTLS {}", policy.display_name()),
            );
            Some(format!(
                "{source} decides the mode of port {port} of {}, so change it there.",
                proxy.display_name()
            ))
        })
    }
}
