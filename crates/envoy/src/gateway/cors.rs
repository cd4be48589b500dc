//! The CORS filter of a gateway's routes.

use crate::{
    policies::http_route::matching,
    wire::{
        encode::pack,
        proto::{boolv, exact},
        resources::{Hcm, http_filter},
    },
};
use envoy_types::pb::envoy::{
    config::route::v3::Route,
    extensions::filters::http::cors::v3::{self as envoy_cors, CorsPolicy},
};
use ikada_model::{
    kinds::mesh_http_route::{Cors, Match, Origin},
    policy::common::{HeaderMatch, HeaderMatchType},
};
use ikada_policy::budget;

const FILTER: &str = "envoy.filters.http.cors";
/// Gateway API's default, in seconds.
const MAX_AGE: u32 = 5;

/// Makes the gateway answer the preflight requests of a route, and decide alone which origins may read its responses.
pub(super) fn edit_route(route: &mut Route, conf: &Cors) {
    let origins = conf.allow_origins.iter().filter_map(|origin| Origin::parse(origin)).map(|origin| match origin {
        Origin::Any => exact("*"),
        Origin::Exact(origin) => exact(&origin),
        Origin::Wildcard(start, end) => matching(&format!("{start}[a-z0-9._-]+{}", end.replace('.', r"\."))),
    });
    let list = |items: &Option<Vec<String>>| items.as_deref().unwrap_or_default().join(", ");
    let policy = pack(&CorsPolicy {
        allow_origin_string_match: origins.collect(),
        allow_methods: list(&conf.allow_methods),
        allow_headers: list(&conf.allow_headers),
        expose_headers: list(&conf.expose_headers),
        max_age: conf.max_age.unwrap_or(MAX_AGE).to_string(),
        allow_credentials: conf.allow_credentials.and_then(boolv),
        forward_not_matching_preflights: boolv(false),
        ..Default::default()
    });
    budget::bytes(policy.value.len());
    route.typed_per_filter_config.insert(FILTER.to_owned(), policy);
    route.response_headers_to_remove.extend(["allow-origin", "allow-credentials", "expose-headers"].map(|name| format!("access-control-{name}")));
}

/// Adds the HTTP filter if a route needs it. It comes first, because a preflight request has no credentials, and a page must be able to read a denial.
pub(super) fn add_filter(hcm: &mut Hcm) {
    if hcm.routes.virtual_hosts.iter().flat_map(|host| &host.routes).any(|route| route.typed_per_filter_config.contains_key(FILTER)) {
        hcm.manager.http_filters.insert(0, http_filter(FILTER, &envoy_cors::Cors {}));
    }
}

/// The match for the preflight of a request, which has neither the request's method nor its headers. The filter answers all that it matches.
pub(super) fn preflight(of: &Match) -> Option<Match> {
    let has = |name: &str, value: &str| HeaderMatch {
        match_type: Some(HeaderMatchType::RegularExpression),
        name: name.to_owned(),
        value: value.to_owned(),
    };
    (of.method.is_some() || of.headers.as_ref().is_some_and(|headers| !headers.is_empty())).then(|| Match {
        method: Some("OPTIONS".to_owned()),
        headers: Some(vec![has("origin", ".+"), has("access-control-request-method", of.method.as_deref().unwrap_or(".+"))]),
        ..of.clone()
    })
}
