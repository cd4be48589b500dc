//! Finds the item of a MeshGateway's `directBackends` that a route refers to.

use crate::budget;
use ikada_model::{
    BackendRef, Resource, TargetRefKind,
    kinds::mesh_gateway::{DirectBackend, MeshGateway},
};
use std::sync::Arc;

/// The direct backend that takes the place of the service which `reference` names. A reference
/// without a port names a `kuma.io/service`, which has no namespace.
pub fn direct_backend<'g>(
    gateway: &'g MeshGateway,
    route: &Resource,
    reference: &BackendRef,
) -> Option<&'g Arc<DirectBackend>> {
    let all = gateway.direct_backends();
    let target = &reference.target_ref;
    let names_service = matches!(
        target.kind,
        TargetRefKind::MeshService | TargetRefKind::MeshServiceSubset
    );
    if all.is_empty() || !names_service {
        return None;
    }
    let port = if reference.is_real() {
        reference.port?
    } else {
        0
    };
    let namespace = match target.namespace.as_str() {
        _ if port == 0 => "",
        "" => route.namespace(),
        written => written,
    };
    budget::steps(all.len() / 64);
    all.iter()
        .find(|one| one.port == port && one.name == target.name && one.namespace == namespace)
}
