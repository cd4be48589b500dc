//! The services that stand for others in a large answer.
//!
//! A change of many policies can have thousands of classes of services, and as many of clients. So
//! all [`ServiceSamples`] are generated for one proxy. The clients that differ from it only in the
//! values of their overrides then get [`OutcomeSamples`], of which there are few.

use ikada_listeners::DrainReason;
use std::collections::{BTreeMap, BTreeSet, HashMap};

#[derive(Clone, Copy)]
pub(super) struct Sample {
    /// What the mesh makes of its services, apart from any policy.
    pub(super) class: u64,
    /// The number of services that it stands for, with its own.
    pub(super) count: usize,
}

/// These are keyed by their service.
pub(super) struct ServiceSamples(pub(super) BTreeMap<String, Sample>);

impl ServiceSamples {
    /// The number of other services that a resource of these `owners` stands for.
    pub(super) fn similar_services<'s>(&self, owners: impl Iterator<Item = &'s String>) -> usize {
        let samples = owners.filter_map(|service| self.0.get(service));
        samples.map(|sample| sample.count - 1).max().unwrap_or(0)
    }
}

/// What happens to an Envoy resource, apart from its fields.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ResourceOutcome {
    pub(super) type_url: String,
    /// Before and after the change.
    pub(super) exists: [bool; 2],
    pub(super) drain: Option<DrainReason>,
}

/// What happens to the resources of each service that changes for one proxy.
pub(super) type ServiceOutcomes = HashMap<String, BTreeSet<ResourceOutcome>>;

/// One service for all of a class that have had the same outcomes for some proxy.
pub(super) struct OutcomeSamples {
    pub(super) samples: ServiceSamples,
    outcomes: ServiceOutcomes,
}

impl OutcomeSamples {
    pub(super) fn new(all: &ServiceSamples, outcomes: ServiceOutcomes) -> Self {
        let mut merged = BTreeMap::new();
        for (service, sample) in &all.0 {
            let (_, known) = merged
                .entry((sample.class, outcomes.get(service)))
                .or_insert((
                    service,
                    Sample {
                        count: 0,
                        ..*sample
                    },
                ));
            known.count += sample.count;
        }

        let samples = merged.into_values();
        let samples = samples.map(|(service, sample)| (service.clone(), sample));
        OutcomeSamples {
            samples: ServiceSamples(samples.collect()),
            outcomes,
        }
    }

    /// Whether the samples have the same outcomes for another proxy. They do not if an override
    /// happens to have the value that it replaces.
    pub(super) fn agree_with(&self, outcomes: &ServiceOutcomes) -> bool {
        let mut services = self.samples.0.keys();
        services.all(|service| self.outcomes.get(service) == outcomes.get(service))
    }
}
