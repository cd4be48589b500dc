//! Legacy policies on the connections of a gateway. Their `sources` select listeners, and on each
//! side the first matching selector counts.

use crate::{
    budget,
    legacy::{Rank, destinations, rank, sources},
    select::tags_match,
};
use ikada_model::{Kind, Resource, Tags, labels::TAG_SERVICE};
use std::{cmp::Reverse, sync::Arc};

/// The legacy kinds that apply to a gateway for each destination.
pub const CONNECTION_KINDS: [Kind; 6] = [
    Kind::CircuitBreaker,
    Kind::FaultInjection,
    Kind::HealthCheck,
    Kind::RateLimit,
    Kind::Retry,
    Kind::Timeout,
];

/// The policies of one kind that select a listener.
pub struct Candidates<'w>(Vec<(Rank, &'w Arc<Resource>)>);

impl<'w> Candidates<'w> {
    /// Of these policies, which are in the order of their names.
    pub fn of(policies: impl Iterator<Item = &'w Arc<Resource>>, listener: &Tags) -> Self {
        let ranked = |policy: &'w Arc<Resource>| {
            charge(policy);
            Some((
                rank(sources(policy).find(|selector| tags_match(selector, listener))?),
                policy,
            ))
        };
        Candidates(policies.filter_map(ranked).collect())
    }

    /// The closest match for a destination, then the newest, then the first.
    pub fn for_destination(&self, tags: &Tags) -> Option<&'w Arc<Resource>> {
        let ranked = self.0.iter().filter_map(|(source, policy)| {
            charge(policy);
            Some((
                *source + rank(destinations(policy).find(|selector| tags_match(selector, tags))?),
                *policy,
            ))
        });
        ranked
            .min_by_key(|(rank, policy)| Reverse((*rank, policy.creation_time)))
            .map(|(_, policy)| policy)
    }

    /// The one policy for a route with these destinations. Of their policies, one for all services
    /// wins, and then the oldest.
    pub fn for_route<'t>(&self, all: impl Iterator<Item = &'t Tags>) -> Option<&'w Arc<Resource>> {
        let is_for_all = |policy: &Resource| {
            destinations(policy).any(|selector| {
                selector
                    .get(TAG_SERVICE)
                    .is_some_and(|service| service == "*")
            })
        };
        all.filter_map(|tags| self.for_destination(tags))
            .min_by_key(|policy| (!is_for_all(policy), policy.creation_time))
    }
}

fn charge(policy: &Resource) {
    budget::for_kind(policy.kind(), || {
        budget::steps(1 + policy.spec.text().len() / 512)
    });
}
