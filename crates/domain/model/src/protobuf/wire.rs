//! The wire form of canonical JSON, for control planes that speak protobuf to each other.
//!
//! Encoding is deterministic as Go's is: fields by number, maps by key, defaults left out. Decoding
//! gives canonical JSON; fields that the table does not have are skipped, as every protobuf reader
//! does.

use super::{Enum, Field, Message, Type, format_timestamp, is_default, shortest, single};
use crate::{UnmarshalError, go};
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use prost::encoding::{WireType, decode_key, decode_varint, encode_key, encode_varint};
use serde_json::{Map, Number, Value};
use thiserror::Error;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

/// Lists and objects of the JSON form within each other: as many as `serde_json` reads. So whatever
/// REST accepts can be sent, and whatever is received can be read again once it is stored.
const MAX_DEPTH: usize = 127;

/// Why something has no other form.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum WireError {
    /// The bytes are no protobuf.
    #[error("malformed protobuf: {0}")]
    Malformed(String),
    /// A field whose bytes are not what its type says.
    #[error("{0}: {1}")]
    Field(&'static str, String),
    /// Too deep.
    #[error("more than {MAX_DEPTH} levels")]
    Depth,
}

type Result<T> = std::result::Result<T, WireError>;

/// The bytes of a canonical value.
pub fn encode(message: &Message, value: &Value) -> Result<Vec<u8>> {
    let mut out = Vec::new();
    put_message(message, value, 0, &mut out)?;
    Ok(out)
}

/// The canonical value of these bytes.
pub fn decode(message: &Message, bytes: &[u8]) -> Result<Value> {
    get_message(message, bytes, 0)
}

fn deeper(depth: usize) -> Result<usize> {
    if depth < MAX_DEPTH {
        Ok(depth + 1)
    } else {
        Err(WireError::Depth)
    }
}

fn put_message(message: &Message, value: &Value, depth: usize, out: &mut Vec<u8>) -> Result<()> {
    let depth = deeper(depth)?;
    let mut fields: Vec<&Field> = message.fields.iter().collect();
    fields.sort_unstable_by_key(|f| f.number);
    for f in fields {
        let Some(value) = value.get(f.json) else {
            continue;
        };
        if f.oneof.is_empty() && is_default(&f.ty, value) {
            continue;
        }
        put_field(f, value, depth, out)?;
    }
    Ok(())
}

fn put_field(f: &Field, value: &Value, depth: usize, out: &mut Vec<u8>) -> Result<()> {
    match (&f.ty, value) {
        (Type::List(item), Value::Array(items)) if wire_type(item) != WireType::LengthDelimited => {
            let depth = deeper(depth)?;
            put_bytes(f.number, out, |out| {
                items
                    .iter()
                    .try_for_each(|v| put_payload(f.json, item, v, depth, out))
            })
        }
        (Type::List(item), Value::Array(items)) => {
            let depth = deeper(depth)?;
            items
                .iter()
                .try_for_each(|v| put_value(f.json, f.number, item, v, depth, out))
        }
        (Type::Map(item), Value::Object(entries)) => {
            let depth = deeper(depth)?;
            let mut entries: Vec<_> = entries.iter().collect();
            entries.sort_unstable_by_key(|(key, _)| *key);
            entries.into_iter().try_for_each(|(key, v)| {
                put_bytes(f.number, out, |out| {
                    put_text(1, key, out);
                    put_value(f.json, 2, item, v, depth, out)
                })
            })
        }
        (ty, value) => put_value(f.json, f.number, ty, value, depth, out),
    }
}

/// A field with one value, whatever it is.
fn put_value(
    name: &'static str,
    number: u32,
    ty: &Type,
    value: &Value,
    depth: usize,
    out: &mut Vec<u8>,
) -> Result<()> {
    if wire_type(ty) == WireType::LengthDelimited {
        return put_bytes(number, out, |out| put_payload(name, ty, value, depth, out));
    }
    encode_key(number, wire_type(ty), out);
    put_payload(name, ty, value, depth, out)
}

