//! Reads the alternatives and the packed parts of Envoy's routes.

use super::{TextComparison, TextMatcher, values::inline_text};
use envoy_types::pb::envoy::{
    config::route::v3::{
        Route, RouteAction, RouteMatch, VirtualHost, route::Action, route_action::ClusterSpecifier,
        weighted_cluster::ClusterWeight,
    },
    extensions::filters::http::local_ratelimit::v3::LocalRateLimit,
};
use ikada_envoy::{IDEMPOTENT_METHODS, RETRY_ON_UNDELIVERED, encode::unpack};
use std::sync::LazyLock;

/// A cluster of a route.
pub(crate) struct RouteTarget<'r> {
    pub(crate) cluster: &'r str,
    /// A cluster with the weight 0 gets no request.
    pub(crate) weight: u32,
    /// Its entry, if the route has weighted clusters.
    pub(crate) entry: Option<&'r ClusterWeight>,
}

pub(crate) fn match_of(route: &Route) -> &RouteMatch {
    static UNSET: LazyLock<RouteMatch> = LazyLock::new(RouteMatch::default);
    route.r#match.as_ref().unwrap_or(&UNSET)
}

/// The action of a route that passes requests on.
pub(crate) fn action_of(route: &Route) -> Option<&RouteAction> {
    match &route.action {
        Some(Action::Route(action)) => Some(action),
        _ => None,
    }
}

/// The body with which a route answers requests itself.
pub(crate) fn direct_body(route: &Route) -> Option<&str> {
    match &route.action {
        Some(Action::DirectResponse(response)) => inline_text(response.body.as_ref()?),
        _ => None,
    }
}

/// Whether a virtual host passes any request on.
pub(crate) fn forwards(host: &VirtualHost) -> bool {
    host.routes.iter().any(|route| action_of(route).is_some())
}

/// The clusters that a route names, without those of its mirrors.
pub(crate) fn targets_of(route: &Route) -> Vec<RouteTarget<'_>> {
    match action_of(route).and_then(|action| action.cluster_specifier.as_ref()) {
        Some(ClusterSpecifier::Cluster(cluster)) => vec![RouteTarget {
            cluster,
            weight: 1,
            entry: None,
        }],
        Some(ClusterSpecifier::WeightedClusters(weighted)) => {
            let named = weighted.clusters.iter().filter(|it| !it.name.is_empty());
            Vec::from_iter(named.map(|entry| RouteTarget {
                cluster: &entry.name,
                weight: entry.weight.unwrap_or_default().value,
                entry: Some(entry),
            }))
        }
        _ => Vec::new(),
    }
}

/// The local rate limits of a route, each as its tokens and its interval in nanoseconds.
pub(crate) fn route_rates(route: &Route) -> impl Iterator<Item = (u32, i64)> {
    route.typed_per_filter_config.values().filter_map(|config| {
        let bucket = unpack::<LocalRateLimit>(config)?.token_bucket?;
        let interval = bucket.fill_interval?;
        let nanos = interval.seconds.checked_mul(1_000_000_000)?;
        let tokens = bucket.tokens_per_fill.unwrap_or_default().value;
        Some((tokens, nanos.checked_add(interval.nanos.into())?))
    })
}

/// Whether a route is a copy of the next one, with the retries for POST and PATCH.
pub(crate) fn is_copy_for_methods(route: &Route) -> bool {
    let retry = action_of(route).and_then(|action| action.retry_policy.as_ref());
    let idempotent = TextMatcher::new(TextComparison::Regex, IDEMPOTENT_METHODS);

    retry.is_some_and(|retry| retry.retry_on == RETRY_ON_UNDELIVERED)
        && match_of(route).headers.last().is_some_and(|header| {
            header.name == ":method"
                && header.invert_match
                && TextMatcher::of_header(header) == Some(idempotent)
        })
}
