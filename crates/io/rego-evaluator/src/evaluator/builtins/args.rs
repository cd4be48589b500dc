//! Reads the arguments of a built-in, and builds its result.

use super::fraction::Fraction;
use crate::evaluator::{
    number::Number,
    value::{Object, Set, Value},
};
use num_bigint::BigInt;

/// Why a built-in has no result.
#[derive(Clone, Copy, Debug)]
pub(super) enum Stop {
    /// OPA has none either.
    Undefined,
    /// OPA may have one. The reason continues a sentence that starts with the function's name.
    Unsupported(&'static str),
}

pub(super) type Outcome<T = Value> = Result<T, Stop>;

/// Turns an absent value or an error into an undefined result.
pub(super) trait Defined<T> {
    fn defined(self) -> Outcome<T>;
}

impl<T> Defined<T> for Option<T> {
    fn defined(self) -> Outcome<T> {
        self.ok_or(Stop::Undefined)
    }
}

impl<T, E> Defined<T> for Result<T, E> {
    fn defined(self) -> Outcome<T> {
        self.ok().defined()
    }
}

/// Makes the result undefined unless the condition holds.
pub(super) fn require(condition: bool) -> Outcome<()> {
    condition.then_some(()).defined()
}

/// The result of a function such as `json.is_valid`, which is false where another is undefined.
pub(super) fn succeeds<T>(outcome: Outcome<T>) -> Outcome {
    match outcome {
        Ok(_) => Ok(true.into()),
        Err(Stop::Undefined) => Ok(false.into()),
        Err(unsupported) => Err(unsupported),
    }
}

/// The arguments of a call. One of the wrong type makes the result undefined.
#[derive(Clone, Copy)]
pub(super) struct Args<'a>(&'a [Value]);

impl<'a> Args<'a> {
    pub(super) fn new(values: &'a [Value]) -> Self {
        Args(values)
    }

    pub(super) fn value(self, at: usize) -> Outcome<&'a Value> {
        self.0.get(at).defined()
    }

    pub(super) fn text(self, at: usize) -> Outcome<&'a str> {
        text(self.value(at)?)
    }

    pub(super) fn integer(self, at: usize) -> Outcome<i64> {
        integer(self.value(at)?)
    }

    pub(super) fn big_integer(self, at: usize) -> Outcome<BigInt> {
        Fraction::of(self.value(at)?)?.to_integer().defined()
    }

    pub(super) fn array(self, at: usize) -> Outcome<&'a [Value]> {
        self.value(at)?.as_array().defined()
    }

    pub(super) fn set(self, at: usize) -> Outcome<&'a Set> {
        self.value(at)?.as_set().defined()
    }

    pub(super) fn object(self, at: usize) -> Outcome<&'a Object> {
        self.value(at)?.as_object().defined()
    }

    /// Returns the items of an array or a set.
    pub(super) fn items(self, at: usize) -> Outcome<Vec<&'a Value>> {
        items(self.value(at)?)
    }

    /// Returns the items of an array or a set of strings.
    pub(super) fn texts(self, at: usize) -> Outcome<Vec<&'a str>> {
        self.items(at)?.into_iter().map(text).collect()
    }
}

pub(super) fn text(value: &Value) -> Outcome<&str> {
    value.as_string().defined()
}

pub(super) fn integer(value: &Value) -> Outcome<i64> {
    value.as_number().and_then(Number::to_i64).defined()
}

/// Returns a number as it was written.
pub(super) fn spelling(value: &Value) -> Outcome<String> {
    value.as_number().map(Number::to_string).defined()
}

/// Reads a decimal number.
pub(super) fn number(text: &str) -> Outcome {
    Number::parse(text).map(Value::Number).defined()
}

/// Returns the items of an array or a set.
pub(super) fn items(value: &Value) -> Outcome<Vec<&Value>> {
    match value {
        Value::Array(items) => Ok(items.iter().collect()),
        Value::Set(items) => Ok(items.iter().collect()),
        _ => Err(Stop::Undefined),
    }
}

/// A string of Go can hold any bytes, and ours cannot.
pub(super) fn utf8(bytes: Vec<u8>) -> Outcome<String> {
    String::from_utf8(bytes).map_err(|_| Stop::Unsupported("meets bytes that are not UTF-8"))
}

pub(super) fn array<T: Into<Value>>(items: impl IntoIterator<Item = T>) -> Value {
    Value::from(Vec::from_iter(items.into_iter().map(Into::into)))
}

pub(super) fn set<T: Into<Value>>(items: impl IntoIterator<Item = T>) -> Value {
    Value::from(Set::from_iter(items.into_iter().map(Into::into)))
}

pub(super) fn object<K: Into<Value>>(fields: impl IntoIterator<Item = (K, Value)>) -> Value {
    let fields = fields.into_iter().map(|(key, value)| (key.into(), value));
    Value::from(Object::from_iter(fields))
}

/// Fails before a function builds more items than an evaluation has memory for.
pub(super) fn limit_items(count: u128) -> Outcome<()> {
    if count > 1 << 20 {
        return Err(Stop::Unsupported("would return more than a million items"));
    }
    Ok(())
}
