//! Converts a MeshGatewayRoute to a MeshHTTPRoute or a MeshTCPRoute for each MeshGateway that it
//! selects.

use super::{
    draft::{Draft, Drafts, Unconvertible, spec},
    input::Input,
};
use ikada_model::{
    Kind, Resource, Tags,
    kinds::{mesh_gateway::MeshGateway, mesh_gateway_route::MeshGatewayRoute},
    labels::TAG_SERVICE,
};
use ikada_policy::{
    gateway::{Rule, rules_of_gateway_route},
    legacy::Rank,
};
use serde_json::{Value, json};
use std::sync::Arc;

pub(super) fn convert(input: &Input<'_>, policy: &Resource) -> Drafts {
    let route = spec::<MeshGatewayRoute>(policy)?;
    let conf = route.conf.as_ref().ok_or(Unconvertible::Unreadable)?;
    let rules = rules_of_gateway_route(&Arc::new(policy.clone()), conf.http.is_some());
    let (kind, mut to) = match &conf.http {
        Some(http) => (
            Kind::MeshHTTPRoute,
            json!({
                "hostnames": http.hostnames,
                "rules": rules.iter().map(|rule| http_rule(rule)).collect::<Value>(),
            }),
        ),
        // The backends of all rules share the connections.
        None => (
            Kind::MeshTCPRoute,
            json!({
                "rules": [{"default": {"backendRefs": backends(rules.iter().map(|rule| &**rule))}}],
            }),
        ),
    };
    to["targetRef"] = json!({"kind": "Mesh"});
    tidy(&mut to);
    let mut drafts = Vec::new();
    for selector in &route.selectors {
        let mut tags: Tags = selector.tags.clone();
        let service = tags.remove(TAG_SERVICE).filter(|service| service != "*");
        if let Some((key, _)) = tags.iter().find(|(_, value)| *value == "*") {
            return Err(Unconvertible::WildcardTag(key.clone()));
        }
        for gateway in input.of_kind(Kind::MeshGateway) {
            let served: Vec<_> = spec::<MeshGateway>(gateway)?
                .selectors
                .iter()
                .filter_map(|selector| selector.tags.get(TAG_SERVICE))
                .collect();
            let mut tags = tags.clone();
            match &service {
                Some(service)
                    if !served
                        .iter()
                        .any(|other| *other == service || *other == "*") =>
                {
                    continue;
                }
                Some(service) if served.iter().any(|other| *other != service) => {
                    drop(tags.insert(TAG_SERVICE.to_owned(), service.clone()))
                }
                _ => {}
            }
            let mut target =
                json!({"kind": "MeshGateway", "name": gateway.display_name(), "tags": tags});
            tidy(&mut target);
            drafts.push(Draft {
                kind,
                rank: Rank::default(),
                spec: json!({"targetRef": target, "to": [to]}),
            });
        }
    }
    if drafts.is_empty() {
        Err(Unconvertible::NoGateway)
    } else {
        Ok(drafts)
    }
}

/// If no backend has a weight, all get the same share.
fn backends<'r>(rules: impl Iterator<Item = &'r Rule>) -> Vec<Value> {
    let all: Vec<_> = rules.flat_map(|rule| &rule.backends).collect();
    let has_weights = all.iter().any(|backend| backend.weight() > 0);
    all.iter()
        .map(|backend| json!(backend))
        .map(|mut backend| {
            backend["weight"] = if has_weights {
                backend["weight"].take()
            } else {
                json!(1)
            };
            backend
        })
        .collect()
}

fn http_rule(rule: &Rule) -> Value {
    json!({
        "matches": rule.matches,
        "default": {"filters": rule.filters, "backendRefs": backends([rule].into_iter())},
    })
}

/// Removes what is empty, and spells the rest as the successors demand.
fn tidy(value: &mut Value) {
    value.as_array_mut().into_iter().flatten().for_each(tidy);
    let Some(fields) = value.as_object_mut() else {
        return;
    };
    fields.values_mut().for_each(tidy);
    fields.retain(|field, value| {
        ![json!(null), json!([]), json!(false)].contains(value)
            && (field != "tags" || *value != json!({}))
    });
    let is_header = fields.contains_key("name") && fields.contains_key("value");
    match (value["type"].as_str(), value["value"].as_str()) {
        (Some("PathPrefix"), Some(prefix)) => {
            value["value"] = format!("/{}", prefix.trim_matches('/')).into()
        }
        (None, _) if is_header => {
            value["name"] = value["name"]
                .as_str()
                .unwrap_or_default()
                .to_lowercase()
                .into()
        }
        _ if value["kind"] == "MeshServiceSubset" && value["tags"].is_null() => {
            value["kind"] = "MeshService".into()
        }
        _ => {}
    }
    for header in value
        .get_mut("headers")
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
    {
        header["name"] = header["name"]
            .as_str()
            .unwrap_or_default()
            .to_lowercase()
            .into();
    }
}
