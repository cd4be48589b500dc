//! The rules, by kind. `admission/tests/generated` finds those that are missing: it sends every
//! accepted variation of each kind to Envoy.

use super::{
    Rule, ValueError, format,
    values::{self, MAX_HEADERS},
};
use crate::{JsonExt, checks, kind::Kind, url::RequestUri};
use serde_json::Value;

type Checked = Result<(), ValueError>;

const fn rule(path: &'static str, check: fn(&Value) -> Checked) -> Rule {
    Rule { path, check }
}

/// The rules of a kind.
pub(super) fn rules(kind: Kind, for_gateway: bool) -> impl Iterator<Item = &'static Rule> {
    let rules: &[Rule] = match kind {
        Kind::MeshHTTPRoute => HTTP_ROUTE,
        Kind::MeshGatewayRoute => GATEWAY_ROUTE,
        Kind::MeshRetry => RETRY,
        Kind::MeshLoadBalancingStrategy => LOAD_BALANCING,
        Kind::MeshHealthCheck => HEALTH_CHECK,
        Kind::MeshRateLimit => RATE_LIMIT,
        Kind::MeshGlobalRateLimit => GLOBAL_RATE_LIMIT,
        Kind::MeshFaultInjection => FAULT_INJECTION,
        Kind::MeshAccessLog => ACCESS_LOG,
        Kind::MeshTrace => TRACE,
        Kind::MeshMetric => METRIC,
        Kind::MeshExternalService => EXTERNAL_SERVICE,
        Kind::FaultInjection => LEGACY_FAULT_INJECTION,
        Kind::RateLimit => LEGACY_RATE_LIMIT,
        Kind::TrafficRoute => TRAFFIC_ROUTE,
        Kind::HealthCheck => LEGACY_HEALTH_CHECK,
        Kind::Retry => LEGACY_RETRY,
        _ => &[],
    };
    // Kuma's gateways turn this header into a rewrite of the host.
    rules
        .iter()
        .filter(move |rule| !(for_gateway && rule.path == SET_REQUEST_HEADER))
}

const SET_REQUEST_HEADER: &str = "filters/*/requestHeaderModifier/set/*!/name";

const HTTP_ROUTE: &[Rule] = &[
    rule("matches/*!/path", regex_syntax),
    rule("matches/*/path", regex),
    rule("matches/*!/headers/*", regex_syntax),
    rule("matches/*/headers/*", regex),
    rule("matches/*!/queryParams/*", regex_syntax),
    rule("matches/*/queryParams/*", regex),
    rule("matches/*!/queryParams/*/name", |name| {
        demand(name.text().len() <= 1024, "must have at most 1024 bytes")
    }),
    rule(SET_REQUEST_HEADER, header_name),
    rule("filters/*/requestHeaderModifier/set/*!/value", header_value),
    rule("filters/*/requestHeaderModifier/add/*!/name", header_name),
    rule("filters/*/requestHeaderModifier/add/*!/value", header_value),
    rule(
        "filters/*/requestHeaderModifier/remove/*!",
        removable_header,
    ),
    rule("filters/*/responseHeaderModifier/set/*!/name", header_name),
    rule(
        "filters/*/responseHeaderModifier/set/*!/value",
        header_value,
    ),
    rule("filters/*/responseHeaderModifier/add/*!/name", header_name),
    rule(
        "filters/*/responseHeaderModifier/add/*!/value",
        header_value,
    ),
    rule(
        "filters/*/responseHeaderModifier/remove/*!",
        removable_header,
    ),
    rule("filters/*/requestRedirect/path!/replaceFullPath", one_line),
    rule(
        "filters/*/requestRedirect/path!/replacePrefixMatch",
        one_line,
    ),
    rule("filters/*/urlRewrite/path!/replaceFullPath", one_line),
    rule("filters/*/urlRewrite/path!/replacePrefixMatch", one_line),
    rule("filters", headers_of_route),
    rule("backendRefs", weights),
];

const RETRY: &[Rule] = &[
    rule("http/backOff", back_off),
    rule("grpc/backOff", back_off),
    rule("http/retriableResponseHeaders/*!", regex_syntax),
    rule("http/retriableResponseHeaders/*", regex),
    rule("http/retriableRequestHeaders/*!", regex_syntax),
    rule("http/retriableRequestHeaders/*", regex),
];

