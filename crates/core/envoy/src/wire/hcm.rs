//! HTTP connection managers, static clusters and plain routes that several generators share.

use crate::wire::{
    proto::{boolv, cidr, endpoint_at, sanitize},
    resources::{Chain, ClusterItem, Hcm, NetworkFilter, ProxyPart, router},
};
use envoy_types::pb::envoy::{
    config::{
        cluster::v3::cluster::DiscoveryType,
        core::v3::{Address, DataSource},
        endpoint::v3::{ClusterLoadAssignment, LocalityLbEndpoints},
        route::v3::{
            DirectResponseAction, Route, RouteAction, RouteConfiguration, RouteMatch, VirtualHost,
            route, route_action::ClusterSpecifier, route_match,
        },
    },
    extensions::filters::network::{
        http_connection_manager::v3::{
            HttpConnectionManager, http_connection_manager::InternalAddressConfig,
        },
        tcp_proxy::v3::{
            TcpProxy,
            tcp_proxy::{self, weighted_cluster::ClusterWeight},
        },
    },
};
use ikada_message::message;
use ikada_policy::budget;

/// A connection manager with the router, one virtual host for every domain, and these routes.
pub(crate) fn manager(
    stat_prefix: &str,
    internal: &[String],
    route_config: &str,
    virtual_host: &str,
    routes: Vec<Route>,
) -> Hcm {
    budget::bytes(
        size_of::<Hcm>()
            + size_of::<VirtualHost>()
            + 64 * internal.len()
            + stat_prefix.len()
            + route_config.len()
            + virtual_host.len(),
    );
    Hcm {
        manager: message!(HttpConnectionManager {
            stat_prefix: sanitize(stat_prefix),
            http_filters: vec![router()],
            internal_address_config: Some(message!(InternalAddressConfig {
                cidr_ranges: internal.iter().map(|c| cidr(c)).collect(),
            })),
        }),
        routes: message!(RouteConfiguration {
            name: route_config.to_owned(),
            validate_clusters: boolv(false),
            virtual_hosts: vec![message!(VirtualHost {
                name: virtual_host.to_owned(),
                domains: vec!["*".to_owned()],
                routes,
            })],
        }),
    }
}

/// `prefix` → cluster.
pub(crate) fn prefix_route(prefix: &str, action: RouteAction) -> Route {
    budget::bytes(size_of::<Route>() + prefix.len());
    message!(Route {
        r#match: Some(message!(RouteMatch {
            path_specifier: Some(route_match::PathSpecifier::Prefix(prefix.to_owned())),
        })),
        action: Some(route::Action::Route(action)),
    })
}

/// To one cluster.
pub(crate) fn to_cluster(cluster: &str) -> RouteAction {
    message!(RouteAction {
        cluster_specifier: Some(ClusterSpecifier::Cluster(cluster.to_owned())),
    })
}

/// An answer from Envoy itself.
pub(crate) fn direct_response(status: u32, body: Option<DataSource>) -> route::Action {
    route::Action::DirectResponse(message!(DirectResponseAction { status, body }))
}

/// Where a TCP proxy sends its connections: to one cluster, or to several by their weights.
pub(crate) fn tcp_clusters(clusters: &[(String, u32)]) -> tcp_proxy::ClusterSpecifier {
    if let [(name, _)] = clusters {
        return tcp_proxy::ClusterSpecifier::Cluster(name.clone());
    }
    let weighted = clusters.iter().map(|(name, weight)| {
        message!(ClusterWeight {
            name: name.clone(),
            weight: *weight,
        })
    });
    tcp_proxy::ClusterSpecifier::WeightedClusters(message!(tcp_proxy::WeightedCluster {
        clusters: weighted.collect(),
    }))
}

/// A TCP proxy to one cluster.
pub(crate) fn tcp_proxy(stat_prefix: &str, cluster: &str) -> TcpProxy {
    budget::bytes(size_of::<Chain>() + size_of::<TcpProxy>() + stat_prefix.len() + cluster.len());
    message!(TcpProxy {
        stat_prefix: sanitize(stat_prefix),
        cluster_specifier: Some(tcp_proxy::ClusterSpecifier::Cluster(cluster.to_owned())),
    })
}

/// A connection manager as a network filter.
pub(crate) fn http(hcm: Hcm) -> NetworkFilter {
    NetworkFilter::Hcm(Box::new(hcm))
}

/// A STATIC cluster with one endpoint.
pub(crate) fn static_cluster(name: &str, address: Option<Address>, part: ProxyPart) -> ClusterItem {
    let mut item = ClusterItem::new(name, DiscoveryType::Static, part);

    item.cluster.load_assignment = Some(message!(ClusterLoadAssignment {
        cluster_name: name.to_owned(),
        endpoints: vec![message!(LocalityLbEndpoints {
            lb_endpoints: vec![endpoint_at(address)],
        })],
    }));
    item
}
