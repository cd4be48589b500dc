//! Gives Envoy an endpoint for each address of an ingress's name, so that it can leave a dead one
//! as it leaves a dead ingress.
//!
//! The addresses share the weight of their ingress. A DNS record thus never moves calls between
//! zones.

use crate::{
    destination::endpoints::{MAX_WEIGHT, lb_endpoint},
    wire::{
        proto::{endpoint_at, socket},
        resources::weight,
    },
};
use envoy_types::pb::envoy::config::endpoint::v3::LbEndpoint;
use ikada_message::message;
use ikada_model::Tags;
use ikada_policy::budget;
use ikada_topology::DialAddress;
use prost::Message;

/// An instance or a zone proxy, with all addresses at which it is dialled.
pub(crate) struct MultiAddressEndpoint {
    /// The endpoint at its first address, with the weight of all.
    pub(super) first: LbEndpoint,
    others: Vec<(String, u32)>,
}

impl From<LbEndpoint> for MultiAddressEndpoint {
    fn from(first: LbEndpoint) -> Self {
        let others = Vec::new();
        MultiAddressEndpoint { first, others }
    }
}

impl MultiAddressEndpoint {
    pub(super) fn of(dialled: DialAddress<'_>, tags: &Tags, share: u32) -> Self {
        let first = lb_endpoint((dialled.ip, dialled.port), tags, &Tags::new(), share);
        for _ in dialled.other_ips {
            budget::bytes(size_of::<LbEndpoint>() + 1024 + first.encoded_len());
        }

        let others = dialled
            .other_ips
            .iter()
            .map(|ip| (ip.clone(), dialled.port));
        MultiAddressEndpoint {
            first,
            others: others.collect(),
        }
    }

    fn address_count(&self) -> u32 {
        u32::try_from(1 + self.others.len()).unwrap_or(u32::MAX)
    }

    fn total_weight(&self) -> u32 {
        let given = self.first.load_balancing_weight;
        given.map_or(1, |it| it.value.max(1))
    }
}

/// The factor for all weights of an assignment with which each address gets a weight of at least 1.
pub(super) fn weight_factor<'a>(all: impl Iterator<Item = &'a MultiAddressEndpoint>) -> u32 {
    let factors = all.map(|it| it.address_count().div_ceil(it.total_weight()));
    factors.max().unwrap_or(1)
}

/// Returns an endpoint for each address. The first addresses get the remainder of a weight.
pub(super) fn expand(all: Vec<MultiAddressEndpoint>, factor: u32) -> Vec<LbEndpoint> {
    let mut expanded = Vec::with_capacity(all.len());
    for endpoint in all {
        let count = endpoint.address_count();
        let total = endpoint.total_weight().saturating_mul(factor);
        let weight_at = |position: u32| {
            let share = total / count + u32::from(position < total % count);
            weight(share.clamp(1, MAX_WEIGHT))
        };

        let mut others = Vec::new();
        for ((ip, port), position) in endpoint.others.iter().zip(1..) {
            others.push(message!(LbEndpoint {
                host_identifier: endpoint_at(socket(ip, *port)).host_identifier,
                load_balancing_weight: weight_at(position),
                ..endpoint.first.clone()
            }));
        }
        expanded.push(message!(LbEndpoint {
            load_balancing_weight: weight_at(0),
            ..endpoint.first
        }));
        expanded.append(&mut others);
    }
    expanded
}
