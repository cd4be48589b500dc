//! Converts a TrafficRoute to MeshHTTPRoutes, MeshTCPRoutes and a MeshLoadBalancingStrategy.

use super::{
    draft::{Draft, Drafts, Unconvertible, is_everything, of_clients, proxies, spec},
    input::Input,
};
use ikada_model::{
    Kind, Resource, Tags,
    kinds::traffic_route::{Conf, Headers, Http, StringMatcher, TrafficRoute, resolve},
    labels::TAG_SERVICE,
};
use ikada_policy::legacy::{destinations, rank, sources};
use serde_json::{Value, json};
use std::collections::BTreeSet;

pub fn convert(input: &Input<'_>, policy: &Resource) -> Drafts {
    let conf = &spec::<TrafficRoute>(policy)?.conf;
    // The plan drops the round robins that override nothing.
    let balancer = conf
        .load_balancer
        .as_ref()
        .map_or(json!({"type": "RoundRobin"}), |balancer| {
            json!(balancer.successor())
        });
    let mut drafts = of_clients(
        policy,
        Kind::MeshLoadBalancingStrategy,
        &json!({"loadBalancer": balancer}),
    );
    for destination in destinations(policy) {
        if is_everything(destination) {
            // Without a route, each call goes to the service that it names.
            if conf.http.is_empty()
                && conf.shares().next().is_some()
                && conf.shares().all(|(to, _)| is_everything(to))
            {
                let highest = sources(policy)
                    .filter(|source| !is_everything(source))
                    .map(|source| rank(source) + rank(destination))
                    .max();
                let lowest = input.lowest_rank_of_other_routes(policy);
                if lowest.is_some() && lowest <= highest {
                    return Err(Unconvertible::RouteExemptsClients);
                }
                continue;
            }
            return Err(Unconvertible::RouteToAnyService);
        }
        let service = destination.get(TAG_SERVICE).map_or("", String::as_str);
        let (kind, rules) = if is_for_http(input, conf, destination)? {
            (Kind::MeshHTTPRoute, http_rules(conf, destination)?)
        } else {
            (
                Kind::MeshTCPRoute,
                vec![json!({"default": {"backendRefs": backends(conf.shares(), destination)}})],
            )
        };
        let to = json!([{"targetRef": {"kind": "MeshService", "name": service}, "rules": rules}]);
        for source in sources(policy) {
            drafts.push(Draft {
                kind,
                rank: rank(source) + rank(destination),
                spec: json!({"targetRef": proxies(source), "to": to}),
            });
        }
    }
    Ok(drafts)
}

/// Whether every inbound of these services uses HTTP. `None` if they have no inbounds.
fn use_http(input: &Input<'_>, services: &BTreeSet<String>) -> Option<bool> {
    let known = &input.proxies().uses_http;
    let reached = services.iter().filter_map(|it| known.get(it.as_str()));
    reached.copied().min()
}

/// A TrafficRoute takes its protocol from the services that it leads to. A MeshHTTPRoute also needs
/// HTTP on the service that is called.
fn is_for_http(input: &Input<'_>, conf: &Conf, outbound: &Tags) -> Result<bool, Unconvertible> {
    let shares = conf.shares().chain(conf.http.iter().flat_map(Http::shares));
    let reached: BTreeSet<String> = shares
        .filter_map(|(to, _)| resolve(to, outbound).remove(TAG_SERVICE))
        .collect();
    let is_http = use_http(input, &reached).ok_or(Unconvertible::UnknownProtocol)?;
    let called: BTreeSet<String> = outbound.get(TAG_SERVICE).cloned().into_iter().collect();
    let is_called_by_http = use_http(input, &called) == Some(true);
    if is_http && !is_called_by_http && !conf.http.is_empty() {
        return Err(Unconvertible::HttpRulesForTcp);
    }
    Ok(is_http && is_called_by_http)
}

fn backends<'a>(shares: impl Iterator<Item = (&'a Tags, u32)>, outbound: &Tags) -> Vec<Value> {
    let backend = |(to, weight): (&Tags, u32)| {
        let mut tags = resolve(to, outbound);
        let name = tags.remove(TAG_SERVICE);
        if tags.is_empty() {
            json!({"kind": "MeshService", "name": name, "weight": weight})
        } else {
            json!({"kind": "MeshServiceSubset", "name": name, "tags": tags, "weight": weight})
        }
    };
    shares.map(backend).collect()
}