fn put_bytes(
    number: u32,
    out: &mut Vec<u8>,
    write: impl FnOnce(&mut Vec<u8>) -> Result<()>,
) -> Result<()> {
    let mut payload = Vec::new();
    write(&mut payload)?;
    encode_key(number, WireType::LengthDelimited, out);
    encode_varint(payload.len() as u64, out);
    out.append(&mut payload);
    Ok(())
}

fn put_text(number: u32, text: &str, out: &mut Vec<u8>) {
    encode_key(number, WireType::LengthDelimited, out);
    encode_varint(text.len() as u64, out);
    out.extend_from_slice(text.as_bytes());
}

/// What follows the key, and the length where there is one.
fn put_payload(
    name: &'static str,
    ty: &Type,
    value: &Value,
    depth: usize,
    out: &mut Vec<u8>,
) -> Result<()> {
    let odd = || WireError::Field(name, format!("{value} is not canonical"));
    let text = || value.as_str().ok_or_else(odd);
    match ty {
        Type::String => out.extend_from_slice(text()?.as_bytes()),
        Type::Bytes => out.extend(BASE64.decode(text()?).map_err(|_| odd())?),
        Type::Bool => encode_varint(u64::from(value.as_bool().ok_or_else(odd)?), out),
        Type::U32 => encode_varint(value.as_u64().ok_or_else(odd)?, out),
        Type::U64 => encode_varint(text()?.parse().map_err(|_| odd())?, out),
        Type::Float => {
            out.extend_from_slice(&(double(value).ok_or_else(odd)? as f32).to_le_bytes())
        }
        Type::Double => out.extend_from_slice(&double(value).ok_or_else(odd)?.to_le_bytes()),
        Type::Enum(e) => {
            let number = e
                .values
                .iter()
                .find(|(name, _)| value.as_str() == Some(name))
                .ok_or_else(odd)?
                .1;
            encode_varint(i64::from(number) as u64, out);
        }
        Type::Message(message) => put_message(message, value, depth, out)?,
        Type::BoolValue => put_wrapped(name, &Type::Bool, value, depth, out)?,
        Type::U32Value => put_wrapped(name, &Type::U32, value, depth, out)?,
        Type::FloatValue => put_wrapped(name, &Type::Float, value, depth, out)?,
        Type::DoubleValue => put_wrapped(name, &Type::Double, value, depth, out)?,
        Type::StringValue => put_wrapped(name, &Type::String, value, depth, out)?,
        Type::BytesValue => put_wrapped(name, &Type::Bytes, value, depth, out)?,
        Type::Duration => {
            let nanos = go::parse_duration(text()?).map_err(|_| odd())?;
            put_time(nanos / NANOS, nanos % NANOS, out);
        }
        Type::Timestamp => {
            let at = OffsetDateTime::parse(text()?, &Rfc3339).map_err(|_| odd())?;
            put_time(at.unix_timestamp(), i64::from(at.nanosecond()), out);
        }
        Type::Struct => put_struct(value.as_object().ok_or_else(odd)?, depth, out)?,
        Type::List(_) | Type::Map(_) => return Err(odd()),
    }
    Ok(())
}

fn put_wrapped(
    name: &'static str,
    ty: &Type,
    value: &Value,
    depth: usize,
    out: &mut Vec<u8>,
) -> Result<()> {
    if is_default(ty, value) {
        Ok(())
    } else {
        put_value(name, 1, ty, value, depth, out)
    }
}

const NANOS: i64 = 1_000_000_000;

/// A Duration or a Timestamp.
fn put_time(seconds: i64, nanos: i64, out: &mut Vec<u8>) {
    for (number, part) in [(1, seconds), (2, nanos)]
        .into_iter()
        .filter(|(_, part)| *part != 0)
    {
        encode_key(number, WireType::Varint, out);
        encode_varint(part as u64, out);
    }
}

