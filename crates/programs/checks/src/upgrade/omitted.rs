//! Detects the calls that passed only because an omitted field or a route turned a check off.

use super::{AffectedItem, UpgradeImpact::Changed};
use ikada_policy::{external, gateway::cross_mesh};
use ikada_traffic::first_names;
use ikada_world::World;

/// The most clients or meshes that a message names.
const MAX_NAMED: usize = 10;

pub(super) fn unverified_servers(world: &World) -> Vec<AffectedItem> {
    let message = "its server will be verified with the CAs of each proxy's machine";
    let all = external::newly_verified(world).into_iter();
    all.map(|it| Changed.on(&it.key, message)).collect()
}

pub(super) fn leaked_external_calls(world: &World) -> Vec<AffectedItem> {
    let affected = |call: external::LeakedCall| {
        let clients = first_names(&call.clients, MAX_NAMED);
        let message = format!("calls from {clients} will fail: {}", call.denial);
        Changed.on(&call.server, message)
    };
    let all = external::leaked_calls(world).into_iter();
    all.map(affected).collect()
}

pub(super) fn closed_cross_mesh_listeners(world: &World) -> Vec<AffectedItem> {
    let affected = |closed: cross_mesh::ClosedGateway| {
        let message = format!(
            "its crossMesh listener denies each client that no MeshTrafficPermission for the \
             service {} allows, such as those of the meshes {}",
            closed.service,
            first_names(&closed.meshes, MAX_NAMED)
        );
        Changed.on(&closed.gateway, message)
    };
    let all = cross_mesh::closed_listeners(world).into_iter();
    all.map(affected).collect()
}
