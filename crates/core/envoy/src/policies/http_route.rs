//! MeshHTTPRoute: makes the listeners of HTTP outbounds.

use super::{
    conf::{self, decimal, fraction},
    route_options::limit_to_branch,
    split::Split,
};
use crate::{
    destination::{Destination, Target},
    parts::inbound::grpc_stats,
    policies::outbound_rules::Effective,
    view::{MeshView, Refusal},
    wire::{
        hcm::{direct_response, http, manager},
        proto::{boolv, exact, header_with, inline, matching, prefix, safe_regex, seconds, u32v},
        resources::{Chain, Protocol},
    },
};
use envoy_types::pb::envoy::{
    config::{
        core::v3::{
            HeaderValueOption, RuntimeFractionalPercent, header_value_option::HeaderAppendAction,
        },
        route::v3::{
            HeaderMatcher, QueryParameterMatcher, RedirectAction, Route, RouteAction, RouteMatch,
            WeightedCluster,
            header_matcher::HeaderMatchSpecifier,
            query_parameter_matcher::QueryParameterMatchSpecifier,
            redirect_action::{PathRewriteSpecifier, RedirectResponseCode, SchemeRewriteSpecifier},
            route,
            route_action::{
                ClusterNotFoundResponseCode, ClusterSpecifier, HostRewriteSpecifier,
                RequestMirrorPolicy,
            },
            route_match::PathSpecifier,
            weighted_cluster::ClusterWeight,
        },
    },
    r#type::matcher::v3::RegexMatchAndSubstitute,
};
use ikada_message::message;
use ikada_model::{
    BackendRef, JsonExt, Kind, Kri, Resource,
    kinds::mesh_http_route::{
        self as model, Conf, Filter, FilterType, HeaderModifier, Match, PathMatch, PathMatchType,
        PathRewrite, PathRewriteType, QueryParamMatchType, RequestRedirect,
    },
    labels::TAG_SERVICE,
    policy::common::{HeaderMatch, HeaderMatchType},
};
use ikada_policy::{
    RuleOrigin, ToRules, budget, http_route::matches_hash, route_options::RuleOptions,
};
use serde_json::Value;
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// Hash of the matches of the route that takes what no rule takes.
const CATCH_ALL: &str = "9Zuf5Tg79OuZcQITwBbQykxAk2u4fRKrwYn3//AL4Yo=";
/// Body of the answer to a request whose rule has no backend left.
const NO_BACKEND: &str = "No backendRef of the matching MeshHTTPRoute rule exists, speaks HTTP \
                          and has a weight above 0.\n";

/// Body of the answer to a request that no rule matches, if all rules have `rejectUnmatched`.
const NO_RULE: &str = "No rule of the routes for this service matches the request.\n";

/// `kuma.io/service` of a legacy destination.
pub(crate) fn service_of(destination: &Destination) -> Option<&str> {
    match &destination.target {
        Target::Legacy { tags } => tags.get(TAG_SERVICE).map(String::as_str),
        Target::Resource { .. } => None,
    }
}

/// One entry of an outbound's route table.
#[derive(Default)]
struct Entry<'a> {
    name: String,
    matcher: Match,
    filters: Vec<Filter>,
    backends: Vec<BackendRef>,
    options: Arc<RuleOptions>,
    /// About how many bytes each of its routes takes.
    weight: usize,
    /// Its requests get 404.
    is_rejected: bool,
    origin: Option<&'a Resource>,
}

/// What the rules say about an outbound: the merged conf and who contributed which rule.
struct RouteConf<'a> {
    conf: &'a Value,
    /// By hash of a rule's matches.
    origins: BTreeMap<&'a str, Origin<'a>>,
    /// Of rules that are not there.
    last: Option<Origin<'a>>,
}

/// The policy that a rule came with, and the index of its `to` item.
#[derive(Clone, Copy)]
struct Origin<'a> {
    policy: &'a Resource,
    index: usize,
}

