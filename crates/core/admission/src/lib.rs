//! Decides whether a resource may be written, what is written with it, and what its writer is told.
//!
//! Every path of a write and every preview calls [`admit`] or [`admit_deletion`] with its
//! [`Origin`]. The rules are the rows of `table.rs`, and no other crate calls one of them by
//! itself. Operations carry preconditions, so that a command built from an older `World` is
//! rejected as a whole and can be built again. A user's whole write must also pass [`safeguards`].

mod addresses;
mod certificates;
mod dataplane;
mod defaults;
mod delete;
mod display_name;
mod envoy;
mod external_services;
pub mod hidden;
pub mod import;
pub mod limits;
mod mesh;
mod mesh_labels;
mod native;
mod opa;
mod origin;
mod own_fields;
mod permissions;
mod pipeline;
pub mod restore;
pub mod revocations;
mod rules;
pub mod safeguards;
mod semantics;
pub mod shares;
mod signing_keys;
mod table;
#[cfg(test)]
mod tests;
mod warnings;
mod writer;

pub use certificates::SERVICES;
pub use dataplane::MembershipError;
pub use defaults::{DefaultsOptions, Ensure, ensure_defaults, ensure_internal_keys};
pub use delete::{Deletion, admit_deletion};
pub use mesh::{create_mesh, default_policies, default_policy_labels};
pub use origin::Origin;
pub use permissions::unproven_tags;
pub use pipeline::{Admitted, Candidate, Context, WriteRequest, admit, admit_blocking, warnings};
pub use rules::with_defaults;
pub use warnings::{StoredWarnings, Warning, WarningKind, applied, deprecations, stored_warnings};
pub use writer::owned_by_kubernetes;

use ikada_ca::CaError;
use ikada_model::{Json, Key, Labels, Mode, Violation, labels};
use ikada_world::{Expect, Op, Put};
use serde_json::Value;

/// The settings of a control plane that the rules depend on.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Mode of the control plane.
    pub mode: Mode,
    /// Zone name; empty on a global.
    pub zone: String,
    /// `store.unsafeDelete`: skip the checks before a deletion.
    pub unsafe_delete: bool,
    /// `defaults.createMeshRoutingResources`: new meshes get a TrafficPermission and a
    /// TrafficRoute.
    pub create_mesh_routing_resources: bool,
    /// `defaults.meshLabels`: a Mesh gets each of these unless it sets that label.
    pub mesh_labels: Labels,
    /// `experimental`: the origin label of a body may be anything.
    pub disable_origin_validation: bool,
    /// Dataplanes get the zone's tag, and wait for their probes.
    pub complete_dataplanes: bool,
}

impl Default for Settings {
    /// A zone without a global, named `default`.
    fn default() -> Self {
        Settings {
            mode: Mode::Zone { federated: false },
            zone: "default".to_owned(),
            unsafe_delete: false,
            create_mesh_routing_resources: false,
            mesh_labels: Labels::new(),
            disable_origin_validation: false,
            complete_dataplanes: true,
        }
    }
}

impl Settings {
    /// The given labels with those that the control plane adds.
    fn computed_labels(&self, key: &Key, given: &Labels, spec: &Value) -> Labels {
        let mut all = given.clone();
        labels::compute(self.mode, &self.zone, key.kind, &key.mesh, spec, &mut all);
        all
    }

    fn label_rules(&self) -> labels::Rules<'_> {
        labels::Rules {
            mode: self.mode,
            zone: &self.zone,
            disable_origin_validation: self.disable_origin_validation,
        }
    }
}

fn lines(violations: &[Violation]) -> String {
    violations
        .iter()
        .map(Violation::to_string)
        .collect::<Vec<_>>()
        .join("; ")
}

/// Why a resource is not written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AdmissionError {
    /// The spec of a copy cannot be read as one of its kind.
    #[error("{0}")]
    Malformed(String),
    /// Its type, name or labels break these rules.
    #[error("{}", lines(.0))]
    Metadata(Vec<Violation>),
    /// It breaks these rules.
    #[error("{}", lines(.0))]
    Invalid(Vec<Violation>),
    /// It changes labels that are immutable.
    #[error("{}", lines(.0))]
    Immutable(Vec<Violation>),
    /// The workload label of a Dataplane is not valid.
    #[error("{0}")]
    Workload(labels::WorkloadLabelError),
    /// The constraints of the mesh exclude the Dataplane.
    #[error("{0}")]
    Membership(MembershipError),
    /// The control plane that a copy comes from did not show one of its keys.
    #[error("it has a key that its control plane hides from this user")]
    HiddenKey,
    /// Keys or certificates cannot be generated.
    #[error("{0}")]
    Failed(String),
    /// Other requests are generating keys.
    #[error("{}", CaError::Busy)]
    Busy,
}

impl AdmissionError {
    /// The rules that the resource breaks. An error of the whole resource has no field.
    pub fn into_violations(self) -> Vec<Violation> {
        match self {
            AdmissionError::Metadata(all)
            | AdmissionError::Invalid(all)
            | AdmissionError::Immutable(all) => all,
            other => vec![Violation::new("", other.to_string())],
        }
    }
}

impl From<ikada_pki::Error> for AdmissionError {
    fn from(e: ikada_pki::Error) -> Self {
        AdmissionError::Failed(e.to_string())
    }
}

impl From<CaError> for AdmissionError {
    fn from(e: CaError) -> Self {
        match e {
            CaError::Invalid(violations) => AdmissionError::Invalid(violations),
            CaError::Failed(why) => AdmissionError::Failed(why),
            CaError::Busy => AdmissionError::Busy,
        }
    }
}

/// A put of something that must not be there yet.
fn create(key: Key, labels: Labels, spec: Json, owner: Option<Key>) -> Op {
    Op::Put(Put {
        owner,
        expect: Expect::Absent,
        ..Put::new(key, labels, spec)
    })
}
