//! Confs of route policies: MeshHTTPRoute's merging by hostname and matches, and the hash that
//! names a rule.

use crate::{budget, merge::merge, spec::Item};
use base64::Engine;
use ikada_model::{JsonExt, Kind, TargetRefKind};
use serde_json::{Map, Value, json};
use sha2::{Digest, Sha256};
use std::{collections::HashMap, sync::Arc};

/// Tag of a rule that speaks about one rule of a MeshHTTPRoute.
pub const RULE_MATCHES_HASH_TAG: &str = "__rule-matches-hash__";

/// Conf of a `to` item. Route policies keep it beside the targetRef; for MeshTCPRoute an item
/// without rules stands for its own target.
pub fn item_conf(kind: Kind, item: &Item) -> Arc<Value> {
    if kind != Kind::MeshTCPRoute {
        return item.conf.clone();
    }
    match item.conf.pointer("/rules/0") {
        Some(rule) => Arc::new(rule.clone()),
        None => {
            let t = &item.target_ref;
            let mut backend = Map::new();
            let mut text = |k: &str, v: &str| {
                if !v.is_empty() {
                    backend.insert(k.to_owned(), v.into());
                }
            };
            text("kind", t.kind.as_str());
            text("name", &t.name);
            text("namespace", &t.namespace);
            text("sectionName", &t.section_name);
            for (k, v) in [("labels", &t.labels), ("tags", &t.tags)] {
                if !v.is_empty() {
                    backend.insert(k.to_owned(), json!(v));
                }
            }
            if t.kind == TargetRefKind::Unknown {
                return Arc::new(Value::Null);
            }
            backend.insert("weight".to_owned(), 1.into());
            Arc::new(json!({ "default": { "backendRefs": [backend] } }))
        }
    }
}

/// The host names of a conf. One without any has `None`.
pub(crate) fn hostnames(conf: &Value) -> Vec<Option<&str>> {
    match conf["hostnames"].items() {
        [] => vec![None],
        names => names.iter().map(Value::as_str).collect(),
    }
}

/// Merges confs of MeshHTTPRoutes, weakest first: one conf per hostname in order of first
/// appearance (without a hostname: one more). Rules with equal `matches` are merged; the rules of
/// the strongest policy come first.
pub fn merge_confs(confs: &[Arc<Value>]) -> Vec<Arc<Value>> {
    let mut groups: Vec<(Option<&str>, Vec<&Value>)> = Vec::new();
    let mut group_of: HashMap<Option<&str>, usize> = HashMap::new();
    for conf in confs {
        for host in hostnames(conf) {
            // Each hostname gets a copy of all rules.
            conf.get("rules").into_iter().for_each(budget::copy);
            let at = *group_of.entry(host).or_insert(groups.len());
            match groups.get_mut(at) {
                Some((_, members)) => members.push(conf),
                None => groups.push((host, vec![conf])),
            }
        }
    }
    let group_conf = |(host, members): (Option<&str>, Vec<&Value>)| {
        let mut conf = Map::new();
        if let Some(h) = host {
            conf.insert("hostnames".to_owned(), json!([h]));
        }
        conf.insert("rules".to_owned(), Value::Array(merge_rules(&members)));
        Arc::new(Value::Object(conf))
    };
    groups.into_iter().map(group_conf).collect()
}

fn merge_rules(confs: &[&Value]) -> Vec<Value> {
    let nothing = Value::Array(Vec::new());
    // By matches: the place of their last occurrence, and their confs, weakest first.
    let mut by_matches: HashMap<&Value, (usize, Vec<Arc<Value>>)> = HashMap::new();
    for (i, rule) in confs
        .iter()
        .flat_map(|c| c["rules"].items().iter().rev())
        .enumerate()
    {
        let (last, parts) = by_matches
            .entry(rule.get("matches").unwrap_or(&nothing))
            .or_default();
        *last = i;
        parts.push(Arc::new(
            rule.get("default").cloned().unwrap_or_else(|| json!({})),
        ));
    }
    let mut rules: Vec<_> = by_matches.into_iter().collect();
    rules.sort_unstable_by_key(|(_, (last, _))| *last);
    rules
        .iter()
        .rev()
        .map(|(matches, (_, parts))| json!({ "matches": matches, "default": *merge_defaults(parts) }))
        .collect()
}

