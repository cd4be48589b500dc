//! Suite `proxypatch`: modifications of resources, each with what it was generated for.

use super::EvalError;
use crate::corpus::Case;
use anyhow::Context;
use ikada_envoy::{Generated, apply_modifications as apply, json, type_urls};
use ikada_model::kinds::mesh_proxy_patch::Modification;
use serde_json::{Value, json};

/// `apply-modifications`.
pub fn apply_modifications(case: &Case) -> Result<Value, EvalError> {
    let input = case
        .documents("input")?
        .into_iter()
        .next()
        .unwrap_or_default();
    let all = |field: &str| {
        input
            .get(field)
            .and_then(Value::as_array)
            .cloned()
            .unwrap_or_default()
    };
    // The resources do not say what they are; the name of the case does.
    let type_url = if case.field("id").contains("/cluster.") {
        type_urls::CLUSTER
    } else {
        type_urls::LISTENER
    };
    let mut resources = Vec::new();
    for given in all("resources") {
        let text = |v: Option<&Value>| v.and_then(Value::as_str).unwrap_or_default().to_owned();
        let resource = given.get("resource").context("a resource is missing")?;
        let bytes = json::from_value(type_url, resource).map_err(anyhow::Error::from)?;
        let name = text(resource.get("name")).into();
        resources.push((
            text(given.get("origin")),
            Generated {
                name,
                type_url,
                version: 0,
                bytes: bytes.into(),
            },
        ));
    }
    let modifications: Vec<Modification> =
        serde_json::from_value(Value::Array(all("modifications"))).context("modifications")?;
    let mut out = Vec::new();
    for r in apply(resources, &modifications).map_err(anyhow::Error::msg)? {
        let mut resource = json::to_value(r.type_url, &r.bytes).map_err(anyhow::Error::from)?;
        if let Value::Object(fields) = &mut resource {
            fields.insert("@type".to_owned(), r.type_url.into());
        }
        out.push(json!({ "name": &*r.name, "resource": resource }));
    }
    Ok(json!({ "resources": out }))
}
