//! The route table of one host name, for both generations of route policies.

use super::{Listener, hostname};
use crate::{budget, route_options::RuleOptions};
use ikada_model::{
    BackendRef, Resource,
    kinds::mesh_http_route::{Filter, Match, PathMatchType, PathRewrite, PathRewriteType},
};
use std::{cmp::Reverse, collections::HashSet, sync::Arc};

/// Gateway API allows no longer path. The expression that removes a far longer prefix could exceed
/// the memory that Envoy gives it.
const MAX_REWRITTEN_PREFIX_BYTES: usize = 1024;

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
    /// What only the rule of a MeshHTTPRoute can have.
    pub options: RuleOptions,
    /// How exact the host name of its route is.
    pub host_rank: HostRank,
}

/// Orders the host names that match one request. The most exact comes first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostRank(u8, Reverse<usize>);

impl HostRank {
    /// The rank of a route's host name.
    pub fn of(name: &str) -> HostRank {
        let (class, length, _) = hostname::exactness(name);
        HostRank(class, length)
    }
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
    /// It is a prefix that also takes that path. Envoy then loads only one route, and a local rate
    /// limit has only one bucket.
    pub includes_whole_prefix: bool,
}

impl Rule {
    /// Whether it follows Gateway API where Kuma differs.
    pub fn is_standard(&self) -> bool {
        self.options.gateway_api.is_some()
    }

    /// Whether it only stands in for a route that is left out.
    fn is_placeholder(&self) -> bool {
        self.backends.is_empty() && self.filters.is_empty()
    }

    /// Whether [`ordered`] puts the routes of both rules in the same places.
    pub fn sorts_like(&self, other: &Rule) -> bool {
        self.matches == other.matches
            && self.host_rank == other.host_rank
            && self.options.gateway_api == other.options.gateway_api
            && self.is_placeholder() == other.is_placeholder()
            && self.replaces_prefix() == other.replaces_prefix()
            && self.keeps_host_of_whole_prefix() == other.keeps_host_of_whole_prefix()
    }

    fn all_filters(&self) -> impl Iterator<Item = &Filter> {
        let of_backends = self.options.branches.iter().flat_map(|one| &one.filters);
        self.filters.iter().chain(of_backends)
    }

    /// If a filter replaces the prefix and the host, Kuma keeps the host for exactly that prefix.
    fn keeps_host_of_whole_prefix(&self) -> bool {
        let mut rewrites = self.all_filters().filter_map(|it| it.url_rewrite.as_ref());
        !self.is_standard()
            && rewrites.any(|rewrite| {
                let path = rewrite.path.as_ref();
                path.is_some_and(|path| path.rewrite_type == PathRewriteType::ReplacePrefixMatch)
                    && (rewrite.hostname.is_some()
                        || rewrite.host_to_backend_hostname == Some(true))
            })
    }

    /// Whether one route cannot rewrite both this prefix and the paths below it.
    fn needs_exact_route(&self, prefix: &str) -> bool {
        self.keeps_host_of_whole_prefix()
            || (prefix.len() > MAX_REWRITTEN_PREFIX_BYTES && self.replaces_prefix())
    }