const LOAD_BALANCING: &[Rule] = &[
    rule("hashPolicies/*!/header/name", one_line),
    rule("hashPolicies/*/cookie/ttl!", not_negative),
    rule(
        "loadBalancer/ringHash/hashPolicies/*!/header/name",
        one_line,
    ),
    rule(
        "loadBalancer/ringHash/hashPolicies/*/cookie/ttl!",
        not_negative,
    ),
    rule("loadBalancer/maglev/hashPolicies/*!/header/name", one_line),
    rule(
        "loadBalancer/maglev/hashPolicies/*/cookie/ttl!",
        not_negative,
    ),
    rule("localityAwareness/crossZone/failover", |rules| {
        demand(
            rules.as_array().is_none_or(|rules| rules.len() <= 128),
            "must have at most 128 items: Envoy has no more priorities",
        )
    }),
];

/// A header named `host` becomes the host of the check.
const HEALTH_CHECK: &[Rule] = &[
    rule("http/requestHeadersToAdd/set/*!/value", header_value),
    rule("http/requestHeadersToAdd/add/*!/value", header_value),
];

const RATE_LIMIT: &[Rule] = &[
    rule("local/http/onRateLimit/headers/set/*!/name", header_name),
    rule("local/http/onRateLimit/headers/set/*!/value", header_value),
    rule("local/http/onRateLimit/headers/add/*!/name", header_name),
    rule("local/http/onRateLimit/headers/add/*!/value", header_value),
];

const GLOBAL_RATE_LIMIT: &[Rule] = &[
    rule("http/onRateLimit/headers/set/*!/name", header_name),
    rule("http/onRateLimit/headers/set/*!/value", header_value),
    rule("http/onRateLimit/headers/add/*!/name", header_name),
    rule("http/onRateLimit/headers/add/*!/value", header_value),
];

const FAULT_INJECTION: &[Rule] = &[
    rule("http/*/abort/httpStatus", final_status),
    rule("http/*/responseBandwidth/limit", bandwidth),
];

const ACCESS_LOG: &[Rule] = &[
    rule("backends/*/file/format", formats),
    rule("backends/*/tcp/format", formats),
    rule("backends/*/openTelemetry/body", formats),
    rule("backends/*/openTelemetry/attributes", formats),
    rule("backends/*!/openTelemetry/endpoint", endpoint),
];

const TRACE: &[Rule] = &[
    rule("backends/*!/zipkin/url", url),
    rule("backends/*!/datadog/url", url),
    rule("backends/*!/openTelemetry/endpoint", endpoint),
    rule("tags/*!/literal", not_empty),
    rule("tags/*!/header/name", |name| {
        not_empty(name).and_then(|()| one_line(name))
    }),
];

const METRIC: &[Rule] = &[
    rule("backends/*!/openTelemetry/endpoint", endpoint),
    rule("backends", distinct_ports),
];

const EXTERNAL_SERVICE: &[Rule] = &[rule("verification/serverName", |name| {
    demand(name.text().len() <= 255, "must have at most 255 bytes")
})];

const LEGACY_FAULT_INJECTION: &[Rule] = &[
    rule("abort/httpStatus", final_status),
    rule("responseBandwidth/limit", bandwidth),
];

const LEGACY_RATE_LIMIT: &[Rule] = &[
    rule("http/onRateLimit/headers/*/key", header_name),
    rule("http/onRateLimit/headers/*/value", header_value),
];

