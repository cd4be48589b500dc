//! Kinds that are not stored: what they say is counted from other kinds when somebody asks.

use ikada_model::Kind;

/// Whether a kind is one of them.
pub fn is_counted(kind: Kind) -> bool {
    matches!(kind, Kind::MeshInsight | Kind::ServiceInsight)
}

/// Everything that is counted.
pub fn sources() -> impl Iterator<Item = Kind> {
    Kind::all().filter(|k| k.is_mesh_scoped() || *k == Kind::Mesh)
}

/// The mesh that an insight is about.
pub fn mesh_of<'a>(kind: Kind, mesh: &'a str, name: &'a str) -> &'a str {
    if kind == Kind::MeshInsight {
        name
    } else {
        mesh
    }
}
