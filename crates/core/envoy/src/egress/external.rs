//! How an egress takes traffic for services outside of the mesh, and the clusters by which it calls
//! them.

use crate::{
    destination::external::{Server, egress_cluster},
    egress::standby::Standby,
    view::ProxyView,
    wire::{
        hcm::{http, manager, prefix_route, tcp_proxy, to_cluster},
        proto::{boolv, seconds},
        resources::{Chain, ClusterItem, NetworkFilter, Protocol},
        tls::downstream,
    },
    zone_proxy::{by_sni, subset_match},
};
use envoy_types::pb::envoy::config::route::v3::route_action::HostRewriteSpecifier;
use ikada_model::{Resource, Tags};

/// What the parts of a chain are called.
pub(crate) struct Names<'a> {
    pub(crate) chain: &'a str,
    /// In statistics, and as virtual host.
    pub(crate) service: &'a str,
    pub(crate) routes: &'a str,
    pub(crate) cluster: &'a str,
}

/// Ends the mTLS of members of the mesh that come with this SNI, and sends on to the endpoints with
/// the tags of `subset`. It keeps no member out.
pub(crate) fn terminate(
    proxy: &ProxyView<'_>,
    sni: String,
    names: &Names<'_>,
    protocol: Protocol,
    subset: &Tags,
) -> Chain {
    let filter = if protocol.is_http() {
        let mut action = to_cluster(names.cluster);
        // The client has the timeout.
        action.timeout = seconds(0);
        action.host_rewrite_specifier = boolv(true).map(HostRewriteSpecifier::AutoHostRewrite);
        action.metadata_match = subset_match(subset);
        let mut hcm = manager(
            names.service,
            &proxy.known_internal(),
            names.routes,
            names.service,
            vec![prefix_route("/", action)],
        );
        crate::parts::web_sockets::accept(proxy, &mut hcm);
        crate::parts::delivery::mark_undelivered(proxy, &mut hcm);
        http(hcm)
    } else {
        let mut tcp = tcp_proxy(names.service, names.cluster);
        tcp.metadata_match = subset_match(subset);
        NetworkFilter::TcpProxy(Box::new(tcp))
    };
    Chain {
        name: names.chain.to_owned(),
        filter_chain_match: by_sni(sni),
        filters: vec![filter],
        transport_socket: Some(downstream(proxy.membership)),
        metadata: None,
    }
}

/// The cluster of a MeshExternalService. `more`: tags of its endpoints beside its labels.
pub(crate) fn of_mesh_external_service(
    proxy: &ProxyView<'_>,
    name: &str,
    resource: &Resource,
    more: &Tags,
) -> ClusterItem {
    let mut item = egress_cluster(proxy, name, Server::of_service(resource), more);
    if Standby::of(resource).is_some() {
        Standby::edit_cluster(&mut item);
    }
    item
}
