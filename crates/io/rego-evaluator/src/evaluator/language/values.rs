//! Looks into values, and combines them.

use crate::evaluator::value::Value;
use serde_json::Value as Json;
use std::collections::{BTreeMap, BTreeSet};

pub(super) fn is_collection(value: &Value) -> bool {
    matches!(value, Value::Array(_) | Value::Object(_) | Value::Set(_))
}

/// A set of values. Of two that are equal, such as `1` and `1.0`, it keeps the first.
pub(super) fn set(members: Vec<Value>) -> Value {
    let mut set = BTreeSet::new();
    set.extend(members);
    set.into()
}

/// Whether `member in collection` is true.
pub(super) fn has(collection: &Value, member: &Value) -> bool {
    match collection {
        Value::Array(items) => items.iter().any(|item| item == member),
        Value::Object(fields) => fields.iter().any(|(_, value)| value == member),
        Value::Set(members) => members.contains(member),
        _ => false,
    }
}

/// The keys and the values of a collection, in OPA's order.
pub(super) fn entries(collection: &Value) -> Box<dyn Iterator<Item = (Value, &Value)> + '_> {
    match collection {
        Value::Array(items) => Box::new(items.iter().enumerate().map(|(at, it)| (at.into(), it))),
        Value::Object(fields) => Box::new(fields.iter().map(|(key, it)| (key.clone(), it))),
        Value::Set(members) => Box::new(members.iter().map(|it| (it.clone(), it))),
        _ => Box::new(std::iter::empty()),
    }
}

fn fields_of(value: Option<&Value>) -> BTreeMap<Value, Value> {
    value
        .and_then(Value::as_object)
        .cloned()
        .unwrap_or_default()
}

/// Puts a value at a path, as `with` does. What is not an object on the way is lost.
pub(super) fn replace(document: Option<Value>, path: &[Value], value: Value) -> Value {
    let Some((key, rest)) = path.split_first() else {
        return value;
    };
    let mut fields = fields_of(document.as_ref());
    let inner = replace(fields.remove(key), rest, value);
    fields.insert(key.clone(), inner);
    fields.into()
}

/// Merges objects at every depth. Of two other values, the first counts.
pub(super) fn merge(first: &Value, second: &Value) -> Value {
    if !matches!((first, second), (Value::Object(_), Value::Object(_))) {
        return first.clone();
    }
    let mut fields = fields_of(Some(second));
    for (key, value) in entries(first) {
        let merged = fields.get(&key).map(|other| merge(value, other));
        fields.insert(key, merged.unwrap_or_else(|| value.clone()));
    }
    fields.into()
}

/// Converts a value as OPA does: a set becomes an array, and a key becomes a string. It is `None`
/// if that takes more than about `room` bytes.
pub fn to_json(value: &Value, room: &mut usize) -> Option<Json> {
    let text = value.as_string().map_or(0, |text| text.len());
    *room = room.checked_sub(size_of::<Value>() + text)?;
    match value {
        Value::Array(_) | Value::Set(_) => entries(value)
            .map(|(_, item)| to_json(item, room))
            .collect(),
        Value::Object(_) => entries(value)
            .map(|(key, value)| {
                let key = match to_json(&key, room)? {
                    Json::String(key) => key,
                    other => escaped_as_in_go(&other.to_string()),
                };
                Some((key, to_json(value, room)?))
            })
            .collect(),
        Value::Null => Some(Json::Null),
        Value::Bool(truth) => Some((*truth).into()),
        Value::Number(number) => number.to_json().map(Json::Number),
        Value::String(text) => Some((**text).into()),
    }
}

fn escaped_as_in_go(json: &str) -> String {
    let escape = |letter: char| match letter {
        '<' | '>' | '&' | '\u{2028}' | '\u{2029}' => format!("\\u{:04x}", u32::from(letter)),
        _ => letter.to_string(),
    };
    json.chars().map(escape).collect()
}
