//! Finds the services that have a virtual IP in common, as two headless Services of one Pod do.
//! Only the first gets the outbound at that address, so one cannot be generated without the others.

use crate::{
    catalogue::names,
    destination::{resource::KINDS, virtual_services::pick},
    memo::{Remembered, inputs::Input, weight},
    parts::transparent::legacy_addresses,
    view::MeshView,
};
use ikada_model::{labels::TAG_SERVICE, mesh::MeshServicesMode};
use std::{
    collections::{BTreeSet, HashMap},
    net::IpAddr,
    sync::Arc,
};

#[derive(Default)]
struct SharedAddresses {
    /// The services at each address that has several.
    groups: Vec<BTreeSet<String>>,
    /// The positions of each service's groups.
    by_service: HashMap<String, Vec<usize>>,
}

#[derive(PartialEq, Eq, Hash)]
struct SharedAddressesKey {
    mesh: String,
}

impl Remembered for SharedAddressesKey {
    type Value = Arc<SharedAddresses>;
    const NAME: &'static str = "shared_addresses";
    fn weight(&self, shared: &Arc<SharedAddresses>) -> usize {
        weight::TREE_NODE * (shared.groups.len() + shared.by_service.len())
    }
}

/// These services, and at least those that have one of their addresses.
pub(super) fn with_rivals(
    mesh_view: &MeshView<'_>,
    services: &BTreeSet<String>,
) -> BTreeSet<String> {
    if services.is_empty() {
        return BTreeSet::new();
    }

    let key = SharedAddressesKey {
        mesh: mesh_view.mesh_name.to_owned(),
    };
    let shared = mesh_view
        .remembered(key, |mesh_view| {
            Ok(Arc::new(SharedAddresses::of(mesh_view)))
        })
        .unwrap_or_default();

    let names = services.iter().map(String::as_str).collect();
    let groups = pick(&shared.groups, &shared.by_service, Some(names));
    let rivals = groups.into_iter().flatten();
    rivals.chain(services).cloned().collect()
}

impl SharedAddresses {
    fn of(mesh_view: &MeshView<'_>) -> SharedAddresses {
        let mut owners = owners_of_addresses(mesh_view);
        owners.sort_unstable();
        owners.dedup();

        let mut shared = SharedAddresses::default();
        for group in owners.chunk_by(|a, b| a.0 == b.0).filter(|it| it.len() > 1) {
            let services = BTreeSet::from_iter(group.iter().map(|(_, name)| name.clone()));
            for service in &services {
                let positions = shared.by_service.entry(service.clone()).or_default();
                positions.push(shared.groups.len());
            }
            shared.groups.push(services);
        }
        shared
    }
}

/// At least each virtual IP with each of its services.
fn owners_of_addresses(mesh_view: &MeshView<'_>) -> Vec<(IpAddr, String)> {
    let world = &mesh_view.world;
    let mut owners = Vec::new();

    for kind in KINDS {
        for service in world.list_in(kind, mesh_view.mesh_name) {
            world.note(Input::Status(service.key.clone()));
            let overlay = world.unrecorded().status_overlay(&service.key);

            // Parsing every status would take longer than the rest of an answer.
            let statuses = overlay.into_iter().chain([&service.status]);
            let texts = statuses.flat_map(|status| status.text().split('"'));
            let ips = texts.filter_map(|text| text.parse::<IpAddr>().ok());
            owners.extend(ips.map(|ip| (ip, names::of(service))));
        }
    }

    if mesh_view.mesh.mesh_services.mode != MeshServicesMode::Exclusive {
        for address in legacy_addresses(mesh_view) {
            let services = address.ports.values().filter_map(|it| it.get(TAG_SERVICE));
            owners.extend(services.map(|service| (address.ip, service.clone())));
        }
    }
    owners
}
