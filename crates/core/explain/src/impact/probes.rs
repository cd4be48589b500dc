//! Makes up the requests that tell two lists of Envoy routes apart, and finds the route that each
//! list gives them.

use crate::{
    matchers::{self, Request, header, parameter},
    path::split_query,
    reader::{TextComparison, TextMatcher},
    route::{literal_path, matches_path},
};
use envoy_types::pb::envoy::config::route::v3::{
    HeaderMatcher, RouteMatch, header_matcher::HeaderMatchSpecifier, route_match::PathSpecifier,
};
use regex_syntax::hir::{Class, Hir, HirKind};
use std::{collections::BTreeSet, time::Instant};

/// The header in which a proxy names its tags. Every client in the mesh sends it where a server
/// reads it.
pub(super) const SENDER: &str = "x-kuma-tags";
pub(super) const ANY_SENDER: &str = "&kuma.io/service=any&";
/// The most comparisons of a request with a route.
const MAX_WORK: usize = 4_000_000;
const MAX_SAMPLES: usize = 64;
const MAX_SAMPLE_BYTES: usize = 4096;

/// The headers and query parameters of a request. The name of a parameter begins with `?`.
type Conditions = BTreeSet<(String, String)>;

/// A request, and the position of its route in each list.
pub(super) struct Probe {
    pub(super) path: String,
    pub(super) request: Request,
    pub(super) description: String,
    pub(super) routes: [Option<usize>; 2],
}

/// Texts that a regular expression matches, with each of its alternatives among them.
pub(super) fn samples(pattern: &str) -> Option<Vec<String>> {
    Some(samples_of(&regex_syntax::parse(pattern).ok()?))
}

fn samples_of(hir: &Hir) -> Vec<String> {
    let mut all = match hir.kind() {
        HirKind::Empty | HirKind::Look(_) | HirKind::Class(Class::Bytes(_)) => Vec::new(),
        HirKind::Literal(text) => vec![String::from_utf8_lossy(&text.0).into_owned()],
        HirKind::Class(Class::Unicode(class)) => {
            let has = |c: &char| {
                class
                    .ranges()
                    .iter()
                    .any(|range| (range.start()..=range.end()).contains(c))
            };
            "x7/"
                .chars()
                .chain('!'..='~')
                .find(has)
                .map(String::from)
                .into_iter()
                .collect()
        }
        HirKind::Capture(group) => samples_of(&group.sub),
        HirKind::Repetition(repeated) => {
            let times = repeated.min.max(1) as usize;
            let once = samples_of(&repeated.sub)
                .into_iter()
                .map(|text| text.repeat(times.min(MAX_SAMPLE_BYTES / text.len().max(1))));
            (repeated.min == 0)
                .then(String::new)
                .into_iter()
                .chain(once)
                .collect()
        }
        HirKind::Alternation(parts) => parts.iter().flat_map(samples_of).collect(),
        HirKind::Concat(parts) => {
            let parts: Vec<Vec<String>> = parts.iter().map(samples_of).collect();
            let most = parts.iter().map(Vec::len).max().unwrap_or_default();
            (0..most)
                .map(|n| {
                    parts
                        .iter()
                        .map(|part| part[n % part.len()].as_str())
                        .collect::<String>()
                })
                .collect()
        }
    };
    all.resize(all.len().clamp(1, MAX_SAMPLES), String::new());
    all
}

/// Texts that a matcher accepts. Without one, any text will do.
fn values(matcher: Option<TextMatcher>) -> Option<Vec<String>> {
    match matcher.map(|it| (it.comparison, it.text)) {
        Some((TextComparison::Regex, pattern)) => samples(&pattern),
        Some((TextComparison::Exact | TextComparison::Prefix, text)) => Some(vec![text]),
        _ => Some(vec!["x".to_owned()]),
    }
}

/// Values of a header that a matcher accepts.
pub(super) fn header_values(matcher: &HeaderMatcher) -> Option<Vec<String>> {
    // The default retries have a route for all methods that are not idempotent.
    if matcher.name == ":method" && matcher.invert_match {
        return Some(vec!["POST".to_owned()]);
    }

    match matcher.header_match_specifier {
        Some(HeaderMatchSpecifier::PresentMatch(false)) => Some(Vec::new()),
        _ => values(TextMatcher::of_header(matcher)),
    }
}

/// The paths that a `RouteMatch` accepts, and their nearest neighbours. It accepts the first one.
fn paths(matcher: &RouteMatch) -> Option<Vec<String>> {
    let own = match &matcher.path_specifier {
        Some(PathSpecifier::SafeRegex(pattern)) => samples(&pattern.regex)?,
        _ => vec![literal_path(matcher)?.to_owned()],
    };
    let near = own.iter().flat_map(|path| {
        [
            format!("{path}x"),
            format!("{path}/x"),
            path.trim_end_matches('/').to_owned(),
        ]
    });
    Some(
        own.iter()
            .cloned()
            .chain(near)
            .filter(|path| path.starts_with('/'))
            .collect(),
    )
}

