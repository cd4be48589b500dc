//! The virtual hosts and routes of a gateway's HTTP listeners.

use super::{
    backends::{Backends, Share},
    cors,
};
use crate::{
    parts::delivery,
    policies::{
        conf::{decimal, duration, fraction},
        http_route::{absolute, header, redirect_code, replace_path},
        route_options::limit_to_branch,
    },
    view::{ProxyView, Refusal},
    wire::{
        hcm::direct_response,
        headers,
        naming::{SENDER, sender},
        proto::{boolv, exact, inline_text, matching, safe_regex, seconds, u32v},
    },
};
use envoy_types::pb::envoy::{
    config::{
        core::v3::{
            HeaderValueOption, RuntimeFractionalPercent, header_value_option::HeaderAppendAction,
        },
        route::v3::{
            HeaderMatcher, QueryParameterMatcher, RedirectAction, Route, RouteAction, RouteMatch,
            VirtualHost, WeightedCluster,
            header_matcher::HeaderMatchSpecifier,
            query_parameter_matcher::QueryParameterMatchSpecifier,
            redirect_action::{PathRewriteSpecifier, SchemeRewriteSpecifier},
            retry_policy::RetryBackOff,
            route::Action,
            route_action::{
                ClusterNotFoundResponseCode, ClusterSpecifier, HostRewriteSpecifier,
                RequestMirrorPolicy, UpgradeConfig,
            },
            route_match::PathSpecifier,
            virtual_host::TlsRequirementType,
            weighted_cluster::ClusterWeight,
        },
    },
    r#type::matcher::v3::RegexMatchAndSubstitute,
};
use ikada_message::message;
use ikada_model::{
    GoDuration, Kind,
    envoy_rules::{MAX_HEADERS, is_host_header, removable_header},
    kinds::{
        mesh_gateway::{Hsts, Protocol},
        mesh_http_route::{
            FilterType, HeaderModifier, PathMatchType, PathRewrite, PathRewriteType,
            QueryParamMatchType, RequestRedirect, UrlRewrite,
        },
    },
    mesh::MeshBehaviour,
    policy::common::{HeaderMatch, HeaderMatchType},
};
use ikada_policy::{
    budget,
    gateway::{Entry, Listener, Port, Rule},
    route_options::RuleOptions,
};

/// Seconds for which a request may be idle unless a policy says otherwise.
pub(super) const STREAM_IDLE: i64 = 5;
const NO_ROUTES: &str = "This is a Kuma MeshGateway. No routes match this MeshGateway!\n";
const NO_BACKENDS: &str = "The matching rule of this MeshGateway has no backends.\n";

/// A virtual host that answers every request with 404.
pub(super) fn virtual_host(
    name: &str,
    port: &Port<'_>,
    listener: &Listener<'_>,
    behaviour: MeshBehaviour,
) -> VirtualHost {
    budget::bytes(size_of::<VirtualHost>() + size_of::<Route>() + 2 * name.len());
    let mut host = message!(VirtualHost {
        name: name.to_owned(),
        domains: vec![name.to_owned()],
        routes: vec![answer_all(404, NO_ROUTES)],
    });
    if port.protocol == Protocol::Https || port.is_cross_mesh() {
        host.require_tls = TlsRequirementType::All as i32;
        host.response_headers_to_add
            .extend(hsts_header(listener.spec.hsts, behaviour));
    }
    host
}

/// Unless the listener sets `hsts`, Ikada's mode keeps the application's header, and says nothing
/// about subdomains, which other servers may serve without TLS.
fn hsts_header(chosen: Option<Hsts>, behaviour: MeshBehaviour) -> Option<HeaderValueOption> {
    const NAME: &str = "Strict-Transport-Security";

    if chosen.is_none() && behaviour.is_ikada() {
        let own_host = Hsts {
            include_sub_domains: Some(false),
            ..Hsts::default()
        };
        return headers::option(NAME, &own_host.header()?, HeaderAppendAction::AddIfAbsent);
    }

    let value = chosen.unwrap_or_default().header()?;
    headers::option(NAME, &value, HeaderAppendAction::OverwriteIfExistsOrAdd)
}