const GATEWAY_ROUTE: &[Rule] = &[
    rule("http/hostnames/*", |name| values::domain(name.text())),
    rule("http/rules/*/matches/*!/path", gateway_regex),
    rule("http/rules/*/matches/*!/headers/*", gateway_regex),
    rule("http/rules/*/matches/*!/headers/*/name", one_line),
    rule("http/rules/*/matches/*!/queryParameters/*", gateway_regex),
    rule("http/rules/*/matches/*!/queryParameters/*/name", |name| {
        demand(name.text().len() <= 1024, "must have at most 1024 bytes")
    }),
    rule("http/rules/*/filters/*/requestHeader/set/*!/name", |name| {
        if values::is_host_header(name.text()) {
            Ok(())
        } else {
            header_name(name)
        }
    }),
    rule(
        "http/rules/*/filters/*/requestHeader/set/*!/value",
        header_value,
    ),
    rule(
        "http/rules/*/filters/*/requestHeader/add/*!/name",
        header_name,
    ),
    rule(
        "http/rules/*/filters/*/requestHeader/add/*!/value",
        header_value,
    ),
    rule(
        "http/rules/*/filters/*/requestHeader/remove/*!",
        removable_header,
    ),
    rule(
        "http/rules/*/filters/*/responseHeader/set/*!/name",
        header_name,
    ),
    rule(
        "http/rules/*/filters/*/responseHeader/set/*!/value",
        header_value,
    ),
    rule(
        "http/rules/*/filters/*/responseHeader/add/*!/name",
        header_name,
    ),
    rule(
        "http/rules/*/filters/*/responseHeader/add/*!/value",
        header_value,
    ),
    rule(
        "http/rules/*/filters/*/responseHeader/remove/*!",
        removable_header,
    ),
    rule("http/rules/*/filters/*/redirect/statusCode", |code| {
        demand(
            matches!(code.as_u64(), Some(301 | 302 | 303 | 307 | 308)),
            "must be 301, 302, 303, 307 or 308",
        )
    }),
    rule("http/rules/*/filters/*/redirect/hostname!", one_line),
    rule(
        "http/rules/*/filters/*/redirect/path!/replaceFull",
        one_line,
    ),
    rule(
        "http/rules/*/filters/*/redirect/path!/replacePrefixMatch",
        one_line,
    ),
    rule("http/rules/*/filters/*/rewrite/replaceFull!", one_line),
    rule(
        "http/rules/*/filters/*/rewrite/replacePrefixMatch!",
        one_line,
    ),
];

/// A match of a MeshGatewayRoute on a path, a header or a query parameter.
fn gateway_regex(matcher: &Value) -> Checked {
    if matcher["match"] == "REGEX" {
        values::regex(matcher["value"].text())
    } else {
        Ok(())
    }
}

const LEGACY_RETRY: &[Rule] = &[
    rule("http/backOff", back_off),
    rule("grpc/backOff", back_off),
];

const LEGACY_HEALTH_CHECK: &[Rule] = &[
    rule("http/path", printable),
    rule("http/requestHeadersToAdd/*/header/value", header_value),
];

const TRAFFIC_ROUTE: &[Rule] = &[
    rule("http/*/match/path/regex", pattern),
    rule("http/*/match/method/regex", pattern),
    rule("http/*/match/headers", header_matchers),
    rule("http/*/modify/path/rewritePrefix", one_line),
    rule("http/*/modify/path/regex/pattern", pattern),
    rule("http/*/modify/path/regex/substitution", one_line),
    rule("http/*/modify/host/value", one_line),
    rule("http/*/modify/host/fromPath/pattern", pattern),
    rule("http/*/modify/host/fromPath/substitution", one_line),
    rule("http/*/modify/requestHeaders/add/*/name", header_name),
    rule("http/*/modify/requestHeaders/add/*/value", header_value),
    rule(
        "http/*/modify/requestHeaders/remove/*/name",
        removable_header,
    ),
    rule("http/*/modify/responseHeaders/add/*/name", header_name),
    rule("http/*/modify/responseHeaders/add/*/value", header_value),
    rule(
        "http/*/modify/responseHeaders/remove/*/name",
        removable_header,
    ),
];

fn pattern(value: &Value) -> Checked {
    values::regex(value.text())
}

/// The conditions of a TrafficRoute on headers, by name.
fn header_matchers(matchers: &Value) -> Checked {
    matchers.entries().try_for_each(|(name, matcher)| {
        values::one_line(name).and_then(|()| matcher.get("regex").map_or(Ok(()), pattern))
    })
}

fn demand(holds: bool, otherwise: &'static str) -> Checked {
    if holds {
        Ok(())
    } else {
        Err(ValueError::Requirement(otherwise))
    }
}

fn not_empty(value: &Value) -> Checked {
    demand(!value.text().is_empty(), "must not be empty")
}

fn one_line(value: &Value) -> Checked {
    values::one_line(value.text())
}

fn printable(value: &Value) -> Checked {
    if value.text().contains(|c: char| c.is_ascii_control()) {
        Err(ValueError::ControlCharacter)
    } else {
        Ok(())
    }
}

fn header_name(name: &Value) -> Checked {
    values::header_name(name.text())
}

