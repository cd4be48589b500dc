//! What MeshServices, MeshMultiZoneServices and MeshExternalServices have in common as
//! destinations.

use crate::{memo::Remembered, view::MeshView, wire::naming::resource_sni};
use ikada_model::{
    Key, Kind, MeshService, Resource, Tags,
    kinds::{
        mesh_external_service::{MeshExternalService, Protocol},
        mesh_multi_zone_service::MeshMultiZoneService,
    },
    kri, labels,
    mesh_service::Port,
};
use ikada_policy::select::labels_match;
use ikada_topology::is_from_global;
use std::{borrow::Cow, collections::HashMap, sync::Arc};

/// The kinds.
pub(crate) const KINDS: [Kind; 3] = [
    Kind::MeshService,
    Kind::MeshExternalService,
    Kind::MeshMultiZoneService,
];

/// Whether its address is the ClusterIP of a Service. A headless Service has the addresses of its
/// Pods instead.
pub(crate) fn has_cluster_ip(resource: &Resource) -> bool {
    let spec = resource.view::<MeshService>();
    resource.is_derived_from_kubernetes()
        && spec.is_some_and(|spec| spec.selector.dataplane_ref.is_none())
}

/// An egress of this zone may call the MeshExternalService.
pub(crate) fn is_called_here(mesh_view: &MeshView<'_>, resource: &Resource) -> bool {
    let bound = mesh_view.topology().bound_zone(resource);
    bound.is_none_or(|zone| zone == mesh_view.world.settings().zone)
}

/// Its ports; `None` when its spec cannot be read.
pub(crate) fn ports(resource: &Resource) -> Option<Cow<'_, [Port]>> {
    let port = |name: Option<&String>, port, protocol: &str| Port {
        name: name.cloned().unwrap_or_default(),
        port,
        target_port: None,
        app_protocol: protocol.to_owned(),
    };
    Some(match resource.kind() {
        Kind::MeshMultiZoneService => resource
            .view::<MeshMultiZoneService>()?
            .ports()
            .iter()
            .map(|p| port(p.name.as_ref(), p.port, &p.app_protocol))
            .collect(),
        Kind::MeshExternalService => {
            let traffic = &resource.view::<MeshExternalService>()?.traffic;
            let protocol = match traffic.protocol {
                Protocol::Tcp => "tcp",
                Protocol::Grpc => "grpc",
                Protocol::Http => "http",
                Protocol::Http2 => "http2",
            };
            vec![port(None, traffic.port, protocol)].into()
        }
        _ => Cow::Borrowed(&resource.view::<MeshService>()?.ports),
    })
}

/// The resources of a kind in a mesh, by the value of one label.
#[derive(PartialEq, Eq, Hash)]
struct ByLabelKey {
    mesh: String,
    kind: Kind,
    label: String,
}

impl Remembered for ByLabelKey {
    type Value = Arc<HashMap<String, Vec<Key>>>;
    const NAME: &'static str = "services_by_label";
    fn weight(&self, index: &Self::Value) -> usize {
        let of_entry = |(value, keys): (&String, &Vec<Key>)| {
            96 + value.len() + keys.capacity() * size_of::<Key>()
        };
        index.iter().map(of_entry).sum()
    }
}

/// The resources of a kind that have all these labels, in the order of their names.
pub(crate) fn with_labels<'a>(
    mesh_view: &MeshView<'a>,
    kind: Kind,
    wanted: &Tags,
) -> Vec<&'a Arc<Resource>> {
    let by_name = wanted.get_key_value(labels::DISPLAY_NAME);
    let Some((label, value)) = by_name.or(wanted.first_key_value()) else {
        return mesh_view.world.list_in(kind, mesh_view.mesh_name).collect();
    };
    let key = ByLabelKey {
        mesh: mesh_view.mesh_name.to_owned(),
        kind,
        label: label.clone(),
    };
    let index = mesh_view.remembered(key, |mesh_view| {
        let mut index = HashMap::<String, Vec<Key>>::new();
        for resource in mesh_view.world.list_in(kind, mesh_view.mesh_name) {
            if let Some(value) = resource.labels.get(label) {
                index
                    .entry(value.clone())
                    .or_default()
                    .push(resource.key.clone());
            }
        }
        Ok(Arc::new(index))
    });
    let index = index.unwrap_or_default();
    let keys = index.get(value).into_iter().flatten();
    keys.filter_map(|key| mesh_view.world.unrecorded().get(key))
        .filter(|resource| labels_match(wanted, &resource.labels))
        .collect()
}

/// The MeshServices behind a destination: itself, or those of all zones that it selects.
pub(crate) fn members<'a>(
    mesh_view: &MeshView<'a>,
    resource: &'a Arc<Resource>,
) -> Vec<(&'a Arc<Resource>, &'a MeshService)> {
    let with_spec = |r: &'a Arc<Resource>| Some((r, r.view::<MeshService>()?));
    let Some(spec) = resource.view::<MeshMultiZoneService>() else {
        return with_spec(resource).into_iter().collect();
    };
    let selector = &spec.selector.mesh_service;
    let world = &mesh_view.world;
    world.reader.read(crate::Read::Labelled(
        Kind::MeshService,
        selector.match_labels.clone(),
    ));
    let selected = with_labels(mesh_view, Kind::MeshService, &selector.match_labels)
        .into_iter()
        .filter(|r| selector.selects(&r.labels));
    selected
        .inspect(|r| world.reader.found(r))
        .filter_map(with_spec)
        .collect()
}

fn has_global_namesake(mesh_view: &MeshView<'_>, resource: &Resource) -> bool {
    let synced =
        ikada_model::kri::synced_name(resource.mesh(), resource.display_name(), None, None);
    !is_from_global(resource)
        && mesh_view
            .world
            .find(resource.kind(), resource.mesh(), &synced)
            .is_some()
}

/// The SNI by which Dataplanes know the port with this name or number.
pub(crate) fn kri_form(resource: &Resource, section: &str) -> String {
    kri::sni(
        resource.kind(),
        resource.mesh(),
        resource.display_name(),
        &resource.labels,
        section,
    )
}

/// The SNI by which a ZoneIngress or ZoneEgress knows a port. Both zones must compute the same, so
/// between zones a MeshService goes by its display name.
pub(crate) fn resource_form(
    mesh_view: &MeshView<'_>,
    resource: &Resource,
    port: u32,
    at_ingress: bool,
) -> String {
    let sni = |name: &str, abbreviation| resource_sni(name, port, resource.mesh(), abbreviation);
    match resource.kind() {
        // Client and egress are both of this zone.
        Kind::MeshExternalService if has_global_namesake(mesh_view, resource) => {
            sni(resource.name(), "zmes")
        }
        Kind::MeshExternalService => sni(resource.display_name(), "mes"),
        Kind::MeshMultiZoneService => sni(resource.display_name(), "mzms"),
        _ => {
            let name = if is_from_global(resource) || at_ingress {
                resource.display_name()
            } else {
                resource.name()
            };
            match resource.namespace() {
                "" => sni(name, "ms"),
                namespace => sni(&format!("{name}.{namespace}"), "ms"),
            }
        }
    }
}
