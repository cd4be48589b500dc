//! Reads the values of the chart as Helm does: its defaults, then files, then `--set`.

use crate::base::schema::{Schema, Subschema};
use anyhow::{Context, Result, bail, ensure};
use ikada_model::JsonExt;
use serde_json::{Value, json};

/// Lays `over` on `values`. A null removes a key.
pub fn merge(values: &mut Value, over: Value) {
    match (values, over) {
        (Value::Object(values), Value::Object(over)) => {
            for (key, value) in over {
                if value.is_null() {
                    values.remove(&key);
                } else {
                    merge(values.entry(key).or_insert(Value::Null), value);
                }
            }
        }
        (values, over) => *values = over,
    }
}

/// Splits at each `separator` that is neither escaped by a backslash nor in braces.
fn split(text: &str, separator: char) -> Vec<&str> {
    let mut is_escaped = false;
    let mut is_in_list = false;
    let splits = |c: char| {
        let is_plain = !std::mem::replace(&mut is_escaped, false);
        match c {
            '\\' if is_plain => is_escaped = true,
            '{' | '}' if is_plain => is_in_list = c == '{',
            _ => {}
        }
        is_plain && !is_in_list && c == separator
    };
    text.split(splits).collect()
}

fn unescape(text: &str) -> String {
    text.split("\\\\")
        .map(|part| part.replace('\\', ""))
        .collect::<Vec<_>>()
        .join("\\")
}

fn scalar(text: &str) -> Value {
    let typed = serde_json::from_str(text)
        .ok()
        .filter(|value: &Value| value.is_boolean() || value.is_null() || value.is_i64());
    typed.unwrap_or_else(|| unescape(text).into())
}

/// Applies `a.b=1,c={x,y}`.
pub fn set(values: &mut Value, assignments: &str) -> Result<()> {
    for assignment in split(assignments, ',') {
        let (path, value) = assignment
            .split_once('=')
            .with_context(|| format!("--set {assignment}: write it as KEY=VALUE"))?;
        ensure!(
            !path.contains('['),
            "--set {path}: write a list as KEY={{A,B}}, or put it into a file for --values"
        );
        let value = match value
            .strip_prefix('{')
            .and_then(|list| list.strip_suffix('}'))
        {
            Some(list) => split(list, ',').into_iter().map(scalar).collect(),
            None => scalar(value),
        };
        let keys = split(path, '.');
        ensure!(keys.len() <= 32, "--set: a key has more than 32 parts");
        merge(
            values,
            keys.into_iter()
                .rev()
                .fold(value, |value, key| json!({ unescape(key): value })),
        );
    }
    Ok(())
}

/// Validates with the keywords that the chart's schema uses.
pub fn validate(schema: &Schema, value: &Value, path: &str) -> Result<()> {
    let has_type = match schema.r#type.as_str() {
        Some("object") => value.is_object(),
        Some("array") => value.is_array(),
        Some("string") => value.is_string(),
        Some("boolean") => value.is_boolean(),
        Some("integer") => value.is_i64(),
        _ => true,
    };
    ensure!(
        has_type,
        "the value {path} must be of type {}",
        schema.r#type
    );
    ensure!(
        schema
            .r#enum
            .as_array()
            .is_none_or(|allowed| allowed.contains(value)),
        "the value {path} must be one of {}",
        schema.r#enum
    );
    ensure!(
        schema.minimum.is_null() || value.as_i64() >= schema.minimum.as_i64(),
        "the value {path} must be at least {}",
        schema.minimum
    );
    for (key, field) in value.entries() {
        let path = if path.is_empty() {
            key.clone()
        } else {
            format!("{path}.{key}")
        };
        match schema.properties.get(key) {
            Some(schema) => validate(schema, field, &path)?,
            None if matches!(schema.additional_properties, Subschema::Forbidden) => {
                bail!("the chart has no value {path}; --dump-values lists those that it has")
            }
            None => {}
        }
    }
    Ok(())
}
