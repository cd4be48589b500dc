//! The default retries repeat a POST, a PATCH or a gRPC call only if the application has certainly
//! not got it.
//!
//! A client knows that of its own failed connections. For the last hop, the server's proxy says so
//! with a header, which it removes from all replies of the application.
//!
//! Envoy has one set of retry conditions for each route. So a route with the default conditions is
//! preceded by a copy for the methods that are not known to be idempotent.
//!
//! Envoy also has one number of retries for all conditions, but an error of the application is to
//! be retried only once. So the client's cluster writes the number of the attempt and the status
//! into a header of each reply, and the condition matches only that of a first attempt.

use super::resilience::retries_of;
use crate::{
    view::MeshView,
    wire::{
        encode::pack,
        headers,
        proto::{header_with, matching, prefix},
        resources::{ClusterItem, Hcm},
    },
};
use envoy_types::pb::envoy::{
    config::{
        accesslog::v3::{AccessLogFilter, ResponseFlagFilter, access_log_filter::FilterSpecifier},
        common::mutation_rules::v3::{self as mutation_rules, header_mutation::Action},
        core::v3::{HeaderValue, HeaderValueOption, header_value_option::HeaderAppendAction},
        route::v3::{HeaderMatcher, RetryPolicy, Route, RouteConfiguration},
    },
    extensions::filters::{
        http::{
            header_mutation::v3::{HeaderMutation, Mutations},
            upstream_codec::v3::UpstreamCodec,
        },
        network::http_connection_manager::v3::{
            HttpFilter, ResponseMapper, http_filter::ConfigType,
        },
    },
};
use ikada_message::message;

/// The header of a reply to a request that the application never got.
pub(crate) const UNDELIVERED: &str = "x-ikada-undelivered";
/// Envoy's response flags for a failed connection, no healthy endpoint and a circuit breaker.
const UNDELIVERED_FLAGS: [&str; 3] = ["UF", "UH", "UO"];

/// The header with the attempt that a reply answers, and with its HTTP and gRPC status.
pub(crate) const ATTEMPT: &str = "x-ikada-attempt";
const ATTEMPT_FORMAT: &str = "%UPSTREAM_REQUEST_ATTEMPT_COUNT%:%RESP(:status)%:%RESP(grpc-status)%";
const FIRST_GATEWAY_ERROR: &str = "1:50[234]:.*";
const FIRST_GATEWAY_ERROR_PREFIXES: [&str; 3] = ["1:502:", "1:503:", "1:504:"];

/// The default conditions if a user has chosen the number of retries. No policy results in this
/// order, so it identifies them.
const RETRY_ON_FAILURE: &str = "retriable-headers,connect-failure,refused-stream,gateway-error";
/// The default conditions with the initial number of retries.
const RETRY_ON_FIRST_FAILURE: &str = "retriable-headers,connect-failure,refused-stream,reset";
/// The default conditions for all but the [`IDEMPOTENT_METHODS`].
pub const RETRY_ON_UNDELIVERED: &str = "retriable-headers,connect-failure,refused-stream";
pub const IDEMPOTENT_METHODS: &str = "GET|HEAD|PUT|DELETE|OPTIONS|TRACE|QUERY";
/// A route with this filter has its own token bucket, so a copy would double the limit. All its
/// requests get [`RETRY_ON_UNDELIVERED`] instead.
pub(crate) const LOCAL_RATE_LIMIT: &str = "envoy.filters.http.local_ratelimit";

/// Makes an inbound or an egress mark its replies to the requests that it could not forward.
pub(crate) fn mark_undelivered(mesh_view: &MeshView<'_>, hcm: &mut Hcm) {
    if !mesh_view.behaviour().is_ikada() {
        return;
    }

    let flags = message!(ResponseFlagFilter {
        flags: UNDELIVERED_FLAGS.map(str::to_owned).to_vec(),
    });
    let replies = hcm.manager.local_reply_config.get_or_insert_default();
    replies.mappers.push(message!(ResponseMapper {
        filter: Some(message!(AccessLogFilter {
            filter_specifier: Some(FilterSpecifier::ResponseFlagFilter(flags)),
        })),
        headers_to_add: Vec::from_iter(headers::option(UNDELIVERED, "true", Default::default())),
    }));

    // Envoy removes headers before it runs the mappers.
    let removed = &mut hcm.routes.response_headers_to_remove;
    removed.push(UNDELIVERED.to_owned());
}

