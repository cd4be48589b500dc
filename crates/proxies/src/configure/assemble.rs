//! Generated resources → the snapshot of a proxy.

use crate::{Proxies, Proxy, configure::identity::is_identity};
use ikada_envoy::Generated;
use ikada_model::ProxyKind;
use ikada_world::World;
use ikada_xds::{Resource, Snapshot, SnapshotBuilder};

/// A generated resource as the wire's crate knows it.
pub(crate) fn wire(Generated { name, type_url, version, bytes }: Generated) -> Resource {
    Resource { name, type_url, version, body: bytes }
}

impl Proxies {
    /// What a proxy should have, in resources that all proxies share; types that did not change are those of its last snapshot. What holds a
    /// private key is the proxy's own, and takes the place of what was generated without one. `dataplane` is of `world`.
    pub(crate) fn assemble(
        &self,
        world: &World,
        proxy: &Proxy,
        dataplane: &ikada_model::Resource,
        resources: Vec<Generated>,
    ) -> Result<Snapshot, String> {
        let previous = proxy.snapshot.borrow().clone();
        let mut builder = SnapshotBuilder::new(&self.configure.interner).after(previous.as_deref());
        for resource in resources.into_iter().map(wire) {
            if proxy.id.kind == ProxyKind::Dataplane && is_identity(resource.type_url, &resource.name) {
                builder.insert_encoded(self.identity_secret(proxy, &resource));
            } else if let Some(listener) = self.admin_listener(world, proxy, dataplane, &resource)? {
                builder.insert_encoded(listener);
            } else {
                builder.insert(resource);
            }
        }
        builder.build().map_err(|e| e.to_string())
    }
}
