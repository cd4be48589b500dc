//! What a conversion reads, indexed so that no policy needs a pass over the whole mesh.

use super::{draft::is_everything, index::TagIndex};
use ikada_model::{Dataplane, Kind, Mesh, Resource, Tags};
use ikada_policy::legacy::{Rank, destinations, rank, sources, tags_of};
use std::{cell::OnceCell, collections::BTreeMap};

/// The mesh with its legacy policies, their successors and the resources that decide whether they
/// can be converted.
pub struct Input<'a> {
    pub mesh: &'a Mesh,
    by_kind: BTreeMap<Kind, Vec<&'a Resource>>,
    proxies: OnceCell<ProxyIndex<'a>>,
    /// The lowest rank of each TrafficRoute to a named service, from the lowest on.
    route_ranks: OnceCell<Vec<(Rank, &'a Resource)>>,
}

impl<'a> Input<'a> {
    pub fn new(mesh: &'a Mesh, all: &'a [Resource]) -> Self {
        let mut by_kind: BTreeMap<Kind, Vec<&Resource>> = BTreeMap::new();
        for resource in all {
            by_kind.entry(resource.kind()).or_default().push(resource);
        }
        Input {
            mesh,
            by_kind,
            proxies: OnceCell::new(),
            route_ranks: OnceCell::new(),
        }
    }

    pub fn of_kind(&self, kind: Kind) -> impl Iterator<Item = &'a Resource> {
        self.by_kind.get(&kind).into_iter().flatten().copied()
    }

    pub fn has(&self, kind: Kind) -> bool {
        self.by_kind.contains_key(&kind)
    }

    pub fn proxies(&self) -> &ProxyIndex<'a> {
        self.proxies
            .get_or_init(|| ProxyIndex::of(self.of_kind(Kind::Dataplane)))
    }

    /// The lowest rank with which another TrafficRoute matches a call to a named service.
    pub fn lowest_rank_of_other_routes(&self, own: &Resource) -> Option<Rank> {
        let ranks = self.route_ranks.get_or_init(|| {
            let routes = self.of_kind(Kind::TrafficRoute);
            let mut ranks = Vec::from_iter(routes.filter_map(|it| Some((lowest_rank(it)?, it))));
            ranks.sort_by_key(|(rank, _)| *rank);
            ranks
        });
        let other = ranks.iter().find(|(_, route)| route.key != own.key);
        other.map(|(rank, _)| *rank)
    }
}

fn lowest_rank(route: &Resource) -> Option<Rank> {
    let named = destinations(route).filter(|to| !is_everything(to));
    Some(sources(route).map(rank).min()? + named.map(rank).min()?)
}

/// The Dataplanes that can be read.
#[derive(Default)]
pub struct ProxyIndex<'a> {
    all: Vec<(&'a Resource, &'a Dataplane)>,
    by_label: TagIndex,
    by_tag: TagIndex,
    /// Whether all inbounds of a service use HTTP.
    pub uses_http: BTreeMap<&'a str, bool>,
    pub has_gateways: bool,
    pub has_unreadable: bool,
}

impl<'a> ProxyIndex<'a> {
    fn of(proxies: impl Iterator<Item = &'a Resource>) -> Self {
        let mut index = ProxyIndex::default();
        for proxy in proxies {
            let Some(spec) = proxy.view::<Dataplane>() else {
                index.has_unreadable = true;
                continue;
            };

            index.all.push((proxy, spec));
            index.by_label.push(proxy.labels.iter());
            index.by_tag.push(tags_of(spec).into_iter().flatten());
            index.has_gateways |= spec.is_gateway();
            for inbound in &spec.networking.inbound {
                if let Some(service) = inbound.service() {
                    let is_http = matches!(inbound.protocol(), Some("http" | "http2" | "grpc"));
                    *index.uses_http.entry(service).or_insert(true) &= is_http;
                }
            }
        }
        index
    }

    /// The proxies that may have these labels, and then those that may have these tags.
    pub fn candidates(
        &self,
        labels: &Tags,
        tags: &Tags,
    ) -> impl Iterator<Item = (&'a Resource, &'a Dataplane)> {
        let positions = [
            self.by_label.candidates(labels),
            self.by_tag.candidates(tags),
        ];
        positions.into_iter().flatten().map(|at| self.all[*at])
    }
}
