//! Destinations with virtual addresses: those of a mesh once.

use crate::{
    destination::{
        Destination,
        resource::{KINDS, ports},
    },
    memo::{ByPtr, Remembered, weight},
    view::MeshView,
};
use ikada_model::{JsonExt, Resource};
use std::{
    collections::{BTreeSet, HashMap},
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

/// All of a mesh, ordered by kind and name.
#[derive(Default)]
pub(crate) struct VirtualServices {
    all: Vec<Arc<VirtualService>>,
    /// Their positions, by name and by display name.
    by_name: HashMap<String, Vec<usize>>,
}

/// Everything that a mesh gave a virtual address.
#[derive(PartialEq, Eq, Hash)]
struct VirtualServicesKey {
    mesh: String,
    unified: bool,
}

impl Remembered for VirtualServicesKey {
    type Value = Arc<VirtualServices>;
    const NAME: &'static str = "virtual_service_lists";
    fn weight(&self, services: &Arc<VirtualServices>) -> usize {
        let names = services
            .by_name
            .keys()
            .map(|name| 4 * weight::ALLOCATION + name.len());
        weight::of_slice(&services.all) + names.sum::<usize>()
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

/// Of the proxy's mesh. The status of one service changes often, so each is remembered by itself
/// too.
pub(crate) fn of_mesh(mesh_view: &MeshView<'_>) -> Arc<VirtualServices> {
    let key = VirtualServicesKey {
        mesh: mesh_view.mesh_name.to_owned(),
        unified: mesh_view.naming.unified,
    };
    let made = mesh_view.remembered(key, |mesh_view| {
        let mut out = VirtualServices::default();
        for resource in KINDS
            .into_iter()
            .flat_map(|kind| mesh_view.world.list_in(kind, mesh_view.mesh_name))
        {
            let key = VirtualServiceKey {
                resource: ByPtr(resource.clone()),
                unified: mesh_view.naming.unified,
            };
            let service = mesh_view.remembered(key, |mesh_view| {
                Ok(Arc::new(addresses(mesh_view, resource)))
            })?;
            if !service.ports.is_empty() {
                let stored = Some(resource.name()).filter(|name| *name != resource.display_name());
                for name in stored.into_iter().chain([resource.display_name()]) {
                    out.by_name
                        .entry(name.to_owned())
                        .or_default()
                        .push(out.all.len());
                }
                out.all.push(service);
            }
        }
        Ok(Arc::new(out))
    });
    made.unwrap_or_default()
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

impl VirtualServices {
    /// Those with one of these names or display names, or all.
    pub(crate) fn named(&self, names: Option<Vec<&str>>) -> Vec<&Arc<VirtualService>> {
        pick(&self.all, &self.by_name, names)
    }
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
