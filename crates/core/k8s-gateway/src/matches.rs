//! Translates the matches of a route. Matches that differ only in spelling become equal.

use crate::{
    Type,
    spec::route::{GrpcMethod, Match, MatchType, Method, NamedMatch, PathMatch},
};
use std::collections::BTreeSet;

/// Returns the matches of a MeshHTTPRoute's rule. A rule without matches applies to all requests.
pub(crate) fn translate(of: Type, given: &[Match]) -> Vec<Match> {
    if given.is_empty() {
        return vec![Match::default()];
    }
    given
        .iter()
        .map(|given| translate_one(of, given.clone()))
        .collect()
}

fn translate_one(of: Type, mut matcher: Match) -> Match {
    if of == Type::GrpcRoute {
        matcher.path = match matcher.method.take() {
            Some(Method::Grpc(method)) => grpc_path(&method),
            _ => PathMatch::default(),
        };
    } else if matcher.path.kind == MatchType::PathPrefix {
        matcher.path.value = without_trailing_slash(&matcher.path.value);
    }
    for header in &mut matcher.headers {
        header.name.make_ascii_lowercase();
    }
    keep_first_of_each_name(&mut matcher.headers);
    keep_first_of_each_name(&mut matcher.query_params);
    matcher
}

fn keep_first_of_each_name(entries: &mut Vec<NamedMatch>) {
    let mut seen = BTreeSet::new();
    entries.retain(|entry| seen.insert(entry.name.clone()));
}

/// Removes the slashes at the end of a path, unless it is the root.
fn without_trailing_slash(path: &str) -> String {
    match path.trim_end_matches('/') {
        "" => "/".to_owned(),
        trimmed => trimmed.to_owned(),
    }
}

fn grpc_path(given: &GrpcMethod) -> PathMatch {
    use MatchType::{Exact, PathPrefix, RegularExpression};
    let path = |kind, value| PathMatch { kind, value };
    match (&given.kind, given.service.as_str(), given.method.as_str()) {
        (_, "", "") => PathMatch::default(),
        (Exact, service, "") => path(PathPrefix, format!("/{service}")),
        (Exact, "", method) => path(RegularExpression, format!("/[^/]+/{method}")),
        (Exact, service, method) => path(Exact, format!("/{service}/{method}")),
        (_, service, "") => path(RegularExpression, format!("/(?:{service})/(?:[^/]+)")),
        (_, "", method) => path(RegularExpression, format!("/(?:[^/]+)/(?:{method})")),
        (_, service, method) => path(RegularExpression, format!("/(?:{service})/(?:{method})")),
    }
}