fn put_struct(map: &Map<String, Value>, depth: usize, out: &mut Vec<u8>) -> Result<()> {
    let depth = deeper(depth)?;
    let mut entries: Vec<_> = map.iter().collect();
    entries.sort_unstable_by_key(|(key, _)| *key);
    entries.into_iter().try_for_each(|(key, value)| {
        put_bytes(1, out, |out| {
            put_text(1, key, out);
            put_bytes(2, out, |out| put_free(value, depth, out))
        })
    })
}

/// A `google.protobuf.Value`.
fn put_free(value: &Value, depth: usize, out: &mut Vec<u8>) -> Result<()> {
    match value {
        Value::Null => out.extend([1 << 3, 0]),
        Value::Number(n) => {
            encode_key(2, WireType::SixtyFourBit, out);
            out.extend_from_slice(&n.as_f64().unwrap_or_default().to_le_bytes());
        }
        Value::String(text) => put_text(3, text, out),
        Value::Bool(b) => out.extend([4 << 3, u8::from(*b)]),
        Value::Object(map) => put_bytes(5, out, |out| put_struct(map, depth, out))?,
        Value::Array(items) => {
            let depth = deeper(depth)?;
            put_bytes(6, out, |out| {
                items
                    .iter()
                    .try_for_each(|v| put_bytes(1, out, |out| put_free(v, depth, out)))
            })?;
        }
    }
    Ok(())
}

/// Also of the texts that stand for what JSON has no number for.
fn double(value: &Value) -> Option<f64> {
    value.as_f64().or_else(|| value.as_str()?.parse().ok())
}

fn wire_type(ty: &Type) -> WireType {
    match ty {
        Type::Bool | Type::U32 | Type::U64 | Type::Enum(_) => WireType::Varint,
        Type::Float => WireType::ThirtyTwoBit,
        Type::Double => WireType::SixtyFourBit,
        _ => WireType::LengthDelimited,
    }
}

/// A field as it was found.
#[derive(Clone, Copy)]
enum Raw<'a> {
    /// Also fixed numbers.
    Number(WireType, u64),
    Bytes(&'a [u8]),
}

impl<'a> Raw<'a> {
    fn wire_type(self) -> WireType {
        match self {
            Raw::Number(ty, _) => ty,
            Raw::Bytes(_) => WireType::LengthDelimited,
        }
    }
    fn bytes(self) -> &'a [u8] {
        match self {
            Raw::Number(..) => &[],
            Raw::Bytes(bytes) => bytes,
        }
    }
    fn number(self) -> u64 {
        match self {
            Raw::Number(_, n) => n,
            Raw::Bytes(_) => 0,
        }
    }
}

/// The fields of a message, in the order of the bytes.
fn split(mut bytes: &[u8]) -> Result<Vec<(u32, Raw<'_>)>> {
    let malformed = |e: prost::DecodeError| WireError::Malformed(e.to_string());
    let mut out = Vec::new();
    while !bytes.is_empty() {
        let (number, ty) = decode_key(&mut bytes).map_err(malformed)?;
        let raw = match ty {
            WireType::Varint => Raw::Number(ty, decode_varint(&mut bytes).map_err(malformed)?),
            WireType::SixtyFourBit => Raw::Number(ty, u64::from_le_bytes(take_array(&mut bytes)?)),
            WireType::ThirtyTwoBit => {
                Raw::Number(ty, u64::from(u32::from_le_bytes(take_array(&mut bytes)?)))
            }
            WireType::LengthDelimited => {
                let length = decode_varint(&mut bytes).map_err(malformed)?;
                Raw::Bytes(
                    usize::try_from(length)
                        .ok()
                        .and_then(|n| bytes.split_off(..n))
                        .ok_or_else(ends_early)?,
                )
            }
            WireType::StartGroup | WireType::EndGroup => {
                return Err(WireError::Malformed("groups are not supported".to_owned()));
            }
        };
        out.push((number, raw));
    }
    Ok(out)
}

