//! The outbounds of a sidecar in a mesh that has a TrafficRoute.
//!
//! Each outbound to a `kuma.io/service` then follows the TrafficRoute that matches it, and closes
//! its connections if none does. The other legacy policies of clients apply only to these
//! outbounds. A proxy that has a MeshHTTPRoute takes its HTTP listeners from that kind instead, and
//! one that has a MeshTCPRoute its TCP listeners.

use super::{
    Call, ChosenBy, Legacy,
    route::{self, Rule},
    spec, trace,
};
use crate::{
    destination::{Destination, Target, external::closed::ClosedServers},
    memo::{ByPtr, Remembered, weight},
    parts::{inbound::grpc_stats, web_sockets},
    policies::{POLICIES, Reporter, split::Split},
    view::{MeshView, ProxyView},
    wire::{
        hcm::{http, manager},
        naming::sender,
        resources::{Chain, ClusterItem, Protocol},
    },
};
use ikada_model::{
    Kind, Resource, Tags, TargetRefKind,
    kinds::traffic_route::{TrafficRoute, resolve},
    labels::TAG_SERVICE,
};
use ikada_policy::{
    Matched, PolicySpec, TypedMatch, budget,
    legacy::{Connections, tags_of},
    spec::{Role, role},
    writer::GATEWAY_API_OWNER,
};
use std::{array, collections::BTreeSet, sync::Arc};

/// The policies of the clients with these tags.
#[derive(PartialEq, Eq, Hash)]
struct ConnectionsKey {
    mesh: String,
    tags: Vec<Tags>,
}

impl Remembered for ConnectionsKey {
    type Value = Arc<Connections>;
    const NAME: &'static str = "legacy_connections";
    fn weight(&self, connections: &Arc<Connections>) -> usize {
        weight::TREE_NODE * (1 + self.tags.len() + connections.entries())
    }
}

/// The legacy policies that select a proxy as a client.
pub(super) fn connections(proxy: &ProxyView<'_>) -> Arc<Connections> {
    let own = tags_of(proxy.dataplane);
    let key = ConnectionsKey {
        mesh: proxy.mesh_name.to_owned(),
        tags: own.iter().copied().cloned().collect(),
    };
    let found = proxy.remembered(key, |mesh_view| {
        let policies = Connections::KINDS
            .into_iter()
            .flat_map(|kind| mesh_view.world.list_in(kind, mesh_view.mesh_name));
        Ok(Arc::new(Connections::of(policies, &own)))
    });
    found.unwrap_or_default()
}

/// All that these outbounds depend on of the proxy that has them.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct LegacyClient {
    source: Arc<Source>,
    policies: ByPtr<Connections>,
    trace: Option<ByPtr<Resource>>,
}

/// The part of a [`LegacyClient`] that stays the same when legacy policies change.
#[derive(PartialEq, Eq, Hash)]
struct Source {
    closed: ClosedServers,
    /// The tags of its inbounds, as the value of a header.
    header: String,
    reporter: Option<Reporter>,
    has_http_routes: bool,
    has_tcp_routes: bool,
}

impl LegacyClient {
    /// `None` in a mesh without a TrafficRoute.
    pub(crate) fn of(proxy: &ProxyView<'_>, matched: &Matched) -> Option<LegacyClient> {
        proxy
            .world
            .list_in(Kind::TrafficRoute, proxy.mesh_name)
            .next()?;
        let policies = connections(proxy);
        let trace = trace::policy(proxy).cloned().map(ByPtr);
        let reporter = if policies.has(Kind::TrafficLog) {
            Some(Reporter::of_legacy(proxy))
        } else {
            // Spans name only the service, so its instances still share their outbounds.
            trace.is_some().then(|| Reporter {
                service: proxy.dataplane.identifying_service(),
                ..Reporter::default()
            })
        };
        let [has_http_routes, has_tcp_routes] = [Kind::MeshHTTPRoute, Kind::MeshTCPRoute]
            .map(|kind| replaces_traffic_routes(matched.of(kind)));
        let source = Source {
            closed: ClosedServers::of(proxy),
            header: sender(proxy.dataplane),
            reporter,
            has_http_routes,
            has_tcp_routes,
        };
        Some(LegacyClient {
            source: Arc::new(source),
            policies: ByPtr(policies),
            trace,
        })
    }

    /// No other proxy is the same.
    pub(crate) fn is_unique(&self) -> bool {
        self.policies.0.has(Kind::TrafficLog)
    }

    /// The policies of an outbound to this service. A RateLimit is left out, since it limits a
    /// client only on the way to an ExternalService.
    pub(crate) fn policies_of(&self, service: &str) -> Vec<Arc<Resource>> {
        let kinds = Connections::KINDS
            .into_iter()
            .filter(|kind| *kind != Kind::RateLimit);
        kinds
            .filter_map(|kind| self.policies.0.winner(kind, service).cloned())
            .collect()
    }

