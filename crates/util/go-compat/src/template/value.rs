//! What pipelines give.

use std::fmt;

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Value {
    Text(String),
    Integer(i64),
    /// Of a text, by `index`.
    Byte(u8),
    Truth(bool),
}

impl Value {
    /// Everything but the zero of its type is.
    pub(super) fn is_true(&self) -> bool {
        match self {
            Value::Text(text) => !text.is_empty(),
            Value::Truth(truth) => *truth,
            number => number.integer() != Some(0),
        }
    }

    pub(super) fn integer(&self) -> Option<i64> {
        match self {
            Value::Integer(n) => Some(*n),
            Value::Byte(n) => Some(i64::from(*n)),
            Value::Text(_) | Value::Truth(_) => None,
        }
    }

    /// As Go calls it.
    pub(super) fn type_name(&self) -> &'static str {
        match self {
            Value::Text(_) => "string",
            Value::Integer(_) => "int",
            Value::Byte(_) => "uint8",
            Value::Truth(_) => "bool",
        }
    }
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Value::Text(text) => text.fmt(f),
            Value::Integer(n) => n.fmt(f),
            Value::Byte(n) => n.fmt(f),
            Value::Truth(truth) => truth.fmt(f),
        }
    }
}
