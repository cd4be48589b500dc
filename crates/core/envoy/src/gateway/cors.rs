//! The CORS filter of a gateway's routes.

use crate::{
    policies::http_route::header,
    wire::{
        encode::pack,
        headers,
        proto::{boolv, exact, header_with, matching},
        resources::{Hcm, http_filter},
    },
};
use envoy_types::pb::envoy::{
    config::{
        core::v3::header_value_option::HeaderAppendAction::{
            AppendIfExistsOrAdd, OverwriteIfExistsOrAdd,
        },
        route::v3::{
            HeaderMatcher, Route, RouteAction, RouteMatch, route::Action,
            route_action::ClusterSpecifier,
        },
    },
    extensions::filters::http::cors::v3::{self as envoy_cors, CorsPolicy},
};
use ikada_message::message;
use ikada_model::{
    kinds::mesh_http_route::{Cors, Match, Origin},
    policy::{
        common::{HeaderMatch, HeaderMatchType},
        target_ref::UNRESOLVED_BACKEND,
    },
};
use ikada_policy::budget;

const FILTER: &str = "envoy.filters.http.cors";
/// Gateway API's default, in seconds.
const MAX_AGE: u32 = 5;
/// The headers that a preflight has like its request, because a browser or a proxy sets them.
const SHARED_HEADERS: [&str; 6] = [
    "host",
    "origin",
    "referer",
    "user-agent",
    "accept-language",
    "accept-encoding",
];
/// The headers that a preflight neither has like its request nor usually announces.
const UNANNOUNCED_HEADERS: [&str; 3] = ["cookie", "accept", "content-language"];

/// Returns the routes of a rule with the filter. `route` is the one without it, and `of` is its
/// match.
pub(super) fn routes(mut route: Route, of: &Match, conf: &Cors) -> Vec<Route> {
    let with_headers = |route: &Route, headers| {
        route
            .r#match
            .clone()
            .map(|rest| message!(RouteMatch { headers, ..rest }))
    };
    let any_of = Vec::from_iter(origins(conf).map(|origin| expression(&origin))).join("|");
    let mut all = Vec::new();
    let is_forwarded = matches!(route.action, Some(Action::Route(_)));
    if !is_forwarded
        || of.method.is_some()
        || of
            .headers
            .as_ref()
            .is_some_and(|headers| !headers.is_empty())
    {
        // Envoy's filter acts only on a route that has a cluster. It answers all that this one
        // matches, so the cluster need not exist.
        let nowhere = message!(RouteAction {
            cluster_specifier: Some(ClusterSpecifier::Cluster(UNRESOLVED_BACKEND.to_owned())),
        });
        let action = if is_forwarded {
            route.action.clone()
        } else {
            Some(Action::Route(nowhere))
        };
        all.push(with_filter(
            message!(Route {
                r#match: with_headers(&route, preflight(of, &any_of)),
                action,
                ..route.clone()
            }),
            conf,
        ));
    }
    let preflights = all.len();
    if is_forwarded {
        route = with_filter(route, conf);
    } else {
        // A browser caches a permanent redirect.
        route.response_headers_to_add.extend(headers::option(
            "Vary",
            "Origin",
            AppendIfExistsOrAdd,
        ));
        let conditions = route
            .r#match
            .iter()
            .flat_map(|found| found.headers.clone())
            .chain([has("origin", &any_of)]);
        let mut allowed = message!(Route {
            r#match: with_headers(&route, conditions.collect()),
            ..route.clone()
        });
        let credentials = conf
            .allow_credentials
            .filter(|allows| *allows)
            .map(|_| ("Access-Control-Allow-Credentials", "true"));
        let granted = [("Access-Control-Allow-Origin", "%REQ(origin)%")]
            .into_iter()
            .chain(credentials);
        allowed.response_headers_to_add.extend(
            granted
                .filter_map(|(name, value)| headers::option(name, value, OverwriteIfExistsOrAdd)),
        );
        all.extend((!any_of.is_empty()).then_some(allowed));
    }
    all.push(route);
    // A preflight lacks the header that it announces, so it would match a rule for requests without
    // that header. No other method may skip the rule.
    let absent = of
        .headers
        .iter()
        .flatten()
        .filter(|condition| condition.match_type() == HeaderMatchType::Absent);
    let unannounced = Vec::from_iter(absent.map(|condition| announces(&condition.name, false)));
    if !unannounced.is_empty() {
        let alternatives = [
            vec![message!(HeaderMatcher {
                invert_match: true,
                ..has(":method", "OPTIONS")
            })],
            unannounced,
        ];
        for route in all.split_off(preflights) {
            let with = |more: &Vec<HeaderMatcher>| {
                route
                    .r#match
                    .iter()
                    .flat_map(|found| &found.headers)
                    .chain(more)
                    .cloned()
                    .collect()
            };
            all.extend(alternatives.iter().map(|more| {
                message!(Route {
                    r#match: with_headers(&route, with(more)),
                    ..route.clone()
                })
            }));
        }
    }
    all.iter().skip(1).for_each(crate::budget::copy);
    all
}

