//! Rules on a TrafficRoute.

use crate::{
    JsonExt,
    checks::{EMPTY, text_map},
    kinds::selectors::{self, Needs},
    meta::ValidateContext,
    violation::{Path, Violations},
};
use serde_json::Value;

pub fn validate(_: &ValidateContext<'_>, spec: &Value, out: &mut Violations) {
    selectors::outbound(spec, out);
    let at = Path::of("conf");
    let Some(conf) = spec.get("conf") else {
        return out.add(at, EMPTY);
    };
    targets(&at, conf, out);
    for (i, rule) in conf["http"].items().iter().enumerate() {
        http(&at.field("http").index(i), rule, out);
    }
    if let Some(balancer) = conf.get("loadBalancer") {
        load_balancer(&at.field("loadBalancer"), balancer, out);
    }
}

/// Where requests go: to one destination, or split among several.
fn targets(at: &Path, route: &Value, out: &mut Violations) {
    let split = route["split"].items();
    let destination = route.get("destination");
    match (split, destination) {
        ([], None) => out.add(at, "requires either \"destination\" or \"split\""),
        ([_, ..], Some(_)) => out.add(
            at,
            "\"split\" cannot be defined at the same time as \"destination\"",
        ),
        _ => {}
    }
    let at_split = at.field("split");
    for (i, part) in split.iter().enumerate() {
        let at = at_split.index(i);
        if part.get("weight").is_none() {
            out.add(at.field("weight"), "needs to be defined");
        }
        selectors::tags(
            &at.field("destination"),
            &text_map(part, "destination"),
            Needs::Service,
            out,
        );
    }
    if !split.is_empty() && split.iter().all(|part| part["weight"].number() == 0) {
        out.add(
            at_split,
            "there must be at least one split entry with weight above 0",
        );
    }
    if destination.is_some() {
        selectors::tags(
            &at.field("destination"),
            &text_map(route, "destination"),
            Needs::Service,
            out,
        );
    }
}

fn http(at: &Path, rule: &Value, out: &mut Violations) {
    matches(
        &at.field("match"),
        rule.get("match").unwrap_or(&Value::Null),
        out,
    );
    if let Some(modify) = rule.get("modify") {
        let has_prefix = rule
            .pointer("/match/path")
            .is_some_and(|path| !path["prefix"].text().is_empty());
        self::modify(&at.field("modify"), modify, has_prefix, out);
    }
    targets(at, rule, out);
}

fn matches(at: &Path, matches: &Value, out: &mut Violations) {
    let headers = matches.get("headers").and_then(Value::as_object);
    if matches.get("method").is_none() && matches.get("path").is_none() && headers.is_none() {
        return out.add(
            at,
            "must be present and contain at least one of the elements: \"method\", \"path\" or \
             \"headers\"",
        );
    }
    for part in ["method", "path"] {
        if let Some(matcher) = matches.get(part) {
            string_matcher(&at.field(part), matcher, out);
        }
    }
    let at = at.field("headers");
    if headers.is_some_and(|headers| headers.is_empty()) {
        out.add(&at, "must contain at least one element");
    }
    for (name, matcher) in headers.into_iter().flatten() {
        if name.is_empty() {
            out.add(at.key(name), EMPTY);
        }
        string_matcher(&at.key(name), matcher, out);
    }
}

/// An empty text can be matched exactly, but is no prefix and no expression.
fn string_matcher(at: &Path, matcher: &Value, out: &mut Violations) {
    match ["exact", "prefix", "regex"]
        .into_iter()
        .find(|kind| matcher.get(kind).is_some())
    {
        None => out.add(
            at,
            "cannot be empty. Available options: \"exact\", \"split\" or \"regex\"",
        ),
        Some(kind) if kind != "exact" && matcher[kind].text().is_empty() => {
            out.add(at.field(kind), EMPTY)
        }
        Some(_) => {}
    }
}

fn modify(at: &Path, modify: &Value, has_prefix: bool, out: &mut Violations) {
    if let Some(path) = modify.get("path") {
        let at = at.field("path");
        replacement(&at, path, ["rewritePrefix", "regex"], out);
        if !path["rewritePrefix"].text().is_empty() && !has_prefix {
            out.add(
                at.field("rewritePrefix"),
                "can only be set when .http.match.path.prefix is not empty",
            );
        }
    }
    if let Some(host) = modify.get("host") {
        replacement(&at.field("host"), host, ["value", "fromPath"], out);
    }
    for side in ["requestHeaders", "responseHeaders"] {
        let Some(headers) = modify.get(side) else {
            continue;
        };
        let at = at.field(side);
        for (i, header) in headers["add"].items().iter().enumerate() {
            let at = at.field("add").index(i);
            header_name(&at.field("name"), header["name"].text(), out);
            if header["value"].text().is_empty() {
                out.add(at.field("value"), EMPTY);
            }
        }
        for (i, header) in headers["remove"].items().iter().enumerate() {
            header_name(
                &at.field("remove").index(i).field("name"),
                header["name"].text(),
                out,
            );
        }
    }
}

/// What a path or host is replaced by: a text, or what an expression makes of the path.
fn replacement(
    at: &Path,
    replacement: &Value,
    [literal, expression]: [&str; 2],
    out: &mut Violations,
) {
    if let Some(regex) = replacement.get(expression) {
        for part in ["pattern", "substitution"]
            .into_iter()
            .filter(|part| regex[part].text().is_empty())
        {
            out.add(at.field(expression).field(part), EMPTY);
        }
    } else if replacement.get(literal).is_none() {
        out.add(
            at,
            format!("either \"{literal}\" or \"{expression}\" has to be set"),
        );
    } else if replacement[literal].text().is_empty() {
        out.add(at.field(literal), EMPTY);
    }
}

