//! Which service an outbound leads to, and which outbounds a question needs.

use super::label_references;
use crate::{reader::ListenerView, site::MeshSite};
use ikada_envoy::service_name;
use ikada_model::{Kind, Kri, Resource, labels::TAG_SERVICE};
use ikada_policy::{
    MatchOptions, PolicySpec, Proxy, budget, find_by_kri, index::candidate_policies, match_kind,
    resource::ports, spec::tags_of,
};
use ikada_traffic::DESTINATION_KINDS;
use ikada_world::World;
use std::collections::BTreeSet;

/// What an outbound of a client leads to.
pub(crate) struct OutboundTarget {
    /// The destination, unless it is known only by its `kuma.io/service` tag.
    pub(crate) kri: Option<Kri>,
    /// The value of that tag.
    pub(super) service: String,
}

impl OutboundTarget {
    /// It is `None` if the listener is no outbound.
    pub(crate) fn of(world: &World, listener: &ListenerView) -> Option<OutboundTarget> {
        let exists = |kri: &Kri| find_by_kri(world, kri).is_some();
        let name = listener.unified_name.as_deref();

        listener.is_outbound.then(|| OutboundTarget {
            kri: name.and_then(|name| Kri::parse_existing(name, exists).ok()),
            service: listener.service.clone().unwrap_or_default(),
        })
    }

    pub(super) fn name(&self) -> &str {
        self.kri.as_ref().map_or(&self.service, |kri| &kri.name)
    }

    pub(super) fn description(&self, world: &World) -> String {
        let kri = self.kri.as_ref();
        kri.map_or_else(|| self.service.clone(), |kri| describe(world, kri))
    }
}

/// The number of the port that a KRI's section names.
pub(super) fn port_of(world: &World, kri: &Kri) -> Option<u32> {
    ports(find_by_kri(world, &kri.without_section())?)
        .into_iter()
        .find(|(port, section)| *section == kri.section || port.to_string() == kri.section)
        .map(|(port, _)| port)
}

/// A service with its kind, port and zone.
pub(super) fn describe(world: &World, kri: &Kri) -> String {
    let port = port_of(world, kri).map_or(kri.section.clone(), |port| port.to_string());
    match kri.zone.as_str() {
        "" => format!("{} {}:{port}", kri.kind, kri.name),
        zone => format!("{} {}:{port} in zone {zone}", kri.kind, kri.name),
    }
}

/// The service resources with this display name, in all namespaces and zones.
pub(super) fn resources_named<'w>(world: &'w World, mesh: &str, name: &str) -> Vec<&'w Resource> {
    DESTINATION_KINDS
        .into_iter()
        .flat_map(|kind| world.with_display_name(kind, mesh, name))
        .map(|resource| &**resource)
        .collect()
}

/// The services that a user's name can mean, as generation names them.
pub(super) fn services_named(site: &MeshSite, name: &str) -> BTreeSet<String> {
    let resources = resources_named(&site.zone.world, &site.mesh, name);
    resources
        .into_iter()
        .map(service_name)
        .chain([name.to_owned()])
        .collect()
}

/// [`services_named`], and the services whose routes may lead a client to them. It is `None` if the
/// routes of any service may.
pub(super) fn services_leading_to(
    site: &MeshSite,
    client: &Resource,
    name: &str,
) -> Option<BTreeSet<String>> {
    let world = &site.zone.world;
    if world.has_any(Kind::TrafficRoute, &site.mesh) {
        return None;
    }
    let proxy = Proxy::new(world, client)?;
    let backends = resources_named(world, &site.mesh, name);

    let mut services = services_named(site, name);
    for kind in [Kind::MeshHTTPRoute, Kind::MeshTCPRoute] {
        let mut leading = candidate_policies(world, kind, &proxy);
        leading.retain(|route| {
            route.spec.text().contains(name) || label_references::refers_by_labels(route, &backends)
        });
        let routes = budget::run(site.zone.settings.budget, || {
            match_kind(world, &proxy, leading, &MatchOptions::default())
        });
        let routes = routes.ok()?;

        for route in routes.policies.iter() {
            let items = route.view::<PolicySpec>()?.to.iter();
            for tags in items.filter_map(|item| tags_of(&item.target_ref)) {
                services.extend(services_named(site, tags.get(TAG_SERVICE)?));
            }
        }
        let rules = routes.to.resource.values();
        services.extend(rules.map(|rule| service_name(&rule.resource)));
    }
    Some(services)
}
