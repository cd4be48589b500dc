//! Evaluates Envoy's route configurations.

use crate::{
    matchers::{Holds, Request, all, compiled, header, parameter},
    path::split_query,
    reader::{HttpManager, TextComparison, TextMatcher, duration_text, match_of, to_json},
};
use envoy_types::pb::envoy::{
    config::{
        core::v3::{HeaderValueOption, header_value_option::HeaderAppendAction},
        route::v3::{
            RedirectAction, Route, RouteAction, RouteConfiguration, RouteMatch, VirtualHost,
            redirect_action::{PathRewriteSpecifier, RedirectResponseCode, SchemeRewriteSpecifier},
            route::Action,
            route_action::HostRewriteSpecifier,
            route_match::PathSpecifier,
            weighted_cluster::ClusterWeight,
        },
    },
    r#type::matcher::v3::{FilterStateMatcher, RegexMatchAndSubstitute},
};
use ikada_api_types::explain::CallRoute;

/// The timeout of a route that has none.
const ENVOY_TIMEOUT: &str = "15s";

/// The seconds of a duration that is not 0.
pub(crate) fn seconds(duration: &str) -> Option<f64> {
    duration
        .strip_suffix('s')?
        .parse()
        .ok()
        .filter(|seconds| *seconds > 0.0)
}

pub(crate) fn without_port(host: &str) -> &str {
    host.rsplit_once(':')
        .filter(|(_, port)| port.bytes().all(|byte| byte.is_ascii_digit()))
        .map_or(host, |(name, _)| name)
}

/// The virtual host of a request. An exact domain comes first, then the longest suffix, the longest
/// prefix, and `*`.
pub(crate) fn virtual_host<'r>(
    routes: &'r RouteConfiguration,
    request: &Request,
) -> Option<&'r VirtualHost> {
    let given = request
        .header("host")
        .unwrap_or_default()
        .to_ascii_lowercase();
    let name = if routes.ignore_port_in_host_matching {
        without_port(&given)
    } else {
        given.as_str()
    };
    let rank =
        |domain: &String| {
            let domain = domain.to_ascii_lowercase();
            match (domain.strip_prefix('*'), domain.strip_suffix('*')) {
                (Some(""), _) => Some((0, 0)),
                (Some(suffix), _) => (name.len() > suffix.len() && name.ends_with(suffix))
                    .then_some((2, suffix.len())),
                (_, Some(prefix)) => (name.len() > prefix.len() && name.starts_with(prefix))
                    .then_some((1, prefix.len())),
                _ => (domain == name).then_some((3, 0)),
            }
        };
    let ranked = routes
        .virtual_hosts
        .iter()
        .filter_map(|host| Some((host.domains.iter().filter_map(rank).max()?, host)));
    ranked.max_by_key(|(rank, _)| *rank).map(|(_, host)| host)
}

