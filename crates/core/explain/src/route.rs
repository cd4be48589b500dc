//! Evaluates Envoy's route configurations, in their JSON form.

use crate::{
    matchers::{Holds, Request, all, compiled, header, regex, string},
    path::split_query,
};
use ikada_api_types::explain::CallRoute;
use ikada_model::JsonExt;
use serde_json::Value;

/// The timeout of a route that has none.
const ENVOY_TIMEOUT: &str = "15s";

pub(crate) fn text(value: &Value) -> Option<String> {
    value.as_str().map(str::to_owned)
}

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
pub(crate) fn virtual_host<'r>(routes: &'r Value, request: &Request) -> Option<&'r Value> {
    let given = request
        .header("host")
        .unwrap_or_default()
        .to_ascii_lowercase();
    let name = if routes["ignorePortInHostMatching"] == true {
        without_port(&given)
    } else {
        given.as_str()
    };
    let rank =
        |domain: &Value| {
            let domain = domain.as_str()?.to_ascii_lowercase();
            match (domain.strip_prefix('*'), domain.strip_suffix('*')) {
                (Some(""), _) => Some((0, 0)),
                (Some(suffix), _) => (name.len() > suffix.len() && name.ends_with(suffix))
                    .then_some((2, suffix.len())),
                (_, Some(prefix)) => (name.len() > prefix.len() && name.starts_with(prefix))
                    .then_some((1, prefix.len())),
                _ => (domain == name).then_some((3, 0)),
            }
        };
    let ranked = routes["virtualHosts"]
        .items()
        .iter()
        .filter_map(|host| Some((host["domains"].items().iter().filter_map(rank).max()?, host)));
    ranked.max_by_key(|(rank, _)| *rank).map(|(_, host)| host)
}

/// Whether a path begins with these whole segments.
pub(crate) fn has_segments(path: &str, segments: &str) -> bool {
    path.strip_prefix(segments)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// The path or the prefix of a `RouteMatch`.
pub(crate) fn literal_path(matcher: &Value) -> Option<&str> {
    let fields = ["path", "prefix", "pathSeparatedPrefix"];
    fields.into_iter().find_map(|field| matcher[field].as_str())
}

/// A `RouteMatch`. `state` evaluates a `FilterStateMatcher`.
pub(crate) fn matches(
    matcher: &Value,
    request: &Request,
    state: &dyn Fn(&Value) -> Holds,
) -> Holds {
    let path = request.path_without_query();
    let parameter = |wanted: &Value| match request.parameter(wanted["name"].as_str()?) {
        Some(value) => wanted
            .get("stringMatch")
            .map_or(Some(true), |matcher| string(matcher, value)),
        None => Some(false),
    };
    all(matcher
        .as_object()?
        .iter()
        .map(|(field, wanted)| match field.as_str() {
            "prefix" => Some(path.starts_with(wanted.as_str()?)),
            "pathSeparatedPrefix" => Some(has_segments(path, wanted.as_str()?)),
            "path" => Some(wanted == path),
            "safeRegex" => regex(wanted, path),
            "headers" => all(wanted.items().iter().map(|wanted| header(wanted, request))),
            "queryParameters" => all(wanted.items().iter().map(parameter)),
            "filterState" => all(wanted.items().iter().map(state)),
            // The caller divides the requests among such routes. A key lets the runtime decide.
            "runtimeFraction" => wanted["runtimeKey"].is_null().then_some(true),
            _ => None,
        }))
}

/// The request `base` with a path and a query that a `RouteMatch` accepts. Expressions are not
/// solved.
pub(crate) fn example(matcher: &Value, base: &Request) -> Option<Request> {
    let mut request = Request {
        path: literal_path(matcher)?.to_owned(),
        ..base.clone()
    };
    let parameters = matcher["queryParameters"]
        .items()
        .iter()
        .filter_map(|p| Some((p["name"].as_str()?, p["stringMatch"]["exact"].as_str()?)));
    for (at, (name, value)) in parameters.enumerate() {
        request.path += &format!("{}{name}={value}", if at == 0 { '?' } else { '&' });
    }
    Some(request)
}

/// The clusters of a route's action or of a TCP proxy, each with its weight and its entry in the
/// list of weighted clusters.
pub(crate) fn clusters(action: &Value) -> impl Iterator<Item = (&str, u64, &Value)> {
    let weighted = action["weightedClusters"]["clusters"].items().iter();
    let weighted = weighted.filter_map(|entry| {
        Some((
            entry["name"].as_str()?,
            entry["weight"].as_u64().filter(|weight| *weight > 0)?,
            entry,
        ))
    });
    action["cluster"]
        .as_str()
        .map(|name| (name, 1, &Value::Null))
        .into_iter()
        .chain(weighted)
}

/// The timeouts and retries that a request gets on a route.
pub(crate) fn describe(
    manager: &Value,
    host: &Value,
    route: &Value,
    request: &Request,
) -> CallRoute {
    let action = &route["route"];
    let response = route
        .get("redirect")
        .or(route.get("directResponse"))
        .cloned();
    let described = CallRoute {
        matches: Some(route["match"].clone()),
        response,
        ..CallRoute::default()
    };
    if action.is_null() {
        return described;
    }
    let retry = action.get("retryPolicy").unwrap_or(&host["retryPolicy"]);
    let only = &retry["retriableRequestHeaders"];
    let is_retried = retry.is_object()
        && (only.is_null()
            || only
                .items()
                .iter()
                .any(|wanted| header(wanted, request) != Some(false)));
    let statuses: Vec<String> = retry["retriableStatusCodes"]
        .items()
        .iter()
        .map(Value::to_string)
        .collect();
    CallRoute {
        timeout: text(&action["timeout"]).or_else(|| Some(ENVOY_TIMEOUT.to_owned())),
        idle_timeout: text(&action["idleTimeout"]).or_else(|| text(&manager["streamIdleTimeout"])),
        retries: if is_retried {
            retry["numRetries"].as_u64().unwrap_or(1)
        } else {
            0
        },
        retry_on: retry["retryOn"]
            .as_str()
            .filter(|_| is_retried)
            .map(|on| on.replace("retriable-status-codes", &statuses.join(","))),
        per_try_timeout: text(&retry["perTryTimeout"]),
        ..described
    }
}

/// A `RegexMatchAndSubstitute`.
fn substituted(rewrite: &Value, subject: &str) -> Option<String> {
    let mut replacement = String::new();
    let mut given = rewrite["substitution"].text().chars();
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
        compiled(rewrite["pattern"]["regex"].as_str()?)?
            .replace_all(subject, replacement.as_str())
            .into_owned(),
    )
}

