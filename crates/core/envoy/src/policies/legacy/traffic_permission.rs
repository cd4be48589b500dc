//! TrafficPermission on inbounds. [`ikada_policy::external`] applies it to the ExternalServices
//! that a proxy calls itself.

use super::{Legacy, OnInbounds, subset};
use crate::{
    policies::traffic_permission::allow_only, view::ProxyView, wire::resources::ListenerItem,
};
use ikada_model::{Kind, Resource};
use ikada_policy::legacy::sources;

pub(in crate::policies) const LEGACY: Legacy = Legacy {
    inbound: OnInbounds::Best(inbound),
    ..Legacy::of(Kind::TrafficPermission)
};

/// It selects clients by tags, which the certificates of a MeshIdentity lack. It therefore allows
/// nobody on a proxy that has one.
fn inbound(proxy: &ProxyView<'_>, item: &mut ListenerItem, policy: &Resource) -> bool {
    if proxy.membership.has_identity() {
        return false;
    }
    allow_only(
        item,
        proxy.mesh_name,
        policy.name(),
        sources(policy).map(subset),
    );
    true
}
