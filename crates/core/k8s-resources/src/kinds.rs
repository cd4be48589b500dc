//! What Kubernetes has to know about each kind. It follows from the registry of kinds.

use crate::{GLOBAL_SECRET_TYPE, Object, SECRET_TYPE};
use ikada_model::Kind;
use serde_json::Value;

/// Where the objects of a kind are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// They have no namespace.
    Cluster,
    /// They may be in any namespace.
    Namespace,
    /// They affect the whole mesh, so they count only in the system namespace.
    SystemNamespace,
}

/// Where the objects of a kind are.
pub fn scope(kind: Kind) -> Scope {
    use Kind::{
        DataplaneInsight, HostnameGenerator, MeshExternalService, MeshIdentity,
        MeshOpenTelemetryBackend, MeshTrust,
    };
    match kind {
        MeshExternalService
        | MeshIdentity
        | MeshTrust
        | MeshOpenTelemetryBackend
        | HostnameGenerator => Scope::SystemNamespace,
        Kind::Secret | Kind::GlobalSecret | Kind::Config => Scope::SystemNamespace,
        DataplaneInsight | Kind::ZoneIngressInsight | Kind::ZoneEgressInsight => Scope::Namespace,
        _ if kind.descriptor().is_plugin() || kind.descriptor().is_proxy() => Scope::Namespace,
        _ => Scope::Cluster,
    }
}

/// The type of the Kubernetes Secret that stands for this kind.
pub(crate) fn secret_type(kind: Kind) -> Option<&'static str> {
    match kind {
        Kind::Secret => Some(SECRET_TYPE),
        Kind::GlobalSecret => Some(GLOBAL_SECRET_TYPE),
        _ => None,
    }
}

/// Whether the label `kuma.io/mesh` names the mesh of an object. The other kinds have the field
/// `mesh`.
pub(crate) fn has_mesh_label(kind: Kind) -> bool {
    kind.descriptor().is_plugin() || kind == Kind::Secret
}

/// The kinds that have a CRD.
pub fn custom_kinds() -> impl Iterator<Item = Kind> {
    Kind::all().filter(|kind| secret_type(*kind).is_none() && *kind != Kind::Config)
}

/// Whether the control plane takes in the objects of this kind that users write.
pub fn is_source(kind: Kind) -> bool {
    let descriptor = kind.descriptor();
    !(descriptor.is_proxy() || descriptor.read_only || matches!(kind, Kind::Zone | Kind::Config))
}

/// The name of a kind's collection in the API server's paths.
pub fn plural(kind: Kind) -> String {
    plural_of(if secret_type(kind).is_some() {
        "Secret"
    } else {
        kind.name()
    })
}

pub(crate) fn plural_of(kind: &str) -> String {
    let singular = kind.to_ascii_lowercase();
    match singular.strip_suffix('y') {
        Some(stem) if !stem.ends_with('a') => format!("{stem}ies"),
        _ if singular.ends_with(['s', 'h']) && !singular.ends_with("gh") => singular + "es",
        _ => singular + "s",
    }
}

/// The kind of resource that an object stands for, if it stands for one.
pub fn kind_of(object: &Value) -> Option<Kind> {
    Object::of(object).resource_kind()
}
