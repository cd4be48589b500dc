//! Reads Envoy's JSON as people write it in patches, as leniently as Kuma's decoder (Go's
//! `jsonpb`).
//!
//! Durations may have any unit (`250ms`, `2m`). Fields that the message does not have are left out.
//! A field may be given under both its names, and of several members of a oneof the one that is
//! declared last counts. An unknown name of an enum value is an error.

use crate::wire::json::{self, JsonError};
use ikada_model::{UnmarshalError, go};
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor};
use serde_json::{Map, Value};
use std::collections::BTreeSet;

const ANY: &str = "google.protobuf.Any";
const DURATION: &str = "google.protobuf.Duration";

/// Why JSON cannot be read as a protobuf message.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error(transparent)]
    Value(#[from] UnmarshalError),
    #[error(transparent)]
    Shape(#[from] serde_json::Error),
}

/// Reads messages and notes the fields that it leaves out.
#[derive(Default)]
pub(crate) struct Reader {
    /// Each as `Message.field`.
    pub(crate) unknown: BTreeSet<String>,
}

/// A message from JSON that a policy has written or changed.
pub(crate) fn read(type_url: &str, value: &Value) -> Result<DynamicMessage, JsonError> {
    let read = Reader::default().read(&json::descriptor(type_url)?, value);
    read.map_err(|error| JsonError::Malformed {
        type_url: type_url.to_owned(),
        message: error.to_string(),
    })
}

/// A field by either of its names.
pub(crate) fn field(message: &MessageDescriptor, name: &str) -> Option<FieldDescriptor> {
    message
        .get_field_by_json_name(name)
        .or_else(|| message.get_field_by_name(name))
}

/// The type has a JSON form of its own.
pub(crate) fn is_well_known(message: &MessageDescriptor) -> bool {
    message.package_name() == "google.protobuf"
}

impl Reader {
    /// Nothing at all is read as an empty message.
    pub(crate) fn read(
        &mut self,
        message: &MessageDescriptor,
        value: &Value,
    ) -> Result<DynamicMessage, ReadError> {
        let strict = if value.is_null() {
            Value::Object(Map::new())
        } else {
            self.message(message, value)?
        };
        DynamicMessage::deserialize(message.clone(), strict).map_err(ReadError::Shape)
    }

    /// Notes a field that a message does not have.
    pub(crate) fn leave_out(&mut self, message: &MessageDescriptor, name: &str) {
        self.unknown
            .insert(format!("{}.{name:.100}", message.name()));
    }

    fn message(
        &mut self,
        message: &MessageDescriptor,
        value: &Value,
    ) -> Result<Value, UnmarshalError> {
        match (message.full_name(), value) {
            (DURATION, Value::String(text)) => match go::parse_duration(text) {
                Ok(nanos) => Ok(go::format_proto_duration(nanos).into()),
                // Protobuf's own form reaches further than Go's 292 years.
                Err(_)
                    if text
                        .strip_suffix('s')
                        .is_some_and(|seconds| seconds.parse::<u64>().is_ok()) =>
                {
                    Ok(value.clone())
                }
                Err(cause) => Err(UnmarshalError::ProtoDuration { cause }),
            },
            (ANY, Value::Object(fields)) => self.packed(fields),
            (_, Value::Object(fields)) if !is_well_known(message) => {
                self.fields(message, fields.iter()).map(Value::Object)
            }
            _ => Ok(value.clone()),
        }
    }

    fn packed(&mut self, fields: &Map<String, Value>) -> Result<Value, UnmarshalError> {
        // Without a known type, reading it gives the error.
        let Some((url, message)) = fields
            .get("@type")
            .and_then(|url| Some((url, json::descriptor(url.as_str()?).ok()?)))
        else {
            return Ok(fields.clone().into());
        };
        let mut out = match fields.get("value").filter(|_| is_well_known(&message)) {
            Some(value) => Map::from_iter([("value".to_owned(), self.message(&message, value)?)]),
            None => self.fields(&message, fields.iter().filter(|(name, _)| *name != "@type"))?,
        };
        out.insert("@type".to_owned(), url.clone());
        Ok(out.into())
    }

    fn fields<'v>(
        &mut self,
        message: &MessageDescriptor,
        given: impl Iterator<Item = (&'v String, &'v Value)>,
    ) -> Result<Map<String, Value>, UnmarshalError> {
        let mut out = Map::new();
        for (name, value) in given {
            match field(message, name) {
                Some(field) => {
                    drop(out.insert(field.json_name().to_owned(), self.field(&field, value)?))
                }
                None => self.leave_out(message, name),
            }
        }
        for oneof in message.oneofs() {
            let mut members: Vec<_> = oneof
                .fields()
                .filter(|field| {
                    out.get(field.json_name())
                        .is_some_and(|value| !value.is_null())
                })
                .collect();
            members.pop();
            members
                .iter()
                .for_each(|overruled| drop(out.remove(overruled.json_name())));
        }
        Ok(out)
    }

    fn field(&mut self, field: &FieldDescriptor, value: &Value) -> Result<Value, UnmarshalError> {
        match (field.kind(), value) {
            (Kind::Message(entry), Value::Object(entries)) if field.is_map() => {
                let kind = entry.map_entry_value_field().kind();
                entries
                    .iter()
                    .map(|(key, value)| Ok((key.clone(), self.value(&kind, value)?)))
                    .collect()
            }
            (kind, Value::Array(items)) if field.is_list() => {
                items.iter().map(|item| self.value(&kind, item)).collect()
            }
            (kind, _) => self.value(&kind, value),
        }
    }

    fn value(&mut self, kind: &Kind, value: &Value) -> Result<Value, UnmarshalError> {
        match (kind, value) {
            (Kind::Message(message), _) => self.message(message, value),
            (Kind::Enum(of), Value::String(name)) if of.get_value_by_name(name).is_none() => {
                Err(UnmarshalError::UnknownEnumName {
                    name: name.to_owned(),
                    enumeration: of.full_name().to_owned(),
                })
            }
            _ => Ok(value.clone()),
        }
    }
}