/// Merges the confs of rules with equal matches, weakest first. Gateway API does not merge, so only
/// the strongest of its rules takes part.
pub fn merge_defaults(confs: &[Arc<Value>]) -> Arc<Value> {
    let is_standard = |conf: &Arc<Value>| conf.get("gatewayApi").is_some();
    let Some(strongest) = confs.iter().rposition(is_standard) else {
        return merge(confs);
    };
    let weaker = confs[..strongest].iter().filter(|conf| !is_standard(conf));
    let parts: Vec<Arc<Value>> = weaker.chain(&confs[strongest..]).cloned().collect();
    let mut merged = merge(&parts);
    // The writer of any other rule relies on unmatched requests reaching the service.
    if parts.len() > 1
        && let Some(Value::Object(fields)) = Arc::make_mut(&mut merged).get_mut("gatewayApi")
    {
        fields.remove("rejectUnmatched");
    }
    merged
}

/// Hashes of the `matches` of a conf's rules; empty for every kind but MeshHTTPRoute.
pub(crate) fn hashes(kind: Kind, conf: &Value) -> Vec<String> {
    if kind != Kind::MeshHTTPRoute {
        return Vec::new();
    }
    conf["rules"]
        .items()
        .iter()
        .map(|r| matches_hash(r.get("matches").unwrap_or(&Value::Null)))
        .collect()
}

/// Base64 of the SHA-256 of `matches` in Kuma's compact JSON: the Envoy route name of a rule.
pub fn matches_hash(matches: &Value) -> String {
    budget::steps(budget::weight(matches) / 32);
    // The hash ends up in a map.
    budget::bytes(128);
    let mut text = String::from("[");
    for (i, m) in matches.items().iter().enumerate() {
        if i > 0 {
            text.push(',');
        }
        write_match(&mut text, m);
    }
    text.push(']');
    base64::engine::general_purpose::STANDARD.encode(Sha256::digest(text.as_bytes()))
}

fn write_match(out: &mut String, m: &Value) {
    let mut fields = Vec::new();
    if let Some(path) = m.get("path").filter(|p| p.is_object()) {
        fields.push((
            "path",
            object(&[
                ("value", path.get("value"), true),
                ("type", path.get("type"), true),
            ]),
        ));
    }
    if let Some(method) = m.get("method").and_then(Value::as_str) {
        fields.push(("method", quoted(method)));
    }
    let params: Vec<String> = m["queryParams"]
        .items()
        .iter()
        .map(|q| {
            object(&[
                ("type", q.get("type"), true),
                ("name", q.get("name"), true),
                ("value", q.get("value"), true),
            ])
        })
        .collect();
    if !params.is_empty() {
        fields.push(("queryParams", format!("[{}]", params.join(","))));
    }
    let exact = Value::from("Exact");
    let headers: Vec<String> = m["headers"]
        .items()
        .iter()
        .map(|h| {
            object(&[
                ("type", h.get("type").or(Some(&exact)), true),
                ("name", h.get("name"), true),
                ("value", h.get("value"), false),
            ])
        })
        .collect();
    if !headers.is_empty() {
        fields.push(("headers", format!("[{}]", headers.join(","))));
    }
    let fields: Vec<String> = fields.iter().map(|(k, v)| format!("\"{k}\":{v}")).collect();
    out.push_str(&format!("{{{}}}", fields.join(",")));
}

/// (key, value, written even when empty)
fn object(fields: &[(&str, Option<&Value>, bool)]) -> String {
    let written = fields.iter().filter_map(|(k, v, always)| {
        let text = v.and_then(Value::as_str).unwrap_or("");
        (*always || !text.is_empty()).then(|| format!("\"{k}\":{}", quoted(text)))
    });
    format!("{{{}}}", written.collect::<Vec<_>>().join(","))
}

