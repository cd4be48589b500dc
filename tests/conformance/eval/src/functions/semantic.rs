//! Bodies of `validation-policies` that the schema refuses, judged by the rules of their kind
//! alone.

use crate::corpus::{self, Case};
use anyhow::{Context, Result};
use ikada_model::{Labels, decode};
use serde_json::{Value, json};

/// The violations of the body of the first step.
pub fn violations(case: &Case) -> Result<Value> {
    let file = case.spec["steps"][0]["body"]
        .as_str()
        .context("the first step has no body")?;
    let mut body: Value = serde_json::from_slice(&std::fs::read(case.dir.join(file))?)?;
    // Go reads a number of YAML into a map of texts as a text.
    for (_, tag) in body
        .pointer_mut("/spec/targetRef/tags")
        .and_then(Value::as_object_mut)
        .into_iter()
        .flatten()
        .filter(|(_, v)| v.is_number())
    {
        *tag = tag.to_string().into();
    }
    let text = |field: &str| body[field].as_str().unwrap_or_default();
    let found = decode::validate(
        corpus::kind(text("type"))?,
        text("mesh"),
        text("name"),
        &Labels::new(),
        &body["spec"],
    );
    Ok(json!({"violations": found.iter().map(ToString::to_string).collect::<Vec<_>>()}))
}