    /// Prepares to choose the policies of the outbounds to these destinations.
    pub(crate) fn choice<'d>(
        &self,
        destinations: impl Iterator<Item = &'d Destination> + Clone,
    ) -> Choice<'_> {
        self.policies
            .0
            .charge_splits(destinations.clone().filter_map(tags));
        Choice {
            client: self,
            reached: self.policies.0.reached(destinations.filter_map(tags)),
        }
    }
}

/// Whether these routes take all outbounds from the TrafficRoutes. A route of a producer or of
/// Gateway API takes only its own service. One to a MeshExternalService or MeshMultiZoneService
/// cannot select any.
fn replaces_traffic_routes(routes: &TypedMatch) -> bool {
    let mut items = routes
        .policies
        .iter()
        .filter(|route| role(route) != Role::Producer && route.label(GATEWAY_API_OWNER).is_none())
        .filter_map(|route| route.view::<PolicySpec>())
        .flat_map(|route| &route.to);
    !routes.to.subset.is_empty()
        && items.any(|item| {
            !matches!(
                item.target_ref.kind,
                TargetRefKind::MeshExternalService | TargetRefKind::MeshMultiZoneService
            )
        })
}

fn tags(destination: &Destination) -> Option<&Tags> {
    match &destination.target {
        Target::Legacy { tags } => Some(&**tags),
        Target::Resource { .. } => None,
    }
}

/// The policy of each legacy kind, in the order of [`POLICIES`].
#[derive(Clone, PartialEq, Eq, Hash)]
struct Winners([Option<ByPtr<Resource>>; POLICIES.len()]);

impl Winners {
    fn each(&self) -> impl Iterator<Item = (&'static Legacy, Option<&Resource>)> {
        POLICIES.iter().zip(&self.0).filter_map(|(policy, winner)| {
            Some((
                policy.predecessor?,
                winner.as_ref().map(|winner| &*winner.0),
            ))
        })
    }
}

/// Chooses the policies of one proxy's outbounds.
pub(crate) struct Choice<'a> {
    client: &'a LegacyClient,
    /// See [`Connections::reached`].
    reached: BTreeSet<String>,
}

impl Choice<'_> {
    fn winners(
        &self,
        outbound: &str,
        routed: &str,
        is_needed: impl Fn(&Legacy) -> bool,
    ) -> Winners {
        let policies = &self.client.policies.0;
        Winners(array::from_fn(|i| {
            let legacy = POLICIES[i].predecessor.filter(|legacy| is_needed(legacy))?;
            match legacy.chosen {
                ChosenBy::Outbound => policies.winner(legacy.kind, outbound).cloned().map(ByPtr),
                ChosenBy::RoutedService => policies
                    .winner(legacy.kind, routed)
                    .filter(|_| self.reached.contains(routed))
                    .cloned()
                    .map(ByPtr),
                ChosenBy::Proxy => self.client.trace.clone(),
            }
        }))
    }

    /// The policies of an outbound's listener. `None` for an outbound with a `backendRef`, which
    /// legacy policies cannot select.
    pub(crate) fn of_outbound(&self, destination: &Destination) -> Option<Arc<LegacyOutbound>> {
        let service = tags(destination)?.get(TAG_SERVICE)?;
        let route = self
            .client
            .policies
            .0
            .winner(Kind::TrafficRoute, service)
            .cloned()
            .map(ByPtr);
        let winners = self.winners(service, service, |legacy| legacy.chain.is_some());
        Some(Arc::new(LegacyOutbound {
            source: self.client.source.clone(),
            route,
            winners,
        }))
    }

    /// The policies of a cluster that the outbound to `outbound` leads to.
    pub(crate) fn of_cluster(&self, outbound: &Destination, hop: &Hop) -> LegacyCluster {
        // As in Kuma, the load balancer of a TrafficRoute does not apply to ExternalServices.
        let applies = |legacy: &Legacy| {
            legacy.cluster.is_some() && (legacy.kind != Kind::TrafficRoute || !hop.is_external)
        };
        let winners = self.winners(outbound.label(), hop.destination.label(), applies);
        LegacyCluster { winners }
    }
}

/// A destination of a TrafficRoute.
#[derive(Clone)]
pub(crate) struct Hop {
    pub(crate) destination: Arc<Destination>,
    /// It leads to ExternalServices, directly or through an egress.
    is_external: bool,
}

/// What legacy policies say about a cluster.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct LegacyCluster {
    winners: Winners,
}

