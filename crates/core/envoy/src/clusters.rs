//! The cluster of a destination with its endpoints, as policies shape them. Proxies that see a
//! destination alike share both.

use crate::{
    context::{Generated, type_urls},
    destination::{
        Destination,
        assignments::{Made, endpoints},
        external::{self, Caller},
        failover::Paths,
        kubernetes,
        renewal::renew_connections,
        traits::{Peer, Traits},
    },
    memo::{ByPtr, Remembered, weight},
    parts::{
        isolation::{self, PeerDistance},
        resilience::{self, Resilience},
    },
    policies::{
        self, circuit_breaker,
        legacy::outbound::LegacyCluster,
        outbound_rules::{Effective, OutboundPolicies},
    },
    view::{MeshView, Refusal},
    wire::{
        proto::ads,
        resources::{ClusterItem, HttpVersion, ProxyPart, ResourceSet, encoded},
        tls::{self, Limits, Membership},
    },
};
use envoy_types::pb::envoy::config::cluster::v3::cluster::{DiscoveryType, EdsClusterConfig};
use ikada_message::message;
use ikada_model::{Key, Resource, Tags};
use ikada_policy::budget;
use std::{collections::BTreeSet, sync::Arc};

/// A cluster that an outbound leads to.
#[derive(Clone)]
struct EncodedCluster {
    destination: Arc<Destination>,
    cluster: Generated,
    /// It refers to the secrets of the mesh.
    uses_mesh_secrets: bool,
    /// It contains its endpoints.
    is_direct: bool,
}

/// Everything but inputs that a cluster is made from.
#[derive(PartialEq, Eq, Hash)]
struct ClusterKey {
    destination: ByPtr<Destination>,
    rules: ByPtr<Effective>,
    /// See [`OutboundPolicies`].
    client: Arc<str>,
    tls: Arc<Limits>,
    caller: Caller,
    resilience: Resilience,
    legacy: Option<Box<LegacyCluster>>,
    /// The ExternalServices behind it that the proxy may not call.
    closed: Vec<Key>,
    /// How the proxy groups the endpoints that the cluster contains.
    whereabouts: Tags,
    unified: bool,
    membership: Arc<Membership>,
}

impl Remembered for ClusterKey {
    type Value = EncodedCluster;
    const NAME: &'static str = "clusters";
    fn weight(&self, cluster: &EncodedCluster) -> usize {
        weight::of_resource(&cluster.cluster)
    }
}

/// Adds the cluster of a destination, unless its name is `taken`. `assigned` learns what its
/// endpoints are made from.
pub(crate) fn add(
    mesh_view: &MeshView<'_>,
    set: &mut ResourceSet,
    (said, taken): (&OutboundPolicies, &BTreeSet<String>),
    (destination, legacy): (&Arc<Destination>, Option<&LegacyCluster>),
    assigned: &mut Vec<Made>,
) -> Result<(), Refusal> {
    let c = cluster(mesh_view, said, destination, legacy)?;
    if taken.contains(&*c.cluster.name) || !set.add_ready_cluster(&c.cluster) || c.is_direct {
        return Ok(());
    }
    set.uses_mesh_secrets |= c.uses_mesh_secrets;
    let spread = said.spread(mesh_view, &c.destination).map(Arc::new);
    let (endpoints, trace) = endpoints(mesh_view, &c.destination, spread.clone())?;
    assigned.push(Made {
        destination: c.destination.clone(),
        spread,
        trace,
    });
    set.add_endpoints(endpoints);
    Ok(())
}

