//! The values of Rego. Clones share their contents.

use super::number::Number;
use serde_json::Value as Json;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

pub(crate) type Object = BTreeMap<Value, Value>;
pub(crate) type Set = BTreeSet<Value>;

/// The variants are in the order in which OPA sorts values.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Value {
    Null,
    Bool(bool),
    Number(Number),
    String(Arc<str>),
    Array(Arc<Vec<Value>>),
    Object(Arc<Object>),
    Set(Arc<Set>),
}

impl Value {
    pub(crate) fn new_object() -> Value {
        Object::new().into()
    }

    pub(crate) fn as_number(&self) -> Option<&Number> {
        match self {
            Value::Number(number) => Some(number),
            _ => None,
        }
    }

    pub(crate) fn as_string(&self) -> Option<&str> {
        match self {
            Value::String(text) => Some(text),
            _ => None,
        }
    }

    pub(crate) fn as_array(&self) -> Option<&[Value]> {
        match self {
            Value::Array(items) => Some(items),
            _ => None,
        }
    }

    pub(crate) fn as_object(&self) -> Option<&Object> {
        match self {
            Value::Object(fields) => Some(fields),
            _ => None,
        }
    }

    pub(crate) fn as_set(&self) -> Option<&Set> {
        match self {
            Value::Set(items) => Some(items),
            _ => None,
        }
    }

    /// Returns `self[key]`. The key of a member of a set is the member.
    pub(crate) fn get(&self, key: &Value) -> Option<&Value> {
        match self {
            Value::Array(items) => items.get(usize::try_from(key.as_number()?.to_i64()?).ok()?),
            Value::Object(fields) => fields.get(key),
            Value::Set(items) => items.get(key),
            _ => None,
        }
    }
}

impl From<bool> for Value {
    fn from(truth: bool) -> Value {
        Value::Bool(truth)
    }
}

impl From<i64> for Value {
    fn from(integer: i64) -> Value {
        Value::Number(Number::Integer(integer))
    }
}

impl From<i32> for Value {
    fn from(integer: i32) -> Value {
        i64::from(integer).into()
    }
}

impl From<usize> for Value {
    /// No size or position exceeds 63 bits.
    fn from(count: usize) -> Value {
        (count as i64).into()
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Value {
        Value::String(text.into())
    }
}

impl From<String> for Value {
    fn from(text: String) -> Value {
        Value::String(text.into())
    }
}

impl From<Vec<Value>> for Value {
    fn from(items: Vec<Value>) -> Value {
        Value::Array(items.into())
    }
}

impl From<Object> for Value {
    fn from(fields: Object) -> Value {
        Value::Object(fields.into())
    }
}

impl From<Set> for Value {
    fn from(items: Set) -> Value {
        Value::Set(items.into())
    }
}

impl From<&Json> for Value {
    fn from(json: &Json) -> Value {
        match json {
            Json::Null => Value::Null,
            Json::Bool(truth) => Value::Bool(*truth),
            Json::Number(number) => Value::Number(number.into()),
            Json::String(text) => text.as_str().into(),
            Json::Array(items) => Vec::from_iter(items.iter().map(Value::from)).into(),
            Json::Object(fields) => {
                let field = |(key, value): (&String, &Json)| (key.as_str().into(), value.into());
                Object::from_iter(fields.iter().map(field)).into()
            }
        }
    }
}

impl From<Json> for Value {
    fn from(json: Json) -> Value {
        Value::from(&json)
    }
}
