//! Gives the lowest priority to endpoints that should get calls only if no other one answers.
//!
//! They are healthy for Envoy. Ring hash and Maglev never choose a degraded endpoint, and a retry
//! can leave a priority but not a health status. A client always has them, because no control plane
//! may be left to tell it when one returns.

use crate::{
    destination::spread::tag,
    wire::{
        proto::{string_struct, u32v},
        resources::MAX_PRIORITY,
    },
};
use envoy_types::pb::envoy::config::endpoint::v3::{
    ClusterLoadAssignment, LbEndpoint, LocalityLbEndpoints, lb_endpoint::HostIdentifier,
};
use ikada_message::message;
use ikada_model::Tags;
use prost::Message;
use std::collections::BTreeSet;

/// An endpoint has metadata of this name if it is a last resort.
pub const LAST_RESORT_METADATA: &str = "io.ikada.last_resort";
/// A sidecar of 0.6.0 keeps a last resort beside ready endpoints only if this field is `true`.
const IS_RETRIED: &str = "retried";
/// With this factor, a priority keeps all calls while one of 1,000 endpoints is healthy.
const NO_SPILLOVER: u32 = 100_000;

/// Makes an endpoint a last resort, which [`move_to_lowest_priority`] then finds.
pub(crate) fn mark(endpoint: &mut LbEndpoint) {
    let fields = string_struct(&Tags::from([(IS_RETRIED.to_owned(), "true".to_owned())]));
    let metadata = &mut endpoint.metadata.get_or_insert_default().filter_metadata;
    metadata.insert(LAST_RESORT_METADATA.to_owned(), fields);
}

pub(crate) fn is_marked(endpoint: &LbEndpoint) -> bool {
    tag(endpoint, LAST_RESORT_METADATA, IS_RETRIED).is_some()
}

/// The encoded `Address` of an endpoint.
pub(crate) fn address_of(endpoint: &LbEndpoint) -> Option<Vec<u8>> {
    match &endpoint.host_identifier {
        Some(HostIdentifier::Endpoint(it)) => it.address.as_ref().map(Message::encode_to_vec),
        _ => None,
    }
}

/// Removes the last resorts from an assignment, and returns them by locality.
pub(crate) fn take(assignment: &mut ClusterLoadAssignment) -> Vec<LocalityLbEndpoints> {
    let mut taken = Vec::new();
    assignment.endpoints.retain_mut(|group| {
        let marked = group.lb_endpoints.extract_if(.., |it| is_marked(it));
        let lb_endpoints: Vec<LbEndpoint> = marked.collect();
        if lb_endpoints.is_empty() {
            return true;
        }
        taken.push(message!(LocalityLbEndpoints {
            locality: group.locality.clone(),
            lb_endpoints,
            // A cluster that weighs localities ignores one without a weight.
            load_balancing_weight: u32v(1),
        }));
        !group.lb_endpoints.is_empty()
    });
    taken
}

/// Adds what [`take`] has returned, after all other endpoints.
pub(crate) fn append(assignment: &mut ClusterLoadAssignment, mut taken: Vec<LocalityLbEndpoints>) {
    if taken.is_empty() {
        return;
    }

    // Envoy keeps one endpoint at an address, and a zone proxy can lead to both kinds.
    let others = assignment.endpoints.iter().flat_map(|it| &it.lb_endpoints);
    let addresses: BTreeSet<_> = others.map(address_of).collect();
    taken.retain_mut(|group| {
        let endpoints = &mut group.lb_endpoints;
        endpoints.retain(|endpoint| !addresses.contains(&address_of(endpoint)));
        !endpoints.is_empty()
    });

    let priorities: BTreeSet<u32> = assignment.endpoints.iter().map(|it| it.priority).collect();
    let priority = priorities.last().map_or(1, |last| last + 1);
    if taken.is_empty() || priority > MAX_PRIORITY {
        return;
    }
    // One ejection would otherwise move calls here. Between zones, the factor is the threshold.
    if priorities.len() == 1 {
        let policy = assignment.policy.get_or_insert_default();
        policy.overprovisioning_factor = u32v(NO_SPILLOVER);
    }
    for group in &mut taken {
        group.priority = priority;
    }
    assignment.endpoints.extend(taken);
}

pub(crate) fn move_to_lowest_priority(assignment: &mut ClusterLoadAssignment) {
    let taken = take(assignment);
    append(assignment, taken);
}
