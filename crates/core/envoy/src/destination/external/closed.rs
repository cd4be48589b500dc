//! The ExternalServices that a sidecar has no permission to call itself.

use crate::{
    destination::Destination,
    memo::{Remembered, inputs::Input, reach::Read, weight},
    view::{MeshView, ProxyView},
};
use ikada_model::{Key, Kind, Resource, kinds::external_service::ExternalService};
use ikada_policy::{
    budget,
    external::{GUARD_KINDS, ServerGuard},
};
use std::{collections::BTreeSet, sync::Arc};

/// The guards of all ExternalServices of a mesh.
#[derive(PartialEq, Eq, Hash)]
struct GuardsKey {
    mesh: String,
}

impl Remembered for GuardsKey {
    type Value = Arc<[(Key, ServerGuard)]>;
    const NAME: &'static str = "external_guards";
    fn weight(&self, guards: &Self::Value) -> usize {
        weight::of_slice(guards)
    }
}

fn guards(mesh_view: &MeshView<'_>) -> Arc<[(Key, ServerGuard)]> {
    let world = mesh_view.world.unrecorded();
    let mesh = mesh_view.mesh_name;
    for kind in GUARD_KINDS {
        mesh_view.world.note(Input::All(kind, mesh.into()));
    }

    let guard = |server: &Arc<Resource>| {
        let tags = &server.view::<ExternalService>()?.tags;
        Some((server.key.clone(), ServerGuard::of(world, mesh, tags)))
    };
    let servers = world.list_in(Kind::ExternalService, mesh);
    servers.filter_map(guard).collect()
}

/// Proxies with different tags mostly have the same, so they still share their outbounds.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct ClosedServers(Arc<BTreeSet<Key>>);

impl ClosedServers {
    /// The planner learns of the permissions only from [`ClosedServers::open_behind`], because they
    /// matter only to a proxy that reaches a server.
    pub(crate) fn of(proxy: &ProxyView<'_>) -> ClosedServers {
        let mesh = proxy.mesh_name;
        let mut servers = proxy.world.list_in(Kind::ExternalService, mesh);
        if servers.next().is_none() || proxy.topology().routes_by_egress() {
            return ClosedServers::default();
        }

        let key = GuardsKey {
            mesh: mesh.to_owned(),
        };
        let all = proxy.derived(key, |_| true, |mesh_view, _| guards(mesh_view));
        budget::steps(all.len());

        let closed = all
            .iter()
            .filter(|(_, guard)| guard.denial(proxy.dataplane).is_some());
        ClosedServers(Arc::new(closed.map(|(key, _)| key.clone()).collect()))
    }

    /// The ExternalServices behind a destination that the proxy calls itself, and may call.
    pub(crate) fn open_behind<'a>(
        &self,
        mesh_view: &MeshView<'a>,
        destination: &Destination,
    ) -> Vec<&'a Arc<Resource>> {
        let mut servers = destination.direct_servers(mesh_view);
        if !servers.is_empty() {
            mesh_view.world.reader.read(Read::Permissions);
        }
        servers.retain(|server| !self.0.contains(&server.key));
        servers
    }

    /// Those that matter to one destination, for the key of its cluster.
    pub(crate) fn behind(&self, mesh_view: &MeshView<'_>, destination: &Destination) -> Vec<Key> {
        if self.0.is_empty() {
            return Vec::new();
        }
        let servers = destination.direct_servers(mesh_view).into_iter();
        let closed = servers.filter(|server| self.0.contains(&server.key));
        closed.map(|server| server.key.clone()).collect()
    }
}