fn conf_of<'a>(rules: &'a ToRules, destination: &Destination) -> Option<RouteConf<'a>> {
    let origin = |o: &'a RuleOrigin| Origin {
        policy: &o.policy,
        index: o.index,
    };
    // The outbound's own KRI: a rule for a named port meets only outbounds that are known by that
    // name.
    if let Some(rule) = destination.kri.as_ref().and_then(|kri| rules.compute(kri)) {
        return Some(RouteConf {
            conf: rule.first(),
            origins: rule
                .origin_by_matches
                .iter()
                .map(|(hash, o)| (hash.as_str(), origin(o)))
                .collect(),
            last: rule.origins.last().map(origin),
        });
    }
    let rule = service_of(destination).and_then(|s| rules.for_service(s))?;
    let origin = |policy: &'a Arc<Resource>| Origin { policy, index: 0 };
    // A conf may be one per hostname; outbounds have no hostnames, so the first counts.
    Some(RouteConf {
        conf: rule.conf.get(0).unwrap_or(&rule.conf),
        origins: rule
            .origin_by_matches
            .iter()
            .map(|(hash, policy)| (hash.as_str(), origin(policy)))
            .collect(),
        last: rule.origins.last().map(origin),
    })
}

impl RouteConf<'_> {
    /// The rules as they were written: names of routes are hashes of their text.
    fn rules(&self) -> &[Value] {
        self.conf
            .get("rules")
            .and_then(Value::as_array)
            .map_or(&[], Vec::as_slice)
    }
}

fn conf_for<'a>(rules: &'a Effective, destination: &Destination) -> Option<RouteConf<'a>> {
    conf_of(
        rules.routes.as_ref()?.of_kind(Kind::MeshHTTPRoute)?,
        destination,
    )
}

/// Some MeshHTTPRoute speaks about the destination.
pub(crate) fn speaks_about(rules: &Effective, destination: &Destination) -> bool {
    conf_for(rules, destination).is_some()
}

/// The filter chain of an outbound to this destination, if it is HTTP or some rule makes it so.
/// What it leads to is added to `needed`, and the options of each of its routes to `options`.
pub(crate) fn make(
    mesh_view: &MeshView<'_>,
    rules: &Effective,
    destination: &Arc<Destination>,
    needed: &mut Vec<Arc<Destination>>,
    options: &mut Vec<Arc<RuleOptions>>,
) -> Result<Option<Chain>, Refusal> {
    let conf = conf_for(rules, destination);
    let has_rules = conf.as_ref().is_some_and(|c| !c.rules().is_empty());
    if !has_rules && !destination.protocol.is_http() {
        return Ok(None);
    }
    let entries = table(conf.as_ref(), destination, mesh_view.naming.unified);
    let mut routes = Vec::new();
    for entry in &entries {
        routes.extend(branch_routes(mesh_view, entry, destination, needed)?);
        options.resize(routes.len(), entry.options.clone());
    }
    let virtual_host = destination.label();
    let route_config = match &destination.kri {
        Some(kri) => kri.to_string(),
        None => format!("outbound:{}", service_of(destination).unwrap_or_default()),
    };
    let mut hcm = manager(
        virtual_host,
        &mesh_view.known_internal(),
        &route_config,
        virtual_host,
        routes,
    );
    crate::parts::web_sockets::accept(mesh_view, &mut hcm);
    hcm.manager.normalize_path = boolv(true);
    if destination.protocol == Protocol::Grpc {
        hcm.manager.http_filters.insert(0, grpc_stats());
    }
    Ok(Some(Chain {
        filters: vec![http(hcm)],
        ..Default::default()
    }))
}

