//! MeshGatewayRoutes: which virtual hosts get them, and their rules in the terms of MeshHTTPRoute.

use super::{Host, Listener, Rule, hostname};
use crate::{budget, select::tags_match};
use ikada_model::{
    BackendRef, Resource, Tags, TargetRef, TargetRefKind,
    kinds::{
        mesh_gateway_route::{self as legacy, MeshGatewayRoute},
        mesh_http_route::{
            Filter, FilterType, HeaderModifier, HeaderValue, Match, PathMatch, PathMatchType,
            PathRewrite, PathRewriteType, QueryParamMatch, QueryParamMatchType, RequestMirror,
            RequestRedirect, UrlRewrite,
        },
    },
    labels::TAG_SERVICE,
    policy::common::{HeaderMatch, HeaderMatchType, IntOrString},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// Whether a MeshGatewayRoute selects a listener with these tags.
pub fn selects(route: &Resource, tags: &Tags) -> bool {
    let selectors = route
        .view::<MeshGatewayRoute>()
        .map_or(&[][..], |spec| &spec.selectors);
    budget::steps(1 + selectors.len());
    selectors
        .iter()
        .any(|selector| tags_match(&selector.tags, tags))
}

/// The virtual hosts of the listeners of one filter chain, in descending order of their names.
/// `routes`: all MeshGatewayRoutes of the mesh.
///
/// A listener without a host name hands each route that lists host names to the virtual hosts that
/// those names match, and creates the missing ones.
pub fn hosts_of_gateway_routes<'l>(
    listeners: &'l [Listener<'l>],
    is_http: bool,
    routes: &[&Arc<Resource>],
) -> Vec<Host<'l>> {
    let host = |name: &str, listener| Host {
        name: name.to_owned(),
        listener,
        rules: Vec::new(),
    };
    let mut hosts: BTreeMap<String, Host<'l>> = BTreeMap::new();
    // By host name, the places in `routes` of those that the listener without a host name hands on.
    let mut handed: BTreeMap<String, Vec<usize>> = BTreeMap::new();
    let mut converted: BTreeMap<usize, Vec<Arc<Rule>>> = BTreeMap::new();
    let mut add = |host: &mut Host<'l>, at: usize| {
        let rules = converted
            .entry(at)
            .or_insert_with(|| rules_of_gateway_route(routes[at], is_http));
        budget::bytes(8 * rules.len());
        host.rules.extend_from_slice(rules);
    };
    for listener in listeners {
        let own = listener.key.hostname.as_str();
        let mut of_listener = host(own, listener);
        for (at, route) in routes
            .iter()
            .enumerate()
            .filter(|(_, route)| selects(route, &listener.tags))
        {
            let Some(mut names) = hostnames(route, is_http) else {
                continue;
            };
            if own == hostname::ANY {
                names
                    .extract_if(.., |name| name != hostname::ANY)
                    .for_each(|name| handed.entry(name).or_default().push(at));
            }
            if names
                .iter()
                .any(|name| hostname::intersection(name, own).is_some())
            {
                add(&mut of_listener, at);
            }
        }
        hosts.insert(own.to_owned(), of_listener);
    }
    if let Some(any) = listeners.iter().find(|l| l.key.hostname == hostname::ANY) {
        for name in handed.keys() {
            budget::bytes(size_of::<Host<'_>>() + 2 * name.len());
            hosts.entry(name.clone()).or_insert_with(|| host(name, any));
        }
    }
    for host in hosts.values_mut() {
        let known: BTreeSet<_> = host
            .rules
            .iter()
            .map(|rule| rule.route.key.clone())
            .collect();
        let mut seen = BTreeSet::new();
        let places: Vec<usize> = hostname::containing(&host.name)
            .filter_map(|name| handed.get(&name))
            .flatten()
            .copied()
            .collect();
        places
            .into_iter()
            .filter(|at| seen.insert(*at) && !known.contains(&routes[*at].key))
            .for_each(|at| add(host, at));
    }
    hosts.into_values().rev().collect()
}

/// `None` if the route is for listeners of the other protocols.
fn hostnames(route: &Resource, is_http: bool) -> Option<Vec<String>> {
    let conf = route.view::<MeshGatewayRoute>()?.conf.as_ref()?;
    let written = if is_http {
        &conf.http.as_ref()?.hostnames[..]
    } else {
        conf.tcp.as_ref().map(|_| &[][..])?
    };
    budget::steps(written.len());
    Some(hostname::of_route(written))
}

/// The rules of a MeshGatewayRoute for requests, or else for connections.
pub fn rules_of_gateway_route(route: &Arc<Resource>, is_http: bool) -> Vec<Arc<Rule>> {
    let Some(conf) = route
        .view::<MeshGatewayRoute>()
        .and_then(|spec| spec.conf.as_ref())
    else {
        return Vec::new();
    };
    budget::bytes(16 * route.spec.text().len());
    let rule = |matches, filters: Vec<Filter>, backends: &[legacy::Backend]| {
        let backends: Vec<BackendRef> = backends.iter().map(backend).collect();
        let weight = serde_json::to_vec(&(&filters, &backends)).map_or(0, |text| text.len());
        Arc::new(Rule {
            name: String::new(),
            route: route.clone(),
            matches,
            filters,
            backends,
            weight,
            options: Default::default(),
            host_rank: Default::default(),
        })
    };
    if is_http {
        let rules = conf.http.iter().flat_map(|http| &http.rules);
        rules
            .map(|r| {
                rule(
                    r.matches.iter().map(matcher).collect(),
                    r.filters.iter().filter_map(filter).collect(),
                    &r.backends,
                )
            })
            .collect()
    } else {
        conf.tcp
            .iter()
            .flat_map(|tcp| &tcp.rules)
            .map(|r| rule(vec![Match::default()], Vec::new(), &r.backends))
            .collect()
    }
}