fn ends_early() -> WireError {
    WireError::Malformed("it ends early".to_owned())
}

fn take_array<const N: usize>(bytes: &mut &[u8]) -> Result<[u8; N]> {
    let (head, rest) = bytes.split_first_chunk().ok_or_else(ends_early)?;
    *bytes = rest;
    Ok(*head)
}

fn get_message(message: &Message, bytes: &[u8], depth: usize) -> Result<Value> {
    let depth = deeper(depth)?;
    let found = split(bytes)?;
    let mut out = Map::new();
    for f in message.fields {
        // The last one on the wire wins.
        let chosen = |oneof: &str| {
            let of_oneof = |number| {
                message
                    .fields
                    .iter()
                    .any(|o| o.oneof == oneof && o.number == number)
            };
            found
                .iter()
                .rev()
                .find(|(number, _)| of_oneof(*number))
                .is_some_and(|(number, _)| *number == f.number)
        };
        if !f.oneof.is_empty() && !chosen(f.oneof) {
            continue;
        }
        let raw: Vec<Raw<'_>> = found
            .iter()
            .filter(|(number, _)| *number == f.number)
            .map(|(_, raw)| *raw)
            .collect();
        let value = match &f.ty {
            Type::List(item) => get_list(f.json, item, &raw, depth)?,
            Type::Map(item) => get_map(f.json, item, &raw, depth)?,
            ty => match get_last(f.json, ty, &raw, depth)? {
                Some(value) => value,
                None => continue,
            },
        };
        if !f.oneof.is_empty() || !is_default(&f.ty, &value) {
            out.insert(f.json.to_owned(), value);
        }
    }
    Ok(Value::Object(out))
}

/// The value of a field that has one: the last scalar, or all parts of a message together.
fn get_last(name: &'static str, ty: &Type, raw: &[Raw<'_>], depth: usize) -> Result<Option<Value>> {
    let mut fitting = raw
        .iter()
        .copied()
        .filter(|r| r.wire_type() == wire_type(ty));
    let Some(last) = fitting.next_back() else {
        return Ok(None);
    };
    let in_parts =
        !matches!(ty, Type::String | Type::Bytes) && wire_type(ty) == WireType::LengthDelimited;
    if in_parts && fitting.next_back().is_some() {
        let whole: Vec<u8> = raw.iter().flat_map(|r| r.bytes()).copied().collect();
        return get_value(name, ty, Raw::Bytes(&whole), depth).map(Some);
    }
    get_value(name, ty, last, depth).map(Some)
}

fn get_list(name: &'static str, item: &Type, raw: &[Raw<'_>], depth: usize) -> Result<Value> {
    let depth = deeper(depth)?;
    let mut out = Vec::new();
    for r in raw {
        match (wire_type(item), r) {
            (ty, r) if ty == r.wire_type() => out.push(get_value(name, item, *r, depth)?),
            (ty, &Raw::Bytes(mut packed)) => {
                while !packed.is_empty() {
                    let number = match ty {
                        WireType::Varint => decode_varint(&mut packed)
                            .map_err(|e| WireError::Field(name, e.to_string()))?,
                        WireType::ThirtyTwoBit => {
                            u64::from(u32::from_le_bytes(take_array(&mut packed)?))
                        }
                        _ => u64::from_le_bytes(take_array(&mut packed)?),
                    };
                    out.push(get_value(name, item, Raw::Number(ty, number), depth)?);
                }
            }
            _ => {}
        }
    }
    Ok(Value::Array(out))
}