/// Whether a path begins with these whole segments.
fn has_segments(path: &str, segments: &str) -> bool {
    path.strip_prefix(segments)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// The path or the prefix of a `RouteMatch`.
pub(crate) fn literal_path(matcher: &RouteMatch) -> Option<&str> {
    match matcher.path_specifier.as_ref()? {
        PathSpecifier::Path(path)
        | PathSpecifier::Prefix(path)
        | PathSpecifier::PathSeparatedPrefix(path) => Some(path),
        _ => None,
    }
}

pub(crate) fn matches_path(matcher: &RouteMatch, path: &str) -> Holds {
    match matcher.path_specifier.as_ref()? {
        PathSpecifier::Prefix(prefix) => Some(path.starts_with(prefix)),
        PathSpecifier::PathSeparatedPrefix(segments) => Some(has_segments(path, segments)),
        PathSpecifier::Path(wanted) => Some(wanted == path),
        PathSpecifier::SafeRegex(pattern) => TextComparison::Regex.holds(&pattern.regex, path),
        _ => None,
    }
}

/// The caller divides the requests among the routes that have a `runtime_fraction`.
pub(crate) fn matches(
    matcher: &RouteMatch,
    request: &Request,
    has_state: &dyn Fn(&FilterStateMatcher) -> Holds,
) -> Holds {
    // The pattern names every field, so that a new one cannot be overlooked.
    #[warn(clippy::rest_pattern_accessible_field)]
    let RouteMatch {
        path_specifier: _,
        headers,
        query_parameters,
        filter_state,
        runtime_fraction,
        case_sensitive,
        cookies,
        grpc,
        tls_context,
        dynamic_metadata,
        ..
    } = matcher;
    let is_understood = runtime_fraction.iter().all(|it| it.runtime_key.is_empty())
        && case_sensitive.is_none()
        && cookies.is_empty()
        && grpc.is_none()
        && tls_context.is_none()
        && dynamic_metadata.is_empty();

    let path = matches_path(matcher, request.path_without_query());
    all([path, is_understood.then_some(true)]
        .into_iter()
        .chain(headers.iter().map(|it| header(it, request)))
        .chain(query_parameters.iter().map(|it| parameter(it, request)))
        .chain(filter_state.iter().map(has_state)))
}

/// The request `base` with a path and a query that a `RouteMatch` accepts. Expressions are not
/// solved.
pub(crate) fn example(matcher: &RouteMatch, base: &Request) -> Option<Request> {
    let mut path = literal_path(matcher)?.to_owned();
    let mut separator = '?';
    for parameter in &matcher.query_parameters {
        if let Some(value) = TextMatcher::of_parameter(parameter)
            && value.comparison == TextComparison::Exact
        {
            path += &format!("{separator}{}={}", parameter.name, value.text);
            separator = '&';
        }
    }
    Some(Request {
        path,
        ..base.clone()
    })
}

/// The timeouts and retries that a request gets on a route.
pub(crate) fn describe(
    manager: &HttpManager,
    host: &VirtualHost,
    route: &Route,
    request: &Request,
) -> CallRoute {
    let mut described = CallRoute {
        matches: Some(to_json(match_of(route))),
        response: match &route.action {
            Some(Action::Redirect(redirect)) => Some(to_json(redirect)),
            Some(Action::DirectResponse(response)) => Some(to_json(response)),
            _ => None,
        },
        ..CallRoute::default()
    };
    let Some(Action::Route(action)) = &route.action else {
        return described;
    };

    let timeout = action.timeout.map(duration_text);
    let idle_timeout = action.idle_timeout.map(duration_text);
    described.timeout = timeout.or_else(|| Some(ENVOY_TIMEOUT.to_owned()));
    described.idle_timeout = idle_timeout.or_else(|| manager.stream_idle_timeout.clone());

    let Some(retry) = action.retry_policy.as_ref().or(host.retry_policy.as_ref()) else {
        return described;
    };
    described.per_try_timeout = retry.per_try_timeout.map(duration_text);
    let only = &retry.retriable_request_headers;
    if only.is_empty() || only.iter().any(|it| header(it, request) != Some(false)) {
        let statuses = Vec::from_iter(retry.retriable_status_codes.iter().map(u32::to_string));
        let mut on = retry.retry_on.clone();
        if ikada_envoy::retries_first_error(retry) {
            on.push_str(",first-gateway-error");
        }
        described.retries = retry.num_retries.map_or(1, |it| it.value.into());
        described.retry_on =
            (!on.is_empty()).then(|| on.replace("retriable-status-codes", &statuses.join(",")));
    }
    described
}

/// It is `None` if the expression cannot be evaluated.
fn substituted(rewrite: &RegexMatchAndSubstitute, subject: &str) -> Option<String> {
    let mut replacement = String::new();
    let mut given = rewrite.substitution.chars();
    while let Some(character) = given.next() {
        match character {
            '$' => replacement.push_str("$$"),
            '\\' => replacement.push_str(&given.next().map(|next| {
                if next.is_ascii_digit() {
                    format!("${{{next}}}")
                } else {
                    next.to_string()
                }
            })?),
            other => replacement.push(other),
        }
    }
    Some(
        compiled(&rewrite.pattern.as_ref()?.regex)?
            .replace_all(subject, replacement.as_str())
            .into_owned(),
    )
}

/// Replaces the part of a path that a route has matched.
fn with_prefix(route: &Route, path: &str, prefix: &str) -> String {
    let rest = match &match_of(route).path_specifier {
        Some(PathSpecifier::Prefix(matched) | PathSpecifier::PathSeparatedPrefix(matched)) => {
            path.strip_prefix(matched)
        }
        _ => None,
    };
    format!("{prefix}{}", rest.unwrap_or_default())
}

#[expect(deprecated, reason = "Envoy still reads `append`")]
fn edit_headers(request: &mut Request, removed: &[String], added: &[HeaderValueOption]) {
    removed.iter().for_each(|name| request.remove(name));

    for option in added {
        let Some(header) = &option.header else {
            continue;
        };
        let appends = option.append_action() == HeaderAppendAction::AppendIfExistsOrAdd
            && option.append.is_none_or(|it| it.value);
        if !appends {
            request.remove(&header.key);
        }
        let value = header.value.replace("%%", "%");
        request.headers.push((header.key.clone(), value));
    }
}

/// A route with the levels around it.
#[derive(Clone, Copy)]
pub(crate) struct ChosenRoute<'r> {
    pub(crate) table: &'r RouteConfiguration,
    pub(crate) host: &'r VirtualHost,
    pub(crate) route: &'r Route,
}