fn http_rules(conf: &Conf, outbound: &Tags) -> Result<Vec<Value>, Unconvertible> {
    let mut rules = Vec::new();
    for http in conf
        .http
        .iter()
        .filter(|http| http.is_usable() && http.shares().next().is_some())
    {
        let mut default = json!({"backendRefs": backends(http.shares(), outbound)});
        let filters = filters(http)?;
        if !filters.is_empty() {
            default["filters"] = filters.into();
        }
        rules.push(json!({"matches": [condition(http)?], "default": default}));
    }
    // A rule without a path comes after all others. One for the prefix `/` would come before
    // regular expressions and headers.
    rules.push(
        json!({"matches": [{}], "default": {"backendRefs": backends(conf.shares(), outbound)}}),
    );
    Ok(rules)
}

fn text_match(matcher: &StringMatcher) -> Value {
    let forms = [
        ("Exact", &matcher.exact),
        ("Prefix", &matcher.prefix),
        ("RegularExpression", &matcher.regex),
    ];
    forms
        .into_iter()
        .find_map(|(form, value)| Some(json!({"type": form, "value": value.as_ref()?})))
        .unwrap_or_else(|| json!({}))
}

fn condition(
    Http {
        matching, modify, ..
    }: &Http,
) -> Result<Value, Unconvertible> {
    let mut all = json!({});
    let replaces_prefix = modify
        .path
        .as_ref()
        .is_some_and(|path| path.rewrite_prefix.is_some());
    match matching
        .path
        .as_ref()
        .map(|path| (path, path.prefix.as_deref()))
    {
        // A legacy prefix matches any text, and a `PathPrefix` only whole segments. But only a
        // `PathPrefix` can be replaced.
        Some((_, Some(prefix))) if replaces_prefix => {
            all["path"] =
                json!({"type": "PathPrefix", "value": format!("/{}", prefix.trim_matches('/'))})
        }
        Some((_, Some(prefix))) => {
            all["path"] = json!({
                "type": "RegularExpression",
                "value": format!("{}.*", regex::escape(prefix)),
            })
        }
        Some((path, None)) => all["path"] = text_match(path),
        None => {}
    }
    if let Some(method) = &matching.method {
        all["method"] = method
            .exact
            .as_deref()
            .ok_or(Unconvertible::InexactMethod)?
            .into();
    }
    if !matching.headers.is_empty() {
        let header = |(name, matcher): (&String, &StringMatcher)| {
            let mut header = text_match(matcher);
            header["name"] = name.to_lowercase().into();
            header
        };
        all["headers"] = matching.headers.iter().map(header).collect();
    }
    Ok(all)
}

fn header_changes(headers: &Headers) -> Option<Value> {
    let added = |appends: bool| -> Vec<Value> {
        headers
            .added()
            .filter(|header| header.2 == appends)
            .map(|(name, value, _)| json!({"name": name.to_lowercase(), "value": value}))
            .collect()
    };
    let removed: Vec<Value> = headers
        .remove
        .iter()
        .map(|header| header.name.to_lowercase().into())
        .collect();
    let lists = [
        ("set", added(false)),
        ("add", added(true)),
        ("remove", removed),
    ];
    let changes: serde_json::Map<String, Value> = lists
        .into_iter()
        .filter(|(_, list)| !list.is_empty())
        .map(|(name, list)| (name.to_owned(), list.into()))
        .collect();
    (!changes.is_empty()).then_some(Value::Object(changes))
}

fn filters(http: &Http) -> Result<Vec<Value>, Unconvertible> {
    let path = http.modify.path.as_ref();
    let host = http.modify.host.as_ref();
    if path.is_some_and(|path| path.regex.is_some())
        || host.is_some_and(|host| host.from_path.is_some())
    {
        return Err(Unconvertible::RegexRewrite);
    }
    let mut rewrite = serde_json::Map::new();
    if let Some(prefix) = path.and_then(|path| path.rewrite_prefix.as_ref()) {
        rewrite.insert(
            "path".to_owned(),
            json!({"type": "ReplacePrefixMatch", "replacePrefixMatch": prefix}),
        );
    }
    if let Some(host) = host.and_then(|host| host.value.as_ref()) {
        rewrite.insert("hostname".to_owned(), json!(host));
    }
    let all = [
        (!rewrite.is_empty()).then(|| json!({"type": "URLRewrite", "urlRewrite": rewrite})),
        header_changes(&http.modify.request_headers).map(
            |changes| json!({"type": "RequestHeaderModifier", "requestHeaderModifier": changes}),
        ),
        header_changes(&http.modify.response_headers).map(
            |changes| json!({"type": "ResponseHeaderModifier", "responseHeaderModifier": changes}),
        ),
    ];
    Ok(all.into_iter().flatten().collect())
}