pub(super) fn answer_all(status: u32, text: &str) -> Route {
    let everything = message!(RouteMatch {
        path_specifier: Some(PathSpecifier::Prefix("/".to_owned())),
    });
    message!(Route {
        r#match: Some(everything),
        action: Some(direct_response(status, Some(inline_text(text)))),
    })
}

/// Builds routes, and collects their backends.
pub(super) struct Routes<'p, 'a> {
    proxy: &'p ProxyView<'p>,
    backends: &'p mut Backends<'a>,
    /// The header that tells a backend in the mesh who calls.
    sender: Option<HeaderValueOption>,
}

impl<'p, 'a> Routes<'p, 'a> {
    pub(super) fn new(proxy: &'p ProxyView<'p>, backends: &'p mut Backends<'a>) -> Self {
        Routes {
            proxy,
            backends,
            sender: headers::option(
                SENDER,
                &sender(proxy.dataplane),
                HeaderAppendAction::default(),
            ),
        }
    }

    /// The routes of an entry, or those of each of its backends if any has filters.
    pub(super) fn of_entry(
        &mut self,
        listener: &Listener<'_>,
        entry: &Entry<'_>,
    ) -> Result<Vec<Route>, Refusal> {
        let rule = entry.rule;
        if rule.options.branches.is_empty() {
            return self.with_cors(listener, entry);
        }
        // A backend with the weight 0 has no branch, but keeps its cluster and its connections.
        self.backends.split(self.proxy, [(listener, rule)], true)?;
        let mut routes = Vec::new();
        for branch in &rule.options.branches {
            let filters = branch.filters_after(&rule.filters);
            let narrowed = Rule {
                name: rule.name.clone(),
                route: rule.route.clone(),
                matches: Vec::new(),
                weight: budget::weight(&serde_json::json!(filters)),
                filters,
                backends: vec![branch.backend.clone()],
                options: RuleOptions {
                    gateway_api: rule.options.gateway_api.clone(),
                    ..RuleOptions::default()
                },
                host_rank: rule.host_rank,
            };
            let entry = Entry {
                rule: &narrowed,
                path: entry.path.clone(),
                ..*entry
            };
            for mut route in self.with_cors(listener, &entry)? {
                limit_to_branch(&mut route, branch);
                routes.push(route);
            }
        }
        Ok(routes)
    }

    /// Returns one route, unless CORS needs more.
    fn with_cors(
        &mut self,
        listener: &Listener<'_>,
        entry: &Entry<'_>,
    ) -> Result<Vec<Route>, Refusal> {
        let route = self.route(listener, entry)?;
        let mut filters = entry.rule.filters.iter();
        Ok(match filters.find_map(|filter| filter.cors.as_ref()) {
            Some(conf) => cors::routes(route, entry.matcher, conf),
            None => vec![route],
        })
    }

