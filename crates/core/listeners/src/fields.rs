//! Reads and writes the fields of an encoded protobuf message, whether they are known or not.

use bytes::Bytes;
use envoy_types::pb::google::protobuf::Any;
use ikada_message::message;
use prost::{
    Message, Name,
    encoding::{
        DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint, skip_field,
    },
};

struct Field {
    tag: u32,
    /// The key, the length and the value.
    encoded: Bytes,
    value: Bytes,
}

#[derive(Default)]
pub struct Fields(Vec<Field>);

impl Fields {
    pub fn parse(message: &Bytes) -> Option<Fields> {
        let offset = |rest: &[u8]| message.len() - rest.len();
        let mut fields = Vec::new();
        let mut rest: &[u8] = message;
        while !rest.is_empty() {
            let start = offset(rest);
            let (tag, wire_type) = decode_key(&mut rest).ok()?;
            let mut value = rest;
            skip_field(wire_type, tag, &mut rest, DecodeContext::default()).ok()?;
            if wire_type == WireType::LengthDelimited {
                decode_varint(&mut value).ok()?;
            }
            fields.push(Field {
                tag,
                encoded: message.slice(start..offset(rest)),
                value: message.slice(offset(value)..offset(rest)),
            });
        }
        Some(Fields(fields))
    }

    pub fn all(&self, tag: u32) -> impl Iterator<Item = &Bytes> {
        let fields = self.0.iter().filter(move |field| field.tag == tag);
        fields.map(|field| &field.value)
    }

    /// The value of a field that occurs exactly once.
    pub fn one(&self, tag: u32) -> Option<&Bytes> {
        let mut values = self.all(tag);
        values.next().filter(|_| values.next().is_none())
    }

    pub fn text(&self, tag: u32) -> &str {
        let text = self.one(tag).and_then(|value| str::from_utf8(value).ok());
        text.unwrap_or_default()
    }

    pub fn has_any(&self, tags: &[u32]) -> bool {
        self.0.iter().any(|field| tags.contains(&field.tag))
    }

    pub fn has_only(&self, tags: &[u32]) -> bool {
        self.0.iter().all(|field| tags.contains(&field.tag))
    }

    pub fn remove(&mut self, tag: u32) {
        self.0.retain(|field| field.tag != tag);
    }

    /// Encodes the message with only these fields.
    pub fn only(&self, tags: &[u32]) -> Vec<u8> {
        self.encode(|tag| tags.contains(&tag))
    }

    /// Encodes the message without these fields.
    pub fn without(&self, tags: &[u32]) -> Vec<u8> {
        self.encode(|tag| !tags.contains(&tag))
    }

    fn encode(&self, keeps: impl Fn(u32) -> bool) -> Vec<u8> {
        let mut message = Vec::new();
        for field in self.0.iter().filter(|field| keeps(field.tag)) {
            message.extend_from_slice(&field.encoded);
        }
        message
    }
}

/// Appends a string or an encoded message as a field.
pub fn put(message: &mut Vec<u8>, tag: u32, value: impl AsRef<[u8]>) {
    let value = value.as_ref();
    encode_key(tag, WireType::LengthDelimited, message);
    encode_varint(value.len() as u64, message);
    message.extend_from_slice(value);
}

/// Decodes a message that has no unknown field.
pub fn decode_known<M: Message + Default>(encoded: &[u8]) -> Option<M> {
    let message = M::decode(encoded).ok()?;
    (message.encoded_len() == encoded.len()).then_some(message)
}

/// Packs an encoded message of the type `M`.
pub fn pack_as<M: Name>(value: Vec<u8>) -> Any {
    message!(Any {
        type_url: M::type_url(),
        value,
    })
}

pub fn pack<M: Name>(message: &M) -> Any {
    pack_as::<M>(message.encode_to_vec())
}
