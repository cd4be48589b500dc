//! Chooses the legacy policies for a gateway's routes, clusters and filter chains. They act before
//! the `targetRef` policies.

use crate::{
    Read,
    destination::external::direct_services,
    memo::{ByPtr, inputs::Input},
    policies::{
        Reporter,
        legacy::{circuit_breaker, health_check, log, rate_limit, retry, timeout, trace},
    },
    view::ProxyView,
    wire::resources::{Chain, ClusterItem, Protocol},
};
use envoy_types::pb::{
    envoy::config::route::v3::{Route, route::Action},
    google::protobuf::UInt32Value,
};
use ikada_model::{
    Kind, Resource, Tags, kinds::external_service::ExternalService, labels::TAG_SERVICE,
};
use ikada_policy::{
    budget,
    external::{GUARD_KINDS, ServerGuard},
    gateway::{CONNECTION_KINDS, Candidates, Listener},
    legacy::{Connections, PASS_THROUGH, tags_of},
    select::tags_match,
};
use std::collections::BTreeMap;

type ClusterEdit = fn(&mut ClusterItem, Option<&Resource>, Protocol);

const ON_CLUSTERS: [(Kind, ClusterEdit); 3] = [
    (Kind::Timeout, timeout::cluster),
    (Kind::CircuitBreaker, circuit_breaker::cluster),
    (Kind::HealthCheck, health_check::cluster),
];

/// The policies that select each listener of a port, by its host name.
pub(super) struct Legacy<'a>(BTreeMap<Kind, BTreeMap<&'a str, Candidates<'a>>>);

/// The winner of each kind in [`ON_CLUSTERS`].
#[derive(Clone, PartialEq, Eq)]
pub(super) struct ClusterPolicies([Option<ByPtr<Resource>>; ON_CLUSTERS.len()]);

impl ClusterPolicies {
    /// Without a Timeout, the idle timeout of HTTP connections is turned off.
    pub(super) fn edit(&self, item: &mut ClusterItem, protocol: Protocol) {
        for ((kind, edit), policy) in ON_CLUSTERS.iter().zip(&self.0) {
            let policy = policy.as_ref().map(|policy| &*policy.0);
            budget::for_kind(*kind, || edit(item, policy, protocol));
        }
    }
}

impl<'a> Legacy<'a> {
    pub(super) fn of(proxy: &ProxyView<'a>, listeners: &'a [Listener<'_>]) -> Self {
        let of_kind = |kind| {
            let policies: Vec<_> = proxy.world.list_in(kind, proxy.mesh_name).collect();
            let each = listeners.iter().map(|listener| {
                let candidates = Candidates::of(policies.iter().copied(), &listener.tags);
                (listener.key.hostname.as_str(), candidates)
            });
            (!policies.is_empty()).then(|| (kind, each.collect()))
        };
        Legacy(CONNECTION_KINDS.into_iter().filter_map(of_kind).collect())
    }

    fn candidates(&self, listener: &Listener<'_>, kind: Kind) -> Option<&Candidates<'a>> {
        self.0.get(&kind)?.get(listener.key.hostname.as_str())
    }

    pub(super) fn of_cluster(
        &self,
        listener: &Listener<'_>,
        destination: &Tags,
    ) -> ClusterPolicies {
        ClusterPolicies(ON_CLUSTERS.map(|(kind, _)| {
            self.candidates(listener, kind)?
                .for_destination(destination)
                .cloned()
                .map(ByPtr)
        }))
    }

    /// Edits a route that forwards to these destinations.
    pub(super) fn edit_route(
        &self,
        listener: &Listener<'_>,
        route: &mut Route,
        destinations: &[&Tags],
    ) {
        let winner = |kind| {
            self.candidates(listener, kind)?
                .for_route(destinations.iter().copied())
        };
        if let Some(Action::Route(action)) = &mut route.action {
            action.timeout = winner(Kind::Timeout).and_then(|policy| timeout::of_request(policy));
            action.retry_policy = winner(Kind::Retry)
                .and_then(|policy| retry::policy(policy, Protocol::Http))
                .inspect(crate::budget::copy);
        }
        if let Some(policy) = winner(Kind::RateLimit) {
            budget::for_kind(Kind::RateLimit, || rate_limit::route(route, policy));
        }
    }

    /// How often a TCP proxy tries to connect to these destinations.
    pub(super) fn connect_attempts(
        &self,
        listener: &Listener<'_>,
        destinations: &[&Tags],
    ) -> Option<UInt32Value> {
        retry::connect_attempts(
            self.candidates(listener, Kind::Retry)?
                .for_route(destinations.iter().copied())?,
        )
    }
}

/// Adds the logs and traces of the gateway's Dataplane to the filter chains of a port.
pub(super) fn edit_chains(proxy: &ProxyView<'_>, chains: &mut [Chain]) {
    let logs = Connections::of(
        proxy.world.list_in(Kind::TrafficLog, proxy.mesh_name),
        &tags_of(proxy.dataplane),
    );
    let logging = logs
        .winner(Kind::TrafficLog, PASS_THROUGH)
        .map(|policy| (policy, Reporter::of_legacy(proxy)));
    for chain in chains {
        trace::gateway(proxy, chain);
        logging.iter().for_each(|(policy, reporter)| {
            log::add(proxy.mesh, chain, policy, reporter, "*", "INBOUND")
        });
    }
}

/// The ExternalServices with these tags that the gateway calls itself, and may call.
pub(super) fn external_servers(proxy: &ProxyView<'_>, tags: &Tags) -> Vec<ByPtr<Resource>> {
    let may_call = |service: &ExternalService| {
        proxy.world.reader.read(Read::Permissions);
        for kind in GUARD_KINDS {
            proxy.world.note(Input::All(kind, proxy.mesh_name.into()));
        }
        let guard = ServerGuard::of(proxy.world.unrecorded(), proxy.mesh_name, &service.tags);
        guard.denial(proxy.dataplane).is_none()
    };
    let all = tags
        .get(TAG_SERVICE)
        .map(|service| direct_services(proxy, service))
        .unwrap_or_default()
        .into_iter();
    all.filter(|server| {
        server
            .view::<ExternalService>()
            .is_some_and(|spec| tags_match(tags, &spec.tags) && may_call(spec))
    })
    .cloned()
    .map(ByPtr)
    .collect()
}