/// The request that a route sends on. `entry` is its weighted cluster, if it has any.
pub(crate) fn forwarded(
    ChosenRoute { table, host, route }: ChosenRoute<'_>,
    action: &RouteAction,
    entry: Option<&ClusterWeight>,
    request: &Request,
) -> Option<Request> {
    let mut sent = request.clone();
    if let Some(entry) = entry {
        edit_headers(
            &mut sent,
            &entry.request_headers_to_remove,
            &entry.request_headers_to_add,
        );
    }
    edit_headers(
        &mut sent,
        &route.request_headers_to_remove,
        &route.request_headers_to_add,
    );
    edit_headers(
        &mut sent,
        &host.request_headers_to_remove,
        &host.request_headers_to_add,
    );
    edit_headers(
        &mut sent,
        &table.request_headers_to_remove,
        &table.request_headers_to_add,
    );

    match &action.host_rewrite_specifier {
        Some(HostRewriteSpecifier::HostRewriteLiteral(host)) => sent.set("host", host),
        Some(HostRewriteSpecifier::HostRewritePathRegex(rewrite)) => {
            sent.set("host", &substituted(rewrite, request.path_without_query())?)
        }
        // The host then depends on the endpoint.
        Some(HostRewriteSpecifier::AutoHostRewrite(it)) if it.value => sent.remove("host"),
        _ => {}
    }

    let (path, query) = split_query(&request.path);
    if !action.prefix_rewrite.is_empty() {
        sent.path = with_prefix(route, path, &action.prefix_rewrite) + query;
    } else if let Some(rewrite) = &action.regex_rewrite {
        sent.path = substituted(rewrite, path)? + query;
    }
    Some(sent)
}

/// The status and the location of a route that redirects. A request without a host gets the
/// placeholder `HOST`.
pub(crate) fn redirect(
    route: &Route,
    action: &RedirectAction,
    request: &Request,
) -> Option<(u16, String)> {
    let status = match action.response_code() {
        RedirectResponseCode::MovedPermanently => 301,
        RedirectResponseCode::Found => 302,
        RedirectResponseCode::SeeOther => 303,
        RedirectResponseCode::TemporaryRedirect => 307,
        RedirectResponseCode::PermanentRedirect => 308,
        _ => return None,
    };

    let old_scheme = request.header("x-forwarded-proto").unwrap_or("http");
    let scheme = match &action.scheme_rewrite_specifier {
        Some(SchemeRewriteSpecifier::SchemeRedirect(scheme)) => scheme.as_str(),
        Some(SchemeRewriteSpecifier::HttpsRedirect(true)) => "https",
        _ => old_scheme,
    };

    let port = match action.port_redirect {
        0 => String::new(),
        port => format!(":{port}"),
    };
    let given = request.header("host").unwrap_or("HOST");
    let had_default_port = given.ends_with(if old_scheme == "https" { ":443" } else { ":80" });
    let host = if !action.host_redirect.is_empty() {
        action.host_redirect.as_str()
    } else if !port.is_empty() || scheme != old_scheme && had_default_port {
        without_port(given)
    } else {
        given
    };

    let (path, query) = split_query(&request.path);
    let mut target = match &action.path_rewrite_specifier {
        None => path.to_owned(),
        Some(PathRewriteSpecifier::PrefixRewrite(prefix)) => with_prefix(route, path, prefix),
        Some(PathRewriteSpecifier::RegexRewrite(rewrite)) => substituted(rewrite, path)?,
        Some(_) => return None,
    };
    target.push_str(query);
    if action.strip_query {
        target.truncate(split_query(&target).0.len());
    }

    let slash = if target.starts_with('/') { "" } else { "/" };
    Some((status, format!("{scheme}://{host}{port}{slash}{target}")))
}