    fn route(&mut self, listener: &Listener<'_>, entry: &Entry<'_>) -> Result<Route, Refusal> {
        let rule = entry.rule;
        budget::bytes(size_of::<Route>() + 3 * rule.weight);
        let redirect = rule
            .filters
            .iter()
            .rfind(|filter| filter.filter_type == FilterType::RequestRedirect);
        let shares = if redirect.is_some() {
            Vec::new()
        } else {
            self.backends.split(self.proxy, [(listener, rule)], true)?
        };
        let action = match redirect {
            Some(filter) => Action::Redirect(redirect_action(
                &filter.request_redirect.clone().unwrap_or_default(),
                listener,
                entry,
                self.proxy.behaviour(),
            )),
            None if shares.is_empty() => direct_response(500, Some(inline_text(NO_BACKENDS))),
            None => Action::Route(self.forward(&shares)),
        };
        let mut route = message!(Route {
            name: rule.name.clone(),
            r#match: Some(matcher(entry)),
            action: Some(action),
        });
        self.backends.legacy.edit_route(
            listener,
            &mut route,
            &shares.iter().map(|share| &*share.tags).collect::<Vec<_>>(),
        );
        for filter in &rule.filters {
            let forwarding = match &mut route.action {
                Some(Action::Route(action)) => Some(action),
                _ => None,
            };
            match (filter.filter_type, forwarding) {
                (FilterType::RequestHeaderModifier, forwarding) => {
                    let Some(conf) = &filter.request_header_modifier else {
                        continue;
                    };
                    if let (Some(action), Some(host)) = (
                        forwarding,
                        conf.set.iter().flatten().rfind(|h| is_host_header(&h.name)),
                    ) {
                        action.host_rewrite_specifier =
                            Some(HostRewriteSpecifier::HostRewriteLiteral(host.value.clone()));
                    }
                    modify_headers(
                        conf,
                        &mut route.request_headers_to_add,
                        &mut route.request_headers_to_remove,
                    );
                }
                (FilterType::ResponseHeaderModifier, _) => {
                    let Some(conf) = &filter.response_header_modifier else {
                        continue;
                    };
                    modify_headers(
                        conf,
                        &mut route.response_headers_to_add,
                        &mut route.response_headers_to_remove,
                    );
                }
                (FilterType::UrlRewrite, Some(action)) => filter
                    .url_rewrite
                    .iter()
                    .for_each(|conf| rewrite(action, conf, entry)),
                (FilterType::RequestMirror, Some(action)) => {
                    let Some(conf) = &filter.request_mirror else {
                        continue;
                    };
                    let Some(mirror) = self.backends.resolve(
                        self.proxy,
                        listener,
                        &rule.route,
                        &conf.backend_ref,
                        true,
                    )?
                    else {
                        continue;
                    };
                    let default_value =
                        Some(fraction(decimal(conf.percentage.as_ref()).unwrap_or(100.0)));
                    let runtime_fraction =
                        Some(message!(RuntimeFractionalPercent { default_value }));
                    action
                        .request_mirror_policies
                        .push(message!(RequestMirrorPolicy {
                            cluster: mirror.cluster,
                            runtime_fraction,
                        }));
                }
                (FilterType::WebSocket, Some(action)) => {
                    let enabled = boolv(filter.web_socket.is_some_and(|conf| conf.enabled));
                    action.upgrade_configs = vec![message!(UpgradeConfig {
                        upgrade_type: "websocket".to_owned(),
                        enabled,
                    })];
                }
                (FilterType::RequestRedirect | FilterType::Cors, _) | (_, None) => {}
            }
        }
        Ok(route)
    }

    fn forward(&self, shares: &[Share]) -> RouteAction {
        let cluster = |share: &Share| {
            let request_headers_to_add = self
                .sender
                .iter()
                .filter(|_| !share.leaves_mesh)
                .cloned()
                .collect();
            let cluster = message!(ClusterWeight {
                name: share.cluster.clone(),
                weight: u32v(share.weight),
                request_headers_to_add,
            });
            crate::budget::copy_packed(&cluster);
            cluster
        };
        let clusters = message!(WeightedCluster {
            clusters: shares.iter().map(cluster).collect(),
        });
        message!(RouteAction {
            cluster_specifier: Some(ClusterSpecifier::WeightedClusters(clusters)),
            cluster_not_found_response_code: ClusterNotFoundResponseCode::InternalServerError
                as i32,
            idle_timeout: seconds(STREAM_IDLE),
        })
    }
}

/// Gives a route the cheapest form with the same effect. Envoy loads all routes of a filter chain
/// again when one changes, and pays for each message in them. In Kuma's mode, Kuma's rules keep
/// Kuma's form.
pub(super) fn compact(route: &mut Route) {
    let Some(Action::Route(action)) = &mut route.action else {
        return;
    };
    if let Some(ClusterSpecifier::WeightedClusters(split)) = &mut action.cluster_specifier {
        // They have only the sender's header, which the route configuration removes again.
        for cluster in &mut split.clusters {
            cluster.request_headers_to_add.clear();
        }
        if let [only] = split.clusters.as_slice() {
            action.cluster_specifier = Some(ClusterSpecifier::Cluster(only.name.clone()));
        }
    }
    let of_envoy = message!(RetryBackOff {
        base_interval: duration(Some(GoDuration::from_millis(25))),
        max_interval: duration(Some(GoDuration::from_millis(250))),
    });
    if let Some(policy) = &mut action.retry_policy {
        policy.retry_back_off.take_if(|given| *given == of_envoy);
        delivery::list_first_errors(policy);
    }
}