fn conditions(matcher: &RouteMatch) -> Option<Conditions> {
    let mut all = Conditions::new();
    for wanted in &matcher.headers {
        let value = header_values(wanted)?.pop();
        all.extend(value.map(|value| (wanted.name.clone(), value)));
    }
    for wanted in &matcher.query_parameters {
        let value = values(TextMatcher::of_parameter(wanted))?.pop();
        all.extend(value.map(|value| (format!("?{}", wanted.name), value)));
    }
    Some(all)
}

pub(super) fn request<'a>(conditions: impl IntoIterator<Item = &'a (String, String)>) -> Request {
    let mut request = Request::default();
    for (name, value) in conditions {
        match name.strip_prefix('?') {
            Some(name) => {
                request.path += &format!(
                    "{}{name}={value}",
                    if request.path.contains('?') { '&' } else { '?' }
                )
            }
            None if name == ":method" => request.method = value.clone(),
            None => request.headers.push((name.clone(), value.clone())),
        }
    }
    if request.header(SENDER).is_none() {
        request
            .headers
            .push((SENDER.to_owned(), ANY_SENDER.to_owned()));
    }
    request
}

/// The path of `request` has only its query.
fn with_path(path: &str, request: &Request) -> Request {
    Request {
        path: format!("{path}{}", request.path.trim_start_matches('/')),
        ..request.clone()
    }
}

fn describe(path: &str, request: &Request) -> String {
    let headers = request
        .headers
        .iter()
        .filter(|(_, value)| value != ANY_SENDER)
        .map(|(name, value)| format!(" with {name}: {value}"));
    format!(
        "{} {path}{}{}",
        request.method,
        request.path.trim_start_matches('/'),
        headers.collect::<String>()
    )
}

fn accepts_paths(matcher: &RouteMatch, paths: &BTreeSet<String>) -> Option<Vec<bool>> {
    let accepted = paths.iter().map(|path| match matcher.path_specifier {
        // Only a prefix is compared with the query too.
        Some(PathSpecifier::Prefix(_)) => matches_path(matcher, path),
        _ => matches_path(matcher, split_query(path).0),
    });
    accepted.collect()
}

fn accepts_conditions(matcher: &RouteMatch, request: &Request) -> Option<bool> {
    // The value of a header that Envoy itself may set is unknown, so its presence decides.
    let headers = matcher
        .headers
        .iter()
        .map(|it| header(it, request).or_else(|| Some(request.header(&it.name).is_some())));
    let parameters = matcher.query_parameters.iter();
    matchers::all(headers.chain(parameters.map(|it| parameter(it, request))))
}

/// Each path of any route, with the conditions of no route, of each route and of each two routes.
/// The result is `None` if a match cannot be read, or if there are too many.
pub(super) fn probes(lists: [&[&RouteMatch]; 2], deadline: Instant) -> Option<Vec<Probe>> {
    if lists[0] == lists[1] {
        let probe = |(at, matcher): (usize, &&RouteMatch)| {
            let path = paths(matcher)
                .unwrap_or_default()
                .into_iter()
                .next()
                .unwrap_or_else(|| "/".to_owned());
            let request = request(&conditions(matcher).unwrap_or_default());
            Probe {
                description: describe(&path, &request),
                request: with_path(&path, &request),
                path,
                routes: [Some(at); 2],
            }
        };
        return Some(lists[0].iter().enumerate().map(probe).collect());
    }
    let mut all_paths = BTreeSet::from(["/".to_owned()]);
    let mut single = BTreeSet::from([Conditions::new()]);
    for matcher in lists.into_iter().flatten() {
        all_paths.extend(paths(matcher)?);
        single.insert(conditions(matcher)?);
    }
    if all_paths
        .len()
        .saturating_mul(single.len().pow(2) / 2 + 1)
        .saturating_mul(lists[0].len() + lists[1].len())
        > MAX_WORK
    {
        return None;
    }
    let combined: BTreeSet<Conditions> = single
        .iter()
        .flat_map(|a| single.iter().map(move |b| a | b))
        .collect();
    let mut combined = Vec::from_iter(combined);
    combined.sort_by_key(Conditions::len);
    let by_path = lists.map(|list| {
        list.iter()
            .map(|matcher| accepts_paths(matcher, &all_paths))
            .collect::<Option<Vec<_>>>()
    });
    let [Some(old), Some(new)] = by_path else {
        return None;
    };
    let by_path = [old, new];
    let mut all = Vec::new();
    let mut seen = BTreeSet::new();
    for request in combined.iter().map(request) {
        let accepted = lists.map(|list| {
            list.iter()
                .map(|matcher| accepts_conditions(matcher, &request))
                .collect::<Option<Vec<_>>>()
        });
        let ([Some(old), Some(new)], true) = (accepted, Instant::now() < deadline) else {
            return None;
        };
        let accepted = [old, new];
        for (n, path) in all_paths.iter().enumerate() {
            let routes = [0, 1].map(|side| {
                (0..lists[side].len()).find(|at| accepted[side][*at] && by_path[side][*at][n])
            });
            if seen.insert((n, routes)) {
                all.push(Probe {
                    path: path.clone(),
                    request: with_path(path, &request),
                    description: describe(path, &request),
                    routes,
                });
            }
        }
    }
    Some(all)
}