fn header_value(value: &Value) -> Checked {
    values::header_value(value.text()).and_then(|_| format::check(value.text()))
}

fn removable_header(name: &Value) -> Checked {
    values::removable_header(name.text())
}

/// A match on a path, a header or a query parameter.
fn regex(matcher: &Value) -> Checked {
    if matcher["type"] == "RegularExpression" {
        values::regex(matcher["value"].text())
    } else {
        Ok(())
    }
}

/// The same without the limits of size, which are stricter than Envoy's: a stored expression beyond
/// them may well work.
fn regex_syntax(matcher: &Value) -> Checked {
    match regex(matcher) {
        Err(ValueError::RegexTooLarge) => Ok(()),
        other => other,
    }
}

fn headers_of_route(filters: &Value) -> Checked {
    let added = |modifier: &str| {
        filters
            .items()
            .iter()
            .map(|f| f[modifier]["set"].items().len() + f[modifier]["add"].items().len())
            .sum::<usize>()
    };
    demand(
        added("requestHeaderModifier").max(added("responseHeaderModifier")) <= MAX_HEADERS,
        "must set and add at most 1000 headers together",
    )
}

fn weights(backends: &Value) -> Checked {
    let sum = backends.items().iter().fold(0u64, |sum, backend| {
        sum.saturating_add(backend["weight"].as_u64().unwrap_or(1))
    });
    demand(
        sum <= u64::from(u32::MAX),
        "must have weights that add up to at most 4294967295",
    )
}

fn back_off(conf: &Value) -> Checked {
    let [base, max] = ["baseInterval", "maxInterval"].map(|field| conf.get(field));
    demand(
        max.is_none() || checks::nanos(base) <= checks::nanos(max),
        "must have a maxInterval that is at least its baseInterval",
    )
}

fn not_negative(duration: &Value) -> Checked {
    demand(checks::nanos(Some(duration)) >= 0, "must not be negative")
}

fn final_status(status: &Value) -> Checked {
    demand(
        status.as_u64().is_some_and(|status| status >= 200),
        "must be at least 200: Envoy cannot abort a request with an informational status",
    )
}

fn bandwidth(limit: &Value) -> Checked {
    demand(
        values::kbps(limit.text()).is_some(),
        "must be a number and a unit that come to at least 1 kbps, such as \"50 kbps\"",
    )
}

/// Every string in a part of an access log backend.
fn formats(value: &Value) -> Checked {
    match value {
        Value::String(text) => format::check(text),
        Value::Array(items) => items.iter().try_for_each(formats),
        Value::Object(fields) => fields.values().try_for_each(formats),
        _ => Ok(()),
    }
}

fn server(host: &str, port: &str) -> Checked {
    let name = host.trim_start_matches('[').trim_end_matches(']');
    demand(
        !name.is_empty() && !name.contains(|c: char| c.is_control() || c.is_whitespace()),
        "must have a host",
    )?;
    demand(
        port.is_empty() || port.parse::<u16>().is_ok_and(|port| port > 0),
        "must have a port in the range [1, 65535]",
    )
}

fn url(url: &Value) -> Checked {
    let uri = RequestUri::parse(url.text())
        .filter(|uri| !uri.host.is_empty())
        .ok_or(ValueError::NotAUrl)?;
    server(uri.host, uri.port)
}

/// `host[:port]`. Several colons without brackets are those of an IPv6 address, and a port that is
/// no number stands for the default one.
fn endpoint(endpoint: &Value) -> Checked {
    let endpoint = endpoint.text();
    let (host, port) = crate::url::split_host_port(endpoint).unwrap_or((endpoint, ""));
    if endpoint.is_empty() {
        Ok(())
    } else {
        server(
            host,
            if port.parse::<u32>().is_ok() {
                port
            } else {
                ""
            },
        )
    }
}

/// Each client of Prometheus gets a listener.
fn distinct_ports(backends: &Value) -> Checked {
    let mut clients = std::collections::BTreeMap::new();
    let mut scraped = backends
        .items()
        .iter()
        .filter(|backend| backend["type"] == "Prometheus")
        .map(|backend| &backend["prometheus"]);
    let distinct = scraped.all(|p| {
        *clients
            .entry(p["port"].as_u64())
            .or_insert(p["clientId"].text())
            == p["clientId"].text()
    });
    demand(
        distinct,
        "must give each Prometheus clientId a port of its own",
    )
}