fn matcher(entry: &Entry<'_>) -> RouteMatch {
    let path_specifier = Some(match entry.kind {
        PathMatchType::Exact => PathSpecifier::Path(entry.path.clone()),
        PathMatchType::PathPrefix if entry.includes_whole_prefix => {
            PathSpecifier::PathSeparatedPrefix(entry.path.trim_end_matches('/').to_owned())
        }
        PathMatchType::PathPrefix => PathSpecifier::Prefix(entry.path.clone()),
        PathMatchType::RegularExpression => PathSpecifier::SafeRegex(safe_regex(&entry.path)),
    });
    let found = message!(RouteMatch {
        path_specifier,
        headers: header_matchers(entry),
        query_parameters: query_matchers(entry),
    });
    crate::budget::copy(&found);
    found
}

/// The method comes first, then the headers by the type of their match, as in Kuma.
#[expect(deprecated, reason = "the field that Kuma writes")]
fn header_matchers(entry: &Entry<'_>) -> Vec<HeaderMatcher> {
    use HeaderMatchType::{Absent, Exact, Prefix, Present, RegularExpression};
    let method = entry.matcher.method.iter().map(|method| HeaderMatch {
        match_type: None,
        name: ":method".to_owned(),
        value: method.clone(),
    });
    let mut all: Vec<HeaderMatch> = method
        .chain(entry.matcher.headers.iter().flatten().cloned())
        .collect();
    all.sort_by_key(|h| {
        [Exact, RegularExpression, Present, Absent, Prefix]
            .iter()
            .position(|kind| *kind == h.match_type())
    });
    let matcher = |h: &HeaderMatch| match h.match_type() {
        Prefix if !h.value.is_empty() => message!(HeaderMatcher {
            header_match_specifier: Some(HeaderMatchSpecifier::PrefixMatch(h.value.clone())),
            ..header(h)
        }),
        _ => header(h),
    };
    all.iter().map(matcher).collect()
}

/// Exact values come first. Beside an expression, Kuma's MeshHTTPRoute repeats them as expressions.
/// So does this, where that changes no result.
fn query_matchers(entry: &Entry<'_>) -> Vec<QueryParameterMatcher> {
    let (exacts, expressions): (Vec<_>, Vec<_>) = entry
        .matcher
        .query_params
        .iter()
        .flatten()
        .partition(|parameter| parameter.match_type == QueryParamMatchType::Exact);
    let repeats = !expressions.is_empty() && entry.rule.route.kind() == Kind::MeshHTTPRoute;
    let matches_itself = |value: &str| {
        !value.is_empty()
            && value
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || b"-_./".contains(&b))
    };
    let repeated = exacts
        .iter()
        .filter(|parameter| repeats && matches_itself(&parameter.value));
    let all = exacts.iter().map(|p| (p, exact(&p.value))).chain(
        repeated
            .chain(&expressions)
            .map(|p| (p, matching(&p.value))),
    );
    all.map(|(parameter, value)| {
        message!(QueryParameterMatcher {
            name: parameter.name.clone(),
            query_parameter_match_specifier: Some(QueryParameterMatchSpecifier::StringMatch(value)),
        })
    })
    .collect()
}

/// `x-request-id` as Go writes it: `X-Request-Id`.
fn canonical(name: &str) -> String {
    let mut starts_word = true;
    let letter = |c: char| {
        if std::mem::replace(&mut starts_word, c == '-') {
            c.to_ascii_uppercase()
        } else {
            c.to_ascii_lowercase()
        }
    };
    name.chars().map(letter).collect()
}

fn modify_headers(
    conf: &HeaderModifier,
    add: &mut Vec<HeaderValueOption>,
    remove: &mut Vec<String>,
) {
    for (list, action) in [
        (&conf.set, HeaderAppendAction::OverwriteIfExistsOrAdd),
        (&conf.add, HeaderAppendAction::AppendIfExistsOrAdd),
    ] {
        add.extend(
            list.iter()
                .flatten()
                .filter_map(|h| headers::option(&canonical(&h.name), &h.value, action)),
        );
    }
    add.truncate(MAX_HEADERS);
    remove.extend(
        conf.remove
            .iter()
            .flatten()
            .filter(|name| removable_header(name).is_ok())
            .cloned(),
    );
}