/// Makes a client's cluster add [`ATTEMPT`] to each reply.
pub(crate) fn mark_attempts(mesh_view: &MeshView<'_>, item: &mut ClusterItem) {
    if mesh_view.behaviour().is_ikada() {
        add_attempt_filters(item);
    }
}

pub(crate) fn add_attempt_filters(item: &mut ClusterItem) {
    let Some(http) = &mut item.http else {
        return;
    };

    let header = message!(HeaderValueOption {
        header: Some(message!(HeaderValue {
            key: ATTEMPT.to_owned(),
            value: ATTEMPT_FORMAT.to_owned(),
        })),
        append_action: HeaderAppendAction::OverwriteIfExistsOrAdd as i32,
    });
    let mutation = message!(HeaderMutation {
        mutations: Some(message!(Mutations {
            response_mutations: vec![message!(mutation_rules::HeaderMutation {
                action: Some(Action::Append(header)),
            })],
        })),
    });

    let filter = |name: &str, config| {
        message!(HttpFilter {
            name: name.to_owned(),
            config_type: Some(ConfigType::TypedConfig(config)),
        })
    };
    http.http_filters = vec![
        filter("ikada.attempt", pack(&mutation)),
        filter(
            "envoy.filters.http.upstream_codec",
            pack(&message!(UpstreamCodec {})),
        ),
    ];
}

/// Makes a client remove both marks after its retries, so that no application sees them.
pub(crate) fn remove_marks(mesh_view: &MeshView<'_>, routes: &mut RouteConfiguration) {
    if mesh_view.behaviour().is_ikada() {
        let removed = &mut routes.response_headers_to_remove;
        removed.extend([UNDELIVERED, ATTEMPT].map(str::to_owned));
    }
}

/// Sets the conditions that [`split_by_method`] later narrows.
pub(crate) fn set_default_conditions(policy: &mut RetryPolicy) {
    policy.retry_on = RETRY_ON_FAILURE.to_owned();
    policy.retriable_headers = vec![message!(HeaderMatcher {
        name: UNDELIVERED.to_owned(),
    })];
}

/// Sets the default conditions under which an application's own error is retried only once.
pub(crate) fn set_initial_conditions(policy: &mut RetryPolicy) {
    set_default_conditions(policy);
    policy.retry_on = RETRY_ON_FIRST_FAILURE.to_owned();
    policy
        .retriable_headers
        .push(header_with(ATTEMPT, matching(FIRST_GATEWAY_ERROR)));
}

/// Writes the condition of [`set_initial_conditions`] without an expression, which Envoy would
/// compile for each route.
pub(crate) fn list_first_errors(policy: &mut RetryPolicy) {
    let expression = header_with(ATTEMPT, matching(FIRST_GATEWAY_ERROR));
    let headers = &mut policy.retriable_headers;
    if headers.pop_if(|last| *last == expression).is_some() {
        headers.extend(FIRST_GATEWAY_ERROR_PREFIXES.map(|it| header_with(ATTEMPT, prefix(it))));
    }
}

/// Sets the default conditions of gRPC. Every call is a POST, so its routes need no copy.
pub(crate) fn set_grpc_conditions(policy: &mut RetryPolicy) {
    set_default_conditions(policy);
    policy.retry_on = RETRY_ON_UNDELIVERED.to_owned();
}

/// Whether these retries repeat an error of the application, but only that of the first attempt.
pub fn retries_first_error(policy: &RetryPolicy) -> bool {
    policy.retry_on.contains("retriable-headers")
        && policy.retriable_headers.iter().any(|it| it.name == ATTEMPT)
}

/// Whether these are default conditions that only suit the [`IDEMPOTENT_METHODS`].
pub(crate) fn needs_copy(retry_on: &str) -> bool {
    [RETRY_ON_FAILURE, RETRY_ON_FIRST_FAILURE].contains(&retry_on)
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
    retries_of(route).filter(|policy| needs_copy(&policy.retry_on))
}

fn retry_only_undelivered(route: &mut Route) {
    if let Some(policy) = default_retries(route) {
        policy.retry_on = RETRY_ON_UNDELIVERED.to_owned();
        policy.retriable_headers.retain(|it| it.name != ATTEMPT);
    }
}

fn copy_for_methods(route: &Route) -> Route {
    crate::budget::copy(route);
    let mut copy = route.clone();
    retry_only_undelivered(&mut copy);

    let conditions = copy.r#match.get_or_insert_default();
    conditions.headers.push(message!(HeaderMatcher {
        invert_match: true,
        ..header_with(":method", matching(IDEMPOTENT_METHODS))
    }));
    copy
}
