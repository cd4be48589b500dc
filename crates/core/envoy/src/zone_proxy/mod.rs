//! What a ZoneIngress and a ZoneEgress have in common: one listener for all meshes, on which the
//! SNI says where a connection goes.

pub(crate) mod generate;
pub(crate) mod subsets;

pub(crate) use crate::clusters::eds as eds_cluster;
use crate::{
    budget::COPIES,
    context::{Generated, type_urls},
    destination::Destination,
    destination::external::Caller,
    memo::{ByPtr, Remembered, measure},
    parts::{isolation, limits, resilience},
    shares::{Payer, Survey},
    view::ProxyView,
    wire::{
        hcm::tcp_proxy,
        proto::{string_struct, u32v},
        resources::{Chain, ClusterItem, NetworkFilter, encoded},
        tls::Membership,
    },
};
use envoy_types::pb::envoy::config::{
    core::v3::Metadata,
    endpoint::v3::ClusterLoadAssignment,
    listener::v3::{FilterChain, FilterChainMatch},
};
use ikada_message::message;
use ikada_model::{Kind, Tags};
use ikada_policy::{budget, writer::Writer};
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
        proxy: &ProxyView<'_>,
        mut chains: Vec<Chain>,
        mut cluster: ClusterItem,
        endpoints: Option<ClusterLoadAssignment>,
    ) -> Passage {
        limits::raise_forwarding(proxy, &mut chains);
        limits::raise_cluster(proxy, &mut cluster);
        if isolation::is_enabled(proxy) {
            chains
                .iter_mut()
                .for_each(isolation::separate_downstream_streams);
            isolation::separate_upstream_streams(&mut cluster, isolation::PeerDistance::Remote);
        }

        let cluster = cluster.finish();
        Passage {
            chains: chains.into_iter().map(Chain::finish).collect(),
            endpoints: endpoints
                .map(|endpoints| encoded(type_urls::ENDPOINT, &cluster.name, &endpoints)),
            cluster: encoded(type_urls::CLUSTER, &cluster.name, &cluster),
        }
    }

    fn encoded_len(&self) -> usize {
        let resources = self.endpoints.iter().chain([&self.cluster]);
        let chains = self.chains.iter().map(Message::encoded_len);
        resources.map(|one| one.bytes.len()).chain(chains).sum()
    }

    /// The name of its cluster.
    pub(crate) fn name(&self) -> &str {
        &self.cluster.name
    }
}

/// Where a passage leads.
#[derive(Clone, PartialEq, Eq, Hash)]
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
    caller: Caller,
    isolates_calls: bool,
}

impl Remembered for PassageKey {
    type Value = Arc<Passage>;
    const NAME: &'static str = "zone_proxy_passages";
    fn weight(&self, passage: &Arc<Passage>) -> usize {
        1024 + passage.encoded_len()
    }
}

type MakePassage<'a> = Box<dyn Fn(&ProxyView<'_>) -> Passage + 'a>;

/// A passage that is not generated yet.
pub(crate) struct Planned<'a> {
    goal: Goal,
    make: MakePassage<'a>,
}

impl<'a> Planned<'a> {
    pub(crate) fn new(goal: Goal, make: impl Fn(&ProxyView<'_>) -> Passage + 'a) -> Self {
        let make = Box::new(make);
        Planned { goal, make }
    }
}

/// Generates the passages of one mesh that are not left out. Envoy closes a connection whose SNI
/// has no filter chain.
pub(crate) fn generate_all(proxy: &ProxyView<'_>, mut all: Vec<Planned<'_>>) -> Vec<Arc<Passage>> {
    if let Some(shares) = proxy.shares {
        let world = proxy.context.world;
        let mut meshes = world.list(Kind::Mesh).map(|mesh| mesh.name());
        let is_shared = meshes.any(|mesh| {
            mesh != proxy.mesh_name && world.list_in(Kind::Dataplane, mesh).next().is_some()
        });
        let payer = |planned: &Planned<'_>| {
            let mut payer = match &planned.goal {
                Goal::Port(ByPtr(destination)) => Payer::of(proxy, destination),
                Goal::Service(name) | Goal::External(name) => Payer::of_legacy(proxy, name),
            };
            if is_shared && payer.writer.is_none() {
                payer.writer = Some(Writer::Mesh(proxy.mesh_name.to_owned()));
            }
            payer
        };
        let closed = shares.close(&Survey::of(
            proxy,
            all.iter().map(|planned| (payer(planned), planned)),
            |some| {
                for planned in some {
                    budget::bytes((1 + COPIES) * passage(proxy, planned).encoded_len());
                }
            },
            |_| None,
        ));
        all.retain(|planned| !closed.contains(&payer(planned)));
    }
    all.iter().map(|planned| passage(proxy, planned)).collect()
}

/// A passage, which is made only when something has changed that it is made from.
fn passage(proxy: &ProxyView<'_>, planned: &Planned<'_>) -> Arc<Passage> {
    let key = PassageKey {
        proxy: proxy.context.dataplane.kind(),
        goal: planned.goal.clone(),
        membership: proxy.membership.clone(),
        ipv6: (proxy.ipv6, proxy.dataplane.networking.address.contains(':')),
        caller: Caller::of(proxy),
        isolates_calls: isolation::is_enabled(proxy),
    };
    if let Some((known, _)) = proxy.memo.get(proxy.tick, &key) {
        return known;
    }
    let again = ProxyView {
        mesh_view: proxy.mesh_view.again(),
        ..*proxy
    };
    let (made, effort) = measure(|| {
        let made = budget::temporary(|| Arc::new((planned.make)(&again)));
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
    Some(message!(FilterChainMatch {
        transport_protocol: "tls".to_owned(),
        server_names: vec![sni],
    }))
}

/// Hands connections with this SNI, unread, to the endpoints of a cluster that have the tags of
/// `subset`.
pub(crate) fn pass(zone_proxy: &ProxyView<'_>, sni: String, cluster: &str, subset: &Tags) -> Chain {
    let mut proxy = tcp_proxy(cluster, cluster);
    proxy.metadata_match = subset_match(subset);
    if zone_proxy.behaviour().is_ikada() {
        proxy.max_connect_attempts = u32v(resilience::ATTEMPTS);
    }
    Chain {
        filter_chain_match: by_sni(sni),
        filters: vec![NetworkFilter::TcpProxy(Box::new(proxy))],
        ..Default::default()
    }
}

/// Chooses the endpoints with these tags.
pub(crate) fn subset_match(subset: &Tags) -> Option<Metadata> {
    (!subset.is_empty()).then(|| {
        message!(Metadata {
            filter_metadata: [("envoy.lb".to_owned(), string_struct(subset))].into(),
        })
    })
}
