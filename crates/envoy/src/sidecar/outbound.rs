//! One outbound: its listener, its clusters and their endpoints.

use crate::{
    context::{Generated, type_urls},
    destination::{Destination, MeshView, Refusal, assignments::Made, failover, renewal::renew_connections, spread::Spread},
    memo::{ByPtr, Remembered, inputs::Trace},
    policies::{
        self, Reporter, http_route,
        outbound_rules::{Effective, OutboundPolicies},
        tcp_route,
    },
    wire::{
        encode::{encode, joined},
        headers,
        naming::SENDER,
        proto::ads,
        resources::{ClusterItem, HttpVersion, ProxyPart, ResourceSet, encoded, of_bytes},
        tls::{self, Limits, Membership},
    },
};
use envoy_types::pb::envoy::config::{
    cluster::v3::cluster::{DiscoveryType, EdsClusterConfig},
    listener::v3::Listener,
};
use ikada_model::{Kind, dataplane::Tags};
use ikada_policy::budget;
use std::{
    collections::BTreeSet,
    hash::{Hash, Hasher},
    sync::Arc,
};

/// One outbound.
pub(crate) struct Outbound {
    /// IP to bind (or to be redirected from).
    pub(crate) address: String,
    /// Port.
    pub(crate) port: u32,
    /// Where it leads.
    pub(crate) destination: Arc<Destination>,
    /// The listener binds; otherwise redirected traffic is handed to it.
    pub(crate) bind: bool,
    /// Tags that the outbound was given, for legacy ones.
    pub(crate) tags: Arc<Tags>,
    /// By what the protocol was found, for legacy ones; to be noted.
    pub(crate) protocol: Option<Arc<Trace>>,
}

impl Outbound {
    /// All that its resources are made from.
    fn identity(&self) -> (&str, u32, *const Destination, bool, &Arc<Tags>) {
        (&self.address, self.port, Arc::as_ptr(&self.destination), self.bind, &self.tags)
    }
}

impl PartialEq for Outbound {
    fn eq(&self, other: &Self) -> bool {
        self.identity() == other.identity()
    }
}
impl Eq for Outbound {}
/// Without the tags: the destination tells nearly all apart.
impl Hash for Outbound {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let (address, port, destination, ..) = self.identity();
        (address, port, destination).hash(state);
    }
}

/// What an outbound comes to, ready to be sent; the same for all proxies that have it.
pub(crate) struct EncodedOutbound {
    listener: Option<Generated>,
    leads_to: Arc<[Arc<Destination>]>,
}

/// A cluster that an outbound leads to.
#[derive(Clone)]
pub(crate) struct EncodedCluster {
    destination: Arc<Destination>,
    cluster: Generated,
    /// It refers to the secrets of the mesh.
    uses_mesh_secrets: bool,
}

/// Everything but inputs that an outbound is made from.
#[derive(PartialEq, Eq, Hash)]
pub(crate) struct EncodedOutboundKey {
    way: TrafficPathKey,
    address: String,
    port: u32,
    bind: bool,
    tags: Arc<Tags>,
}

/// What becomes of the traffic of an outbound, whatever address it has.
pub(crate) struct TrafficPath {
    /// A listener of nothing but its chains, encoded; `None` when it has no listener.
    chains: Option<Vec<u8>>,
    leads_to: Arc<[Arc<Destination>]>,
}

/// Everything but inputs that a [`TrafficPath`] is made from.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct TrafficPathKey {
    destination: ByPtr<Destination>,
    rules: ByPtr<Effective>,
    /// See [`OutboundPolicies`].
    sender: Arc<str>,
    reporter: Option<Arc<Reporter>>,
    unified: bool,
    membership: Arc<Membership>,
    ipv6: bool,
}

/// Everything but inputs that a cluster is made from.
#[derive(PartialEq, Eq, Hash)]
pub(crate) struct ClusterKey {
    destination: ByPtr<Destination>,
    rules: ByPtr<Effective>,
    /// See [`OutboundPolicies`].
    client: Arc<str>,
    tls: Arc<Limits>,
    unified: bool,
    membership: Arc<Membership>,
}

/// Of a destination, for clients that group them alike.
#[derive(PartialEq, Eq, Hash)]
struct EndpointsKey(ByPtr<Destination>, Option<Arc<Spread>>);

