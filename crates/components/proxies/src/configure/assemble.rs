//! Builds the snapshot of a proxy from its generated resources.

use crate::{Proxies, Proxy, configure::GenerationError};
use ikada_envoy::Generated;
use ikada_world::World;
use ikada_xds::{BodyStorage, Resource, Snapshot, SnapshotBuilder};

/// Converts a generated resource to the type of the xDS server.
pub(crate) fn wire(
    Generated {
        name,
        type_url,
        version,
        bytes,
    }: Generated,
) -> Resource {
    Resource {
        name,
        type_url,
        version,
        body: bytes,
    }
}

impl Proxies {
    /// All proxies share equal resources, and a type that has not changed is taken from the proxy's
    /// last snapshot. Only a resource with a private key is the proxy's own. `dataplane` is from
    /// `world`.
    pub(crate) fn assemble(
        &self,
        world: &World,
        proxy: &Proxy,
        dataplane: &ikada_model::Resource,
        resources: Vec<Generated>,
        storage: BodyStorage,
    ) -> Result<Snapshot, GenerationError> {
        let previous = proxy.snapshot.borrow().clone();
        let mut builder = SnapshotBuilder::new(&self.configure.interner)
            .after(previous.as_deref())
            .storing(storage);
        for resource in resources.into_iter().map(wire) {
            if let Some(own) =
                self.certificates
                    .encode(world, &proxy.certificates, dataplane, &resource)?
            {
                builder.insert_encoded(own);
            } else {
                builder.insert(resource);
            }
        }
        Ok(builder.build()?)
    }
}
