//! Which of the older policies win at which part of a proxy.

use super::{all_for_inbound, best_for_inbound, rank, selectors};
use crate::{InboundKey, select::tags_match};
use ikada_model::{Dataplane, Kind, Resource, Tags, labels::TAG_SERVICE};
use ikada_world::World;
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

/// The service that stands for all outside of the mesh.
const PASS_THROUGH: &str = "pass_through";

type Rank = (usize, usize);

/// A part of a proxy that policies hold for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Attachment {
    /// `dataplane`, `inbound`, `outbound` or `service`.
    pub part: &'static str,
    /// Address and ports, or the service.
    pub name: String,
    /// Its `kuma.io/service`.
    pub service: String,
}

impl Attachment {
    /// The proxy as a whole.
    pub const WHOLE: Attachment = Attachment { part: "dataplane", name: String::new(), service: String::new() };
}

struct Candidate<'a> {
    policy: &'a Resource,
    /// `sources`, or `selectors` of a policy on proxies.
    proxies: Vec<Tags>,
    destinations: Vec<Tags>,
}

/// The older policies of a mesh, read once for many proxies.
pub struct OlderPolicies<'a>(BTreeMap<Kind, Vec<Candidate<'a>>>);

fn best_rank(selectors: &[Tags], of: &[&Tags]) -> Option<Rank> {
    selectors.iter().filter(|selector| selector.is_empty() || of.iter().any(|tags| tags_match(selector, tags))).map(rank).max()
}

/// The closest, then the youngest, then the first.
fn winner<'a>(ranked: impl Iterator<Item = (Rank, &'a Resource)>) -> Option<&'a Resource> {
    ranked.min_by_key(|(rank, policy)| Reverse((*rank, policy.creation_time))).map(|(_, policy)| policy)
}

/// Where a TrafficRoute sends the connections to a service.
fn routed<'a>(route: &'a Resource, service: &'a str) -> Vec<&'a str> {
    let conf = &route.spec.value()["conf"];
    let named = conf["split"].as_array().into_iter().flatten().chain([conf]).filter_map(|to| to["destination"][TAG_SERVICE].as_str());
    named.map(|name| if name == "*" { service } else { name }).collect()
}

impl<'a> OlderPolicies<'a> {
    /// The kinds that [`OlderPolicies::attached`] knows.
    pub const KINDS: [Kind; 11] = [
        Kind::TrafficPermission,
        Kind::FaultInjection,
        Kind::RateLimit,
        Kind::TrafficRoute,
        Kind::Timeout,
        Kind::TrafficLog,
        Kind::HealthCheck,
        Kind::CircuitBreaker,
        Kind::Retry,
        Kind::TrafficTrace,
        Kind::ProxyTemplate,
    ];

    /// Of a mesh.
    pub fn of(world: &'a World, mesh: &str) -> Self {
        let read = |policy: &'a Resource| {
            let proxies = [selectors(policy, "sources"), selectors(policy, "selectors")].concat();
            Candidate { policy, proxies, destinations: selectors(policy, "destinations") }
        };
        OlderPolicies(Self::KINDS.map(|kind| (kind, world.list_in(kind, mesh).map(|policy| read(policy)).collect())).into())
    }

    fn all(&self, kind: Kind) -> impl Iterator<Item = &Candidate<'a>> {
        self.0.get(&kind).into_iter().flatten()
    }

    /// Both ends of a connection count.
    fn for_service(&self, kind: Kind, own: &[&Tags], service: &str) -> Option<&'a Resource> {
        let tags = Tags::from([(TAG_SERVICE.to_owned(), service.to_owned())]);
        winner(self.all(kind).filter_map(|c| {
            let (source, destination) = (best_rank(&c.proxies, own)?, best_rank(&c.destinations, &[&tags])?);
            Some(((source.0 + destination.0, source.1 + destination.1), c.policy))
        }))
    }

    /// Where policies of one kind hold. Outbounds are those that the Dataplane lists by tags.
    pub fn attached(&self, kind: Kind, dataplane: &Dataplane) -> Vec<(Attachment, &'a Resource)> {
        let networking = &dataplane.networking;
        let own: Vec<&Tags> = networking.inbound.iter().map(|i| &i.tags).chain(networking.gateway.iter().map(|g| &g.tags)).collect();
        let socket = |address: &str, port| InboundKey { address: address.to_owned(), port }.to_string();
        let by_tags = networking.outbound.iter().filter(|o| o.backend_ref.is_none());
        let outbounds = by_tags.filter_map(|o| Some((o, o.tags.get(TAG_SERVICE)?.as_str())));
        let services = outbounds.clone().map(|(_, service)| service);

        let on_inbounds = networking.inbound.iter().flat_map(|inbound| {
            let name = format!("{}:{}", socket(networking.inbound_address(inbound), inbound.port), inbound.workload_port());
            let at = Attachment { part: "inbound", name, service: inbound.service().unwrap_or_default().to_owned() };
            let all = self.all(kind).map(|c| c.policy);
            let found = match kind {
                Kind::TrafficPermission => Vec::from_iter(best_for_inbound(all, &inbound.tags)),
                _ => all_for_inbound(all, &inbound.tags),
            };
            found.into_iter().map(move |policy| (at.clone(), policy))
        });
        let on_outbounds = outbounds.filter_map(|(o, service)| {
            let name = socket(if o.address.is_empty() { "127.0.0.1" } else { &o.address }, o.port);
            Some((Attachment { part: "outbound", name, service: service.to_owned() }, self.for_service(kind, &own, service)?))
        });
        let on_services = |services: BTreeSet<&str>| {
            let at = |service: &str| Attachment { part: "service", name: service.to_owned(), service: service.to_owned() };
            services.into_iter().filter_map(|service| Some((at(service), self.for_service(kind, &own, service)?))).collect()
        };
        match kind {
            Kind::TrafficPermission | Kind::FaultInjection => on_inbounds.collect(),
            Kind::RateLimit => on_inbounds.chain(on_outbounds).collect(),
            Kind::TrafficRoute | Kind::Timeout => on_outbounds.collect(),
            Kind::TrafficLog => on_services(services.chain([PASS_THROUGH]).collect()),
            Kind::HealthCheck | Kind::CircuitBreaker | Kind::Retry => {
                let reached = |service| self.for_service(Kind::TrafficRoute, &own, service).map_or(vec![service], |route| routed(route, service));
                on_services(services.flat_map(reached).collect())
            }
            _ => {
                let ranked = self.all(kind).filter_map(|c| Some((best_rank(&c.proxies, &own).or(c.proxies.is_empty().then_some((0, 0)))?, c.policy)));
                Vec::from_iter(winner(ranked).map(|policy| (Attachment::WHOLE, policy)))
            }
        }
    }
}