impl Remembered for EncodedOutboundKey {
    type Value = Arc<EncodedOutbound>;
    const LIMIT: usize = 128 << 20;
    fn weight(outbound: &Arc<EncodedOutbound>) -> usize {
        512 + outbound.listener.as_ref().map_or(0, |l| l.bytes.len()) + 64 * outbound.leads_to.len()
    }
}

impl Remembered for TrafficPathKey {
    type Value = Arc<TrafficPath>;
    const LIMIT: usize = 16 << 20;
    fn weight(path: &Arc<TrafficPath>) -> usize {
        512 + path.chains.as_ref().map_or(0, Vec::len) + 64 * path.leads_to.len()
    }
}

impl Remembered for ClusterKey {
    type Value = EncodedCluster;
    const LIMIT: usize = 64 << 20;
    fn weight(cluster: &EncodedCluster) -> usize {
        512 + cluster.cluster.bytes.len()
    }
}

impl Remembered for EndpointsKey {
    type Value = Generated;
    const LIMIT: usize = 64 << 20;
    fn weight(endpoints: &Generated) -> usize {
        512 + endpoints.bytes.len()
    }
}

/// Adds listener, clusters and endpoints of an outbound. `taken`: names of clusters that the proxy has for something else. `assigned`: the
/// endpoints, with what they are made from.
pub(super) fn add(
    mesh_view: &MeshView<'_>,
    set: &mut ResourceSet,
    (said, taken): (&OutboundPolicies, &BTreeSet<String>),
    outbound: &Outbound,
    assigned: &mut Vec<Made>,
) -> Result<(), Refusal> {
    let ready = ready(mesh_view, said, outbound)?;
    for destination in ready.leads_to.iter() {
        let c = cluster(mesh_view, said, destination)?;
        if taken.contains(&*c.cluster.name) || !set.add_ready_cluster(&c.cluster) {
            continue;
        }
        set.uses_mesh_secrets |= c.uses_mesh_secrets;
        let spread = said.spread(mesh_view, &c.destination).map(Arc::new);
        let (endpoints, trace) = endpoints(mesh_view, &c.destination, spread.clone())?;
        assigned.push(Made { destination: c.destination.clone(), spread, trace });
        set.add_endpoints(endpoints);
    }
    if let Some(listener) = &ready.listener {
        set.add_ready_listener(listener.clone());
    }
    Ok(())
}

fn ready(mesh_view: &MeshView<'_>, said: &OutboundPolicies, outbound: &Outbound) -> Result<Arc<EncodedOutbound>, Refusal> {
    let effective = said.parts(mesh_view, &outbound.destination).chain;
    let way = TrafficPathKey {
        destination: ByPtr(outbound.destination.clone()),
        rules: ByPtr(effective.clone()),
        sender: said.client.sender.clone(),
        reporter: said.reporter(&effective),
        unified: mesh_view.naming.unified,
        membership: mesh_view.membership.clone(),
        ipv6: mesh_view.ipv6,
    };
    let key = EncodedOutboundKey { way, address: outbound.address.clone(), port: outbound.port, bind: outbound.bind, tags: outbound.tags.clone() };
    if let Some((known, trace)) = mesh_view.memo.get(mesh_view.tick, &key) {
        mesh_view.world.note_all(trace);
        return Ok(known);
    }
    // The same destination has another port on most proxies. The rest of a listener reads nothing of the world.
    let make = |mesh_view: &MeshView<'_>| budget::temporary(|| make_way(mesh_view, said, &effective, outbound));
    let (made, cost) = budget::measure(|| {
        let (way, trace) = mesh_view.traced(key.way.clone(), make)?;
        let listener = way.chains.as_ref().map(|chains| {
            let listener = http_route::listener(mesh_view, outbound);
            of_bytes(type_urls::LISTENER, &listener.name, joined(&encode(&listener), chains))
        });
        Ok((Arc::new(EncodedOutbound { listener, leads_to: way.leads_to.clone() }), trace))
    });
    let (made, trace) = made?;
    mesh_view.memo.put(key, made.clone(), trace.clone(), cost);
    mesh_view.world.note_all(trace);
    Ok(made)
}

