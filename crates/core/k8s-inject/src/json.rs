//! Reads and edits JSON of any shape. A value of the wrong type counts as empty, where indexing it
//! would panic.

use crate::annotations::Strings;
use serde_json::{Map, Value};

pub fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

pub fn strings(value: &Value) -> Strings {
    value
        .as_object()
        .into_iter()
        .flatten()
        .filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned())))
        .collect()
}

pub fn fields(value: &mut Value) -> &mut Map<String, Value> {
    match value {
        Value::Object(fields) => fields,
        other => {
            *other = Map::new().into();
            fields(other)
        }
    }
}

/// A field, which is added as null if it is missing.
pub fn field<'a>(value: &'a mut Value, name: &str) -> &'a mut Value {
    fields(value).entry(name).or_insert(Value::Null)
}

/// The list in a field, which is added if it is missing.
pub fn items<'a>(value: &'a mut Value, name: &str) -> &'a mut Vec<Value> {
    fn as_list(value: &mut Value) -> &mut Vec<Value> {
        match value {
            Value::Array(items) => items,
            other => {
                *other = Value::Array(Vec::new());
                as_list(other)
            }
        }
    }
    as_list(field(value, name))
}
