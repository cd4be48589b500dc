//! Who may call a service outside of the mesh, where no policy says it.

use crate::{
    view::ProxyView,
    wire::{
        proto::sanitize,
        resources::{Chain, HTTP_RBAC, NETWORK_RBAC, NetworkFilter, http_filter, network_filter},
    },
};
use envoy_types::pb::envoy::{
    config::rbac::v3::{
        Permission, Policy, Principal, Rbac as Rules, permission, principal::Identifier,
    },
    extensions::filters::{
        http::rbac::v3::Rbac as HttpRbac, network::rbac::v3::Rbac as NetworkRbac,
    },
};
use ikada_message::message;

/// A MeshExternalService is for all members of its mesh, or for none.
pub(super) fn by_mesh(proxy: &ProxyView<'_>, chain: &mut Chain) {
    let closed = proxy
        .mesh
        .routing
        .default_forbid_mesh_external_service_access;
    let rules = if closed {
        Rules::default()
    } else {
        everybody()
    };
    if let Some(hcm) = chain.hcms_mut().next() {
        return hcm.manager.http_filters.insert(
            0,
            http_filter(HTTP_RBAC, &message!(HttpRbac { rules: Some(rules) })),
        );
    }
    chain.filters.insert(0, for_connections(&chain.name, rules));
}

/// An ExternalService is for nobody until a permission opens it.
pub(super) fn close(chain: &mut Chain, service: &str) {
    chain
        .filters
        .insert(0, for_connections(service, Rules::default()));
}

fn everybody() -> Rules {
    let principals = vec![message!(Principal {
        identifier: Some(Identifier::Any(true)),
    })];
    let policy = message!(Policy {
        permissions: vec![message!(Permission {
            rule: Some(permission::Rule::Any(true)),
        })],
        principals,
    });
    message!(Rules {
        policies: [("MeshTrafficPermission".to_owned(), policy)].into(),
    })
}

fn for_connections(name: &str, rules: Rules) -> NetworkFilter {
    let config = message!(NetworkRbac {
        rules: Some(rules),
        stat_prefix: format!("{}.", sanitize(name)),
    });
    NetworkFilter::Other(Box::new(network_filter(NETWORK_RBAC, &config)))
}