impl LegacyCluster {
    /// Applies the policies.
    pub(crate) fn edit(&self, item: &mut ClusterItem, protocol: Protocol) {
        for (legacy, winner) in self.winners.each() {
            if let Some(edit) = legacy.cluster {
                budget::for_kind(legacy.kind, || edit(item, winner, protocol));
            }
        }
    }
}

/// What legacy policies say about the listener of an outbound.
#[derive(PartialEq, Eq, Hash)]
pub(crate) struct LegacyOutbound {
    source: Arc<Source>,
    route: Option<ByPtr<Resource>>,
    winners: Winners,
}

impl LegacyOutbound {
    /// The proxy has a policy of this kind, MeshHTTPRoute or MeshTCPRoute, which replaces the
    /// listeners that it can generate.
    pub(crate) fn gives_way_to(&self, kind: Kind) -> bool {
        if kind == Kind::MeshHTTPRoute {
            self.source.has_http_routes
        } else {
            self.source.has_tcp_routes
        }
    }

    /// The filter chain of the outbound to `own`, and the value of `x-kuma-tags` if its requests
    /// always have one. `hops` gets what it leads to.
    pub(crate) fn make(
        &self,
        mesh_view: &MeshView<'_>,
        own: &Arc<Destination>,
        hops: &mut Vec<Hop>,
    ) -> (Chain, Option<&str>) {
        let rules = budget::for_kind(Kind::TrafficRoute, || self.rules(mesh_view, own, hops));
        let service = own.label();
        let protocol = Protocol::shared(
            rules
                .iter()
                .flat_map(|rule| &rule.split.found)
                .map(|(to, _)| to.protocol),
        );
        let mut chain = budget::for_kind(Kind::TrafficRoute, || {
            if !protocol.is_http() {
                return route::connections(service, protocol, &rules);
            }
            let routes = rules.iter().map(route::of_rule).collect();
            let mut hcm = manager(
                service,
                &mesh_view.known_internal(),
                &format!("outbound:{service}"),
                service,
                routes,
            );
            web_sockets::accept(mesh_view, &mut hcm);
            Chain {
                filters: vec![http(hcm)],
                ..Default::default()
            }
        });
        let is_external: Vec<bool> = rules.iter().map(|rule| rule.is_external).collect();
        let by_egress = mesh_view.topology().routes_by_egress();
        let reporter = self.source.reporter.as_ref();
        let call = Call {
            mesh: mesh_view.mesh,
            service,
            protocol,
            is_external: &is_external,
            by_egress,
            reporter,
        };
        for (legacy, winner) in self.winners.each() {
            if let Some(edit) = legacy.chain {
                budget::for_kind(legacy.kind, || edit(&mut chain, winner, &call));
            }
        }
        for hcm in chain.hcms_mut().filter(|_| protocol == Protocol::Grpc) {
            let router = hcm.manager.http_filters.len().saturating_sub(1);
            hcm.manager.http_filters.insert(router, grpc_stats());
        }
        (
            chain,
            (protocol != Protocol::Grpc)
                .then_some(self.source.header.as_str())
                .filter(|header| !header.is_empty()),
        )
    }

    /// The rules that lead somewhere, the default one last.
    fn rules(
        &self,
        mesh_view: &MeshView<'_>,
        own: &Arc<Destination>,
        hops: &mut Vec<Hop>,
    ) -> Vec<Rule<'_>> {
        let (Some(TrafficRoute { conf, .. }), Some(own_tags)) = (
            self.route
                .as_ref()
                .and_then(|route| spec::<TrafficRoute>(&route.0)),
            tags(own),
        ) else {
            return Vec::new();
        };
        let of_http = conf
            .http
            .iter()
            .filter(|http| http.is_usable())
            .map(|http| (Some(http), http.shares().collect::<Vec<_>>()));
        let mut rules = Vec::new();
        for (http, shares) in of_http
            .chain([(None, conf.shares().collect())])
            .filter(|(_, shares)| !shares.is_empty())
        {
            let mut rule = Rule {
                http,
                split: Split::default(),
                is_external: false,
            };
            for (tags, weight) in shares {
                let tags = resolve(tags, own_tags);
                budget::bytes(
                    512 + tags
                        .iter()
                        .map(|(key, value)| 64 + key.len() + value.len())
                        .sum::<usize>(),
                );
                let hop = self.hop(mesh_view, own.beside(mesh_view, tags));
                rule.is_external |= hop.is_external;
                rule.split.found.push((hop.destination.clone(), weight));
                hops.push(hop);
            }
            rules.push(rule);
        }
        rules
    }

    fn hop(&self, mesh_view: &MeshView<'_>, destination: Arc<Destination>) -> Hop {
        let servers = self.source.closed.open_behind(mesh_view, &destination);
        let is_external = !servers.is_empty() || destination.is_external(mesh_view);
        Hop {
            destination,
            is_external,
        }
    }
}
