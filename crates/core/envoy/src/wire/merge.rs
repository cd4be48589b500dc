//! Protobuf messages merged as policies write them, and messages of any type encoded canonically.

use crate::wire::{
    encode::canonical,
    json::{self, JsonError},
};
use prost_reflect::{DynamicMessage, ReflectMessage, Value, prost::Message};

const ANY: &str = "google.protobuf.Any";
/// Fields of an `Any`.
const TYPE_URL: u32 = 1;
const CONTENT: u32 = 2;

/// Merges the fields that are set in `patch` into a message of the same type: messages in it are
/// merged in their turn, lists become longer, entries of maps and everything else are replaced.
/// What is packed is merged where it has the same type.
pub(crate) fn merge(into: &mut DynamicMessage, mut patch: DynamicMessage) -> Result<(), JsonError> {
    if into.descriptor().full_name() == ANY {
        return merge_packed(into, patch);
    }
    for (field, value) in patch.take_fields().collect::<Vec<_>>() {
        let whole = |m: &DynamicMessage| {
            let name = m.descriptor().full_name().to_owned();
            name.starts_with("google.protobuf.") && name != ANY && name != "google.protobuf.Struct"
        };
        match value {
            Value::List(more) if into.has_field(&field) => {
                if let Value::List(items) = into.get_field_mut(&field) {
                    items.extend(more);
                }
            }
            Value::Map(more) if into.has_field(&field) => {
                if let Value::Map(entries) = into.get_field_mut(&field) {
                    entries.extend(more);
                }
            }
            Value::Message(message) if into.has_field(&field) && !whole(&message) => {
                if let Value::Message(into) = into.get_field_mut(&field) {
                    merge(into, message)?;
                }
            }
            value => into.set_field(&field, value),
        }
    }
    Ok(())
}

/// Type and content of an `Any`.
pub(crate) fn packed(any: &DynamicMessage) -> (String, Vec<u8>) {
    let type_url = any
        .get_field_by_number(TYPE_URL)
        .and_then(|v| Some(v.as_str()?.to_owned()))
        .unwrap_or_default();
    let content = any
        .get_field_by_number(CONTENT)
        .and_then(|v| Some(v.as_bytes()?.to_vec()))
        .unwrap_or_default();
    (type_url, content)
}

fn merge_packed(into: &mut DynamicMessage, patch: DynamicMessage) -> Result<(), JsonError> {
    let (old_type, old) = packed(into);
    let (new_type, new) = packed(&patch);
    if old_type != new_type {
        *into = patch;
        return Ok(());
    }
    let mut message = json::decode(&old_type, &old)?;
    merge(&mut message, json::decode(&new_type, &new)?)?;
    into.set_field_by_number(CONTENT, Value::Bytes(message.encode_to_vec().into()));
    Ok(())
}

/// Canonical bytes of a message with everything that is packed in it.
pub(crate) fn encode(mut message: DynamicMessage) -> Vec<u8> {
    repack(&mut message);
    canonical(message.descriptor().full_name(), message.encode_to_vec())
}

fn repack(message: &mut DynamicMessage) {
    if message.descriptor().full_name() == ANY {
        let (type_url, content) = packed(message);
        if let Ok(inner) = json::decode(&type_url, &content) {
            message.set_field_by_number(CONTENT, Value::Bytes(encode(inner).into()));
        }
        return;
    }
    for (_, value) in message.fields_mut() {
        match value {
            Value::Message(m) => repack(m),
            Value::List(items) => items
                .iter_mut()
                .filter_map(Value::as_message_mut)
                .for_each(repack),
            Value::Map(entries) => entries
                .values_mut()
                .filter_map(Value::as_message_mut)
                .for_each(repack),
            _ => {}
        }
    }
}
