//! The calls that work on Kuma only because it reads an omitted field in the unsafe way.

use super::differences::Difference;
use ikada_model::Key;
use ikada_policy::{
    external::{leaked_calls, newly_verified},
    gateway::cross_mesh::closed_listeners,
};
use ikada_world::World;

/// The resources whose servers Kuma does not verify, and Ikada would.
pub fn unverified_servers(world: &World) -> Vec<Key> {
    let resources = newly_verified(world).into_iter();
    resources.map(|resource| resource.key.clone()).collect()
}

/// The calls to ExternalServices that a permission forbids, and that Kuma lets pass.
pub fn denied_calls(world: &World) -> Option<Difference> {
    let subjects = Vec::from_iter(leaked_calls(world).into_iter().map(|call| {
        let clients = Vec::from_iter(call.clients).join(", ");
        format!("{clients} to {}: {}", call.server, call.denial)
    }));

    let message = "Ikada denies these calls, which Kuma lets pass against their permissions. Allow \
                   those that you need";
    (!subjects.is_empty()).then(|| Difference {
        message: message.to_owned(),
        subjects,
    })
}

/// An obstacle for each gateway whose listeners for other meshes would deny their clients.
pub fn closed_gateways(world: &World) -> Vec<String> {
    let gateways = closed_listeners(world).into_iter();
    Vec::from_iter(gateways.map(|closed| {
        format!(
            "{} would deny other meshes, because Ikada applies permissions to its crossMesh \
             listeners. On Kuma, create a MeshTrafficPermission in its mesh with the spec {}",
            closed.gateway,
            closed.permission()
        )
    }))
}