fn backend(backend: &legacy::Backend) -> BackendRef {
    let mut tags = backend.destination.clone();
    let name = tags.remove(TAG_SERVICE).unwrap_or_default();
    let target_ref = TargetRef {
        kind: TargetRefKind::MeshServiceSubset,
        name,
        tags,
        ..TargetRef::default()
    };
    BackendRef {
        target_ref,
        weight: Some(backend.weight),
        port: None,
    }
}

fn matcher(m: &legacy::Match) -> Match {
    let path = |path: &legacy::PathMatch| {
        let match_type = match path.kind {
            legacy::PathMatchType::Exact => PathMatchType::Exact,
            legacy::PathMatchType::Prefix => PathMatchType::PathPrefix,
            legacy::PathMatchType::Regex => PathMatchType::RegularExpression,
        };
        PathMatch {
            match_type,
            value: path.value.clone(),
        }
    };
    let header = |header: &legacy::HeaderMatch| {
        let match_type = match header.kind {
            legacy::HeaderMatchType::Exact => HeaderMatchType::Exact,
            legacy::HeaderMatchType::Regex => HeaderMatchType::RegularExpression,
            legacy::HeaderMatchType::Absent => HeaderMatchType::Absent,
            legacy::HeaderMatchType::Present => HeaderMatchType::Present,
        };
        HeaderMatch {
            match_type: Some(match_type),
            name: header.name.clone(),
            value: header.value.clone(),
        }
    };
    let parameter = |parameter: &legacy::QueryMatch| {
        let match_type = match parameter.kind {
            legacy::QueryMatchType::Exact => QueryParamMatchType::Exact,
            legacy::QueryMatchType::Regex => QueryParamMatchType::RegularExpression,
        };
        QueryParamMatch {
            match_type,
            name: parameter.name.clone(),
            value: parameter.value.clone(),
        }
    };
    Match {
        path: m.path.as_ref().map(path),
        method: Some(m.method.clone()).filter(|method| !matches!(method.as_str(), "" | "NONE")),
        headers: Some(m.headers.iter().map(header).collect()),
        query_params: Some(m.query_parameters.iter().map(parameter).collect()),
    }
}

fn filter(filter: &legacy::Filter) -> Option<Filter> {
    let text = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
    let types = [
        (
            filter.request_header.is_some(),
            FilterType::RequestHeaderModifier,
        ),
        (
            filter.response_header.is_some(),
            FilterType::ResponseHeaderModifier,
        ),
        (filter.redirect.is_some(), FilterType::RequestRedirect),
        (filter.rewrite.is_some(), FilterType::UrlRewrite),
        (filter.mirror.is_some(), FilterType::RequestMirror),
    ];
    Some(Filter {
        filter_type: types
            .into_iter()
            .find_map(|(is_set, filter_type)| is_set.then_some(filter_type))?,
        request_header_modifier: filter.request_header.as_ref().map(headers),
        response_header_modifier: filter.response_header.as_ref().map(headers),
        request_redirect: filter.redirect.as_ref().map(|redirect| RequestRedirect {
            scheme: text(&redirect.scheme),
            hostname: text(&redirect.hostname),
            path: redirect.path.as_ref().and_then(path_rewrite),
            port: Some(redirect.port).filter(|port| *port > 0),
            status_code: Some(redirect.status_code),
            keep_query: redirect.keep_query,
        }),
        url_rewrite: filter.rewrite.as_ref().map(|rewrite| UrlRewrite {
            hostname: None,
            path: path_rewrite(rewrite),
            host_to_backend_hostname: Some(rewrite.host_to_backend_hostname),
        }),
        request_mirror: filter.mirror.as_ref().and_then(|mirror| {
            let percentage = Some(IntOrString::Text(
                mirror.percentage.unwrap_or_default().to_string(),
            ));
            Some(RequestMirror {
                percentage,
                backend_ref: backend(mirror.backend.as_ref()?),
            })
        }),
        cors: None,
        web_socket: None,
    })
}

fn headers(filter: &legacy::HeaderFilter) -> HeaderModifier {
    let values = |all: &[legacy::Header]| {
        Some(
            all.iter()
                .map(|h| HeaderValue {
                    name: h.name.clone(),
                    value: h.value.clone(),
                })
                .collect(),
        )
    };
    HeaderModifier {
        set: values(&filter.set),
        add: values(&filter.add),
        remove: Some(filter.remove.clone()),
    }
}

fn path_rewrite(rewrite: &legacy::Rewrite) -> Option<PathRewrite> {
    let rewrite_type = match (&rewrite.replace_full, &rewrite.replace_prefix_match) {
        (Some(_), _) => PathRewriteType::ReplaceFullPath,
        (None, Some(_)) => PathRewriteType::ReplacePrefixMatch,
        (None, None) => return None,
    };
    Some(PathRewrite {
        rewrite_type,
        replace_full_path: rewrite.replace_full.clone(),
        replace_prefix_match: rewrite.replace_prefix_match.clone(),
    })
}
