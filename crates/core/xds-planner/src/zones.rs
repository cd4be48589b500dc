//! Zone proxies: what concerns them, and whom they concern.
//!
//! They are few and serve everything in all meshes, so they are woken by the kind of a change. What
//! it leaves as it was is not made again.

use crate::{Planner, Wake, index::Fact};
use ikada_envoy::{
    Policy, ROUTE_KINDS, Read, changed_offers, changes_tunnel_plans, moves_zone_proxy,
    zone_proxy_addresses,
};
use ikada_model::{Key, Kind, Mesh, ProxyId, ProxyKind};
use ikada_world::Change;
use std::collections::BTreeSet;

fn concerns_both(kind: Kind) -> bool {
    matches!(
        kind,
        Kind::Mesh | Kind::ExternalService | Kind::VirtualOutbound
    ) || ROUTE_KINDS.contains(&kind)
}

fn concerns_ingress(kind: Kind) -> bool {
    matches!(
        kind,
        Kind::Dataplane
            | Kind::MeshService
            | Kind::MeshMultiZoneService
            | Kind::MeshExternalService
    )
}

fn concerns_egress(kind: Kind) -> bool {
    matches!(
        kind,
        Kind::MeshExternalService | Kind::Secret | Kind::MeshTrust | Kind::MeshIdentity
    ) || matches!(
        kind,
        Kind::TrafficPermission | Kind::FaultInjection | Kind::RateLimit
    ) || kind.on_egress().is_some()
        || Policy::of(kind).is_some_and(|policy| policy.guards)
}

impl Planner {
    /// Of a change of policy state.
    pub(crate) fn zones(&self, wake: &mut Wake<'_>, key: &Key, change: &Change) {
        let moved = moves_zone_proxy(change);
        let offers = changed_offers(change);
        let by_egress = || {
            wake.after
                .mesh(&key.mesh)
                .and_then(|m| m.view::<Mesh>())
                .is_some_and(|m| m.routing.zone_egress)
        };
        let both = moved
            || key.kind == Kind::Dataplane && by_egress()
            || !offers.is_empty()
            || concerns_both(key.kind);
        let is_for_ingresses = concerns_ingress(key.kind) || changes_tunnel_plans(change);
        for (kind, concerned) in [
            (ProxyKind::Ingress, is_for_ingresses),
            (ProxyKind::Egress, concerns_egress(key.kind)),
        ] {
            if both || concerned {
                wake.add(self.index.of(&Fact::ZoneProxy(kind)));
            }
        }
        wake.add(
            ProxyId::of(key)
                .filter(|id| id.kind != ProxyKind::Dataplane)
                .and_then(|id| self.slots.get(&id)),
        );
        if moved {
            self.dialling_zone_proxies(wake);
        }
        for (mesh, service) in offers {
            for read in [Read::Service(service.into()), Read::EveryAddress] {
                wake.add(self.index.of(&Fact::Read(mesh.into(), read)));
            }
        }
        // Without a CA, other zones are reached while the mesh has an identity.
        if key.kind == Kind::MeshIdentity
            && change.before.is_some() != change.after.is_some()
            && !crate::mesh::has_ca(wake.after, &key.mesh)
        {
            wake.add(
                self.index
                    .of(&Fact::Read(key.mesh.clone(), Read::ZoneProxies)),
            );
        }
    }

    /// These DNS names have other addresses now.
    pub(crate) fn zones_resolved(&self, wake: &mut Wake<'_>, names: &BTreeSet<String>) {
        for kind in [ProxyKind::Ingress, ProxyKind::Egress] {
            wake.add(self.index.of(&Fact::ZoneProxy(kind)));
            if wake
                .after
                .list(kind.resource())
                .flat_map(|r| zone_proxy_addresses(r))
                .any(|address| names.contains(address))
            {
                self.dialling_zone_proxies(wake);
            }
        }
    }

    fn dialling_zone_proxies(&self, wake: &mut Wake<'_>) {
        for mesh in wake.after.list(Kind::Mesh) {
            wake.add(
                self.index
                    .of(&Fact::Read(mesh.key.name.clone(), Read::ZoneProxies)),
            );
        }
    }
}
