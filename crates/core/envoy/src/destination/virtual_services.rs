//! Destinations with virtual addresses: those of a mesh once.

use crate::{
    destination::{
        Destination,
        resource::{KINDS, ports},
    },
    memo::{ByPtr, Remembered, inputs::Input, weight},
    view::MeshView,
};
use ikada_model::{JsonExt, Resource};
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::IpAddr,
    sync::Arc,
};

/// A destination as outbounds lead to it.
pub(crate) struct VirtualService {
    pub(crate) resource: Arc<Resource>,
    pub(crate) names: Vec<String>,
    /// Address, its text, port, and where that leads.
    pub(crate) ports: Vec<(IpAddr, String, u32, Arc<Destination>)>,
}

/// Everything that a mesh gave a virtual address.
#[derive(PartialEq, Eq, Hash)]
struct VirtualServicesKey {
    mesh: String,
    unified: bool,
}

impl Remembered for VirtualServicesKey {
    type Value = Arc<[Arc<VirtualService>]>;
    const NAME: &'static str = "virtual_service_lists";
    fn weight(&self, services: &Self::Value) -> usize {
        weight::of_slice(services)
    }
}

#[derive(PartialEq, Eq, Hash)]
struct VirtualServiceKey {
    resource: ByPtr<Resource>,
    unified: bool,
}

impl Remembered for VirtualServiceKey {
    type Value = Arc<VirtualService>;
    const NAME: &'static str = "virtual_services";
    fn weight(&self, service: &Arc<VirtualService>) -> usize {
        size_of::<VirtualService>()
            + weight::of_hashed(&service.names)
            + 2 * weight::of_slice(&service.ports)
    }
}

/// Those with one of these names or display names, or all of the mesh, ordered by kind and name.
pub(crate) fn named(
    mesh_view: &MeshView<'_>,
    names: Option<Vec<&str>>,
) -> Arc<[Arc<VirtualService>]> {
    let Some(names) = names else {
        return of_mesh(mesh_view);
    };
    let mesh = mesh_view.mesh_name;
    let world = mesh_view.world.unrecorded();

    let mut found = Vec::new();
    for kind in KINDS {
        mesh_view.world.note(Input::All(kind, mesh.into()));
        if !world.has_any(kind, mesh) {
            continue;
        }

        let resources = names.iter().flat_map(|name| {
            let displayed = world.with_display_name(kind, mesh, name);
            displayed.chain(world.find(kind, mesh, name))
        });
        found.extend(BTreeMap::from_iter(resources.map(|it| (it.name(), it))).into_values());
    }
    with_addresses(mesh_view, found.into_iter())
}

fn of_mesh(mesh_view: &MeshView<'_>) -> Arc<[Arc<VirtualService>]> {
    let key = VirtualServicesKey {
        mesh: mesh_view.mesh_name.to_owned(),
        unified: mesh_view.naming.unified,
    };
    let made = mesh_view.remembered(key, |mesh_view| {
        let resources = KINDS
            .into_iter()
            .flat_map(|kind| mesh_view.world.list_in(kind, mesh_view.mesh_name));
        Ok(with_addresses(mesh_view, resources))
    });
    made.unwrap_or_default()
}

/// The status of one service changes often, so each is remembered by itself.
fn with_addresses<'r>(
    mesh_view: &MeshView<'_>,
    resources: impl Iterator<Item = &'r Arc<Resource>>,
) -> Arc<[Arc<VirtualService>]> {
    let services = resources.filter_map(|resource| {
        let key = VirtualServiceKey {
            resource: ByPtr(resource.clone()),
            unified: mesh_view.naming.unified,
        };
        let service = mesh_view.remembered(key, |mesh_view| {
            Ok(Arc::new(addresses(mesh_view, resource)))
        });
        service.ok()
    });
    services.filter(|it| !it.ports.is_empty()).collect()
}

pub(crate) fn addresses(mesh_view: &MeshView<'_>, resource: &Arc<Resource>) -> VirtualService {
    let mut out = VirtualService {
        resource: resource.clone(),
        names: Vec::new(),
        ports: Vec::new(),
    };
    let Some(ports) = ports(resource) else {
        return out;
    };
    let status = mesh_view.world.status_of(resource);
    let addresses = status["addresses"].items().iter();
    out.names = addresses
        .filter_map(|a| a.get("hostname")?.as_str())
        .map(str::to_owned)
        .collect();
    // A MeshExternalService has one, the others a list.
    let vips = status["vips"].items().iter().chain(status.get("vip"));
    for ip in vips.filter_map(|vip| vip.get("ip")?.as_str()?.parse::<IpAddr>().ok()) {
        ikada_policy::budget::bytes(128 * ports.len());
        out.ports.extend(ports.iter().map(|p| {
            (
                ip,
                ip.to_string(),
                p.port,
                Destination::of_port(mesh_view, resource, p),
            )
        }));
    }
    out
}

/// The items whose positions an index has under these names, in their order. Without names it
/// returns all.
pub(crate) fn pick<'a, T>(
    all: &'a [T],
    index: &HashMap<String, Vec<usize>>,
    names: Option<Vec<&str>>,
) -> Vec<&'a T> {
    let Some(names) = names else {
        return all.iter().collect();
    };
    let at: BTreeSet<usize> = names
        .into_iter()
        .filter_map(|name| index.get(name))
        .flatten()
        .copied()
        .collect();
    at.into_iter().filter_map(|i| all.get(i)).collect()
}