fn get_map(name: &'static str, item: &Type, raw: &[Raw<'_>], depth: usize) -> Result<Value> {
    let depth = deeper(depth)?;
    let mut out = Map::new();
    for entry in raw {
        let parts = split(entry.bytes())?;
        let part = |number: u32| {
            parts
                .iter()
                .filter(|(n, _)| *n == number)
                .map(|(_, raw)| *raw)
                .collect::<Vec<_>>()
        };
        let key = match get_last(name, &Type::String, &part(1), depth)? {
            Some(Value::String(key)) => key,
            _ => String::new(),
        };
        let value = match get_last(name, item, &part(2), depth)? {
            Some(value) => value,
            None => get_value(name, item, Raw::Bytes(&[]), depth)?,
        };
        out.insert(key, value);
    }
    Ok(Value::Object(out))
}

fn get_value(name: &'static str, ty: &Type, raw: Raw<'_>, depth: usize) -> Result<Value> {
    let odd = |why: String| WireError::Field(name, why);
    let wrapped = |ty: &Type| {
        let inner: Vec<_> = split(raw.bytes())?
            .into_iter()
            .filter(|(number, _)| *number == 1)
            .map(|(_, raw)| raw)
            .collect();
        Ok(match get_last(name, ty, &inner, depth)? {
            Some(value) => value,
            None => get_value(name, ty, Raw::Bytes(&[]), depth)?,
        })
    };
    Ok(match ty {
        Type::String => {
            Value::from(std::str::from_utf8(raw.bytes()).map_err(|_| odd("not UTF-8".to_owned()))?)
        }
        Type::Bytes => Value::from(BASE64.encode(raw.bytes())),
        Type::Bool => Value::from(raw.number() != 0),
        // Readers take the low half of a number that is too long.
        Type::U32 => Value::from(raw.number() as u32),
        Type::U64 => Value::from(raw.number().to_string()),
        Type::Float => match f32::from_bits(raw.number() as u32) {
            f if f.is_finite() => single(f),
            f => number(f64::from(f)),
        },
        Type::Double => number(f64::from_bits(raw.number())),
        Type::Enum(e) => {
            Value::from(variant(e, raw.number() as i32).map_err(|error| odd(error.to_string()))?)
        }
        Type::Message(message) => get_message(message, raw.bytes(), depth)?,
        Type::BoolValue => wrapped(&Type::Bool)?,
        Type::U32Value => wrapped(&Type::U32)?,
        Type::FloatValue => wrapped(&Type::Float)?,
        Type::DoubleValue => wrapped(&Type::Double)?,
        Type::StringValue => wrapped(&Type::String)?,
        Type::BytesValue => wrapped(&Type::Bytes)?,
        Type::Duration => {
            let (seconds, nanos) = get_time(raw.bytes())?;
            let all = seconds
                .checked_mul(NANOS)
                .and_then(|s| s.checked_add(nanos))
                .ok_or_else(|| odd(format!("a duration of {seconds} s")))?;
            Value::from(go::format_proto_duration(all))
        }
        Type::Timestamp => {
            let (seconds, nanos) = get_time(raw.bytes())?;
            let at = OffsetDateTime::from_unix_timestamp(seconds)
                .ok()
                .and_then(|t| t.replace_nanosecond(u32::try_from(nanos).ok()?).ok());
            Value::from(
                at.and_then(format_timestamp)
                    .ok_or_else(|| odd(format!("no time: {seconds} s")))?,
            )
        }
        Type::Struct => get_struct(name, raw.bytes(), depth)?,
        Type::List(_) | Type::Map(_) => return Err(odd("a list within a list".to_owned())),
    })
}

fn variant(e: &Enum, number: i32) -> std::result::Result<&'static str, UnmarshalError> {
    e.values
        .iter()
        .find(|(_, n)| *n == number)
        .map(|(name, _)| *name)
        .ok_or(UnmarshalError::UnknownEnumNumber {
            number,
            enumeration: e.name,
        })
}

fn number(f: f64) -> Value {
    match Number::from_f64(f) {
        Some(n) => Value::Number(shortest(&n)),
        None if f.is_nan() => Value::from("NaN"),
        None => Value::from(if f > 0.0 { "Infinity" } else { "-Infinity" }),
    }
}

