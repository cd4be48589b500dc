//! Describes whom an RBAC filter allows, without the names of policies, shadow rules, and any order
//! or nesting that has no effect. Equal descriptions mean equal decisions.

use super::canonical::take;
use ikada_model::JsonExt;
use serde_json::{Map, Value};
use std::collections::BTreeSet;

/// Conditions of which one must hold.
type AnyOf = BTreeSet<String>;

const ANYONE: &str = "anyone";

/// The start of the URI by which a certificate names its proxy's namespace.
pub const NAMESPACE_URI: &str = "kuma://k8s.kuma.io/namespace/";

/// Whether a canonical filter is an RBAC filter.
pub fn is_filter(filter: &Value) -> bool {
    filter["typedConfig"].get("permissions").is_some()
}

/// Adds the URIs of the namespaces that the permissions in a canonical resource name.
pub fn collect_namespaces(resource: &Value, uris: &mut BTreeSet<String>) {
    for (line, _) in resource["permissions"].entries() {
        let words = line.split([' ', '(', ')']);
        uris.extend(
            words
                .filter(|it| it.starts_with(NAMESPACE_URI))
                .map(str::to_owned),
        );
    }
    for child in resource
        .entries()
        .map(|(_, child)| child)
        .chain(resource.items())
    {
        collect_namespaces(child, uris);
    }
}

/// The text of a `StringMatcher`.
pub fn pattern(matcher: &Value) -> String {
    match matcher.entries().collect::<Vec<_>>()[..] {
        [(kind, Value::String(text))] if kind == "exact" => text.clone(),
        [(kind, Value::String(text))] if kind == "prefix" => format!("starting with {text}"),
        _ => matcher.to_string(),
    }
}

fn as_text(conditions: AnyOf) -> String {
    match Vec::from_iter(conditions).as_slice() {
        [only] => only.clone(),
        several => format!("({})", several.join(" or ")),
    }
}

fn any_of(conditions: &Value) -> AnyOf {
    conditions.items().iter().flat_map(condition).collect()
}

fn all_of(parts: impl IntoIterator<Item = AnyOf>) -> AnyOf {
    let mut parts: BTreeSet<AnyOf> = parts
        .into_iter()
        .filter(|it| !it.contains(ANYONE))
        .collect();
    if parts.len() <= 1 {
        return parts
            .pop_first()
            .unwrap_or_else(|| [ANYONE.to_owned()].into());
    }
    let parts: Vec<String> = parts.into_iter().map(as_text).collect();
    [format!("({})", parts.join(" and "))].into()
}

/// Reads a principal, a permission or a matcher's predicate.
fn condition(node: &Value) -> AnyOf {
    let Some((kind, body)) = node.entries().next() else {
        return [node.to_string()].into();
    };
    let operands = body.entries().next().map_or(&Value::Null, |(_, list)| list);
    let text = match kind.as_str() {
        "orIds" | "orRules" | "orMatcher" => return any_of(operands),
        "andIds" | "andRules" | "andMatcher" => {
            return all_of(operands.items().iter().map(condition));
        }
        "notId" | "notRule" | "notMatcher" => format!("not {}", as_text(condition(body))),
        "any" => ANYONE.to_owned(),
        "authenticated" if !operands.is_null() => pattern(&body["principalName"]),
        "singlePredicate" if body.get("valueMatch").is_some() => {
            let mut input = body["input"]["typedConfig"].clone();
            let type_url = take(&mut input, "@type");
            let mut words = Vec::from_iter(type_url.text().rsplit('.').next().map(str::to_owned));
            words.extend(input.entries().map(|(_, argument)| argument.to_string()));
            format!("{} {}", words.join(" "), pattern(&body["valueMatch"]))
        }
        _ => node.to_string(),
    };
    [text].into()
}

fn action(on_match: &Value) -> String {
    match on_match.get("action") {
        Some(action) => action["typedConfig"]["action"]
            .as_str()
            .unwrap_or("ALLOW")
            .to_owned(),
        None if on_match.is_null() => "DENY".to_owned(),
        None => on_match.to_string(),
    }
}

/// The actions with their conditions. The first that matches decides, and the last matches anyone.
fn decisions(filter: &Value) -> Vec<(String, AnyOf)> {
    let mut all = Vec::new();
    let mut otherwise = "ALLOW".to_owned();
    if let Some(matcher) = filter.get("matcher") {
        for entry in matcher["matcherList"]["matchers"].items() {
            all.push((action(&entry["onMatch"]), condition(&entry["predicate"])));
        }
        if let Some(tree) = matcher.get("matcherTree") {
            all.push(("MATCH".to_owned(), [tree.to_string()].into()));
        }
        otherwise = action(&matcher["onNoMatch"]);
    } else if let Some(rules) = filter.get("rules") {
        let action = rules["action"].as_str().unwrap_or("ALLOW");
        for (_, policy) in rules["policies"].entries() {
            let mut parts = vec![
                any_of(&policy["principals"]),
                any_of(&policy["permissions"]),
            ];
            parts.extend(
                policy
                    .get("condition")
                    .map(|it| AnyOf::from([it.to_string()])),
            );
            all.push((action.to_owned(), all_of(parts)));
        }
        if action == "ALLOW" {
            otherwise = "DENY".to_owned();
        }
    }
    all.push((otherwise, [ANYONE.to_owned()].into()));
    all
}

/// Returns a set of lines, such as `ALLOW spiffe://default/web` and `DENY by default`.
pub fn describe(filter: &Value) -> Value {
    let decisions = decisions(filter);
    let mut lines = Map::new();
    for (index, run) in decisions.chunk_by(|a, b| a.0 == b.0).enumerate() {
        let action = &run[0].0;
        let conditions: Vec<&String> = run.iter().flat_map(|(_, any)| any).collect();
        if conditions.iter().any(|it| *it == ANYONE) {
            lines.insert(format!("{action} by default"), true.into());
            break;
        }
        let order = "then ".repeat(index);
        lines.extend(
            conditions
                .iter()
                .map(|it| (format!("{order}{action} {it}"), true.into())),
        );
    }
    lines.into()
}
