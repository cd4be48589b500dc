//! Dataplanes: a change concerns the proxy itself, and those that reach what it offers.

use crate::{
    Planner, ProxyId, Wake,
    index::{About, Fact},
};
use ikada_envoy::Read;
use ikada_model::{
    Dataplane, Key, Resource,
    dataplane::{InboundAvailability, Tags},
    labels::Labels,
};
use ikada_world::Change;
use std::{
    collections::BTreeSet,
    sync::{Arc, LazyLock},
};

/// What others see of an inbound.
#[derive(Debug, PartialEq, Eq)]
struct Inbound<'a> {
    name: &'a str,
    address: &'a str,
    port: u32,
    tags: &'a Tags,
    availability: InboundAvailability,
}

/// What others see of a Dataplane.
#[derive(Debug, PartialEq, Eq)]
struct Offer<'a> {
    /// They are metadata of endpoints, and selectors and zones are found by them.
    labels: &'a Labels,
    inbounds: Vec<Inbound<'a>>,
}

static NO_LABELS: LazyLock<Labels> = LazyLock::new(Labels::new);

impl<'a> Offer<'a> {
    fn of(resource: Option<&'a Arc<Resource>>) -> Offer<'a> {
        let nothing = Offer {
            labels: &NO_LABELS,
            inbounds: Vec::new(),
        };
        let Some((resource, dataplane)) = resource.and_then(|r| Some((r, r.view::<Dataplane>()?)))
        else {
            return nothing;
        };
        let networking = &dataplane.networking;
        let inbounds = networking.inbound.iter().map(|i| Inbound {
            name: &i.name,
            address: networking.advertised(i),
            port: i.port,
            tags: &i.tags,
            availability: i.availability(&resource.labels),
        });
        Offer {
            labels: &resource.labels,
            inbounds: inbounds.collect(),
        }
    }
    /// What it offers of one service.
    fn of_service(&self, service: &str) -> Option<(&'a Labels, Vec<&Inbound<'a>>)> {
        let of_it: Vec<_> = self
            .inbounds
            .iter()
            .filter(|i| {
                i.tags
                    .get(ikada_model::labels::TAG_SERVICE)
                    .is_some_and(|s| s == service)
            })
            .collect();
        (!of_it.is_empty()).then_some((self.labels, of_it))
    }
    fn services(&self) -> impl Iterator<Item = &'a str> {
        self.inbounds
            .iter()
            .filter_map(|i| i.tags.get(ikada_model::labels::TAG_SERVICE))
            .map(String::as_str)
    }
}

/// Where direct access finds the metrics of a Dataplane: its address, and a port of its own.
fn scraped_at(resource: Option<&Arc<Resource>>) -> Option<(&str, Option<String>)> {
    let port = resource?
        .spec
        .parsed()
        .pointer("/metrics/conf/port")
        .map(ToString::to_string);
    Some((&resource?.view::<Dataplane>()?.networking.address, port))
}

impl Planner {
    pub(crate) fn dataplane(&self, wake: &mut Wake<'_>, key: &Key, change: &Change) {
        let Some(id) = ProxyId::of(key) else { return };
        let differs = match (&change.before, &change.after) {
            (Some(b), Some(a)) => b.spec != a.spec || b.labels != a.labels,
            _ => true,
        };
        if differs {
            wake.slots.extend(self.slots.get(&id));
        }
        let before = Offer::of(change.before.as_ref());
        let after = Offer::of(change.after.as_ref());
        if before.inbounds.is_empty() && after.inbounds.is_empty() || before == after {
            if differs && scraped_at(change.before.as_ref()) != scraped_at(change.after.as_ref()) {
                wake.add(
                    self.index
                        .of(&Fact::Read(key.mesh.clone(), Read::EveryDataplane)),
                );
            }
            return;
        }
        let services: BTreeSet<&str> = before.services().chain(after.services()).collect();
        let changed = services
            .into_iter()
            .filter(|s| before.of_service(s) != after.of_service(s));
        self.reaching(wake, key, changed, [&before, &after]);
        self.using(wake, change);
    }

    /// Those whose address is one of these names.
    pub(crate) fn addresses(
        &self,
        wake: &mut Wake<'_>,
        resource: &Arc<Resource>,
        names: &BTreeSet<String>,
    ) {
        let offer = Offer::of(Some(resource));
        if offer.inbounds.iter().any(|i| names.contains(i.address)) {
            self.reaching(wake, &resource.key, offer.services(), [&offer, &offer]);
            wake.add(self.index.of(&Fact::Batched(resource.key.mesh.clone())));
        }
    }

    /// Adds those that reach the Dataplane, except the proxies that get batches.
    fn reaching<'s>(
        &self,
        wake: &mut Wake<'_>,
        key: &Key,
        services: impl Iterator<Item = &'s str>,
        offers: [&Offer<'_>; 2],
    ) {
        let batched = self.index.of(&Fact::Batched(key.mesh.clone()));
        let every = [
            Read::EveryDataplane,
            Read::EveryMeshService,
            Read::EveryAddress,
            Read::Dataplane(key.name.clone()),
        ];
        for read in services
            .map(|service| Read::Service(service.into()))
            .chain(every)
        {
            wake.add(
                self.index
                    .of(&Fact::Read(key.mesh.clone(), read))
                    .difference(batched),
            );
        }
        for offer in offers {
            let by_tags = offer
                .inbounds
                .iter()
                .flat_map(|inbound| self.index.selecting(&key.mesh, About::Tags, inbound.tags));
            let selecting = self
                .index
                .selecting(&key.mesh, About::Labels, offer.labels)
                .chain(by_tags);
            wake.slots
                .extend(selecting.filter(|slot| !batched.contains(slot)));
        }
    }
}