fn origins(conf: &Cors) -> impl Iterator<Item = Origin> {
    conf.allow_origins
        .iter()
        .filter_map(|origin| Origin::parse(origin))
}

/// The regular expression that matches only this text.
fn literal(text: &str) -> String {
    text.chars()
        .flat_map(|c| {
            r"\.+*?()|[]{}^$"
                .contains(c)
                .then_some('\\')
                .into_iter()
                .chain([c])
        })
        .collect()
}

fn expression(origin: &Origin) -> String {
    match origin {
        Origin::Any => ".+".to_owned(),
        Origin::Exact(origin) => literal(origin),
        Origin::Wildcard(start, end) => format!("{start}[a-z0-9._-]+{}", literal(end)),
    }
}

fn has(name: &str, expression: &str) -> HeaderMatcher {
    header_with(name, matching(expression))
}

/// The condition that a preflight announces this header, or that it does not.
fn announces(name: &str, is_announced: bool) -> HeaderMatcher {
    let named = has(
        "access-control-request-headers",
        &format!("(?i)(.*, *)?{}( *,.*)?", literal(name)),
    );
    message!(HeaderMatcher {
        invert_match: !is_announced,
        treat_missing_header_as_empty: !is_announced,
        ..named
    })
}

/// The conditions on the preflight of a request. It only announces the request's method, and the
/// names of the headers that the page sets. `origins` is the expression of those that the rule
/// allows.
fn preflight(of: &Match, origins: &str) -> Vec<HeaderMatcher> {
    let announced = |condition: &HeaderMatch| {
        let name = condition.name.as_str();
        let is_absent = condition.match_type() == HeaderMatchType::Absent;
        if SHARED_HEADERS.contains(&name) || name.starts_with("x-forwarded-") {
            header(condition)
        } else if UNANNOUNCED_HEADERS.contains(&name) && !is_absent && !origins.is_empty() {
            // Any request may have the header, so the rule leaves only the other origins to later
            // rules.
            has("origin", origins)
        } else {
            announces(name, !is_absent)
        }
    };
    let always = [
        has(":method", "OPTIONS"),
        has("origin", ".+"),
        has(
            "access-control-request-method",
            of.method.as_deref().unwrap_or(".+"),
        ),
    ];
    always
        .into_iter()
        .chain(of.headers.iter().flatten().map(announced))
        .collect()
}

/// Makes the gateway answer the preflight requests of a route, and decide alone which origins may
/// read its responses.
fn with_filter(mut route: Route, conf: &Cors) -> Route {
    let origins = origins(conf).map(|origin| match &origin {
        Origin::Any => exact("*"),
        Origin::Exact(origin) => exact(origin),
        Origin::Wildcard(..) => matching(&expression(&origin)),
    });
    let list = |items: &Option<Vec<String>>| items.as_deref().unwrap_or_default().join(", ");
    let policy = pack(&message!(CorsPolicy {
        allow_origin_string_match: origins.collect(),
        allow_methods: list(&conf.allow_methods),
        allow_headers: list(&conf.allow_headers),
        expose_headers: list(&conf.expose_headers),
        max_age: conf.max_age.unwrap_or(MAX_AGE).to_string(),
        allow_credentials: conf.allow_credentials.and_then(boolv),
        forward_not_matching_preflights: boolv(false),
    }));
    budget::bytes(policy.value.len());
    route
        .typed_per_filter_config
        .insert(FILTER.to_owned(), policy);
    route.response_headers_to_remove.extend(
        ["allow-origin", "allow-credentials", "expose-headers"]
            .map(|name| format!("access-control-{name}")),
    );
    route
}

/// Adds the HTTP filter. It comes first, because a preflight request has no
/// credentials, and a page must be able to read a denial.
pub(super) fn add_filter(hcm: &mut Hcm) {
    hcm.manager
        .http_filters
        .insert(0, http_filter(FILTER, &message!(envoy_cors::Cors {})));
}

pub(super) fn needs_filter(route: &Route) -> bool {
    route.typed_per_filter_config.contains_key(FILTER)
}
