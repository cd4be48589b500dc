//! The keywords of JSON Schema that the resource kinds and the chart use.

use super::lenient;
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;

/// A keyword of the type `Value` is null if the schema lacks it.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Schema {
    /// One name, or a list of names.
    pub r#type: Value,
    pub description: String,
    pub properties: BTreeMap<String, Schema>,
    pub required: Vec<String>,
    pub additional_properties: Subschema,
    pub items: Subschema,
    pub read_only: bool,
    pub r#enum: Value,
    pub default: Value,
    pub minimum: Value,
    pub maximum: Value,
    pub examples: Value,
}

/// The schema of a list's items or a map's values.
#[derive(Default, Deserialize)]
#[serde(from = "Value")]
pub enum Subschema {
    #[default]
    Any,
    Forbidden,
    Of(Box<Schema>),
}

impl From<Value> for Subschema {
    fn from(value: Value) -> Self {
        match value {
            Value::Object(_) => Subschema::Of(lenient::read(&value)),
            Value::Bool(false) => Subschema::Forbidden,
            _ => Subschema::Any,
        }
    }
}
