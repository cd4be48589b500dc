//! Zone proxies that are Dataplanes: who dials them, and the Secrets with which they call external
//! services.

use crate::{Planner, Wake, index::Fact};
use ikada_envoy::Read;
use ikada_model::{Key, Kind, labels::LISTENER_ZONE_EGRESS};
use ikada_world::Change;

impl Planner {
    pub(crate) fn mesh_zone_proxies(&self, wake: &mut Wake<'_>, key: &Key, change: &Change) {
        let read = match key.kind {
            Kind::Dataplane
                if change
                    .before
                    .iter()
                    .chain(&change.after)
                    .any(|r| r.label(LISTENER_ZONE_EGRESS).is_some()) =>
            {
                Read::MeshZoneProxies
            }
            Kind::MeshZoneAddress | Kind::MeshIdentity => Read::MeshZoneProxies,
            Kind::Secret => Read::Secret(key.name.clone()),
            _ => return,
        };
        wake.add(self.index.of(&Fact::Read(key.mesh.clone(), read)));
    }

    /// One of their addresses may be among the DNS names that have other addresses now.
    pub(crate) fn mesh_zone_proxies_resolved(&self, wake: &mut Wake<'_>) {
        let egresses = wake
            .after
            .list(Kind::Dataplane)
            .filter(|r| r.label(LISTENER_ZONE_EGRESS).is_some());
        for proxy in egresses.chain(wake.after.list(Kind::MeshZoneAddress)) {
            wake.add(
                self.index
                    .of(&Fact::Read(proxy.key.mesh.clone(), Read::MeshZoneProxies)),
            );
        }
    }
}