/// How a path changes on one route. A prefix is replaced by whole segments.
fn new_path(conf: &PathRewrite, entry: &Entry<'_>) -> PathRewriteSpecifier {
    let prefix = conf
        .replace_prefix_match
        .as_deref()
        .unwrap_or_default()
        .trim_end_matches('/');
    match conf.rewrite_type {
        PathRewriteType::ReplaceFullPath => PathRewriteSpecifier::RegexRewrite(replace_path(
            conf.replace_full_path.as_deref().unwrap_or_default(),
        )),
        PathRewriteType::ReplacePrefixMatch if entry.kind != PathMatchType::PathPrefix => {
            PathRewriteSpecifier::RegexRewrite(replace_path(prefix))
        }
        // What this route matches ends with a slash.
        PathRewriteType::ReplacePrefixMatch if !entry.includes_whole_prefix => {
            PathRewriteSpecifier::PrefixRewrite(absolute(&format!("{prefix}/")))
        }
        PathRewriteType::ReplacePrefixMatch if prefix.is_empty() => {
            PathRewriteSpecifier::RegexRewrite(remove_prefix(&entry.path))
        }
        PathRewriteType::ReplacePrefixMatch => {
            PathRewriteSpecifier::PrefixRewrite(absolute(prefix))
        }
    }
}

/// For the prefix `/a/`, it turns `/a` into `/`, and `/a/b` into `/b`. The route has matched the
/// prefix already, so the expression only counts its segments.
fn remove_prefix(prefix: &str) -> RegexMatchAndSubstitute {
    let segments = prefix.trim_end_matches('/').matches('/').count();
    let pattern = format!("^{}/?", "/[^/]*".repeat(segments));
    budget::bytes(pattern.len());
    message!(RegexMatchAndSubstitute {
        pattern: Some(safe_regex(&pattern)),
        substitution: "/".to_owned(),
    })
}

fn rewrite(action: &mut RouteAction, conf: &UrlRewrite, entry: &Entry<'_>) {
    // Envoy rejects a route that has both, so the last filter wins.
    match conf.path.as_ref().map(|path| new_path(path, entry)) {
        Some(PathRewriteSpecifier::PrefixRewrite(prefix)) => {
            action.prefix_rewrite = prefix;
            action.regex_rewrite = None;
        }
        Some(PathRewriteSpecifier::RegexRewrite(whole)) => {
            action.prefix_rewrite = String::new();
            action.regex_rewrite = Some(whole);
        }
        _ => {}
    }
    // Kuma keeps the host of a request for exactly the prefix that is replaced, and a backend may
    // rely on that.
    if entry.is_whole_prefix
        && !entry.rule.is_standard()
        && conf
            .path
            .as_ref()
            .is_some_and(|path| path.rewrite_type == PathRewriteType::ReplacePrefixMatch)
    {
        return;
    }
    if conf.host_to_backend_hostname == Some(true) {
        action.host_rewrite_specifier = boolv(true).map(HostRewriteSpecifier::AutoHostRewrite);
    } else if let Some(host) = &conf.hostname {
        action.host_rewrite_specifier =
            Some(HostRewriteSpecifier::HostRewriteLiteral(host.clone()));
    }
}

fn redirect_action(
    conf: &RequestRedirect,
    listener: &Listener<'_>,
    entry: &Entry<'_>,
    behaviour: MeshBehaviour,
) -> RedirectAction {
    let default_port = match conf.scheme.as_deref() {
        None => listener.spec.port,
        // Envoy writes no port after a new host. After the request's host it would keep the
        // request's port.
        Some(_) if conf.hostname.is_some() => 0,
        Some(scheme) if scheme.eq_ignore_ascii_case("https") => 443,
        Some(scheme) if scheme.eq_ignore_ascii_case("http") => 80,
        Some(_) => listener.spec.port,
    };
    message!(RedirectAction {
        scheme_rewrite_specifier: conf
            .scheme
            .clone()
            .map(SchemeRewriteSpecifier::SchemeRedirect),
        host_redirect: conf.hostname.clone().unwrap_or_default(),
        port_redirect: conf.port.unwrap_or(default_port),
        path_rewrite_specifier: conf.path.as_ref().map(|path| new_path(path, entry)),
        response_code: redirect_code(conf.status_code) as i32,
        strip_query: !conf.keep_query.unwrap_or(behaviour.is_ikada()),
    })
}
