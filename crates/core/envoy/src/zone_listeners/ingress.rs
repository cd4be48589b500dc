//! Connections from other zones go unread to instances in this one.

use super::{ServedPort, ways};
use crate::{
    budget::{copy_chain, deliver},
    context::{Generated, type_urls},
    destination::{Destination, failover},
    memo::{ByPtr, Remembered, weight},
    shares::{Payer, Survey},
    view::{MeshView, ProxyView},
    wire::resources::{Chain, ResourceSet, encoded},
    zone_proxy::{eds_cluster, pass},
};
use envoy_types::pb::envoy::config::endpoint::v3::ClusterLoadAssignment;
use ikada_message::message;
use ikada_model::{Kind, Tags};
use ikada_policy::budget;
use ikada_topology::is_from_global;

/// The instances in this zone of a destination, under the name of a cluster.
#[derive(PartialEq, Eq, Hash)]
struct InstancesKey(ByPtr<Destination>, String);

impl Remembered for InstancesKey {
    /// Cluster and endpoints.
    type Value = [Generated; 2];
    const NAME: &'static str = "ingress_clusters";
    fn weight(&self, both: &Self::Value) -> usize {
        weight::of_resources(both)
    }
}

fn instances(mesh_view: &MeshView<'_>, way: &ServedPort<'_>) -> [Generated; 2] {
    let mut cluster = eds_cluster(&way.cluster);
    cluster.track();
    failover::protect_ingress(mesh_view, &mut cluster);
    crate::parts::limits::raise_cluster(mesh_view, &mut cluster);
    let endpoints = message!(ClusterLoadAssignment {
        cluster_name: way.cluster.clone(),
        ..way.destination.local_endpoints(mesh_view)
    });
    [
        encoded(type_urls::CLUSTER, &way.cluster, &cluster.finish()),
        encoded(type_urls::ENDPOINT, &way.cluster, &endpoints),
    ]
}

/// Adds clusters and endpoints, and gives the chains that lead to them.
pub(super) fn chains(proxy: &ProxyView<'_>, set: &mut ResourceSet) -> Vec<Chain> {
    let mut all = ways(proxy, set, Kind::MeshService, |r| !is_from_global(r));
    all.extend(ways(proxy, set, Kind::MeshMultiZoneService, |_| true));
    all.sort_by(|a, b| a.cluster.cmp(&b.cluster));
    if let Some(shares) = proxy.shares {
        let closed = shares.close(&Survey::of(
            proxy,
            all.iter()
                .map(|way| (Payer::of(proxy, &way.destination), way)),
            |ways| {
                let mut alone = ResourceSet::default();
                for way in ways {
                    chain(proxy, &mut alone, way).iter().for_each(copy_chain);
                }
                deliver(alone.into_shared().iter());
            },
            |_| None,
        ));
        all.retain(|way| !closed.contains(&Payer::of(proxy, &way.destination)));
    }
    all.iter()
        .filter_map(|way| chain(proxy, set, way))
        .collect()
}

fn chain(proxy: &ProxyView<'_>, set: &mut ResourceSet, way: &ServedPort<'_>) -> Option<Chain> {
    let key = InstancesKey(ByPtr(way.destination.clone()), way.cluster.clone());
    let [cluster, endpoints] = proxy
        .remembered(key, |mesh_view| {
            Ok(budget::temporary(|| instances(mesh_view, way)))
        })
        .ok()?;
    set.put_ready_cluster(cluster);
    set.add_endpoints(endpoints);
    let mut chain = pass(proxy, way.sni.clone(), &way.cluster, &Tags::new());
    let conditions = chain.filter_chain_match.as_mut()?;
    conditions.server_names.extend(way.sni_by_number.clone());
    Some(chain)
}
