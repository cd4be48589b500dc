//! Reads and writes the resources with which a sidecar calls the last known instances of a service.
//!
//! Another workload may have such an address by now, so mTLS has to prove who answers.

use crate::{
    destination::{last_resorts::address_of, spread::LABELS, zone_shares::FAILOVER_SUB_ZONE},
    wire::{
        encode::unpack,
        proto::{endpoint_at, u32v},
    },
};
use envoy_types::pb::{
    envoy::{
        config::{
            cluster::v3::Cluster,
            core::v3::{Address, Locality, Node, TransportSocket, transport_socket::ConfigType},
            endpoint::v3::{ClusterLoadAssignment, LbEndpoint, LocalityLbEndpoints},
        },
        extensions::transport_sockets::tls::v3::{
            UpstreamTlsContext, common_tls_context::ValidationContextType,
        },
        r#type::matcher::v3::string_matcher::MatchPattern,
    },
    google::protobuf::value::Kind,
};
use ikada_message::message;
use prost::Message;

/// An encoded `Address` of Envoy.
pub type EncodedAddress = Vec<u8>;

/// What an encoded `ClusterLoadAssignment` has.
#[derive(Debug, PartialEq, Eq)]
pub enum AssignedEndpoints {
    /// It has no endpoint of any kind.
    Empty,
    /// These are its instances in the proxy's own zone. Zone proxies are left out, because a policy
    /// or the loss of trust may be what removes one.
    Instances(Vec<EncodedAddress>),
}

impl AssignedEndpoints {
    /// Returns `None` if the assignment cannot be decoded.
    pub fn read(assignment: &[u8]) -> Option<AssignedEndpoints> {
        let groups = ClusterLoadAssignment::decode(assignment).ok()?.endpoints;
        if groups.iter().all(|group| group.lb_endpoints.is_empty()) {
            return Some(AssignedEndpoints::Empty);
        }
        let instances = groups.iter().flat_map(|group| {
            let endpoints = group.lb_endpoints.iter();
            endpoints.filter(move |endpoint| is_local_instance(group, endpoint))
        });
        let addresses = instances.filter_map(address_of).collect();
        Some(AssignedEndpoints::Instances(addresses))
    }
}

/// An instance has the labels of its Dataplane. A MeshLoadBalancingStrategy can remove those, and
/// then gives the localities of the own zone a weight.
fn is_local_instance(group: &LocalityLbEndpoints, endpoint: &LbEndpoint) -> bool {
    let metadata = endpoint.metadata.as_ref();
    let locality = group.locality.as_ref();
    metadata.is_some_and(|it| it.filter_metadata.contains_key(LABELS))
        || (group.priority == 0
            && group.load_balancing_weight.is_some()
            && locality.is_some_and(|it| it.sub_zone != FAILOVER_SUB_ZONE))
}

/// Encodes the assignment of a cluster with these instances.
pub fn assignment(cluster: &str, instances: &[EncodedAddress]) -> Vec<u8> {
    let endpoints = instances
        .iter()
        .filter_map(|address| Address::decode(address.as_slice()).ok())
        .map(|address| endpoint_at(Some(address)));
    let group = message!(LocalityLbEndpoints {
        locality: Some(Locality::default()),
        lb_endpoints: endpoints.collect(),
        load_balancing_weight: u32v(1),
    });
    let assignment = message!(ClusterLoadAssignment {
        cluster_name: cluster.to_owned(),
        endpoints: vec![group],
    });
    assignment.encode_to_vec()
}

/// Whether an encoded `Cluster` accepts only servers whose SPIFFE IDs it lists.
pub fn verifies_servers(cluster: &[u8]) -> bool {
    Cluster::decode(cluster).is_ok_and(|cluster| {
        let matches = cluster.transport_socket_matches.into_iter();
        matches
            .map(|it| it.transport_socket)
            .chain([cluster.transport_socket])
            .all(|socket| socket.and_then(lists_spiffe_ids) == Some(true))
    })
}

fn lists_spiffe_ids(socket: TransportSocket) -> Option<bool> {
    let ConfigType::TypedConfig(config) = socket.config_type? else {
        return None;
    };
    let context = unpack::<UpstreamTlsContext>(&config)?.common_tls_context?;
    let ValidationContextType::CombinedValidationContext(combined) =
        context.validation_context_type?
    else {
        return None;
    };

    let validation = combined.default_validation_context?;
    let names = validation.match_typed_subject_alt_names;
    let are_exact = names.iter().all(|name| {
        let pattern = name
            .matcher
            .as_ref()
            .and_then(|it| it.match_pattern.as_ref());
        matches!(pattern, Some(MatchPattern::Exact(id)) if id.starts_with("spiffe://"))
    });
    Some(are_exact && !names.is_empty())
}

/// Whether an encoded `Node` is a ZoneIngress. That passes on only mTLS, so its clients verify the
/// servers.
pub fn is_zone_ingress(node: &[u8]) -> bool {
    let metadata = Node::decode(node).ok().and_then(|node| node.metadata);
    let kind = metadata.and_then(|mut it| it.fields.remove("dataplane.proxyType")?.kind);
    matches!(kind, Some(Kind::StringValue(kind)) if kind == "ingress")
}
