//! Translates between the objects of Kubernetes and Ikada's resources, describes the CRDs, and
//! answers the validating and defaulting webhooks.
//!
//! Nothing here calls an API server. An [`Object`] becomes a [`Wanted`], whose labels are computed
//! again: whoever may write in one namespace must not be able to claim another, or a wider role.

mod config;
mod convert;
pub mod crds;
mod files;
mod kinds;
mod labels;
pub mod lenient;
pub mod metadata;
mod object;
mod refusal;
mod selectors;
#[cfg(test)]
mod tests;
mod wanted;
pub mod webhooks;

pub use convert::{default_policies, from_rest, join, split, write};
pub use files::{FileObject, is_object, to_rest};
pub use kinds::{Scope, custom_kinds, is_source, kind_of, plural, scope};
pub use metadata::Metadata;
pub use object::Object;
pub use refusal::Refusal;
pub use wanted::{Derived, Wanted, derive, read, read_derived};

use ikada_model::{Kind, Mode, access, mesh::asks_for_v3};
use ikada_world::World;
use std::collections::BTreeSet;

/// The API group of the custom resources.
pub const GROUP: &str = "kuma.io";
/// Their only version.
pub const VERSION: &str = "v1alpha1";
/// Their `apiVersion`.
pub const API_VERSION: &str = "kuma.io/v1alpha1";
/// The type of a Kubernetes Secret that is a Secret of a mesh.
pub const SECRET_TYPE: &str = "system.kuma.io/secret";
/// The type of a Kubernetes Secret that is a GlobalSecret.
pub const GLOBAL_SECRET_TYPE: &str = "system.kuma.io/global-secret";
/// The label of an object that only shows a stored resource.
pub const MIRROR: &str = "ikada.io/mirror";
/// The annotation of a Mesh whose default policies have been created.
pub const DEFAULTS_GENERATED: &str = "k8s.kuma.io/mesh-defaults-generated";
/// The containers in which Kuma and Ikada run a proxy.
pub const PROXY_CONTAINERS: [&str; 4] = ["kuma-sidecar", "kuma-gateway", "ingress", "egress"];
/// Their variable with the URL of the control plane.
pub const CONTROL_PLANE_URL: &str = "KUMA_CONTROL_PLANE_URL";
/// The default of `store.kubernetes.systemNamespace`.
pub const SYSTEM_NAMESPACE: &str = "kuma-system";

/// The settings of a control plane on Kubernetes.
#[derive(Clone, Debug)]
pub struct Zone {
    /// Its mode, its name and the other settings of admission.
    pub admission: ikada_admission::Settings,
    /// `store.kubernetes.systemNamespace`.
    pub system_namespace: String,
    /// The users who may write any kind in any place. The control plane's own account is among
    /// them.
    pub allowed_users: Vec<String>,
    /// `runtime.kubernetes.disallowMultipleMeshesPerNamespace`.
    pub disallow_multiple_meshes_per_namespace: bool,
    /// The meshes with the meanings of Kuma 3.0, in which a producer may select by labels.
    pub v3_meshes: BTreeSet<String>,
}

impl Default for Zone {
    /// A zone without a global, named `default`.
    fn default() -> Self {
        Zone {
            admission: ikada_admission::Settings::default(),
            system_namespace: SYSTEM_NAMESPACE.to_owned(),
            allowed_users: Vec::new(),
            disallow_multiple_meshes_per_namespace: false,
            v3_meshes: BTreeSet::new(),
        }
    }
}

impl Zone {
    /// Takes [`Zone::v3_meshes`] from a world, and returns the meshes that have changed.
    pub fn follow_meshes(&mut self, world: &World) -> BTreeSet<String> {
        let current: BTreeSet<String> = world
            .list(Kind::Mesh)
            .filter(|mesh| asks_for_v3(&mesh.labels))
            .map(|mesh| mesh.name().to_owned())
            .collect();
        let changed = &current ^ &self.v3_meshes;
        self.v3_meshes = current;
        changed
    }

    /// Whether this kind may be written in this namespace, which is empty for an object that has
    /// none.
    fn check_namespace(&self, kind: Kind, namespace: &str) -> Result<(), Refusal> {
        let system = &self.system_namespace;
        if namespace.is_empty() || namespace == system {
            Ok(())
        } else if self.admission.mode == Mode::Global {
            Err(Refusal::Forbidden(format!(
                "on Global CP the policy can be created only in the system namespace:{system}"
            )))
        } else if scope(kind) == Scope::SystemNamespace || kind == Kind::MeshZoneAddress {
            // A MeshZoneAddress that a user writes would divert the calls of other zones. Those of
            // Services may be in any namespace.
            Err(Refusal::Forbidden(format!(
                "resource type {kind} can be created only in the system namespace:{system}"
            )))
        } else {
            Ok(())
        }
    }

    /// Whether users may write this kind on this control plane.
    fn check_kind(&self, kind: Kind) -> Result<(), Refusal> {
        if !access::is_read_only(self.admission.mode, kind, false) {
            return Ok(());
        }
        let (there, here) = if self.admission.mode == Mode::Global {
            ("ZONE", "GLOBAL")
        } else {
            ("GLOBAL", "ZONE")
        };
        Err(Refusal::Forbidden(format!(
            "Operation not allowed. Kuma resources like {kind} can be updated or deleted only \
             from the {there} control plane and not from a {here} control plane."
        )))
    }
}