    /// Whether a filter replaces the prefix that matched.
    fn replaces_prefix(&self) -> bool {
        let replaces = |path: Option<&PathRewrite>| {
            path.is_some_and(|path| path.replace_prefix_match.is_some())
        };
        self.all_filters().any(|filter| {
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

/// How many routes the prefixes of a host get. It does not change which rule takes a request.
pub enum PrefixRoutes<'r> {
    /// As in Kuma, `/a` has a route for the prefix `/a/`, and one for the path `/a`.
    Separate,
    /// One route takes both, unless the path is in this set.
    JoinedExcept(HashSet<&'r str>),
}

impl<'r> PrefixRoutes<'r> {
    /// Joins all prefixes of a host but those whose path has an exact route in any case. That route
    /// would come before the joined ones, and take their requests.
    pub fn joined(rules: &'r [Arc<Rule>]) -> Self {
        let mut separate = HashSet::new();
        for rule in rules {
            for (kind, path) in rule.matches.iter().map(path_of) {
                let prefix = path.trim_end_matches('/');
                match kind {
                    PathMatchType::Exact => separate.insert(path),
                    PathMatchType::PathPrefix if rule.needs_exact_route(prefix) => {
                        separate.insert(prefix)
                    }
                    _ => continue,
                };
            }
        }
        PrefixRoutes::JoinedExcept(separate)
    }

    /// Whether this match of a rule is a prefix that gets only one route.
    pub fn joins(&self, rule: &Rule, matcher: &Match) -> bool {
        let (kind, path) = path_of(matcher);
        let path = path.trim_end_matches('/');
        let keeps_precedence = rule.is_standard()
            || matches!(self, PrefixRoutes::JoinedExcept(separate) if !separate.contains(path));

        // Envoy's `path_separated_prefix` accepts no other values.
        keeps_precedence
            && kind == PathMatchType::PathPrefix
            && path.starts_with('/')
            && !path.contains(['?', '#'])
            && !rule.needs_exact_route(path)
    }
}

fn path_of(matcher: &Match) -> (PathMatchType, &str) {
    let path = matcher.path.as_ref();
    path.map_or((PathMatchType::PathPrefix, "/"), |path| {
        (path.match_type, path.value.as_str())
    })
}

/// The routes of a host in Kuma's form, most specific first.
pub fn ordered(rules: &[Arc<Rule>]) -> Vec<Entry<'_>> {
    ordered_with(rules, &PrefixRoutes::Separate)
}

/// The routes of a host, most specific first. A prefix matches whole segments, so `/a` takes the
/// prefix `/a/` and the path `/a`, unless some rule has that exact path.
///
/// If all rules follow Gateway API, a more exact host name comes before a more specific match, and
/// ranks decide ties. Beside any other rule they do not, so that they take no requests from it.
pub fn ordered_with<'r>(rules: &'r [Arc<Rule>], prefixes: &PrefixRoutes<'_>) -> Vec<Entry<'r>> {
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
        let (kind, value) = path_of(matcher);
        budget::bytes(2 * (size_of::<Entry<'_>>() + value.len()));
        let entry = |kind, path: String, is_whole_prefix| Entry {
            rule,
            matcher,
            kind,
            path,
            is_whole_prefix,
            includes_whole_prefix: false,
        };
        if kind != PathMatchType::PathPrefix {
            entries.push(entry(kind, value.to_owned(), false));
            continue;
        }
        let trimmed = value.trim_end_matches('/');
        let includes_whole_prefix = prefixes.joins(rule, matcher);
        entries.push(Entry {
            includes_whole_prefix,
            ..entry(kind, format!("{trimmed}/"), false)
        });
        let whole = if trimmed.is_empty() { "/" } else { trimmed };
        let needs_whole = if rule.is_standard() {
            !trimmed.is_empty()
        } else {
            !exact.contains(whole) && (!trimmed.is_empty() || rule.replaces_prefix())
        };
        if needs_whole && !includes_whole_prefix {
            entries.push(entry(PathMatchType::Exact, whole.to_owned(), true));
        }
    }
    let is_kumas = |rule: &Arc<Rule>| !rule.is_standard() && !rule.is_placeholder();
    let order = if !rules.iter().any(|rule| rule.is_standard()) {
        Order::Kuma
    } else if rules.iter().any(is_kumas) {
        Order::Mixed
    } else {
        Order::Standard
    };
    entries.sort_by(|a, b| a.precedence(order).cmp(&b.precedence(order)));
    entries
}

/// Which kinds of rules a host has.
#[derive(Clone, Copy, PartialEq)]
enum Order {
    Kuma,
    Mixed,
    Standard,
}

impl Entry<'_> {
    fn precedence(&self, order: Order) -> impl Ord {
        let is_standard = order == Order::Standard;
        // All forms of one prefix must tie, so that the order of their rules decides.
        let is_prefix = self.is_whole_prefix && order != Order::Kuma;
        let class = match self.kind {
            _ if is_prefix => 1,
            PathMatchType::Exact => 0,
            PathMatchType::PathPrefix => 1,
            PathMatchType::RegularExpression => 2,
        };
        let m = self.matcher;
        let headers = m.headers.as_ref().map_or(0, Vec::len);
        let parameters = m.query_params.as_ref().map_or(0, Vec::len);
        (
            is_standard.then_some(self.rule.host_rank),
            class,
            Reverse(self.path.len() + usize::from(is_prefix)),
            m.method.is_none(),
            Reverse(headers),
            Reverse(parameters),
            self.rule.options.rank().filter(|_| is_standard),
            (order == Order::Kuma).then_some(self.path.as_str()),
        )
    }
}