fn header_name(at: &Path, name: &str, out: &mut Violations) {
    if name.is_empty() {
        out.add(at, EMPTY);
    } else if name.starts_with(':') || matches!(name, "host" | "Host") {
        out.add(
            at,
            "host header and HTTP/2 pseudo-headers are not allowed to be modified",
        );
    }
}

fn load_balancer(at: &Path, balancer: &Value, out: &mut Violations) {
    if balancer
        .get("leastRequest")
        .is_some_and(|conf| conf["choiceCount"].number() == 1)
    {
        out.add(
            at.field("leastRequest").field("choiceCount"),
            "value must be greater than or equal to 2",
        );
    }
    if balancer
        .get("ringHash")
        .is_some_and(|conf| !matches!(conf["hashFunction"].text(), "XX_HASH" | "MURMUR_HASH_2"))
    {
        out.add(
            at.field("ringHash").field("hashFunction"),
            "must have a valid hash function",
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::{tests::conf_errors, traffic_route::KIND};
    use serde_json::json;

    fn errors(conf: Value) -> Vec<String> {
        conf_errors(&KIND, conf)
    }

    /// What is wrong with a part of a rule for HTTP, without the path of the rule.
    fn http_errors(part: &str, value: Value) -> Vec<String> {
        let destination = json!({"kuma.io/service": "a"});
        let mut rule = json!({"match": {"path": {"prefix": "/"}}, "destination": destination});
        rule[part] = value;
        let found = errors(json!({"destination": destination, "http": [rule]}));
        found
            .into_iter()
            .map(|e| e.strip_prefix("conf.http[0].").unwrap().to_owned())
            .collect()
    }

    #[test]
    fn targets_that_are_empty() {
        let either = "conf: requires either \"destination\" or \"split\"";
        assert_eq!(errors(json!({"split": []})), [either]);
        assert_eq!(errors(json!({"destination": null})), [either]);
        let missing = "conf.destination: mandatory tag \"kuma.io/service\" is missing";
        assert_eq!(
            errors(json!({"destination": {}})),
            ["conf.destination: must have at least one tag", missing]
        );
        let split = json!([{"weight": 0, "destination": {"kuma.io/service": "a"}}]);
        assert_eq!(
            errors(json!({"split": split, "destination": {"a": "*"}})),
            [
                "conf: \"split\" cannot be defined at the same time as \"destination\"",
                "conf.split: there must be at least one split entry with weight above 0",
                missing,
            ]
        );
    }

    #[test]
    fn http_matches() {
        let absent = "match: must be present and contain at least one of the elements: \
                      \"method\", \"path\" or \"headers\"";
        assert_eq!(http_errors("match", json!({})), [absent]);
        assert_eq!(
            http_errors("match", json!({"headers": {}})),
            ["match.headers: must contain at least one element"]
        );
        assert!(
            http_errors(
                "match",
                json!({"method": {"exact": ""}, "headers": {"a": {"exact": ""}}})
            )
            .is_empty()
        );
    }

    #[test]
    fn http_modifications() {
        assert!(
            http_errors(
                "modify",
                json!({"path": {"rewritePrefix": "/x"}, "host": {"value": "h"}})
            )
            .is_empty()
        );
        assert_eq!(
            http_errors(
                "modify",
                json!({
                    "path": {},
                    "host": {},
                    "requestHeaders": {"add": [{}], "remove": [{"name": ":path"}, {}]},
                })
            ),
            [
                "modify.path: either \"rewritePrefix\" or \"regex\" has to be set",
                "modify.host: either \"value\" or \"fromPath\" has to be set",
                "modify.requestHeaders.add[0].name: cannot be empty",
                "modify.requestHeaders.add[0].value: cannot be empty",
                "modify.requestHeaders.remove[0].name: host header and HTTP/2 pseudo-headers are \
                 not allowed to be modified",
                "modify.requestHeaders.remove[1].name: cannot be empty",
            ]
        );
        assert_eq!(
            http_errors(
                "modify",
                json!({"path": {"rewritePrefix": ""}, "host": {"fromPath": {"pattern": "a"}}})
            ),
            [
                "modify.path.rewritePrefix: cannot be empty",
                "modify.host.fromPath.substitution: cannot be empty"
            ]
        );
    }

    #[test]
    fn load_balancers() {
        let with = |balancer: Value| {
            errors(json!({"destination": {"kuma.io/service": "*"}, "loadBalancer": balancer}))
        };
        for fine in [
            json!({}),
            json!({"leastRequest": {"choiceCount": 2}}),
            json!({"ringHash": {"hashFunction": "MURMUR_HASH_2", "minRingSize": 1}}),
        ] {
            assert!(with(fine).is_empty());
        }
        assert_eq!(
            with(json!({"leastRequest": {"choiceCount": 1}})),
            [
                "conf.loadBalancer.leastRequest.choiceCount: value must be greater than or equal \
                 to 2"
            ]
        );
        assert_eq!(
            with(json!({"ringHash": {}})),
            ["conf.loadBalancer.ringHash.hashFunction: must have a valid hash function"]
        );
    }
}
