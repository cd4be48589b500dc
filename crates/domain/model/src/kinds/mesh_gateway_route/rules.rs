//! MeshGatewayRoute as it is written. Some paths have the names of the protobuf fields.

use super::{
    Backend, Filter, Header, HeaderFilter, HeaderMatchType, HttpRule, Match, MeshGatewayRoute,
    Mirror, PathMatchType, Redirect,
};
use crate::{
    checks::{self, EMPTY},
    kinds::mesh_gateway::selectors,
    meta::ValidateContext,
    policy::common,
    violation::{Path, Violations},
};
use serde_json::Value;

pub fn validate(_: &ValidateContext<'_>, spec: &Value, out: &mut Violations) {
    let Some(route) = common::read::<MeshGatewayRoute>(spec, out) else {
        return;
    };
    selectors::validate(&route.selectors, out);
    let at = Path::of("conf");
    let Some(conf) = route.conf.filter(|c| c.tcp.is_some() || c.http.is_some()) else {
        return out.add(at, EMPTY);
    };
    let Some(http) = conf.http else { return };
    let at = at.field("http").field("rules");
    if http.rules.is_empty() {
        out.add(&at, EMPTY);
    }
    for (i, r) in http.rules.iter().enumerate() {
        rule(r, &at.index(i), out);
    }
}

fn rule(rule: &HttpRule, at: &Path, out: &mut Violations) {
    let at_matches = at.field("matches");
    if rule.matches.is_empty() {
        out.add(&at_matches, EMPTY);
    }
    for (i, m) in rule.matches.iter().enumerate() {
        self::matches(m, &at_matches.index(i), out);
    }
    let at_filters = at.field("filters");
    let has_prefix = rule.matches.iter().any(|m| {
        m.path
            .as_ref()
            .is_some_and(|p| p.kind == PathMatchType::Prefix)
    });
    for (i, f) in rule.filters.iter().enumerate() {
        filter(f, has_prefix, &at_filters.index(i), out);
    }
    hosts(&rule.filters, &at_filters, out);
    let redirects = rule.filters.iter().any(|f| f.redirect.is_some());
    if redirects && rule.filters.len() > 1 {
        out.add(&at_filters, "redirects cannot be used with other filters");
    }
    let at = at.field("backends");
    match rule.backends.is_empty() {
        true if !redirects => out.add(&at, EMPTY),
        false if redirects => out.add(&at, "must be empty when using redirect filters"),
        _ => {}
    }
    for (i, b) in rule.backends.iter().enumerate() {
        backend(b, &at.index(i), out);
    }
}

fn backend(backend: &Backend, at: &Path, out: &mut Violations) {
    selectors::service(&backend.destination, at, out);
}

fn required(value: &str, at: &Path, name: &str, out: &mut Violations) {
    if value.is_empty() {
        out.add(at.field(name), EMPTY);
    }
}

fn matches(m: &Match, at: &Path, out: &mut Violations) {
    if m.path.is_none()
        && m.method.is_empty()
        && m.headers.is_empty()
        && m.query_parameters.is_empty()
    {
        out.add(at, EMPTY);
    }
    if let Some(path) = &m.path {
        match path.kind {
            PathMatchType::Regex => required(&path.value, at, "value", out),
            _ if !path.value.starts_with('/') => {
                out.add(at.field("value"), "must be an absolute path")
            }
            _ => {}
        }
    }
    for (i, h) in m.headers.iter().enumerate() {
        let at = at.field("headers").index(i);
        required(&h.name, &at, "name", out);
        match h.kind {
            HeaderMatchType::Exact | HeaderMatchType::Regex => {
                required(&h.value, &at, "value", out)
            }
            HeaderMatchType::Absent | HeaderMatchType::Present if !h.value.is_empty() => {
                out.add(at.field("value"), "cannot be set")
            }
            HeaderMatchType::Absent | HeaderMatchType::Present => {}
        }
    }
    for (i, q) in m.query_parameters.iter().enumerate() {
        let at = at.field("query_parameters").index(i);
        required(&q.name, &at, "name", out);
        required(&q.value, &at, "value", out);
    }
}

fn filter(filter: &Filter, has_prefix: bool, at: &Path, out: &mut Violations) {
    if let Some(headers) = &filter.request_header {
        self::headers(headers, &at.field("request_header"), out);
    }
    if let Some(m) = &filter.mirror {
        mirror(m, &at.field("mirror"), out);
    }
    if let Some(r) = &filter.redirect {
        redirect(r, &at.field("redirect"), out);
    }
    let replaces = filter
        .rewrite
        .as_ref()
        .is_some_and(|r| r.replace_prefix_match.is_some() && !r.host_to_backend_hostname);
    if replaces && !has_prefix {
        out.add(
            at.field("rewrite").field("replacePrefixMatch"),
            "cannot be used without a match on path prefix",
        );
    }
}

fn headers(filter: &HeaderFilter, at: &Path, out: &mut Violations) {
    if filter.set.is_empty() && filter.add.is_empty() && filter.remove.is_empty() {
        out.add(at, EMPTY);
    }
    for (list, all) in [("set", &filter.set), ("add", &filter.add)] {
        for (i, Header { name, value }) in all.iter().enumerate() {
            let at = at.field(list).index(i);
            required(name, &at, "name", out);
            required(value, &at, "value", out);
        }
    }
    for (i, name) in filter.remove.iter().enumerate() {
        if name.is_empty() {
            out.add(at.field("remove").index(i), EMPTY);
        }
    }
}

