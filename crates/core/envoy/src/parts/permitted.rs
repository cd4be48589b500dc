//! The services that permissions leave to a transparent proxy without lists
//! (`experimental.autoReachableServices`).

use crate::{
    memo::reach::{Client, Read},
    view::ProxyView,
};
use ikada_model::{Kind, Resource, dataplane::TransparentProxying, mesh::MeshServicesMode};
use ikada_policy::{
    identity::{Selected, selected_identity, shown_identity},
    reachable::{Kept, Table, certificate_names},
};
use std::sync::Arc;

/// A proxy that keeps more services than this is indexed as reading all of them. The planner then
/// needs one entry for it instead of thousands.
const MAX_NAMED: usize = 256;

/// A client whose outbounds follow from the permissions.
pub(crate) struct Permissions {
    table: Arc<Table>,
    client: Arc<Client>,
}

impl Permissions {
    /// It is `None` if the setting is off, if lists decide everything, or if the proxy has no
    /// certificate to be judged by.
    pub(crate) fn of(proxy: &ProxyView<'_>, lists: &TransparentProxying) -> Option<Permissions> {
        let context = proxy.context;
        let mode = proxy.mesh.mesh_services.mode;
        if !context.settings.auto_reachable_services
            || !lists.reachable_services.is_empty()
            || proxy.dataplane.is_builtin_gateway()
        {
            return None;
        }
        let for_legacy = mode != MeshServicesMode::Exclusive;
        let for_resources =
            lists.reachable_backends.is_none() && mode != MeshServicesMode::ReachableBackends;
        if !for_legacy && !for_resources {
            return None;
        }
        let select = if context.secrets.redacted {
            shown_identity
        } else {
            selected_identity
        };
        let zone = &context.settings.zone;
        let names = match select(
            context.world,
            proxy.mesh,
            context.dataplane,
            zone,
            !context.secrets.unbound,
        ) {
            Selected::Identity(identity, terms) => vec![
                terms
                    .spec
                    .spiffe_id(identity, context.dataplane, zone)
                    .ok()?,
            ],
            Selected::None if proxy.mesh.mtls_enabled() => {
                certificate_names(context.dataplane, proxy.dataplane)
            }
            _ => return None,
        };
        let client = Arc::new(Client {
            zone: zone.clone(),
            names,
            for_legacy,
            for_resources,
        });
        proxy.world.reader.read(Read::Permitted(client.clone()));
        Some(Permissions {
            table: proxy.memo.reachable_services(context),
            client,
        })
    }

    pub(super) fn services(&self) -> Permitted<'_> {
        Permitted {
            client: &self.client,
            kept: self.table.kept(&self.client.names),
        }
    }
}

/// What the permissions leave to one client.
pub(super) struct Permitted<'a> {
    client: &'a Client,
    kept: Kept<'a>,
}

impl Permitted<'_> {
    pub(super) fn keeps(&self, resource: &Resource) -> bool {
        !self.client.for_resources
            || self
                .kept
                .contains(&(Some(resource.kind()), resource.name()))
    }

    pub(super) fn keeps_legacy(&self, service: &str) -> bool {
        self.kept.contains(&(None, service))
    }

    /// The services, if they are few enough to be recorded one by one. A legacy service has no
    /// kind.
    pub(super) fn few(&self) -> Option<impl Iterator<Item = (Option<Kind>, &str)>> {
        let applies = move |(kind, _): &(Option<Kind>, &str)| {
            if kind.is_some() {
                self.client.for_resources
            } else {
                self.client.for_legacy
            }
        };
        let all = self.kept.iter().copied().filter(applies);
        (all.clone().count() <= MAX_NAMED).then_some(all)
    }
}