/// The path and query after the rewrite of a route's action or redirect. It is `None` if an
/// expression cannot be evaluated.
fn rewritten(route: &Value, action: &Value, target: &str) -> Option<String> {
    let (path, query) = split_query(target);
    let new = match (action["prefixRewrite"].as_str(), action.get("regexRewrite")) {
        (Some(by), _) => format!(
            "{by}{}",
            route["match"]["prefix"]
                .as_str()
                .and_then(|prefix| path.strip_prefix(prefix))
                .unwrap_or_default()
        ),
        (None, Some(rewrite)) => substituted(rewrite, path)?,
        (None, None) => path.to_owned(),
    };
    Some(new + query)
}

/// The request that a route sends on. `levels` are the weighted cluster, the route, its virtual
/// host and its configuration, which change the headers in that order.
pub(crate) fn forwarded(route: &Value, levels: [&Value; 4], request: &Request) -> Option<Request> {
    let action = &route["route"];
    let mut sent = request.clone();
    for level in levels {
        level["requestHeadersToRemove"]
            .texts()
            .for_each(|name| sent.remove(name));
        for option in level["requestHeadersToAdd"].items() {
            let name = option["header"]["key"].as_str()?;
            let value = option["header"]["value"].text().replace("%%", "%");
            if option["appendAction"].is_null() && option["append"] != false {
                sent.headers.push((name.to_owned(), value))
            } else {
                sent.set(name, &value)
            }
        }
    }
    match (
        action["hostRewriteLiteral"].as_str(),
        action.get("hostRewritePathRegex"),
    ) {
        (Some(host), _) => sent.set("host", host),
        (None, Some(rewrite)) => {
            sent.set("host", &substituted(rewrite, request.path_without_query())?)
        }
        // The host then depends on the endpoint.
        (None, None) if action["autoHostRewrite"] == true => sent.remove("host"),
        (None, None) => {}
    }
    Some(Request {
        path: rewritten(route, action, &request.path)?,
        ..sent
    })
}

/// The status and the location of a route that redirects. A request without a host gets the
/// placeholder `HOST`.
pub(crate) fn redirect(route: &Value, request: &Request) -> Option<(u16, String)> {
    let action = &route["redirect"];
    let status = match action["responseCode"].as_str() {
        Some("FOUND") => 302,
        Some("SEE_OTHER") => 303,
        Some("TEMPORARY_REDIRECT") => 307,
        Some("PERMANENT_REDIRECT") => 308,
        _ => 301,
    };
    let old_scheme = request.header("x-forwarded-proto").unwrap_or("http");
    let scheme = action["schemeRedirect"]
        .as_str()
        .unwrap_or(if action["httpsRedirect"] == true {
            "https"
        } else {
            old_scheme
        });
    let port = action["portRedirect"]
        .as_u64()
        .map(|port| format!(":{port}"))
        .unwrap_or_default();
    let given = request.header("host").unwrap_or("HOST");
    let had_default_port = given.ends_with(if old_scheme == "https" { ":443" } else { ":80" });
    let kept = if !port.is_empty() || scheme != old_scheme && had_default_port {
        without_port(given)
    } else {
        given
    };
    let target = rewritten(route, action, &request.path)?;
    let path = if action["stripQuery"] == true {
        split_query(&target).0
    } else {
        target.as_str()
    };
    let host = action["hostRedirect"].as_str().unwrap_or(kept);
    Some((
        status,
        format!(
            "{scheme}://{host}{port}{}{path}",
            if path.starts_with('/') { "" } else { "/" }
        ),
    ))
}

/// An Envoy `Address` as `host:port`.
pub(crate) fn address(address: &Value) -> String {
    let socket = &address["socketAddress"];
    host_and_port(socket["address"].text(), socket["portValue"].number())
}

pub(crate) fn host_and_port(host: &str, port: u64) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}
