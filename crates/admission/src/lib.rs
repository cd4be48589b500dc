//! Validates writes, and decides what else is written with them, such as the CA and default policies of a new mesh.
//! It takes a `World` and a write request, and returns operations or a rejection. The REST API and proxy registration both use it.
//!
//! Operations carry preconditions, so that a command built from an older world is rejected as a whole and can be built again.

pub mod certificates;
mod dataplane;
mod defaults;
mod delete;
pub mod display_name;
mod envoy;
mod external_services;
pub mod hidden;
pub mod import;
pub mod limits;
mod mesh;
mod native;
pub mod own_fields;
mod put;
mod registration;
pub mod restore;
pub mod revocations;
pub mod synced;

pub use defaults::{DefaultsOptions, Ensure, ensure_defaults};
pub use delete::delete;
pub use mesh::{create_mesh, default_policies};
pub use native::PatchRemarks;
pub use put::{Author, Wish, computed_labels, put};

use ikada_ca::CaError;
use ikada_model::{Json, Key, Kind, Labels, Mode, Violation, labels};
use ikada_world::{Expect, Op, Put};

/// What counts besides the world.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Mode of the control plane.
    pub mode: Mode,
    /// Zone name; empty on a global.
    pub zone: String,
    /// `store.unsafeDelete`: skip the checks before a deletion.
    pub unsafe_delete: bool,
    /// `defaults.createMeshRoutingResources`: new meshes get a TrafficPermission and a TrafficRoute.
    pub create_mesh_routing_resources: bool,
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
            disable_origin_validation: false,
            complete_dataplanes: true,
        }
    }
}

impl Settings {
    /// Labels of a resource that the control plane makes itself.
    fn labels(&self, kind: Kind, mesh: &str, spec: &Json) -> Labels {
        let mut all = Labels::new();
        labels::compute(self.mode, &self.zone, kind, mesh, spec.value(), &mut all);
        all
    }
}

fn lines(violations: &[Violation]) -> String {
    violations.iter().map(Violation::to_string).collect::<Vec<_>>().join("; ")
}

/// Why something is not written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// It breaks these rules.
    #[error("{}", lines(.0))]
    Invalid(Vec<Violation>),
    /// It changes labels that stay as they are.
    #[error("{}", lines(.0))]
    Immutable(Vec<Violation>),
    /// The workload that a Dataplane names cannot be one.
    #[error("{0}")]
    Workload(String),
    /// The mesh does not take the Dataplane.
    #[error("{0}")]
    Membership(String),
    /// Keys or certificates cannot be made.
    #[error("{0}")]
    Failed(String),
    /// Others have keys made at the moment.
    #[error("too many keys are being generated; try again")]
    Busy,
}

impl From<ikada_pki::Error> for Refusal {
    fn from(e: ikada_pki::Error) -> Self {
        Refusal::Failed(e.to_string())
    }
}

impl From<CaError> for Refusal {
    fn from(e: CaError) -> Self {
        match e {
            CaError::Invalid(violations) => Refusal::Invalid(violations),
            CaError::Failed(why) => Refusal::Failed(why),
            CaError::Busy => Refusal::Busy,
        }
    }
}

/// A put of something that must not be there yet.
fn create(key: Key, labels: Labels, spec: Json, owner: Option<Key>) -> Op {
    Op::Put(Put { owner, expect: Expect::Absent, ..Put::new(key, labels, spec) })
}
