//! The meshes of a global that runs Kuma 3.0.
//!
//! Its upgrade empties every Mesh, although nobody has asked for that. A zone therefore keeps its
//! copy until the protections in it have successors.

use crate::intake::Sent;
use ikada_model::{JsonExt, Key, Kind, Mesh, labels, release::Release};
use ikada_world::World;

/// What a zone would lose with its copy of a Mesh.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Loss {
    #[error(
        "Kuma 3.0 has dropped its mtls, so the zone keeps its copy until a MeshIdentity selects \
             every proxy"
    )]
    Mtls,
    #[error(
        "Kuma 3.0 has dropped its passthrough: false, so the zone keeps its copy until a \
             MeshPassthrough targets the whole mesh"
    )]
    Passthrough,
}

/// Whether a Mesh has the meanings of Kuma 3.0. One with a field of 2.x shows that a global of an
/// unknown version is older.
pub(super) fn is_of_v3(sender: Option<Release>, mesh: &Sent) -> bool {
    sender.is_some_and(|release| release.traits().has_workloads_only)
        && mesh.spec["mtls"].is_null()
        && mesh.spec["meshServices"].is_null()
}

/// Why an empty Mesh must not replace the stored one yet.
pub(super) fn loss(world: &World, key: &Key) -> Option<Loss> {
    let stored = world.get(key)?.view::<Mesh>()?;
    let has_identity = world
        .list_in(Kind::MeshIdentity, &key.name)
        .any(|identity| {
            let spec = identity.spec.value();
            let selector = &spec["selector"]["dataplane"];
            spec["provider"].is_object()
                && selector.is_object()
                && selector["matchLabels"].entries().next().is_none()
        });
    if stored.mtls_enabled() && !has_identity {
        return Some(Loss::Mtls);
    }
    // A namespace's policy applies only to that namespace.
    let has_policy = world
        .list_in(Kind::MeshPassthrough, &key.name)
        .any(|policy| {
            policy.label(labels::EFFECT) != Some("shadow")
                && matches!(policy.label(labels::POLICY_ROLE), None | Some("system"))
                && matches!(policy.spec.value()["targetRef"]["kind"].text(), "" | "Mesh")
        });
    (!stored.passthrough() && !has_policy).then_some(Loss::Passthrough)
}

/// Constraints have no successor that a zone could wait for.
pub(super) fn warn_of_constraints(world: &World, key: &Key) {
    if world
        .get(key)
        .is_some_and(|stored| stored.spec.value()["constraints"].is_object())
    {
        tracing::warn!(
            mesh = &*key.name,
            "Kuma 3.0 has dropped the mesh's constraints"
        );
    }
}