fn get_time(bytes: &[u8]) -> Result<(i64, i64)> {
    let parts = split(bytes)?;
    let part = |number: u32| {
        parts
            .iter()
            .rev()
            .find(|(n, _)| *n == number)
            .map_or(0, |(_, raw)| raw.number() as i64)
    };
    Ok((part(1), part(2)))
}

fn get_struct(name: &'static str, bytes: &[u8], depth: usize) -> Result<Value> {
    let depth = deeper(depth)?;
    let mut out = Map::new();
    for (_, entry) in split(bytes)?.into_iter().filter(|(number, _)| *number == 1) {
        let mut key = String::new();
        let mut value = Value::Null;
        for (number, part) in split(entry.bytes())? {
            match number {
                1 => {
                    key = std::str::from_utf8(part.bytes())
                        .map_err(|_| WireError::Field(name, "not UTF-8".to_owned()))?
                        .to_owned()
                }
                2 => value = get_free(name, part.bytes(), depth)?,
                _ => {}
            }
        }
        out.insert(key, value);
    }
    Ok(Value::Object(out))
}

/// A `google.protobuf.Value`.
fn get_free(name: &'static str, bytes: &[u8], depth: usize) -> Result<Value> {
    let mut value = Value::Null;
    for (number_of_kind, raw) in split(bytes)? {
        value = match number_of_kind {
            1 => Value::Null,
            2 => number(f64::from_bits(raw.number())),
            3 => Value::from(
                std::str::from_utf8(raw.bytes())
                    .map_err(|_| WireError::Field(name, "not UTF-8".to_owned()))?,
            ),
            4 => Value::from(raw.number() != 0),
            5 => get_struct(name, raw.bytes(), depth)?,
            6 => {
                let depth = deeper(depth)?;
                let items = split(raw.bytes())?
                    .into_iter()
                    .filter(|(number, _)| *number == 1);
                Value::Array(
                    items
                        .map(|(_, item)| get_free(name, item.bytes(), depth))
                        .collect::<Result<_>>()?,
                )
            }
            _ => continue,
        };
    }
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protobuf::field;
    use serde_json::json;

    static FREE: Message = Message {
        name: "Free",
        fields: &[field(1, "conf", Type::Struct)],
    };

    /// `levels` objects and lists in turns, the innermost with a number.
    fn nested(levels: usize) -> String {
        let mut text = r#"{"conf":"#.to_owned();
        let mut end = "}".to_owned();
        for level in 1..levels {
            let (open, close) = if level % 2 == 1 {
                (r#"{"a":"#, '}')
            } else {
                ("[", ']')
            };
            text.push_str(open);
            end.insert(0, close);
        }
        text + "1.5" + &end
    }

    #[test]
    fn as_deep_as_json_can_be() {
        let check = || {
            let text = nested(MAX_DEPTH);
            let value: Value = serde_json::from_str(&text).unwrap();
            let bytes = encode(&FREE, &value).unwrap();
            assert_eq!(decode(&FREE, &bytes).unwrap(), value);

            // One level more is in the way of all three.
            assert!(serde_json::from_str::<Value>(&nested(MAX_DEPTH + 1)).is_err());
            let conf = Map::from_iter([("a".to_owned(), value["conf"].clone())]);
            assert_eq!(
                encode(&FREE, &json!({ "conf": conf })),
                Err(WireError::Depth)
            );
            let mut bytes = Vec::new();
            put_bytes(1, &mut bytes, |out| put_struct(&conf, 0, out)).unwrap();
            assert_eq!(decode(&FREE, &bytes), Err(WireError::Depth));
        };
        // The stack of the threads that requests are served on.
        std::thread::Builder::new()
            .stack_size(2 << 20)
            .spawn(check)
            .unwrap()
            .join()
            .unwrap();
    }
}