fn mirror(mirror: &Mirror, at: &Path, out: &mut Violations) {
    match mirror.percentage {
        None => out.add(at.field("percentage"), EMPTY),
        Some(p) if !(0.0..=100.0).contains(&p) => {
            out.add(at.field("percentage"), "has to be in [0.0 - 100.0] range")
        }
        Some(_) => {}
    }
    match &mirror.backend {
        None => out.add(at.field("backend"), EMPTY),
        Some(b) => backend(b, &at.field("backend"), out),
    }
}

fn redirect(redirect: &Redirect, at: &Path, out: &mut Violations) {
    if redirect.port != 0 {
        checks::port(&at.field("port"), redirect.port.into(), out);
    }
    if !(300..=308).contains(&redirect.status_code) {
        out.add(at.field("status_code"), "must be in the range [300, 308]");
    }
}

/// With `hostToBackendHostname` the host is not the route's to say. Kuma's paths count the filters
/// of request headers alone.
fn hosts(filters: &[Filter], at: &Path, out: &mut Violations) {
    if !filters.iter().any(|f| {
        f.rewrite
            .as_ref()
            .is_some_and(|r| r.host_to_backend_hostname)
    }) {
        return;
    }
    for (i, headers) in filters
        .iter()
        .filter_map(|f| f.request_header.as_ref())
        .enumerate()
    {
        for (list, all) in [("set", &headers.set), ("add", &headers.add)] {
            for (k, header) in all
                .iter()
                .enumerate()
                .filter(|(_, h)| matches!(h.name.as_str(), ":authority" | "Host" | "host"))
            {
                let at = at.index(i).field("request_header").field(list).index(k);
                out.add(
                    at,
                    format!(
                        "cannot modify '{}' header, when route has set \
                         'rewrite.host_to_backend_hostname' option",
                        header.name
                    ),
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::mesh_gateway_route::KIND;
    use serde_json::json;

    fn found(conf: Value) -> Vec<String> {
        let mut out = Violations::new();
        let spec = json!({"selectors": [{"match": {"kuma.io/service": "edge"}}], "conf": conf});
        validate(
            &ValidateContext::default(),
            &KIND.canonical(&spec).unwrap(),
            &mut out,
        );
        out.into_iter()
            .map(|v| v.to_string().replace("conf.http.rules[0].", ""))
            .collect()
    }
    fn with(rule: Value) -> Vec<String> {
        let mut whole = json!({
            "matches": [{"path": {"match": "PREFIX", "value": "/a"}}],
            "backends": [{"destination": {"kuma.io/service": "web"}}],
        });
        whole
            .as_object_mut()
            .unwrap()
            .extend(rule.as_object().unwrap().clone());
        found(json!({"http": {"rules": [whole]}}))
    }

    #[test]
    fn one_route() {
        assert_eq!(found(json!({})), ["conf: cannot be empty"]);
        assert_eq!(found(json!({"tcp": {}})), Vec::<String>::new());
        assert_eq!(with(json!({})), Vec::<String>::new());
    }

    #[test]
    fn conditions() {
        assert_eq!(
            with(json!({"matches": [{}]})),
            ["matches[0]: cannot be empty"]
        );
        assert_eq!(
            with(json!({
                "matches": [{"method": "GET"}, {"headers": [{"name": "a", "match": "ABSENT"}]}],
            })),
            Vec::<String>::new()
        );
        assert_eq!(
            with(json!({
                "matches": [{
                    "headers": [{"match": "ABSENT", "value": "x"}],
                    "queryParameters": [{}],
                }],
            })),
            [
                "matches[0].headers[0].name: cannot be empty",
                "matches[0].headers[0].value: cannot be set",
                "matches[0].query_parameters[0].name: cannot be empty",
                "matches[0].query_parameters[0].value: cannot be empty",
            ]
        );
    }

    #[test]
    fn redirects_stand_alone() {
        let redirect = json!({"redirect": {"statusCode": 301}});
        assert_eq!(
            with(json!({"filters": [redirect], "backends": []})),
            Vec::<String>::new()
        );
        assert_eq!(
            with(json!({"filters": [redirect, {"rewrite": {"replaceFull": "/"}}], "backends": []})),
            ["filters: redirects cannot be used with other filters"]
        );
        assert_eq!(with(json!({"backends": []})), ["backends: cannot be empty"]);
    }

    #[test]
    fn rewrites_and_mirrors() {
        let rewrite = |host: bool| {
            json!({
                "rewrite": {"replacePrefixMatch": "/b", "hostToBackendHostname": host},
            })
        };
        let exact = json!([{"path": {"value": "/a"}}]);
        assert_eq!(
            with(json!({"filters": [rewrite(false)]})),
            Vec::<String>::new()
        );
        assert_eq!(
            with(json!({"filters": [rewrite(true)], "matches": exact})),
            Vec::<String>::new()
        );
        assert_eq!(
            with(json!({"filters": [rewrite(false)], "matches": exact})).len(),
            1
        );
        assert_eq!(
            with(json!({"filters": [{"mirror": {"backend": {}}}]})),
            [
                "filters[0].mirror.percentage: cannot be empty",
                "filters[0].mirror.backend: must have at least one tag",
                "filters[0].mirror.backend: mandatory tag \"kuma.io/service\" is missing",
            ]
        );
    }
}