fn cluster(
    mesh_view: &MeshView<'_>,
    said: &OutboundPolicies,
    destination: &Arc<Destination>,
    legacy: Option<&LegacyCluster>,
) -> Result<EncodedCluster, Refusal> {
    let effective = said.effective(mesh_view, destination);
    let client = said.client_of_cluster(&effective);
    let key = ClusterKey {
        destination: ByPtr(destination.clone()),
        rules: ByPtr(effective.clone()),
        client: client.clone(),
        tls: said.client.tls.clone(),
        caller: said.client.caller.clone(),
        resilience: said.client.resilience,
        legacy: legacy.cloned().map(Box::new),
        closed: said.client.closed.behind(mesh_view, destination),
        whereabouts: said.whereabouts_of_cluster(mesh_view),
        unified: mesh_view.naming.unified,
        membership: mesh_view.membership.clone(),
    };
    let make = |mesh_view: &MeshView<'_>| {
        let servers = said.client.closed.open_behind(mesh_view, destination);
        let of_legacy =
            (!servers.is_empty()).then(|| direct(mesh_view, said, destination, &servers));
        let item = of_legacy
            .or_else(|| destination.direct_service_cluster(mesh_view, &said.client.caller));
        let is_direct = item.is_some();
        let traits = if is_direct {
            Traits::default()
        } else {
            destination.traits(mesh_view)
        };
        let mut item = item.unwrap_or_else(|| in_mesh(mesh_view, said, destination, &traits));
        let uses_mesh_secrets = item.cluster.transport_socket.is_some();
        legacy
            .into_iter()
            .for_each(|legacy| legacy.edit(&mut item, destination.protocol));
        // As in Kuma, the policies of the client's mesh do not shape the cluster of a cross-mesh
        // gateway.
        match destination.named_mesh() {
            Some(_) => item.track(),
            None => policies::edit_cluster(mesh_view, &mut item, destination, &effective, &client),
        }
        if !is_direct {
            resilience::yield_to_health_checks(&mut item, traits.paths());
        }
        if destination.protocol.is_http() {
            crate::parts::delivery::mark_attempts(mesh_view, &mut item);
        }
        let fails_over = said.client.resilience.is_asked_for() && traits.paths() == Paths::Several;
        circuit_breaker::budget_retries(mesh_view, &mut item, effective.chosen_limits, fails_over);
        // Kuma takes the protocol of a MeshMultiZoneService from its local endpoints, and sets no
        // HTTP timeouts without one.
        if traits.is_only_in_other_zones {
            policies::omit_default_http_timeouts(&mut item);
        }
        if !is_direct {
            crate::parts::web_sockets::carry(mesh_view, &mut item);
        }
        if traits.renews_connections {
            renew_connections(&mut item);
        }
        crate::parts::limits::raise_cluster(mesh_view, &mut item);
        if said.client.resilience.isolates_calls && destination.protocol.is_http() {
            let distance = if is_direct || traits.is_external || traits.renews_connections {
                PeerDistance::Remote
            } else {
                PeerDistance::SameZone
            };
            isolation::separate_upstream_streams(&mut item, distance);
        }
        let cluster = encoded(type_urls::CLUSTER, &destination.cluster, &item.finish());
        Ok(EncodedCluster {
            destination: destination.clone(),
            cluster,
            uses_mesh_secrets,
            is_direct,
        })
    };
    mesh_view.remembered(key, |mesh_view| budget::temporary(|| make(mesh_view)))
}

/// A cluster of ExternalServices that the proxy calls itself. It contains its endpoints.
fn direct(
    mesh_view: &MeshView<'_>,
    said: &OutboundPolicies,
    destination: &Arc<Destination>,
    servers: &[&Arc<Resource>],
) -> ClusterItem {
    let mut item = external::direct_cluster(
        mesh_view,
        &said.client.caller,
        &destination.cluster,
        destination.protocol,
        servers,
    );
    if let Some(spread) = said.spread(mesh_view, destination) {
        item.cluster.load_assignment = item
            .cluster
            .load_assignment
            .take()
            .map(|endpoints| spread.arrange(endpoints));
    }
    item
}

/// A cluster of other proxies, whose endpoints are a resource of their own.
fn in_mesh(
    mesh_view: &MeshView<'_>,
    said: &OutboundPolicies,
    destination: &Destination,
    traits: &Traits,
) -> ClusterItem {
    let mut item = eds(&destination.cluster);
    if traits.is_external {
        item.speak_as(destination.protocol);
    } else {
        // Sidecars speak HTTP/2 to each other whatever the application's protocol; TCP traffic does
        // not look at the option.
        item.speak(HttpVersion::Two);
    }
    if destination.has_session_affinity() {
        kubernetes::balance_by_hash(&mut item);
    }
    let paths = traits.paths();
    destination.protect(mesh_view, paths, &mut item);
    if paths != Paths::Several && said.client.resilience.skips_instances && !traits.is_external {
        resilience::eject_instances(&mut item);
    }
    if let Some(peer) = &traits.peer {
        secure_to(mesh_view, &mut item, destination, peer, &said.client.tls);
    }
    item
}

/// A cluster whose endpoints come over ADS.
pub(crate) fn eds(name: &str) -> ClusterItem {
    let mut item = ClusterItem::new(name, DiscoveryType::Eds, ProxyPart::System);
    item.cluster.eds_cluster_config = Some(message!(EdsClusterConfig {
        eds_config: Some(ads()),
    }));
    item
}

/// Makes a cluster speak mTLS to a destination.
pub(crate) fn secure(
    mesh_view: &MeshView<'_>,
    item: &mut ClusterItem,
    destination: &Destination,
    limits: &Limits,
) {
    let peer = Peer::of(mesh_view, destination);
    secure_to(mesh_view, item, destination, &peer, limits);
}

fn secure_to(
    mesh_view: &MeshView<'_>,
    item: &mut ClusterItem,
    destination: &Destination,
    peer: &Peer,
    limits: &Limits,
) {
    let servers = peer.servers();
    let across = destination.other_mesh(mesh_view).map(|mesh| {
        mesh_view
            .membership
            .trusting(mesh_view.naming.ca_secret(mesh))
    });
    let socket = |sni: &str| {
        let mut socket = tls::upstream(
            across.as_ref().unwrap_or(mesh_view.membership),
            &servers,
            sni,
        );
        limits.apply(&mut socket);
        socket
    };
    item.cluster.transport_socket = Some(socket(&peer.sni));
    item.cluster.transport_socket_matches = peer
        .older_snis
        .iter()
        .map(|(zone, sni)| tls::for_zone(zone.clone(), socket(sni)))
        .collect();
}
