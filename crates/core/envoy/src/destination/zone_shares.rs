//! Divides calls among zones by their numbers of instances.
//!
//! Envoy applies a failover threshold only to the endpoints that it has. It cannot be given the
//! unready ones, because it would call them in panic mode, and it never sees those behind an
//! ingress. So the zones that take a share join the first priority, with weights for their shares.

use crate::{
    view::MeshView,
    wire::proto::{string_struct, u32v},
};
use envoy_types::pb::{
    envoy::config::{
        core::v3::Metadata,
        endpoint::v3::{ClusterLoadAssignment, LocalityLbEndpoints},
    },
    google::protobuf::{UInt32Value, value::Kind},
};
use ikada_message::message;
use ikada_model::{
    Tags, kinds::zone_ingress::AvailableService, labels, mesh_service::InstanceCounts,
};
use ikada_topology::DialAddress;
use std::collections::{BTreeMap, BTreeSet};

/// The weight of one instance. It divides evenly among up to four ingresses.
pub(super) const INSTANCE_WEIGHT: u32 = 12;
/// The weights of a priority add up to about this while zones share it.
const TOTAL_WEIGHT: f64 = 10_000.0;
/// The sub-zone of another zone that takes a share of the calls.
pub(crate) const FAILOVER_SUB_ZONE: &str = "failover";
/// This metadata takes the counts through the catalogue. Envoy does not get it.
const COUNTS_METADATA: &str = "io.ikada.instances";

pub(crate) type CountsByZone = BTreeMap<String, InstanceCounts>;

/// The weight of each of several zone proxies that lead to the same instances.
pub(super) fn zone_proxy_weight(instances: u32, proxies: usize) -> u32 {
    let proxies = u32::try_from(proxies).unwrap_or(u32::MAX).max(1);
    instances.saturating_mul(INSTANCE_WEIGHT).div_ceil(proxies)
}

/// The weights of the ingresses that offer a legacy service. Envoy keeps one endpoint at an
/// address, so each stands for all offers of its ingress. Kuma's weights give an empty map.
pub(crate) fn ingress_weights<'a>(
    mesh_view: &MeshView<'_>,
    offers: &[(DialAddress<'a>, &AvailableService)],
) -> BTreeMap<DialAddress<'a>, u32> {
    let mut weights = BTreeMap::new();
    if offers.is_empty() || !mesh_view.behaviour().is_ikada() {
        return weights;
    }

    let mut zones: BTreeMap<Option<&String>, BTreeMap<DialAddress<'a>, u32>> = BTreeMap::new();
    for (dialled, offer) in offers {
        if !offer.is_last_resort && !offer.external_service {
            let proxies = zones.entry(offer.tags.get(labels::ZONE)).or_default();
            let instances = proxies.entry(*dialled).or_default();
            *instances = instances.saturating_add(offer.instances);
        }
    }

    for proxies in zones.values() {
        for (dialled, instances) in proxies {
            weights.insert(*dialled, zone_proxy_weight(*instances, proxies.len()));
        }
    }
    weights
}

/// Records the counts in an assignment, if they can move calls.
pub(super) fn attach_counts(assignment: &mut ClusterLoadAssignment, counts: &CountsByZone) {
    if let [first, _, ..] = assignment.endpoints.as_mut_slice()
        && counts.values().any(|it| it.ready < it.total)
    {
        let texts: Tags = counts
            .iter()
            .map(|(zone, counts)| (zone.clone(), counts.to_string()))
            .collect();
        first.metadata = Some(message!(Metadata {
            filter_metadata: [(COUNTS_METADATA.to_owned(), string_struct(&texts))].into(),
        }));
    }
}

/// Undoes [`attach_counts`].
pub(super) fn take_counts(assignment: &mut ClusterLoadAssignment) -> CountsByZone {
    let first = assignment.endpoints.first_mut();
    let texts = first.and_then(|it| it.metadata.take()?.filter_metadata.remove(COUNTS_METADATA));
    let fields = texts.unwrap_or_default().fields.into_iter();
    fields
        .filter_map(|(zone, value)| match value.kind {
            Some(Kind::StringValue(text)) => Some((zone, InstanceCounts::parse(&text)?)),
            _ => None,
        })
        .collect()
}

/// The part of the calls that each priority takes, by Envoy's formula for healthy endpoints.
fn priority_loads(
    groups: &[LocalityLbEndpoints],
    counts: &CountsByZone,
    overprovisioning: u32,
) -> Vec<(u32, f64)> {
    let mut priorities: BTreeMap<u32, BTreeSet<&str>> = BTreeMap::new();
    for group in groups {
        let zones = priorities.entry(group.priority).or_default();
        zones.extend(group.locality.as_ref().map(|it| it.zone.as_str()));
    }

    let mut loads = Vec::new();
    let mut remaining = 1.0_f64;
    for (priority, zones) in priorities {
        let mut sum = InstanceCounts::default();
        for of_zone in zones.into_iter().filter_map(|zone| counts.get(zone)) {
            sum += *of_zone;
        }
        // The priority has endpoints, so without a ready instance its counts are unknown.
        let capacity = match sum.ready {
            0 => 1.0,
            ready => f64::from(overprovisioning) * f64::from(ready) / f64::from(sum.total) / 100.0,
        };
        loads.push((priority, capacity.min(remaining)));
        remaining -= capacity;
        if remaining * TOTAL_WEIGHT < 1.0 {
            break;
        }
    }
    loads
}

/// Keeps the proportions of some weights, and makes them add up to a part of [`TOTAL_WEIGHT`].
fn scale(weights: Vec<&mut Option<UInt32Value>>, load: f64) {
    let number = |weight: Option<UInt32Value>| f64::from(weight.map_or(1, |it| it.value));
    let sum: f64 = weights.iter().map(|weight| number(**weight)).sum();
    for weight in weights {
        let scaled = TOTAL_WEIGHT * load * number(*weight) / sum;
        *weight = u32v(scaled.round().max(1.0) as u32);
    }
}

/// Gives later priorities the calls for which earlier ones have too few ready instances.
pub(super) fn apply_threshold(
    groups: &mut [LocalityLbEndpoints],
    counts: &CountsByZone,
    overprovisioning: u32,
) {
    let loads = priority_loads(groups, counts, overprovisioning);
    let &[(first, _), _, ..] = loads.as_slice() else {
        return;
    };

    for (priority, load) in loads {
        let mut of_localities = Vec::new();
        let mut of_endpoints = Vec::new();
        for group in groups.iter_mut().filter(|it| it.priority == priority) {
            if priority != first {
                group.priority = first;
                FAILOVER_SUB_ZONE.clone_into(&mut group.locality.get_or_insert_default().sub_zone);
            }
            of_localities.push(&mut group.load_balancing_weight);
            let endpoints = group.lb_endpoints.iter_mut();
            of_endpoints.extend(endpoints.map(|it| &mut it.load_balancing_weight));
        }
        // The weights of localities decide in a cluster with `affinityTags`.
        scale(of_localities, load);
        scale(of_endpoints, load);
    }
}
