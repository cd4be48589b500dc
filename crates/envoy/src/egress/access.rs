//! Who may call a service outside of the mesh, where no MeshTrafficPermission says it (legacy contract §20.6).

use crate::{
    destination::SidecarView,
    wire::{
        proto::{exact, sanitize},
        resources::{Chain, HTTP_RBAC, NETWORK_RBAC, NetworkFilter, http_filter, network_filter},
    },
};
use envoy_types::pb::envoy::{
    config::rbac::v3::{
        Permission, Policy, Principal, Rbac as Rules, permission,
        principal::{Authenticated, Identifier, Set},
    },
    extensions::filters::{http::rbac::v3::Rbac as HttpRbac, network::rbac::v3::Rbac as NetworkRbac},
};
use ikada_model::{Kind, Tags, kinds::external_service::ExternalService, labels::TAG_SERVICE};
use ikada_policy::legacy::{best_for_inbound, sources};

/// A MeshExternalService is for all members of its mesh, or for none.
pub(super) fn by_mesh(proxy: &SidecarView<'_>, chain: &mut Chain) {
    let closed = proxy.mesh.routing.default_forbid_mesh_external_service_access;
    let rules = if closed { Rules::default() } else { allow("MeshTrafficPermission", vec![client(proxy.mesh_name, &Tags::new())]) };
    if let Some(hcm) = chain.hcms_mut().next() {
        return hcm.manager.http_filters.insert(0, http_filter(HTTP_RBAC, &HttpRbac { rules: Some(rules), ..Default::default() }));
    }
    chain.filters.insert(0, for_connections(&chain.name, rules));
}

/// An ExternalService is for the sources of the TrafficPermission that fits it best, the newest of equals; without one for nobody.
pub(super) fn by_traffic_permission(proxy: &SidecarView<'_>, chain: &mut Chain, service: &ExternalService) {
    let best = best_for_inbound(proxy.world.list_in(Kind::TrafficPermission, proxy.mesh_name).map(|r| &**r), &service.tags);
    let rules = best.map(|r| allow(r.name(), sources(r).map(|tags| client(proxy.mesh_name, tags)).collect()));
    chain.filters.insert(0, for_connections(service.service(), rules.unwrap_or_default()));
}

fn client(mesh: &str, tags: &Tags) -> Principal {
    let principal = |identifier| Principal { identifier: Some(identifier) };
    let named = tags.iter().filter(|(_, value)| *value != "*").map(|(key, value)| {
        let name = if key == TAG_SERVICE { format!("spiffe://{mesh}/{value}") } else { format!("kuma://{key}/{value}") };
        principal(Identifier::Authenticated(Authenticated { principal_name: Some(exact(&name)) }))
    });
    match named.collect::<Vec<_>>().as_slice() {
        [] => principal(Identifier::Any(true)),
        [one] => one.clone(),
        all => principal(Identifier::AndIds(Set { ids: all.to_vec() })),
    }
}

fn allow(name: &str, principals: Vec<Principal>) -> Rules {
    let policy = Policy { permissions: vec![Permission { rule: Some(permission::Rule::Any(true)) }], principals, ..Default::default() };
    Rules { policies: [(name.to_owned(), policy)].into(), ..Default::default() }
}

fn for_connections(name: &str, rules: Rules) -> NetworkFilter {
    let config = NetworkRbac { rules: Some(rules), stat_prefix: format!("{}.", sanitize(name)), ..Default::default() };
    NetworkFilter::Other(Box::new(network_filter(NETWORK_RBAC, &config)))
}
