//! The default retries repeat a POST or PATCH only if the application has certainly not got it.
//!
//! A client knows that of its own failed connections. For the last hop, the server's proxy says so
//! with a header, which it removes from all replies of the application.
//!
//! Envoy has one set of retry conditions for each route. So a route with the default conditions is
//! preceded by a copy for the methods that are not known to be idempotent.

use super::resilience::retries_of;
use crate::{
    view::MeshView,
    wire::{headers, resources::Hcm},
};
use envoy_types::pb::envoy::{
    config::{
        accesslog::v3::{AccessLogFilter, ResponseFlagFilter, access_log_filter::FilterSpecifier},
        route::v3::{
            HeaderMatcher, RetryPolicy, Route, RouteConfiguration,
            header_matcher::HeaderMatchSpecifier,
        },
    },
    extensions::filters::network::http_connection_manager::v3::ResponseMapper,
    r#type::matcher::v3::{RegexMatcher, StringMatcher, string_matcher::MatchPattern},
};

/// The header of a reply to a request that the application never got.
pub(crate) const UNDELIVERED: &str = "x-ikada-undelivered";
/// Envoy's response flags for a failed connection, no healthy endpoint and a circuit breaker.
const UNDELIVERED_FLAGS: [&str; 3] = ["UF", "UH", "UO"];

/// The default conditions. No policy results in this order, so it identifies them.
pub(crate) const RETRY_ON_FAILURE: &str =
    "retriable-headers,connect-failure,refused-stream,gateway-error";
/// The default conditions for all but the [`IDEMPOTENT_METHODS`].
pub const RETRY_ON_UNDELIVERED: &str = "retriable-headers,connect-failure,refused-stream";
pub const IDEMPOTENT_METHODS: &str = "GET|HEAD|PUT|DELETE|OPTIONS|TRACE|QUERY";
/// A route with this filter has its own token bucket, so a copy would double the limit. All its
/// requests get [`RETRY_ON_UNDELIVERED`] instead.
pub(crate) const LOCAL_RATE_LIMIT: &str = "envoy.filters.http.local_ratelimit";

/// Makes an inbound or an egress mark its replies to the requests that it could not forward.
pub(crate) fn mark_undelivered(mesh_view: &MeshView<'_>, hcm: &mut Hcm) {
    if !mesh_view.behaviour().retries_only_undelivered_posts {
        return;
    }

    let flags = ResponseFlagFilter {
        flags: UNDELIVERED_FLAGS.map(str::to_owned).to_vec(),
    };
    let replies = hcm.manager.local_reply_config.get_or_insert_default();
    replies.mappers.push(ResponseMapper {
        filter: Some(AccessLogFilter {
            filter_specifier: Some(FilterSpecifier::ResponseFlagFilter(flags)),
        }),
        headers_to_add: Vec::from_iter(headers::option(UNDELIVERED, "true", Default::default())),
        ..Default::default()
    });

    // Envoy removes headers before it runs the mappers.
    remove_mark(mesh_view, &mut hcm.routes);
}

/// Removes the mark from the replies that a proxy forwards. A client's proxy does so after its
/// retries, so that no application can pass the mark on.
pub(crate) fn remove_mark(mesh_view: &MeshView<'_>, routes: &mut RouteConfiguration) {
    if mesh_view.behaviour().retries_only_undelivered_posts {
        let removed = &mut routes.response_headers_to_remove;
        removed.push(UNDELIVERED.to_owned());
    }
}

/// Sets the conditions that [`split_by_method`] later narrows.
pub(crate) fn set_default_conditions(policy: &mut RetryPolicy) {
    policy.retry_on = RETRY_ON_FAILURE.to_owned();
    policy.retriable_headers = vec![HeaderMatcher {
        name: UNDELIVERED.to_owned(),
        ..Default::default()
    }];
}

/// Adds the routes for POST and PATCH. It runs after all other edits of the routes.
pub(crate) fn split_by_method(routes: &mut Vec<Route>) {
    for mut route in std::mem::take(routes) {
        if default_retries(&mut route).is_some() {
            if route.typed_per_filter_config.contains_key(LOCAL_RATE_LIMIT) {
                retry_only_undelivered(&mut route);
            } else {
                routes.push(copy_for_methods(&route));
            }
        }
        routes.push(route);
    }
}

fn default_retries(route: &mut Route) -> Option<&mut RetryPolicy> {
    retries_of(route).filter(|policy| policy.retry_on == RETRY_ON_FAILURE)
}

fn retry_only_undelivered(route: &mut Route) {
    if let Some(policy) = default_retries(route) {
        policy.retry_on = RETRY_ON_UNDELIVERED.to_owned();
    }
}

fn copy_for_methods(route: &Route) -> Route {
    crate::budget::copy(route);
    let mut copy = route.clone();
    retry_only_undelivered(&mut copy);

    let methods = StringMatcher {
        match_pattern: Some(MatchPattern::SafeRegex(RegexMatcher {
            regex: IDEMPOTENT_METHODS.to_owned(),
            ..Default::default()
        })),
        ..Default::default()
    };
    let conditions = copy.r#match.get_or_insert_default();
    conditions.headers.push(HeaderMatcher {
        name: ":method".to_owned(),
        header_match_specifier: Some(HeaderMatchSpecifier::StringMatch(methods)),
        invert_match: true,
        ..Default::default()
    });
    copy
}
