//! Finds out whether connected proxies can take the calls of an absent one.
//!
//! If they can, deleting it by mistake fails no call. If they cannot, deleting it takes the last
//! endpoints from a service that may be healthy.

use crate::{ProxyId, subscriptions};
use ikada_model::{
    Dataplane, Kind, Labels, ProxyKind, Resource, dataplane::State,
    kinds::zone_ingress::ZoneIngress, labels::NOT_READY,
};
use ikada_topology::Topology;
use ikada_world::World;
use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

/// Routes commonly select a subset of a service by this tag.
const VERSION_TAG: &str = "version";

/// How many proxies of a group are connected, and no last resort.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum OnlineShare {
    None,
    Some,
    AtLeastHalf,
}

impl OnlineShare {
    fn new(online: usize, total: usize) -> OnlineShare {
        match online {
            0 => OnlineShare::None,
            _ if online * 2 >= total => OnlineShare::AtLeastHalf,
            _ => OnlineShare::Some,
        }
    }
}

/// Proxies that take the same calls.
#[derive(PartialEq, Eq, Hash)]
enum ReplicaGroup<'w> {
    Service(String),
    Version { service: &'w str, version: &'w str },
    MeshService(&'w str),
    ZoneListener(&'w str),
    ZoneProxy(ProxyKind),
}

type Groups<'w> = HashMap<ReplicaGroup<'w>, BTreeSet<ProxyId>>;

/// The connected share of one group of an absent proxy.
struct GroupShare {
    share: OnlineShare,
    is_of_version: bool,
}

/// The connected shares of the replicas of some absent proxies.
pub(crate) struct ReplicaShares(HashMap<ProxyId, Vec<GroupShare>>);

impl ReplicaShares {
    /// Reads all proxies of their meshes, on a blocking thread. `None` if the runtime stops.
    pub(crate) async fn count(
        world: Arc<World>,
        zone: String,
        absent: BTreeSet<ProxyId>,
    ) -> Option<ReplicaShares> {
        tokio::task::spawn_blocking(move || ReplicaShares::new(&world, &zone, &absent))
            .await
            .ok()
    }

    fn new(world: &World, zone: &str, absent: &BTreeSet<ProxyId>) -> ReplicaShares {
        let meshes: BTreeSet<&str> = absent.iter().map(|id| &*id.mesh).collect();
        let groups = meshes.into_iter().flat_map(|mesh| match mesh {
            "" => zone_proxy_groups(world),
            _ => dataplane_groups(world, mesh, zone),
        });

        let mut shares = HashMap::<_, Vec<_>>::new();
        for (group, members) in groups.filter(|(_, members)| !members.is_disjoint(absent)) {
            let online = members
                .difference(absent)
                .filter(|id| world.get(&id.key()).is_some_and(is_ready))
                .filter_map(|id| world.get(&id.insight()))
                .filter(|insight| is_online(insight));
            let share = OnlineShare::new(online.count(), members.len());
            for id in members.intersection(absent) {
                shares.entry(id.clone()).or_default().push(GroupShare {
                    share,
                    is_of_version: matches!(group, ReplicaGroup::Version { .. }),
                });
            }
        }

        for id in absent.iter().filter(|id| has_tunnel_key(world, id)) {
            shares.entry(id.clone()).or_default().push(GroupShare {
                share: OnlineShare::Some,
                is_of_version: false,
            });
        }
        ReplicaShares(shares)
    }

    /// The least share among the groups of a proxy. One that takes no calls needs no replica.
    pub(crate) fn share(&self, id: &ProxyId) -> OnlineShare {
        let least = self.groups(id).map(|group| group.share).min();
        least.unwrap_or(OnlineShare::AtLeastHalf)
    }

    /// Whether each of its services has a connected instance, which may be of another version.
    pub(crate) fn is_replaced(&self, id: &ProxyId) -> bool {
        self.groups(id)
            .all(|group| group.is_of_version || group.share != OnlineShare::None)
    }

    fn groups(&self, id: &ProxyId) -> impl Iterator<Item = &GroupShare> {
        self.0.get(id).into_iter().flatten()
    }
}

/// The deletion of such an ingress resets the calls in its tunnels. It stays in service as long as
/// one with few replicas, and is then only withdrawn.
pub(super) fn has_tunnel_key(world: &World, id: &ProxyId) -> bool {
    let ingress = world.get(&id.key()).and_then(|it| it.view::<ZoneIngress>());
    ingress.is_some_and(|it| it.tunnel.is_some())
}

/// Whether a member of a group is more than a last resort.
fn is_ready(proxy: &Arc<Resource>) -> bool {
    proxy.label(NOT_READY).is_none()
}

/// Whether the insight of a proxy of any type has an open subscription.
pub(crate) fn is_online(insight: &Resource) -> bool {
    subscriptions(insight)
        .iter()
        .any(|subscription| subscription.disconnect_time.is_none())
}

fn add<'w>(groups: &mut Groups<'w>, group: ReplicaGroup<'w>, proxy: &Resource) {
    groups
        .entry(group)
        .or_default()
        .extend(ProxyId::of(&proxy.key));
}

fn zone_proxy_groups(world: &World) -> Groups<'_> {
    let mut groups = Groups::new();
    for kind in [ProxyKind::Ingress, ProxyKind::Egress] {
        for proxy in world.list(kind.resource()) {
            // The ingresses of other zones have no insight here.
            if world.find(kind.insight(), "", proxy.name()).is_some() {
                add(&mut groups, ReplicaGroup::ZoneProxy(kind), proxy);
            }
        }
    }
    groups
}

fn dataplane_groups<'w>(world: &'w World, mesh: &'w str, zone: &'w str) -> Groups<'w> {
    let mut groups = Groups::new();
    for proxy in world.list_in(Kind::Dataplane, mesh) {
        if let Some(dataplane) = proxy.view::<Dataplane>() {
            for group in declared_groups(dataplane, &proxy.labels) {
                add(&mut groups, group, proxy);
            }
        }
    }

    let topology = Topology::new(world, mesh, Some(zone));
    for service in world.list_in(Kind::MeshService, mesh) {
        for instance in topology.instances(service) {
            if instance.inbound.is_endpoint(&instance.proxy.labels) {
                let group = ReplicaGroup::MeshService(service.name());
                add(&mut groups, group, instance.proxy);
            }
        }
    }
    groups
}

/// The groups that follow from a Dataplane alone.
fn declared_groups<'w>(dataplane: &'w Dataplane, labels: &Labels) -> Vec<ReplicaGroup<'w>> {
    let mut groups = Vec::new();
    if dataplane.is_gateway() {
        groups.extend(dataplane.services().into_iter().map(ReplicaGroup::Service));
    }
    for listener in &dataplane.networking.listeners {
        if listener.state == State::Ready {
            groups.push(ReplicaGroup::ZoneListener(&listener.kind));
        }
    }
    for inbound in &dataplane.networking.inbound {
        if let Some(service) = inbound.service()
            && inbound.is_endpoint(labels)
        {
            groups.push(ReplicaGroup::Service(service.to_owned()));
            if let Some(version) = inbound.tags.get(VERSION_TAG) {
                groups.push(ReplicaGroup::Version { service, version });
            }
        }
    }
    groups
}