/// A JSON string as Go writes it: HTML characters and line separators escaped.
fn quoted(s: &str) -> String {
    let mut out = String::new();
    for c in Value::from(s).to_string().chars() {
        match c {
            '<' | '>' | '&' | '\u{2028}' | '\u{2029}' => {
                out.push_str(&format!("\\u{:04x}", u32::from(c)))
            }
            // serde_json writes \b and \f, which Go does since 1.22 as well.
            _ => out.push(c),
        }
    }
    out
}

/// Merged confs of a kind: one, but for MeshHTTPRoute one per hostname. No confs: nothing.
pub(crate) fn conf_list(kind: Kind, confs: &[Arc<Value>]) -> Vec<Arc<Value>> {
    match kind {
        _ if confs.is_empty() => Vec::new(),
        Kind::MeshHTTPRoute => merge_confs(confs),
        _ => vec![merge(confs)],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_of_the_reference() {
        let prefix = json!([{"path": {"type": "PathPrefix", "value": "/"}}]);
        assert_eq!(
            matches_hash(&prefix),
            "9Zuf5Tg79OuZcQITwBbQykxAk2u4fRKrwYn3//AL4Yo="
        );
        let exact = json!([{"path": {"type": "Exact", "value": "/"}}]);
        assert_eq!(
            matches_hash(&exact),
            "JNNc6//C3P17nUsOJm5f4kqG+U3v8pXhS0od9C3+oss="
        );
    }

    #[test]
    fn text_of_a_match() {
        let m = json!({
            "headers": [{"name": "a", "value": "<&>"}, {"type": "Present", "name": "b"}],
            "method": "GET",
            "queryParams": [{"value": "1", "name": "q", "type": "Exact"}],
        });
        let mut text = String::new();
        write_match(&mut text, &m);
        assert_eq!(
            text,
            r#"{"method":"GET","queryParams":[{"type":"Exact","name":"q","value":"1"}],"headers":[{"type":"Exact","name":"a","value":"\u003c\u0026\u003e"},{"type":"Present","name":"b"}]}"#
        );
    }

    #[test]
    fn strongest_rules_first_and_equal_matches_merged() {
        let rule = |path: &str, default: Value| {
            json!({
                "matches": [{"path": {"type": "Exact", "value": path}}],
                "default": default,
            })
        };
        let weak = Arc::new(
            json!({"rules": [rule("/a", json!({"filters": [1]})), rule("/b", json!({}))]}),
        );
        let strong = Arc::new(
            json!({"rules": [rule("/c", json!({})), rule("/a", json!({"backendRefs": [2]}))]}),
        );
        let merged = merge_confs(&[weak, strong]);
        assert_eq!(merged.len(), 1);
        let want = [
            rule("/c", json!({})),
            rule("/a", json!({"filters": [1], "backendRefs": [2]})),
            rule("/b", json!({})),
        ];
        assert_eq!(merged[0]["rules"], json!(want));
    }

    #[test]
    fn a_rule_of_gateway_api_inherits_only_from_other_kinds_of_rules() {
        let plain = Arc::new(json!({"filters": [1]}));
        let producer = Arc::new(json!({"gatewayApi": {}, "retry": {}}));
        let consumer = Arc::new(json!({"gatewayApi": {"rejectUnmatched": true}}));
        let all = [plain, producer, consumer];
        assert_eq!(merge_defaults(&all[1..]), all[2]);
        assert_eq!(
            *merge_defaults(&all),
            json!({"filters": [1], "gatewayApi": {}})
        );
    }

    #[test]
    fn one_conf_per_hostname() {
        let with = |hosts: Value, path: &str| {
            Arc::new(json!({
                "hostnames": hosts,
                "rules": [{"matches": [{"path": path}], "default": {}}],
            }))
        };
        let merged = merge_confs(&[
            with(json!(["a", "b"]), "1"),
            with(json!([]), "2"),
            with(json!(["b"]), "3"),
        ]);
        let hosts: Vec<_> = merged
            .iter()
            .map(|c| (c.get("hostnames").cloned(), c["rules"].items().len()))
            .collect();
        assert_eq!(
            hosts,
            [(Some(json!(["a"])), 1), (Some(json!(["b"])), 2), (None, 1)]
        );
    }
}
