//! Edits JSON of any shape. A value of the wrong type is replaced, where indexing it would panic.

use serde_json::{Map, Value};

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
pub fn list_field<'a>(value: &'a mut Value, name: &str) -> &'a mut Vec<Value> {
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
