//! What a ZoneIngress and a ZoneEgress have in common: one listener for all meshes, on which the
//! SNI says where a connection goes.

pub(crate) mod generate;
pub(crate) mod subsets;

pub(crate) use crate::clusters::eds as eds_cluster;
use crate::{
    context::{Generated, type_urls},
    destination::Destination,
    memo::{ByPtr, Remembered, measure},
    view::ProxyView,
    wire::{
        hcm::tcp_proxy,
        proto::string_struct,
        resources::{Chain, ClusterItem, NetworkFilter, encoded},
        tls::Membership,
    },
};
use envoy_types::pb::envoy::config::{
    core::v3::Metadata,
    endpoint::v3::ClusterLoadAssignment,
    listener::v3::{FilterChain, FilterChainMatch},
};
use ikada_model::{Kind, Tags};
use ikada_policy::budget;
use prost::Message;
use std::sync::Arc;

/// The way through a zone proxy to one destination, ready to be sent.
pub(crate) struct Passage {
    /// One for each SNI.
    chains: Vec<FilterChain>,
    cluster: Generated,
    /// `None` when the cluster has them.
    endpoints: Option<Generated>,
}

impl Passage {
    pub(crate) fn new(
        chains: Vec<Chain>,
        cluster: ClusterItem,
        endpoints: Option<ClusterLoadAssignment>,
    ) -> Passage {
        let cluster = cluster.finish();
        Passage {
            chains: chains.into_iter().map(Chain::finish).collect(),
            endpoints: endpoints
                .map(|endpoints| encoded(type_urls::ENDPOINT, &cluster.name, &endpoints)),
            cluster: encoded(type_urls::CLUSTER, &cluster.name, &cluster),
        }
    }

    /// The name of its cluster.
    pub(crate) fn name(&self) -> &str {
        &self.cluster.name
    }
}

/// Where a passage leads.
#[derive(PartialEq, Eq, Hash)]
pub(crate) enum Goal {
    /// A port of a resource.
    Port(ByPtr<Destination>),
    /// A legacy service in the mesh.
    Service(String),
    /// A legacy service outside of it.
    External(String),
}

/// Everything but inputs that a passage is made from.
#[derive(PartialEq, Eq, Hash)]
struct PassageKey {
    proxy: Kind,
    goal: Goal,
    /// It says which mesh.
    membership: Arc<Membership>,
    /// The proxy has IPv6, and its address is of that family.
    ipv6: (bool, bool),
    system_ca: String,
}

impl Remembered for PassageKey {
    type Value = Arc<Passage>;
    const NAME: &'static str = "zone_proxy_passages";
    fn weight(&self, passage: &Arc<Passage>) -> usize {
        let encoded = passage
            .endpoints
            .iter()
            .chain([&passage.cluster])
            .map(|g| g.bytes.len());
        1024 + encoded
            .chain(passage.chains.iter().map(Message::encoded_len))
            .sum::<usize>()
    }
}

/// A passage, which is made only when something has changed that it is made from.
pub(crate) fn passage(
    proxy: &ProxyView<'_>,
    goal: Goal,
    make: impl FnOnce(&ProxyView<'_>) -> Passage,
) -> Arc<Passage> {
    let key = PassageKey {
        proxy: proxy.context.dataplane.kind(),
        goal,
        membership: proxy.membership.clone(),
        ipv6: (proxy.ipv6, proxy.dataplane.networking.address.contains(':')),
        system_ca: proxy.context.metadata.system_ca.clone(),
    };
    if let Some((known, _)) = proxy.memo.get(proxy.tick, &key) {
        return known;
    }
    let again = ProxyView {
        mesh_view: proxy.mesh_view.again(),
        ..*proxy
    };
    let (made, effort) = measure(|| {
        let made = budget::temporary(|| Arc::new(make(&again)));
        budget::bytes(key.weight(&made));
        made
    });
    proxy
        .memo
        .put(key, made.clone(), again.world.trace(proxy.tick), effort);
    made
}

/// Takes TLS connections with this SNI.
pub(crate) fn by_sni(sni: String) -> Option<FilterChainMatch> {
    Some(FilterChainMatch {
        transport_protocol: "tls".to_owned(),
        server_names: vec![sni],
        ..Default::default()
    })
}

/// Hands connections with this SNI, unread, to the endpoints of a cluster that have the tags of
/// `subset`.
pub(crate) fn pass(sni: String, cluster: &str, subset: &Tags) -> Chain {
    let mut proxy = tcp_proxy(cluster, cluster);
    proxy.metadata_match = subset_match(subset);
    Chain {
        filter_chain_match: by_sni(sni),
        filters: vec![NetworkFilter::TcpProxy(Box::new(proxy))],
        ..Default::default()
    }
}

/// Chooses the endpoints with these tags.
pub(crate) fn subset_match(subset: &Tags) -> Option<Metadata> {
    (!subset.is_empty()).then(|| Metadata {
        filter_metadata: [("envoy.lb".to_owned(), string_struct(subset))].into(),
        ..Default::default()
    })
}
