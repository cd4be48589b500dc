//! Kuma's internal dump of rules.

use ikada_model::{Kind, Kri, Resource, Tags, TargetRef, rest};
use ikada_policy::{
    InboundKey, InboundRule, ResourceRule, RuleOrigin, SubsetRule, ToRules, rules::GatewayRules,
};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;

/// How the metadata of resources look.
#[derive(Clone, Copy)]
pub enum MetaForm {
    /// As over REST.
    Rest,
    /// As Kuma's own test metadata; meshes are as over REST there too.
    Test,
}

pub fn meta(r: &Resource, form: MetaForm) -> Value {
    match form {
        MetaForm::Test if r.kind() != Kind::Mesh => json!({
            "CreationTime": r.creation_time.to_string(),
            "ModificationTime": r.modification_time.to_string(),
            "Labels": r.labels,
            "Mesh": r.mesh(),
            "Name": r.name(),
            "NameExtensions": null,
            "Version": "",
        }),
        _ => {
            let mut m = rest::meta(r);
            m.remove("snis");
            Value::Object(m)
        }
    }
}

/// A policy as an item of a list.
pub fn policy(r: &Resource) -> Value {
    let mut m = rest::meta(r);
    m.insert("spec".to_owned(), r.spec.value().clone());
    Value::Object(m)
}

pub fn target_ref(t: &TargetRef) -> Value {
    let mut m = Map::new();
    let mut text = |k: &str, v: &str| {
        if !v.is_empty() {
            m.insert(k.to_owned(), v.into());
        }
    };
    text("kind", t.kind.as_str());
    text("name", &t.name);
    text("namespace", &t.namespace);
    text("sectionName", &t.section_name);
    let mut map = |k: &str, v: &Tags| m.insert(k.to_owned(), json!(v));
    map("labels", &t.labels);
    map("tags", &t.tags);
    m.insert(
        "proxyTypes".to_owned(),
        json!(t.proxy_types.as_deref().unwrap_or_default()),
    );
    Value::Object(m)
}

fn rule_origin(o: &RuleOrigin, form: MetaForm) -> Value {
    json!({ "Resource": meta(&o.policy, form), "RuleIndex": o.index })
}

pub fn subset_rule(r: &SubsetRule) -> Value {
    let by_matches: Map<String, Value> = r
        .origin_by_matches
        .iter()
        .map(|(h, p)| (h.clone(), meta(p, MetaForm::Rest)))
        .collect();
    json!({
        "Subset": r.subset.iter().map(
            |t| json!({"Key": t.key, "Value": t.value, "Not": t.not})
        ).collect::<Vec<_>>(),
        "Conf": *r.conf,
        "Origin": r.origins.iter().map(|p| meta(p, MetaForm::Rest)).collect::<Vec<_>>(),
        "OriginByMatches": by_matches,
    })
}

pub fn subset_rules(rules: &[SubsetRule]) -> Value {
    rules.iter().map(subset_rule).collect()
}

pub fn inbound_rules(rules: &[InboundRule]) -> Value {
    rules
        .iter()
        .map(|r| {
            json!({
                "match": r.r#match,
                "conf": *r.conf.tree(),
                "origin": rule_origin(&r.origin, MetaForm::Rest),
            })
        })
        .collect()
}

pub fn resource_rules(rules: &BTreeMap<Kri, ResourceRule>, form: MetaForm) -> Value {
    let rule = |r: &ResourceRule| {
        let by_matches: Map<String, Value> = r
            .origin_by_matches
            .iter()
            .map(|(h, o)| (h.clone(), rule_origin(o, form)))
            .collect();
        json!({
            "Resource": meta(&r.resource, form),
            "ResourceSectionName": r.section,
            "Conf": r.conf.iter().map(|c| (**c).clone()).collect::<Vec<_>>(),
            "Origin": r.origins.iter().map(|o| rule_origin(o, form)).collect::<Vec<_>>(),
            "OriginByMatches": by_matches,
        })
    };
    Value::Object(
        rules
            .iter()
            .map(|(k, r)| (k.to_string(), rule(r)))
            .collect(),
    )
}

pub fn to_rules(t: &ToRules) -> Value {
    json!({
        "Rules": subset_rules(&t.subset),
        "ResourceRules": resource_rules(&t.resource, MetaForm::Rest),
    })
}

pub fn gateway_rules(g: &GatewayRules) -> Value {
    let hostnames: Map<String, Value> = g
        .by_listener_and_hostname
        .iter()
        .map(|(k, t)| (format!("{}:{}", k.listener, k.hostname), to_rules(t)))
        .collect();
    json!({
        "ByListener": by_key(&g.by_listener, |t| to_rules(t)),
        "ByListenerAndHostname": hostnames,
    })
}

pub fn by_key<T>(map: &BTreeMap<InboundKey, T>, dump: impl Fn(&T) -> Value) -> Value {
    Value::Object(map.iter().map(|(k, v)| (k.to_string(), dump(v))).collect())
}
