//! The protobuf types that Rust types stand for.

use super::{Message, Type};
use crate::{duration::GoDuration, time::Timestamp};
use serde::{Deserialize, Deserializer, de::IgnoredAny};
use serde_json::Value;
use std::{collections::BTreeMap, fmt, marker::PhantomData, sync::Arc};

/// A type that is part of a flat kind. Derive it for structs and enums.
pub trait Proto {
    /// The type of a field of this type.
    const TYPE: Type;
    /// The type of an `Option` of it. Scalars need a wrapper message to be unset.
    const OPTIONAL: Type = Self::TYPE;
    /// Its type in a oneof, where an `Option` needs no wrapper.
    const IN_ONEOF: Type = Self::TYPE;
    /// The description that users read.
    const ABOUT: &'static str = "";
}

/// The message that the struct `T` describes. Use it in constants, so that another type fails to
/// compile.
pub const fn message<T: Proto>() -> &'static Message {
    match T::TYPE {
        Type::Message(message) => message,
        _ => panic!("the type is not a message"),
    }
}

macro_rules! scalars {
    ($($rust:ty: $plain:ident $optional:ident,)*) => {$(
        impl Proto for $rust {
            const TYPE: Type = Type::$plain;
            const OPTIONAL: Type = Type::$optional;
        }
    )*};
}

scalars! {
    String: String StringValue,
    Box<str>: String StringValue,
    bool: Bool BoolValue,
    u32: U32 U32Value,
    u64: U64 U64,
    f32: Float FloatValue,
    f64: Double DoubleValue,
    GoDuration: Duration Duration,
    Timestamp: Timestamp Timestamp,
    Value: Struct Struct,
}

impl<T: Proto> Proto for Option<T> {
    const TYPE: Type = T::OPTIONAL;
    const IN_ONEOF: Type = T::TYPE;
}

impl<T: Proto> Proto for Vec<T> {
    const TYPE: Type = Type::List(&T::TYPE);
}

impl<T: Proto> Proto for BTreeMap<String, T> {
    const TYPE: Type = Type::Map(&T::TYPE);
}

impl<T: Proto> Proto for Box<T> {
    const TYPE: Type = T::TYPE;
}

impl<T: Proto> Proto for Arc<T> {
    const TYPE: Type = T::TYPE;
}

/// A field of type `T` that is validated, stored and synced, but takes no memory in the typed view.
pub struct Unread<T>(PhantomData<fn() -> T>);

impl<T: Proto> Proto for Unread<T> {
    const TYPE: Type = T::TYPE;
}

impl<'de, T> Deserialize<'de> for Unread<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        IgnoredAny::deserialize(deserializer).map(|_| Self::default())
    }
}

// Deriving the following traits would require them of `T`.

impl<T> Default for Unread<T> {
    fn default() -> Self {
        Unread(PhantomData)
    }
}

impl<T> Clone for Unread<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for Unread<T> {}

impl<T> PartialEq for Unread<T> {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl<T> Eq for Unread<T> {}

impl<T> fmt::Debug for Unread<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("_")
    }
}
