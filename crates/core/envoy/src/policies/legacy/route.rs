//! TrafficRoute: the routes of an outbound, and the load balancer of the clusters that they lead
//! to.

use super::{Legacy, added};
use crate::{
    policies::{load_balancing, split::Split},
    wire::{
        hcm::{prefix_route, tcp_proxy},
        proto::{boolv, exact, safe_regex, sanitize, u32v},
        resources::{Chain, ClusterItem, NetworkFilter, Protocol},
    },
};
use envoy_types::pb::envoy::{
    config::route::v3::{
        HeaderMatcher, Route, RouteAction, RouteMatch, WeightedCluster,
        header_matcher::HeaderMatchSpecifier,
        route_action::{ClusterSpecifier, HostRewriteSpecifier},
        route_match::PathSpecifier,
        weighted_cluster::ClusterWeight,
    },
    extensions::filters::network::tcp_proxy::v3::tcp_proxy as tcp,
    r#type::matcher::v3::RegexMatchAndSubstitute,
};
use ikada_message::message;
use ikada_model::{
    Kind, Resource,
    envoy_rules::{MAX_HEADERS, removable_header},
    kinds::traffic_route::{Headers, Http, Match, RegexReplace, StringMatcher, TrafficRoute},
};

pub(in crate::policies) const LEGACY: Legacy = Legacy {
    cluster: Some(cluster),
    ..Legacy::of(Kind::TrafficRoute)
};

/// Where the requests of one rule go.
pub(super) struct Rule<'a> {
    /// `None` for the rule that takes all other requests.
    pub(super) http: Option<&'a Http>,
    pub(super) split: Split,
    /// One of its destinations is an ExternalService.
    pub(super) is_external: bool,
}

fn cluster(item: &mut ClusterItem, policy: Option<&Resource>, _: Protocol) {
    let balancer =
        policy.and_then(|policy| policy.view::<TrafficRoute>()?.conf.load_balancer.as_ref());
    if let Some(balancer) = balancer {
        load_balancing::set_balancer(item, &balancer.successor());
    }
}

/// The chain of an outbound that is not HTTP. As in Kuma, the destinations of all rules share its
/// connections.
pub(super) fn connections(service: &str, protocol: Protocol, rules: &[Rule<'_>]) -> Chain {
    let all = Split {
        found: rules
            .iter()
            .flat_map(|rule| rule.split.found.clone())
            .collect(),
        unresolved: 0,
    };
    let mut proxy = tcp_proxy(service, "");
    proxy.cluster_specifier = Some(match all.clusters().as_slice() {
        // Envoy closes the connections of a chain without filters.
        [] => return Chain::default(),
        [(one, _)] => tcp::ClusterSpecifier::Cluster(one.clone()),
        many => {
            let clusters = many.iter().map(|(name, weight)| {
                message!(tcp::weighted_cluster::ClusterWeight {
                    name: name.clone(),
                    weight: *weight,
                })
            });
            tcp::ClusterSpecifier::WeightedClusters(message!(tcp::WeightedCluster {
                clusters: clusters.collect(),
            }))
        }
    });
    let kafka = (protocol == Protocol::Kafka).then(|| {
        NetworkFilter::Other(Box::new(crate::wire::contrib::kafka_broker(&sanitize(
            service,
        ))))
    });
    Chain {
        filters: kafka
            .into_iter()
            .chain([NetworkFilter::TcpProxy(Box::new(proxy))])
            .collect(),
        ..Default::default()
    }
}

/// The route of a rule.
pub(super) fn of_rule(rule: &Rule<'_>) -> Route {
    let cluster_specifier = Some(match rule.split.clusters().as_slice() {
        [(one, _)] => ClusterSpecifier::Cluster(one.clone()),
        many => ClusterSpecifier::WeightedClusters(message!(WeightedCluster {
            clusters: many
                .iter()
                .map(|(name, weight)| message!(ClusterWeight {
                    name: name.clone(),
                    weight: u32v(*weight),
                }))
                .collect(),
        })),
    });
    let host_rewrite_specifier = boolv(true)
        .filter(|_| rule.is_external)
        .map(HostRewriteSpecifier::AutoHostRewrite);
    let mut action = message!(RouteAction {
        cluster_specifier,
        host_rewrite_specifier,
    });
    let Some(Http {
        matching, modify, ..
    }) = rule.http
    else {
        return prefix_route("/", action);
    };
    if let Some(path) = &modify.path {
        action.prefix_rewrite = path.rewrite_prefix.clone().unwrap_or_default();
        action.regex_rewrite = path.regex.as_ref().map(replacement);
    }
    if let Some(host) = &modify.host {
        let from_path = host
            .from_path
            .as_ref()
            .map(|from| HostRewriteSpecifier::HostRewritePathRegex(replacement(from)));
        action.host_rewrite_specifier = host
            .value
            .clone()
            .map(HostRewriteSpecifier::HostRewriteLiteral)
            .or(from_path)
            .or(action.host_rewrite_specifier.take());
    }
    let removed = |headers: &Headers| {
        headers
            .remove
            .iter()
            .map(|header| header.name.clone())
            .filter(|name| removable_header(name).is_ok())
            .collect()
    };
    message!(Route {
        r#match: Some(conditions(matching)),
        request_headers_to_add: added(modify.request_headers.added(), MAX_HEADERS),
        request_headers_to_remove: removed(&modify.request_headers),
        response_headers_to_add: added(modify.response_headers.added(), MAX_HEADERS),
        response_headers_to_remove: removed(&modify.response_headers),
        ..prefix_route("/", action)
    })
}

fn replacement(given: &RegexReplace) -> RegexMatchAndSubstitute {
    message!(RegexMatchAndSubstitute {
        pattern: Some(safe_regex(&given.pattern)),
        substitution: given.substitution.clone(),
    })
}

fn conditions(given: &Match) -> RouteMatch {
    let path = match &given.path {
        Some(StringMatcher {
            exact: Some(path), ..
        }) => PathSpecifier::Path(path.clone()),
        Some(StringMatcher {
            regex: Some(pattern),
            ..
        }) => PathSpecifier::SafeRegex(safe_regex(pattern)),
        Some(StringMatcher {
            prefix: Some(prefix),
            ..
        }) => PathSpecifier::Prefix(prefix.clone()),
        _ => PathSpecifier::Prefix("/".to_owned()),
    };
    let named = given
        .headers
        .iter()
        .map(|(name, matcher)| (name.as_str(), matcher));
    let headers = named
        .chain(given.method.iter().map(|matcher| (":method", matcher)))
        .map(|(name, matcher)| header(name, matcher))
        .collect();
    message!(RouteMatch {
        path_specifier: Some(path),
        headers,
    })
}

#[expect(deprecated, reason = "the fields that Kuma writes")]
fn header(name: &str, matcher: &StringMatcher) -> HeaderMatcher {
    let specifier = match matcher {
        StringMatcher {
            prefix: Some(prefix),
            ..
        } => HeaderMatchSpecifier::PrefixMatch(prefix.clone()),
        StringMatcher {
            regex: Some(pattern),
            ..
        } => HeaderMatchSpecifier::SafeRegexMatch(safe_regex(pattern)),
        StringMatcher { exact: value, .. } => {
            HeaderMatchSpecifier::StringMatch(exact(value.as_deref().unwrap_or_default()))
        }
    };
    message!(HeaderMatcher {
        name: name.to_owned(),
        header_match_specifier: Some(specifier),
    })
}