fn make_way(mesh_view: &MeshView<'_>, said: &OutboundPolicies, effective: &Effective, outbound: &Outbound) -> Result<Arc<TrafficPath>, Refusal> {
    let destination = &outbound.destination;
    let mut needed = Vec::new();
    let mut chain = budget::for_kind(Kind::MeshHTTPRoute, || http_route::make(mesh_view, effective, destination, &mut needed))?;
    if let Some(tcp) = budget::for_kind(Kind::MeshTCPRoute, || tcp_route::make(mesh_view, effective, destination, &mut needed))? {
        chain = Some(tcp);
    }
    let chains = chain.map(|mut chain| {
        policies::edit_chain(mesh_view, &mut chain, destination, effective, said.reporter(effective).as_deref());
        if !said.client.sender.is_empty() {
            let header = headers::option(SENDER, &said.client.sender, Default::default());
            chain.hcms_mut().for_each(|hcm| hcm.routes.request_headers_to_add.extend(header.clone()));
        }
        encode(&Listener { filter_chains: vec![chain.finish()], ..Default::default() })
    });
    let mut seen = BTreeSet::new();
    needed.retain(|destination| seen.insert(Arc::as_ptr(destination)));
    Ok(Arc::new(TrafficPath { chains, leads_to: needed.into() }))
}

fn cluster(mesh_view: &MeshView<'_>, said: &OutboundPolicies, destination: &Arc<Destination>) -> Result<EncodedCluster, Refusal> {
    let effective = said.effective(mesh_view, destination);
    let client = said.client_of_cluster(&effective);
    let key = ClusterKey {
        destination: ByPtr(destination.clone()),
        rules: ByPtr(effective.clone()),
        client: client.clone(),
        tls: said.client.tls.clone(),
        unified: mesh_view.naming.unified,
        membership: mesh_view.membership.clone(),
    };
    let make = |mesh_view: &MeshView<'_>| {
        let mut item = ClusterItem::new(&destination.cluster, DiscoveryType::Eds, ProxyPart::System);
        item.cluster.eds_cluster_config = Some(EdsClusterConfig { eds_config: Some(ads()), ..Default::default() });
        if destination.is_external(mesh_view) {
            item.speak_as(destination.protocol);
        } else {
            // Sidecars speak HTTP/2 to each other whatever the application's protocol; TCP traffic does not look at the option.
            item.speak(HttpVersion::Two);
        }
        if destination.has_way_around(mesh_view) {
            failover::watch(&mut item);
        }
        let uses_mesh_secrets = destination.uses_tls(mesh_view);
        if uses_mesh_secrets {
            let servers = destination.servers(mesh_view);
            let socket = |sni: &str| {
                let mut socket = tls::upstream(mesh_view.membership, &servers, sni);
                said.client.tls.apply(&mut socket);
                socket
            };
            item.cluster.transport_socket = Some(socket(&destination.sni(mesh_view)));
            item.cluster.transport_socket_matches =
                destination.older_snis(mesh_view).into_iter().map(|(zone, sni)| tls::for_zone(zone, socket(&sni))).collect();
        }
        policies::edit_cluster(mesh_view, &mut item, destination, &effective, &client);
        // Kuma takes the protocol of a MeshMultiZoneService from its local endpoints, and sets no HTTP timeouts without one.
        if destination.is_only_in_other_zones(mesh_view) {
            policies::omit_default_http_timeouts(&mut item);
        }
        renew_connections(mesh_view, destination, &mut item);
        let cluster = encoded(type_urls::CLUSTER, &destination.cluster, &item.finish());
        Ok(EncodedCluster { destination: destination.clone(), cluster, uses_mesh_secrets })
    };
    mesh_view.remembered(key, |mesh_view| budget::temporary(|| make(mesh_view)))
}

pub(crate) fn endpoints(
    mesh_view: &MeshView<'_>,
    destination: &Arc<Destination>,
    spread: Option<Arc<Spread>>,
) -> Result<(Generated, Arc<Trace>), Refusal> {
    let key = EndpointsKey(ByPtr(destination.clone()), spread.clone());
    let make = |mesh_view: &MeshView<'_>| {
        let all = destination.endpoints(mesh_view);
        let arranged = match &spread {
            Some(spread) => budget::for_kind(Kind::MeshLoadBalancingStrategy, || spread.arrange(all)),
            None => all,
        };
        Ok(encoded(type_urls::ENDPOINT, &destination.cluster, &arranged))
    };
    mesh_view.traced(key, |mesh_view| budget::temporary(|| make(mesh_view)))
}