fn table<'a>(
    conf: Option<&RouteConf<'a>>,
    destination: &Destination,
    unified: bool,
) -> Vec<Entry<'a>> {
    let mut entries = Vec::new();
    if let Some(c) = conf {
        let rules = conf::read::<Conf>(c.conf).rules;
        for (rule, written) in rules.into_iter().zip(c.rules()) {
            let hash = matches_hash(written.get("matches").unwrap_or(&Value::Null));
            let origin = c.origins.get(hash.as_str()).copied().or(c.last);
            let name = match (&destination.kri, origin) {
                (Some(_), Some(o)) if unified => Kri::of(o.policy)
                    .with_section(format!("rule_{}", o.index))
                    .to_string(),
                (Some(_), Some(o)) => Kri::of(o.policy).to_string(),
                _ => hash,
            };
            // Each match gets a copy of the conf and becomes up to two routes.
            budget::bytes(rule.matches.len().saturating_mul(
                2 * size_of::<Route>() + 3 * written.get("default").map_or(0, budget::weight),
            ));
            let options = Arc::new(RuleOptions::of(&rule.default));
            let of_filters = budget::weight(&written["default"]["filters"]);
            for (matcher, as_written) in rule.matches.into_iter().zip(written["matches"].items()) {
                entries.push(Entry {
                    name: name.clone(),
                    matcher,
                    filters: rule.default.filters.clone().unwrap_or_default(),
                    backends: rule.default.backends(),
                    options: options.clone(),
                    weight: size_of::<Route>() + of_filters + budget::weight(as_written),
                    is_rejected: false,
                    origin: origin.map(|o| o.policy),
                });
            }
        }
    }
    let headers = |m: &Match| m.headers.as_ref().map_or(0, Vec::len);
    let parameters = |m: &Match| m.query_params.as_ref().map_or(0, Vec::len);
    if entries
        .iter()
        .all(|entry| entry.options.gateway_api.is_some())
    {
        entries.sort_by(|a, b| a.options.rank().cmp(&b.options.rank()));
    }
    entries.sort_by_key(|Entry { matcher: m, .. }| {
        let (class, longer) = match &m.path {
            Some(PathMatch {
                match_type: PathMatchType::Exact,
                ..
            }) => (0, Reverse(0)),
            Some(PathMatch {
                match_type: PathMatchType::PathPrefix,
                value,
            }) => (1, Reverse(value.len())),
            Some(PathMatch {
                match_type: PathMatchType::RegularExpression,
                value,
            }) => (2, Reverse(value.len())),
            None => (3, Reverse(0)),
        };
        (
            class,
            longer,
            m.method.is_none(),
            Reverse(headers(m)),
            Reverse(parameters(m)),
        )
    });
    let takes_all = |Entry { matcher: m, .. }: &Entry<'_>| {
        m.path
            .as_ref()
            .is_some_and(|path| path.match_type == PathMatchType::PathPrefix && path.value == "/")
            && m.method.is_none()
            && headers(m) == 0
            && parameters(m) == 0
    };
    if !entries.iter().any(takes_all) {
        let rejects = |entry: &Entry<'_>| entry.options.rejects_unmatched();
        let is_rejected = !entries.is_empty() && entries.iter().all(rejects);
        entries.push(Entry {
            name: CATCH_ALL.to_owned(),
            is_rejected,
            ..Entry::default()
        });
    }
    entries
}

/// Which of the two routes that a prefix becomes.
#[derive(Clone, Copy, PartialEq)]
enum Form {
    /// `path: P` (also exact and regular expressions).
    Whole,
    /// `prefix: P/`.
    Prefix,
}

/// The routes of an entry, or those of each of its backends if any has filters.
fn branch_routes(
    mesh_view: &MeshView<'_>,
    entry: &Entry<'_>,
    own: &Arc<Destination>,
    needed: &mut Vec<Arc<Destination>>,
) -> Result<Vec<Route>, Refusal> {
    if entry.options.branches.is_empty() {
        return entry_routes(mesh_view, entry, own, needed);
    }
    let mut routes = Vec::new();
    for branch in &entry.options.branches {
        budget::bytes(3 * entry.weight);
        let narrowed = Entry {
            name: entry.name.clone(),
            matcher: entry.matcher.clone(),
            filters: branch.filters_after(&entry.filters),
            backends: vec![branch.backend.clone()],
            options: entry.options.clone(),
            ..*entry
        };
        for mut route in entry_routes(mesh_view, &narrowed, own, needed)? {
            limit_to_branch(&mut route, branch);
            routes.push(route);
        }
    }
    Ok(routes)
}

