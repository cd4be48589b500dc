//! The errors with which Go's JSON and protobuf decoders reject a value.

use crate::go::{self, DurationError};

/// Why a JSON value does not fit its field. Clients see these messages, so they are Go's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnmarshalError {
    #[error("json: cannot unmarshal {json_type} into Go value of type {go_type}")]
    WrongType {
        json_type: &'static str,
        go_type: &'static str,
    },
    #[error("json: cannot unmarshal number {number} into Go value of type {go_type}")]
    OutOfRange {
        number: String,
        go_type: &'static str,
    },
    #[error("illegal base64 data at input byte {offset}")]
    Base64 { offset: usize },
    #[error(transparent)]
    Duration(#[from] DurationError),
    #[error("bad Duration: {cause}")]
    ProtoDuration { cause: DurationError },
    #[error("bad Timestamp: parsing time {}", go::quote(.text))]
    ProtoTimestamp { text: String },
    #[error("bad StructValue: {cause}")]
    ProtoStruct { cause: Box<UnmarshalError> },
    #[error("unknown value {} for enum {enumeration}", go::quote(&go::quote(.name)))]
    UnknownEnumName { name: String, enumeration: String },
    #[error("unknown value {number} for enum {enumeration}")]
    UnknownEnumNumber {
        number: i32,
        enumeration: &'static str,
    },
    #[error(
        "json: cannot unmarshal {json_type} into Go struct field ResourceMeta.{field} of type \
         {go_type}"
    )]
    MetaField {
        json_type: &'static str,
        field: String,
        go_type: &'static str,
    },
    #[error(
        "parsing time {quoted} as \"2006-01-02T15:04:05Z07:00\": cannot parse {quoted}",
        quoted = go::quote(.text)
    )]
    MetaTime { text: String },
}
