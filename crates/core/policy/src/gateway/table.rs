//! The route table of one host name, for both generations of route policies.

use super::Listener;
use crate::budget;
use ikada_model::{
    BackendRef, Resource,
    kinds::mesh_http_route::{Filter, Match, PathMatchType, PathRewrite},
};
use std::{cmp::Reverse, collections::HashSet, sync::Arc};

/// A rule of a route policy, in the terms of MeshHTTPRoute. A rule for connections has one empty
/// match.
#[derive(Debug)]
pub struct Rule {
    /// The name of its Envoy routes, by which other policies refer to them.
    pub name: String,
    /// The policy that it comes from.
    pub route: Arc<Resource>,
    /// The requests that it takes.
    pub matches: Vec<Match>,
    /// What it does to them.
    pub filters: Vec<Filter>,
    /// Where it sends them.
    pub backends: Vec<BackendRef>,
    /// About how many bytes its filters and backends take.
    pub weight: usize,
}

/// A virtual host.
pub struct Host<'l> {
    /// Its domain.
    pub name: String,
    /// The listener whose tags select its policies.
    pub listener: &'l Listener<'l>,
    /// Of rules that match equally well, the first wins.
    pub rules: Vec<Arc<Rule>>,
}

/// One Envoy route.
pub struct Entry<'r> {
    /// The rule that it comes from.
    pub rule: &'r Rule,
    /// The match of that rule, whose path `kind` and `path` replace.
    pub matcher: &'r Match,
    /// How the path is compared.
    pub kind: PathMatchType,
    /// A prefix ends with a slash.
    pub path: String,
    /// It takes the path that equals a prefix without its slash.
    pub is_whole_prefix: bool,
}

impl Rule {
    /// Whether a filter replaces the prefix that matched.
    fn replaces_prefix(&self) -> bool {
        let replaces = |path: Option<&PathRewrite>| {
            path.is_some_and(|path| path.replace_prefix_match.is_some())
        };
        self.filters.iter().any(|filter| {
            replaces(filter.url_rewrite.as_ref().and_then(|r| r.path.as_ref()))
                || replaces(
                    filter
                        .request_redirect
                        .as_ref()
                        .and_then(|r| r.path.as_ref()),
                )
        })
    }
}

/// The routes of a host, most specific first. A prefix matches whole segments, so `/a` becomes the
/// prefix `/a/` and the path `/a`, unless some rule has that exact path.
pub fn ordered(rules: &[Arc<Rule>]) -> Vec<Entry<'_>> {
    let matches = || {
        rules
            .iter()
            .flat_map(|rule| rule.matches.iter().map(move |matcher| (&**rule, matcher)))
    };
    let paths = matches().filter_map(|(_, matcher)| matcher.path.as_ref());
    let exact: HashSet<&str> = paths
        .filter(|path| path.match_type == PathMatchType::Exact)
        .map(|path| path.value.as_str())
        .collect();
    let mut entries = Vec::new();
    for (rule, matcher) in matches() {
        let (kind, value) = matcher
            .path
            .as_ref()
            .map_or((PathMatchType::PathPrefix, "/"), |path| {
                (path.match_type, path.value.as_str())
            });
        budget::bytes(2 * (size_of::<Entry<'_>>() + value.len()));
        let entry = |kind, path: String, is_whole_prefix| Entry {
            rule,
            matcher,
            kind,
            path,
            is_whole_prefix,
        };
        if kind != PathMatchType::PathPrefix {
            entries.push(entry(kind, value.to_owned(), false));
            continue;
        }
        let trimmed = value.trim_end_matches('/');
        entries.push(entry(kind, format!("{trimmed}/"), false));
        let whole = if trimmed.is_empty() { "/" } else { trimmed };
        if !exact.contains(whole) && (!trimmed.is_empty() || rule.replaces_prefix()) {
            entries.push(entry(PathMatchType::Exact, whole.to_owned(), true));
        }
    }
    entries.sort_by(|a, b| a.specificity().cmp(&b.specificity()));
    entries
}

impl Entry<'_> {
    fn specificity(&self) -> impl Ord {
        let class = match self.kind {
            PathMatchType::Exact => 0,
            PathMatchType::PathPrefix => 1,
            PathMatchType::RegularExpression => 2,
        };
        let m = self.matcher;
        let headers = m.headers.as_ref().map_or(0, Vec::len);
        let parameters = m.query_params.as_ref().map_or(0, Vec::len);
        (
            class,
            Reverse(self.path.len()),
            m.method.is_none(),
            Reverse(headers),
            Reverse(parameters),
            self.path.as_str(),
        )
    }
}