fn entry_routes(
    mesh_view: &MeshView<'_>,
    entry: &Entry<'_>,
    own: &Arc<Destination>,
    needed: &mut Vec<Arc<Destination>>,
) -> Result<Vec<Route>, Refusal> {
    let value = entry.matcher.path.as_ref().map_or("/", |path| &path.value);
    let forms = match entry.matcher.path.as_ref().map(|path| path.match_type) {
        Some(PathMatchType::Exact) => vec![(Form::Whole, PathSpecifier::Path(value.to_owned()))],
        Some(PathMatchType::RegularExpression) => {
            vec![(Form::Whole, PathSpecifier::SafeRegex(safe_regex(value)))]
        }
        _ if value == "/" => vec![(Form::Prefix, PathSpecifier::Prefix("/".to_owned()))],
        // Envoy's path_separated_prefix breaks when it is rewritten to "/".
        _ => vec![
            (Form::Whole, PathSpecifier::Path(value.to_owned())),
            (Form::Prefix, PathSpecifier::Prefix(format!("{value}/"))),
        ],
    };
    let action = action(mesh_view, entry, own, needed)?;
    let mut out = Vec::with_capacity(forms.len());
    for (form, specifier) in forms {
        let mut r = message!(Route {
            name: entry.name.clone(),
            r#match: Some(message!(RouteMatch {
                path_specifier: Some(specifier),
                headers: headers(&entry.matcher),
                query_parameters: query_parameters(&entry.matcher),
            })),
            action: Some(action.clone()),
        });
        for filter in &entry.filters {
            apply_filter(mesh_view, entry, own, filter, form, &mut r, needed)?;
        }
        out.push(r);
    }
    Ok(out)
}

/// Forwards to the backends of a rule, or to the outbound's own destination if it names none.
/// Requests for a missing backend get status 500.
fn action(
    mesh_view: &MeshView<'_>,
    entry: &Entry<'_>,
    own: &Arc<Destination>,
    needed: &mut Vec<Arc<Destination>>,
) -> Result<route::Action, Refusal> {
    if entry.is_rejected {
        return Ok(direct_response(404, inline(NO_RULE)));
    }
    // A sidecar sends HTTP/2, which a TCP port hands to its application.
    let takes_tcp = entry.options.has_http2();
    let split = match (entry.backends.as_slice(), entry.origin) {
        (refs @ [_, ..], Some(origin)) => Split::of(mesh_view, origin, refs, own, |destination| {
            destination.protocol.is_http() || takes_tcp
        })?,
        _ if own.protocol.is_http() => Split::all_to(own),
        _ => Split::default(),
    };
    if split.found.is_empty() {
        return Ok(direct_response(500, inline(NO_BACKEND)));
    }
    let cluster_specifier = match split.clusters().as_slice() {
        [(one, _)] => ClusterSpecifier::Cluster(one.clone()),
        many => ClusterSpecifier::WeightedClusters(message!(WeightedCluster {
            clusters: many
                .iter()
                .map(|(name, w)| message!(ClusterWeight {
                    name: name.clone(),
                    weight: u32v(*w),
                }))
                .collect(),
        })),
    };
    let mut action = message!(RouteAction {
        timeout: seconds(0),
        cluster_specifier: Some(cluster_specifier),
    });
    if split
        .found
        .iter()
        .any(|(d, _)| d.is_external(mesh_view) || !d.direct_servers(mesh_view).is_empty())
    {
        action.host_rewrite_specifier = boolv(true).map(HostRewriteSpecifier::AutoHostRewrite);
    }
    if split.unresolved > 0 {
        action.cluster_not_found_response_code =
            ClusterNotFoundResponseCode::InternalServerError as i32;
    }
    needed.extend(split.into_destinations());
    Ok(route::Action::Route(action))
}

