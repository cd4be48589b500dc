//! The services whose servers a change alters.

use ikada_envoy::service_name;
use ikada_model::{Dataplane, Kind, MeshService, Resource, Tags, mesh_service::SelectorRule};
use ikada_world::World;
use std::collections::BTreeSet;

/// Each server takes a pass over all services. With more of them, all services count as changed.
const MAX_SERVERS: usize = 100;

/// The changed servers of one mesh.
#[derive(Default)]
pub(super) struct ChangedServers {
    count: usize,
    services: BTreeSet<String>,
}

impl ChangedServers {
    /// Notes a change that may affect the calls to any service.
    pub(super) fn add_all(&mut self) {
        self.count = usize::MAX;
    }

    /// Notes a Dataplane whose inbounds change.
    pub(super) fn add(&mut self, world: &World, proxy: &Resource) {
        self.count = self.count.saturating_add(1);
        let (Some(dataplane), ..=MAX_SERVERS) = (proxy.view::<Dataplane>(), self.count) else {
            return self.add_all();
        };

        let local = world.list_in(Kind::MeshService, proxy.mesh());
        let selecting = local.filter(|service| may_select(service, proxy, dataplane));
        let multi_zone = world.list_in(Kind::MeshMultiZoneService, proxy.mesh());
        self.services.extend(
            selecting
                .chain(multi_zone)
                .map(|service| service_name(service)),
        );
        self.services.extend(dataplane.services());
    }

    /// At least the services that have a changed instance. It is `None` for all.
    pub(super) fn services(&self) -> Option<&BTreeSet<String>> {
        (self.count <= MAX_SERVERS).then_some(&self.services)
    }
}

fn may_select(service: &Resource, proxy: &Resource, dataplane: &Dataplane) -> bool {
    let Some(MeshService { selector, .. }) = service.view::<MeshService>() else {
        return false;
    };
    let has_all = |wanted: &Tags| {
        wanted.iter().all(|(key, value)| {
            let mut inbounds = dataplane.networking.inbound.iter();
            value == "*"
                || proxy.labels.get(key) == Some(value)
                || inbounds.any(|inbound| inbound.tags.get(key) == Some(value))
        })
    };

    match selector.rule() {
        SelectorRule::Tags(tags) => has_all(tags),
        SelectorRule::Labels(wanted) => has_all(&wanted.match_labels),
        // A proxy stands for the equal ones with other names.
        SelectorRule::Name(_) => true,
        SelectorRule::Nothing => false,
    }
}
