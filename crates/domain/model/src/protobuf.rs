//! Protobuf by table: reading a body into its canonical form (the error texts are those
//! of golang/protobuf's `jsonpb`), and that form as it goes over the wire ([`wire`]).

mod derive;
pub mod wire;

pub use derive::{Proto, Unread, message};
pub use ikada_model_derive::Proto;

use crate::{JsonExt, UnmarshalError, go, unknown::Unknown, violation::Path};
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use serde_json::{Map, Number, Value};
use time::{OffsetDateTime, UtcOffset, format_description::well_known::Rfc3339};

/// A message type.
pub struct Message {
    /// Full protobuf name.
    pub name: &'static str,
    /// Fields in the order of the `.proto` file.
    pub fields: &'static [Field],
}

/// A field of a message.
pub struct Field {
    /// Number on the wire.
    pub number: u32,
    /// JSON name. The protobuf name is its snake_case form and is accepted on input.
    pub json: &'static str,
    /// Type.
    pub ty: Type,
    /// Fields of one message with the same non-empty name exclude each other: the one that stands
    /// last in the table wins.
    pub oneof: &'static str,
    /// The description that users read.
    pub about: &'static str,
}

/// A field.
pub const fn field(number: u32, json: &'static str, ty: Type) -> Field {
    Field {
        number,
        json,
        ty,
        oneof: "",
        about: "",
    }
}

/// A field that belongs to a oneof.
pub const fn one_of(oneof: &'static str, number: u32, json: &'static str, ty: Type) -> Field {
    Field {
        number,
        json,
        ty,
        oneof,
        about: "",
    }
}

/// An enum type.
pub struct Enum {
    /// Full protobuf name.
    pub name: &'static str,
    /// Names and numbers; the one with number 0 is the default.
    pub values: &'static [(&'static str, i32)],
}