/// A header condition as policies write it.
pub(crate) fn header(h: &HeaderMatch) -> HeaderMatcher {
    let specifier = match h.match_type() {
        HeaderMatchType::Present => HeaderMatchSpecifier::PresentMatch(true),
        HeaderMatchType::Absent => HeaderMatchSpecifier::PresentMatch(false),
        HeaderMatchType::Prefix if h.value.is_empty() => HeaderMatchSpecifier::PresentMatch(true),
        HeaderMatchType::Prefix => HeaderMatchSpecifier::StringMatch(prefix(&h.value)),
        HeaderMatchType::RegularExpression => HeaderMatchSpecifier::StringMatch(matching(&h.value)),
        HeaderMatchType::Exact => HeaderMatchSpecifier::StringMatch(exact(&h.value)),
    };
    message!(HeaderMatcher {
        name: h.name.clone(),
        header_match_specifier: Some(specifier),
    })
}

/// Only the first condition on a header counts.
fn headers(m: &Match) -> Vec<HeaderMatcher> {
    let method = m
        .method
        .as_ref()
        .map(|method| header_with(":method", exact(method)));
    let mut seen = BTreeSet::new();
    method
        .into_iter()
        .chain(
            m.headers
                .iter()
                .flatten()
                .filter(|h| seen.insert(&h.name))
                .map(header),
        )
        .collect()
}

/// Only the first condition on a parameter counts.
fn query_parameters(m: &Match) -> Vec<QueryParameterMatcher> {
    let mut seen = BTreeSet::new();
    let first = m
        .query_params
        .iter()
        .flatten()
        .filter(|q| seen.insert(&q.name));
    first
        .map(|q| {
            let value = match q.match_type {
                QueryParamMatchType::RegularExpression => matching(&q.value),
                QueryParamMatchType::Exact => exact(&q.value),
            };
            message!(QueryParameterMatcher {
                name: q.name.clone(),
                query_parameter_match_specifier: Some(QueryParameterMatchSpecifier::StringMatch(
                    value,
                )),
            })
        })
        .collect()
}

fn header_options(
    list: Option<&Vec<model::HeaderValue>>,
    action: HeaderAppendAction,
) -> impl Iterator<Item = HeaderValueOption> {
    list.into_iter()
        .flatten()
        .filter_map(move |h| crate::wire::headers::option(&h.name, &h.value, action))
}

fn modify_headers(
    conf: &HeaderModifier,
    add: &mut Vec<HeaderValueOption>,
    remove: &mut Vec<String>,
) {
    add.extend(header_options(
        conf.set.as_ref(),
        HeaderAppendAction::OverwriteIfExistsOrAdd,
    ));
    add.extend(header_options(
        conf.add.as_ref(),
        HeaderAppendAction::AppendIfExistsOrAdd,
    ));
    add.truncate(ikada_model::envoy_rules::MAX_HEADERS);
    remove.extend(conf.remove.iter().flatten().cloned());
}

/// How a path changes.
enum Rewrite {
    None,
    /// The prefix, by this.
    Prefix(String),
    /// All of it, by this.
    Whole(RegexMatchAndSubstitute),
}

pub(crate) fn absolute(path: &str) -> String {
    format!("/{}", path.strip_prefix('/').unwrap_or(path))
}

/// Replaces the whole path. In a substitution, a backslash would start a reference to a group.
pub(crate) fn replace_path(by: &str) -> RegexMatchAndSubstitute {
    message!(RegexMatchAndSubstitute {
        pattern: Some(safe_regex(".*")),
        substitution: absolute(by).replace('\\', "\\\\"),
    })
}

/// Replaces whole segments, as the Gateway API defines it: with `/old` replaced by `/v2`,
/// `/old/items` becomes `/v2/items`.
fn rewrite(path: Option<&PathRewrite>, form: Form) -> Rewrite {
    let whole = |by: &str| Rewrite::Whole(replace_path(by));
    let Some(path) = path else {
        return Rewrite::None;
    };
    match path.rewrite_type {
        PathRewriteType::ReplaceFullPath => {
            whole(path.replace_full_path.as_deref().unwrap_or_default())
        }
        PathRewriteType::ReplacePrefixMatch => {
            let by = absolute(path.replace_prefix_match.as_deref().unwrap_or_default());
            // The matched prefix ends with a slash, so its replacement must too.
            if form == Form::Prefix {
                Rewrite::Prefix(format!("{}/", by.trim_end_matches('/')))
            } else {
                whole(&by)
            }
        }
    }
}

