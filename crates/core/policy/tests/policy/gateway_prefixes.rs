//! Joining the routes of a gateway's prefixes moves no request to another rule.

use ikada_model::{Json, Key, Kind, Resource, kinds::mesh_http_route};
use ikada_policy::{
    gateway::{Entry, HostRank, PrefixRoutes, Rule, ordered, ordered_with},
    route_options::RuleOptions,
};
use mesh_http_route::PathMatchType;
use proptest::{collection::vec, prelude::*, sample::select};
use serde_json::{Value, json};
use std::sync::Arc;

const PATHS: [&str; 8] = ["/", "/a", "/a/", "/ab", "/a/b", "/a/b/", "/a/b/c", "/c"];
const METHODS: [&str; 2] = ["GET", "POST"];

fn rules_of(written: Vec<Value>) -> Vec<Arc<Rule>> {
    let key = Key::new(Kind::MeshHTTPRoute, "m", "r");
    let route = Arc::new(Resource::new(key, Json::default()));

    let numbered = written.into_iter().enumerate();
    Vec::from_iter(numbered.map(|(number, written)| {
        let rule: mesh_http_route::Rule = serde_json::from_value(written).unwrap();
        Arc::new(Rule {
            name: number.to_string(),
            route: route.clone(),
            matches: rule.matches,
            host_rank: HostRank::default(),
            options: RuleOptions::of(&rule.default),
            backends: rule.default.backends(),
            filters: rule.default.filters.unwrap_or_default(),
            weight: 0,
        })
    }))
}

fn any_rule() -> impl Strategy<Value = Value> {
    let kinds = &["PathPrefix", "PathPrefix", "PathPrefix", "Exact"][..];
    let methods = &[None, Some("GET"), Some("POST")][..];
    let matcher = (select(kinds), select(&PATHS[..5]), select(methods)).prop_map(
        |(kind, path, method)| json!({"path": {"type": kind, "value": path}, "method": method}),
    );

    let web = json!([{"kind": "MeshService", "name": "web"}]);
    let rewrite = json!({"path": {"type": "ReplacePrefixMatch", "replacePrefixMatch": "/new"}});
    let with_host = json!({"path": rewrite["path"], "hostname": "other"});
    let confs = vec![
        json!({}),
        json!({"backendRefs": web}),
        json!({"backendRefs": web}),
        json!({"backendRefs": web, "gatewayApi": {"rank": "a"}}),
        json!({"backendRefs": web, "filters": [{"type": "URLRewrite", "urlRewrite": rewrite}]}),
        json!({"backendRefs": web, "filters": [{"type": "URLRewrite", "urlRewrite": with_host}]}),
    ];
    (vec(matcher, 1..3), select(confs))
        .prop_map(|(matches, conf)| json!({"matches": matches, "default": conf}))
}

/// The name of the rule whose route Envoy chooses.
fn chosen<'r>(entries: &[Entry<'r>], method: &str, path: &str) -> Option<&'r str> {
    let found = entries.iter().find(|entry| {
        let has_path = match entry.kind {
            PathMatchType::Exact => path == entry.path,
            _ if entry.includes_whole_prefix => format!("{path}/").starts_with(&entry.path),
            _ => path.starts_with(&entry.path),
        };
        has_path && entry.matcher.method.as_ref().is_none_or(|it| it == method)
    });
    found.map(|entry| entry.rule.name.as_str())
}

proptest! {
    #[test]
    fn joined_prefixes_give_each_request_to_the_same_rule(written in vec(any_rule(), 1..6)) {
        let rules = rules_of(written);

        let separate = ordered(&rules);
        let joined = ordered_with(&rules, &PrefixRoutes::joined(&rules));

        for method in METHODS {
            for path in PATHS {
                let expected = chosen(&separate, method, path);
                prop_assert_eq!(chosen(&joined, method, path), expected, "{} {}", method, path);
            }
        }
    }
}