/// Type of a field.
pub enum Type {
    /// `string`
    String,
    /// `bool`
    Bool,
    /// `uint32`
    U32,
    /// `uint64`, a string in JSON.
    U64,
    /// `float`
    Float,
    /// `double`
    Double,
    /// An enum, its name in JSON.
    Enum(&'static Enum),
    /// A message.
    Message(&'static Message),
    /// `google.protobuf.BoolValue`; unset differs from false. The same for the other wrappers.
    BoolValue,
    /// `google.protobuf.UInt32Value`
    U32Value,
    /// `google.protobuf.FloatValue`
    FloatValue,
    /// `google.protobuf.DoubleValue`
    DoubleValue,
    /// `google.protobuf.StringValue`
    StringValue,
    /// `google.protobuf.BytesValue`, base64 in JSON.
    BytesValue,
    /// `bytes`
    Bytes,
    /// `google.protobuf.Duration`: any Go duration in, seconds out.
    Duration,
    /// `google.protobuf.Timestamp`
    Timestamp,
    /// `google.protobuf.Struct`: any object.
    Struct,
    /// A list.
    List(&'static Type),
    /// A map with string keys.
    Map(&'static Type),
}

/// The canonical form of `value` read as `message`: JSON names only, unknown fields and `null`s
/// gone, default scalars, empty lists and empty maps left out, present messages kept (even as
/// `{}`), enums by name, 64-bit integers as text, durations in seconds.
///
/// Canonical form is a fixed point. Errors are the texts of Go's decoder, without the resource they
/// belong to.
pub fn canonicalize(message: &Message, value: &Value) -> Result<Value, UnmarshalError> {
    let mut out = as_given(message, value)?;
    drop_empty_maps(message, &mut out);
    Ok(out)
}

/// The canonical form with the empty maps that were written. Go's validators see that they are
/// there; an empty list is to them as none.
pub fn as_given(message: &Message, value: &Value) -> Result<Value, UnmarshalError> {
    let map = match value {
        Value::Object(m) => m,
        Value::Null => return Ok(Value::Object(Map::new())),
        other => return Err(unmarshal_error(other, "map[string]json.RawMessage")),
    };
    let mut out = Map::new();
    for f in message.fields {
        // The JSON name wins when both spellings are there.
        let raw = match map.get(f.json).or_else(|| {
            map.iter()
                .find(|(k, _)| is_snake_of(k, f.json))
                .map(|(_, v)| v)
        }) {
            None | Some(Value::Null) => continue,
            Some(raw) => raw,
        };
        let value = convert(&f.ty, raw)?;
        if !f.oneof.is_empty() {
            for other in message.fields.iter().filter(|o| o.oneof == f.oneof) {
                out.remove(other.json);
            }
        } else if is_default(&f.ty, &value) && !matches!(f.ty, Type::Map(_)) {
            continue;
        }
        out.insert(f.json.to_owned(), value);
    }
    Ok(Value::Object(out))
}

/// Makes what [`as_given`] returns canonical.
pub fn drop_empty_maps(message: &Message, value: &mut Value) {
    let Value::Object(map) = value else { return };
    for f in message.fields {
        match map.get_mut(f.json) {
            Some(value) if matches!(f.ty, Type::Map(_)) && is_default(&f.ty, value) => {
                map.remove(f.json);
            }
            Some(value) => drop_empty_maps_in(&f.ty, value),
            None => {}
        }
    }
}

fn drop_empty_maps_in(ty: &Type, value: &mut Value) {
    match (ty, value) {
        (Type::Message(message), value) => drop_empty_maps(message, value),
        (Type::List(item), Value::Array(items)) => {
            items.iter_mut().for_each(|v| drop_empty_maps_in(item, v))
        }
        (Type::Map(item), Value::Object(map)) => {
            map.values_mut().for_each(|v| drop_empty_maps_in(item, v))
        }
        _ => {}
    }
}

/// Reports fields that `message` does not have, down to the last message of a value. `beside`:
/// names that are no fields of it and known all the same.
pub fn unknown_fields(
    message: &Message,
    value: &Value,
    at: &Path,
    beside: &[&str],
    unknown: &mut Unknown,
) {
    for (name, value) in value
        .entries()
        .filter(|(name, v)| !v.is_null() && !beside.contains(&name.as_str()))
    {
        match message
            .fields
            .iter()
            .find(|f| f.json == name || is_snake_of(name, f.json))
        {
            Some(f) => unknown_in(&f.ty, value, &|| at.field(f.json), unknown),
            None => unknown.add(at, name, message.fields.iter().map(|f| f.json)),
        }
    }
}

fn unknown_in(ty: &Type, value: &Value, at: &dyn Fn() -> Path, unknown: &mut Unknown) {
    match (ty, value) {
        (Type::Message(message), _) => unknown_fields(message, value, &at(), &[], unknown),
        (Type::List(items), Value::Array(list)) => {
            list.iter()
                .enumerate()
                .for_each(|(i, v)| unknown_in(items, v, &|| at().index(i), unknown));
        }
        (Type::Map(values), Value::Object(map)) => map
            .iter()
            .for_each(|(k, v)| unknown_in(values, v, &|| at().key(k), unknown)),
        _ => {}
    }
}

fn convert(ty: &Type, raw: &Value) -> Result<Value, UnmarshalError> {
    Ok(match ty {
        Type::String | Type::StringValue => match raw {
            Value::String(_) => raw.clone(),
            Value::Null => Value::String(String::new()),
            other => return Err(unmarshal_error(other, "string")),
        },
        Type::Bool | Type::BoolValue => match raw {
            Value::Bool(_) => raw.clone(),
            Value::Null => Value::Bool(false),
            other => return Err(unmarshal_error(other, "bool")),
        },
        Type::U32 | Type::U32Value => u32::try_from(unsigned(raw, "uint32")?)
            .map(Value::from)
            .map_err(|_| unmarshal_error(raw, "uint32"))?,
        Type::U64 => Value::String(unsigned(raw, "uint64")?.to_string()),
        Type::Float | Type::FloatValue => float(raw)?,
        Type::Double | Type::DoubleValue => double(raw, "float64")?,
        Type::Bytes | Type::BytesValue => match raw {
            Value::String(s) => {
                // Go's decoder skips line breaks.
                let text: String = s.chars().filter(|c| !matches!(c, '\n' | '\r')).collect();
                let bytes = BASE64
                    .decode(&text)
                    .map_err(|e| base64_error(&e, text.len()))?;
                Value::String(BASE64.encode(bytes))
            }
            Value::Null => Value::String(String::new()),
            other => return Err(unmarshal_error(other, "[]uint8")),
        },
        Type::Enum(e) => enumeration(e, raw)?,
        Type::Message(m) => as_given(m, raw)?,
        Type::Duration => {
            let Value::String(s) = raw else {
                return Err(unmarshal_error(raw, "string"));
            };
            let nanos =
                go::parse_duration(s).map_err(|cause| UnmarshalError::ProtoDuration { cause })?;
            Value::String(go::format_proto_duration(nanos))
        }
        Type::Timestamp => {
            let Value::String(s) = raw else {
                return Err(unmarshal_error(raw, "string"));
            };
            Value::String(
                timestamp(s)
                    .ok_or_else(|| UnmarshalError::ProtoTimestamp { text: s.to_owned() })?,
            )
        }
        Type::Struct => match raw {
            Value::Object(_) => free(raw),
            Value::Null => Value::Object(Map::new()),
            other => {
                return Err(UnmarshalError::ProtoStruct {
                    cause: Box::new(unmarshal_error(other, "map[string]json.RawMessage")),
                });
            }
        },
        Type::List(item) => match raw {
            Value::Array(items) => Value::Array(
                items
                    .iter()
                    .map(|v| convert(item, v))
                    .collect::<Result<_, _>>()?,
            ),
            other => return Err(unmarshal_error(other, "[]json.RawMessage")),
        },
        Type::Map(item) => match raw {
            Value::Object(m) => Value::Object(
                m.iter()
                    .map(|(k, v)| Ok((k.clone(), convert(item, v)?)))
                    .collect::<Result<_, UnmarshalError>>()?,
            ),
            other => return Err(unmarshal_error(other, "map[string]json.RawMessage")),
        },
    })
}

/// Whether a singular field of this type is left out of canonical JSON.
fn is_default(ty: &Type, value: &Value) -> bool {
    match ty {
        Type::String | Type::Bytes => value.as_str() == Some(""),
        Type::Bool => value.as_bool() == Some(false),
        Type::U32 => value.as_u64() == Some(0),
        Type::U64 => value.as_str() == Some("0"),
        Type::Float | Type::Double => value.as_f64() == Some(0.0),
        Type::Enum(e) => e
            .values
            .iter()
            .any(|(name, number)| *number == 0 && value.as_str() == Some(name)),
        Type::List(_) => value.as_array().is_some_and(Vec::is_empty),
        Type::Map(_) => value.as_object().is_some_and(Map::is_empty),
        Type::Message(_)
        | Type::BoolValue
        | Type::U32Value
        | Type::FloatValue
        | Type::DoubleValue
        | Type::StringValue
        | Type::BytesValue
        | Type::Duration
        | Type::Timestamp
        | Type::Struct => false,
    }
}

/// An unsigned number, bare or quoted.
fn unsigned(raw: &Value, go_type: &'static str) -> Result<u64, UnmarshalError> {
    match raw {
        Value::Null => Ok(0),
        Value::Number(n) => n.as_u64().ok_or_else(|| UnmarshalError::OutOfRange {
            number: n.to_string(),
            go_type,
        }),
        Value::String(s) => s.parse().map_err(|_| unmarshal_error(raw, go_type)),
        other => Err(unmarshal_error(other, go_type)),
    }
}

/// A number of single precision.
fn float(raw: &Value) -> Result<Value, UnmarshalError> {
    let wide = double(raw, "float32")?;
    match wide.as_f64() {
        Some(f) if (f as f32).is_infinite() => Err(unmarshal_error(raw, "float32")),
        Some(f) => Ok(single(f as f32)),
        None => Ok(wide),
    }
}

/// A finite number of single precision, with no more digits than it needs: 33.3, not
/// 33.29999923706055.
fn single(f: f32) -> Value {
    let wide = f.to_string().parse().ok().and_then(Number::from_f64);
    wide.map_or(Value::Null, |n| Value::Number(shortest(&n)))
}

fn double(raw: &Value, go_type: &'static str) -> Result<Value, UnmarshalError> {
    match raw {
        Value::Null => Ok(Value::from(0)),
        Value::Number(n) => Ok(Value::Number(shortest(n))),
        // Not numbers in JSON; protobuf JSON writes them as these texts.
        Value::String(s) if matches!(s.as_str(), "NaN" | "Infinity" | "-Infinity") => {
            Ok(raw.clone())
        }
        Value::String(s) => {
            let n = s
                .parse::<f64>()
                .ok()
                .filter(|n| n.is_finite())
                .and_then(Number::from_f64);
            n.map(|n| Value::Number(shortest(&n)))
                .ok_or_else(|| unmarshal_error(raw, go_type))
        }
        other => Err(unmarshal_error(other, go_type)),
    }
}

/// Whole doubles print without a fraction.
fn shortest(n: &Number) -> Number {
    /// Every whole number below is exact in a double.
    const EXACT: f64 = 9_007_199_254_740_992.0;
    match n.as_f64() {
        Some(f) if n.is_f64() && f.fract() == 0.0 && f.abs() < EXACT => Number::from(f as i64),
        _ => n.clone(),
    }
}

/// Free JSON: kept, numbers in their shortest form.
fn free(value: &Value) -> Value {
    match value {
        Value::Number(n) => Value::Number(shortest(n)),
        Value::Array(items) => Value::Array(items.iter().map(free).collect()),
        Value::Object(m) => Value::Object(m.iter().map(|(k, v)| (k.clone(), free(v))).collect()),
        other => other.clone(),
    }
}

fn enumeration(e: &Enum, raw: &Value) -> Result<Value, UnmarshalError> {
    let number = match raw {
        Value::String(s) if e.values.iter().any(|(name, _)| name == s) => return Ok(raw.clone()),
        Value::String(s) => {
            return Err(UnmarshalError::UnknownEnumName {
                name: s.to_owned(),
                enumeration: e.name.to_owned(),
            });
        }
        Value::Null => 0,
        Value::Number(n) => n
            .as_i64()
            .and_then(|n| i32::try_from(n).ok())
            .ok_or_else(|| UnmarshalError::OutOfRange {
                number: n.to_string(),
                go_type: "protoreflect.EnumNumber",
            })?,
        other => return Err(unmarshal_error(other, "protoreflect.EnumNumber")),
    };
    // Kuma keeps numbers that it does not know. Refused here: whatever is stored must be readable
    // for every consumer.
    let known = e
        .values
        .iter()
        .find(|(_, n)| *n == number)
        .map(|(name, _)| Value::from(*name));
    known.ok_or(UnmarshalError::UnknownEnumNumber {
        number,
        enumeration: e.name,
    })
}

/// RFC 3339 in UTC with 0, 3, 6 or 9 fraction digits.
fn timestamp(text: &str) -> Option<String> {
    format_timestamp(OffsetDateTime::parse(text, &Rfc3339).ok()?)
}

fn format_timestamp(at: OffsetDateTime) -> Option<String> {
    let t = at.checked_to_offset(UtcOffset::UTC)?;
    let nanos = t.nanosecond();
    let whole = t.replace_nanosecond(0).ok()?.format(&Rfc3339).ok()?;
    let whole = whole.strip_suffix('Z')?;
    Some(match nanos {
        0 => format!("{whole}Z"),
        n if n % 1_000_000 == 0 => format!("{whole}.{:03}Z", n / 1_000_000),
        n if n % 1_000 == 0 => format!("{whole}.{:06}Z", n / 1_000),
        n => format!("{whole}.{n:09}Z"),
    })
}

fn unmarshal_error(value: &Value, go_type: &'static str) -> UnmarshalError {
    match value {
        Value::Number(n) if go_type.starts_with("uint") || go_type == "float32" => {
            UnmarshalError::OutOfRange {
                number: n.to_string(),
                go_type,
            }
        }
        other => UnmarshalError::WrongType {
            json_type: go::json_type(other),
            go_type,
        },
    }
}

fn base64_error(error: &base64::DecodeError, len: usize) -> UnmarshalError {
    let at = match error {
        base64::DecodeError::InvalidByte(at, _)
        | base64::DecodeError::InvalidLastSymbol { offset: at, .. } => *at,
        base64::DecodeError::InvalidLength(_) | base64::DecodeError::InvalidPadding => len,
    };
    UnmarshalError::Base64 { offset: at }
}

/// Whether `key` is the snake_case form of the lowerCamel name `json`.
fn is_snake_of(key: &str, json: &str) -> bool {
    let mut rest = key.bytes();
    for b in json.bytes() {
        let matches = if b.is_ascii_uppercase() {
            rest.next() == Some(b'_') && rest.next() == Some(b.to_ascii_lowercase())
        } else {
            rest.next() == Some(b)
        };
        if !matches {
            return false;
        }
    }
    rest.next().is_none()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    static COLOR: Enum = Enum {
        name: "test.Color",
        values: &[("RED", 0), ("BLUE", 1)],
    };
    static INNER: Message = Message {
        name: "test.Inner",
        fields: &[field(1, "a", Type::String)],
    };
    static ALL: Message = Message {
        name: "test.All",
        fields: &[
            field(1, "someText", Type::String),
            field(2, "flag", Type::Bool),
            field(3, "u32", Type::U32),
            field(4, "u64", Type::U64),
            field(5, "ratio", Type::DoubleValue),
            field(6, "color", Type::Enum(&COLOR)),
            field(7, "inner", Type::Message(&INNER)),
            field(8, "maybe", Type::BoolValue),
            field(9, "data", Type::BytesValue),
            field(10, "wait", Type::Duration),
            field(11, "at", Type::Timestamp),
            field(12, "conf", Type::Struct),
            field(13, "list", Type::List(&Type::Message(&INNER))),
            field(14, "map", Type::Map(&Type::String)),
            one_of("x", 15, "left", Type::String),
            one_of("x", 16, "right", Type::Message(&INNER)),
            field(17, "percent", Type::FloatValue),
            field(18, "plain", Type::Float),
        ],
    };

    fn ok(input: Value, want: Value) {
        let got = canonicalize(&ALL, &input).unwrap();
        assert_eq!(got, want);
        assert_eq!(
            canonicalize(&ALL, &got).unwrap(),
            want,
            "canonical form must be a fixed point"
        );
        assert_eq!(
            wire::decode(&ALL, &wire::encode(&ALL, &want).unwrap()).unwrap(),
            want,
            "nothing may get lost on the way"
        );
    }

    #[test]
    fn canonical() {
        ok(
            json!({"some_text": "a", "unknown": 1}),
            json!({"someText": "a"}),
        );
        ok(
            json!({"some_text": "a", "someText": "b"}),
            json!({"someText": "b"}),
        );
        ok(
            json!({
                "someText": "",
                "flag": false,
                "u32": 0,
                "u64": "0",
                "color": "RED",
                "list": [],
                "map": {},
            }),
            json!({}),
        );
        ok(
            json!({"u32": "7", "u64": 9, "color": 1, "ratio": 80.0}),
            json!({"u32": 7, "u64": "9", "color": "BLUE", "ratio": 80}),
        );
        ok(
            json!({"percent": 33.3, "plain": "0.1"}),
            json!({"percent": 33.3, "plain": 0.1}),
        );
        ok(
            json!({"percent": 50.0000001, "plain": 0}),
            json!({"percent": 50}),
        );
        ok(json!({"percent": "NaN"}), json!({"percent": "NaN"}));
        ok(
            json!({"inner": {}, "maybe": false, "conf": {}}),
            json!({"inner": {}, "maybe": false, "conf": {}}),
        );
        ok(
            json!({"inner": null, "maybe": null, "flag": null}),
            json!({}),
        );
        ok(
            json!({"list": [null, {"a": "", "b": 1}], "map": {"k": ""}}),
            json!({"list": [{}, {}], "map": {"k": ""}}),
        );
        ok(
            json!({"wait": "1h", "at": "2026-01-01T01:00:00.5+01:00"}),
            json!({"wait": "3600s", "at": "2026-01-01T00:00:00.500Z"}),
        );
        ok(json!({"data": "YWJj\n"}), json!({"data": "YWJj"}));
        ok(
            json!({"conf": {"port": 5670.0, "f": 1.5, "n": null}}),
            json!({"conf": {"port": 5670, "f": 1.5, "n": null}}),
        );
        ok(json!({"left": "", "right": null}), json!({"left": ""}));
        ok(json!({"left": "l", "right": {}}), json!({"right": {}}));
    }

    #[test]
    fn empty_maps_are_seen_before_they_go() {
        static OUTER: Message = Message {
            name: "test.Outer",
            fields: &[
                field(1, "one", Type::Message(&ALL)),
                field(2, "all", Type::Map(&Type::List(&Type::Message(&ALL)))),
                field(3, "free", Type::Struct),
            ],
        };
        let written = json!({
            "one": {"map": {}, "list": [], "conf": {}},
            "all": {"a": [{"map": {}}]},
            "free": {"map": {}},
        });
        let mut given = as_given(&OUTER, &written).unwrap();
        assert_eq!(
            given,
            json!({
                "one": {"map": {}, "conf": {}},
                "all": {"a": [{"map": {}}]},
                "free": {"map": {}},
            })
        );
        drop_empty_maps(&OUTER, &mut given);
        assert_eq!(
            given,
            json!({"one": {"conf": {}}, "all": {"a": [{}]}, "free": {"map": {}}})
        );
        assert_eq!(given, canonicalize(&OUTER, &written).unwrap());
    }

    #[test]
    fn floats_take_four_bytes() {
        let sent = wire::encode(&ALL, &json!({"percent": 33.3, "plain": 0.5})).unwrap();
        // Key, length and the message of the wrapper; then key and number.
        assert_eq!(
            sent,
            [
                &[0x8a, 0x01, 5, 0x0d][..],
                &33.3_f32.to_le_bytes(),
                &[0x95, 0x01],
                &0.5_f32.to_le_bytes()
            ]
            .concat()
        );
    }

    #[test]
    fn refused() {
        for (input, error) in [
            (
                json!({"someText": 1}),
                "json: cannot unmarshal number into Go value of type string",
            ),
            (
                json!({"flag": "true"}),
                "json: cannot unmarshal string into Go value of type bool",
            ),
            (
                json!({"u32": -1}),
                "json: cannot unmarshal number -1 into Go value of type uint32",
            ),
            (
                json!({"u32": 1.5}),
                "json: cannot unmarshal number 1.5 into Go value of type uint32",
            ),
            (
                json!({"u32": 4294967296u64}),
                "json: cannot unmarshal number 4294967296 into Go value of type uint32",
            ),
            (
                json!({"percent": 1e300}),
                "json: cannot unmarshal number 1e+300 into Go value of type float32",
            ),
            (
                json!({"percent": true}),
                "json: cannot unmarshal bool into Go value of type float32",
            ),
            (
                json!({"color": "GREEN"}),
                r#"unknown value "\"GREEN\"" for enum test.Color"#,
            ),
            (json!({"color": 5}), "unknown value 5 for enum test.Color"),
            (
                json!({"inner": []}),
                "json: cannot unmarshal array into Go value of type map[string]json.RawMessage",
            ),
            (
                json!({"list": {}}),
                "json: cannot unmarshal object into Go value of type []json.RawMessage",
            ),
            (
                json!({"wait": "1d"}),
                "bad Duration: time: unknown unit \"d\" in duration \"1d\"",
            ),
            (
                json!({"data": "a-b="}),
                "illegal base64 data at input byte 1",
            ),
        ] {
            assert_eq!(
                canonicalize(&ALL, &input).unwrap_err().to_string(),
                error,
                "{input}"
            );
        }
    }
}