fn apply_filter(
    mesh_view: &MeshView<'_>,
    entry: &Entry<'_>,
    own: &Destination,
    filter: &Filter,
    form: Form,
    r: &mut Route,
    needed: &mut Vec<Arc<Destination>>,
) -> Result<(), Refusal> {
    match filter.filter_type {
        FilterType::RequestHeaderModifier => {
            if let Some(conf) = &filter.request_header_modifier {
                modify_headers(
                    conf,
                    &mut r.request_headers_to_add,
                    &mut r.request_headers_to_remove,
                );
            }
        }
        FilterType::ResponseHeaderModifier => {
            if let Some(conf) = &filter.response_header_modifier {
                modify_headers(
                    conf,
                    &mut r.response_headers_to_add,
                    &mut r.response_headers_to_remove,
                );
            }
        }
        FilterType::RequestRedirect => {
            r.action = Some(route::Action::Redirect(redirect(
                &filter.request_redirect.clone().unwrap_or_default(),
                form,
            )));
        }
        FilterType::UrlRewrite => {
            if let (Some(route::Action::Route(action)), Some(conf)) =
                (&mut r.action, &filter.url_rewrite)
            {
                if let Some(host) = &conf.hostname {
                    action.host_rewrite_specifier =
                        Some(HostRewriteSpecifier::HostRewriteLiteral(host.clone()));
                }
                match rewrite(conf.path.as_ref(), form) {
                    Rewrite::None => {}
                    // Envoy rejects a route that has both, so the last filter wins.
                    Rewrite::Prefix(p) => {
                        action.prefix_rewrite = p;
                        action.regex_rewrite = None;
                    }
                    Rewrite::Whole(w) => {
                        action.prefix_rewrite = String::new();
                        action.regex_rewrite = Some(w);
                    }
                }
            }
        }
        FilterType::RequestMirror => {
            let (Some(origin), Some(conf)) = (entry.origin, &filter.request_mirror) else {
                return Ok(());
            };
            let mirror =
                Destination::of_backend_ref(mesh_view, origin, &conf.backend_ref, Some(own))?;
            if let (Some(route::Action::Route(action)), Some(d)) = (&mut r.action, mirror) {
                action
                    .request_mirror_policies
                    .push(message!(RequestMirrorPolicy {
                        cluster: d.cluster.clone(),
                        runtime_fraction: decimal(conf.percentage.as_ref()).map(|p| {
                            message!(RuntimeFractionalPercent {
                                default_value: Some(fraction(p)),
                            })
                        }),
                    }));
                needed.push(d);
            }
        }
        // Validation allows these only on gateways.
        FilterType::Cors | FilterType::WebSocket => {}
    }
    Ok(())
}

pub(crate) fn redirect_code(status: Option<u32>) -> RedirectResponseCode {
    match status {
        Some(301) => RedirectResponseCode::MovedPermanently,
        Some(303) => RedirectResponseCode::SeeOther,
        Some(307) => RedirectResponseCode::TemporaryRedirect,
        Some(308) => RedirectResponseCode::PermanentRedirect,
        _ => RedirectResponseCode::Found,
    }
}

fn redirect(conf: &RequestRedirect, form: Form) -> RedirectAction {
    message!(RedirectAction {
        host_redirect: conf.hostname.clone().unwrap_or_default(),
        port_redirect: conf.port.unwrap_or(0),
        response_code: redirect_code(conf.status_code) as i32,
        scheme_rewrite_specifier: conf
            .scheme
            .clone()
            .map(SchemeRewriteSpecifier::SchemeRedirect),
        path_rewrite_specifier: match rewrite(conf.path.as_ref(), form) {
            Rewrite::None => None,
            Rewrite::Prefix(p) => Some(PathRewriteSpecifier::PrefixRewrite(p)),
            Rewrite::Whole(w) => Some(PathRewriteSpecifier::RegexRewrite(w)),
        },
    })
}
