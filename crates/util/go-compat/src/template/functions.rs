//! The functions that Go itself brings.

use super::{Cause, check_size, format, value::Value};
use std::cmp::Ordering;

#[derive(Debug)]
pub(super) struct Builtin {
    pub(super) name: &'static str,
    /// How many arguments it needs.
    needs: usize,
    takes_more: bool,
    pub(super) action: Action,
}

#[derive(Debug)]
pub(super) enum Action {
    /// The first argument with this truth value, or else the last. Those after it are not
    /// evaluated.
    First(bool),
    Test(fn(&[Value]) -> Result<bool, Cause>),
    Make(fn(&[Value]) -> Result<Value, Cause>),
}

static ALL: &[Builtin] = &[
    at_least(1, "and", Action::First(false)),
    at_least(1, "or", Action::First(true)),
    exactly(
        1,
        "not",
        Action::Test(|all| Ok(!all.iter().any(Value::is_true))),
    ),
    at_least(1, "eq", Action::Test(equals)),
    exactly(2, "ne", Action::Test(|all| equals(all).map(|equal| !equal))),
    exactly(2, "lt", Action::Test(|all| order(all).map(Ordering::is_lt))),
    exactly(2, "le", Action::Test(|all| order(all).map(Ordering::is_le))),
    exactly(2, "gt", Action::Test(|all| order(all).map(Ordering::is_gt))),
    exactly(2, "ge", Action::Test(|all| order(all).map(Ordering::is_ge))),
    exactly(1, "len", Action::Make(len)),
    at_least(1, "index", Action::Make(index)),
    at_least(1, "slice", Action::Make(slice)),
    at_least(0, "print", Action::Make(print)),
    at_least(1, "printf", Action::Make(printf)),
];

const fn exactly(needs: usize, name: &'static str, action: Action) -> Builtin {
    Builtin {
        name,
        needs,
        takes_more: false,
        action,
    }
}

const fn at_least(needs: usize, name: &'static str, action: Action) -> Builtin {
    Builtin {
        name,
        needs,
        takes_more: true,
        action,
    }
}

pub(super) fn named(name: &str) -> Option<&'static Builtin> {
    ALL.iter().find(|builtin| builtin.name == name)
}

impl Builtin {
    pub(super) fn check_count(&self, got: usize) -> Result<(), Cause> {
        let Builtin {
            name,
            needs,
            takes_more,
            ..
        } = *self;
        if got == needs || (takes_more && got > needs) {
            return Ok(());
        }
        Err(Cause::ArgumentCount {
            name,
            needs,
            takes_more,
            got,
        })
    }
}

fn split(all: &[Value]) -> Result<(&Value, &[Value]), Cause> {
    all.split_first().ok_or(Cause::MissingArgument)
}

fn compare(a: &Value, b: &Value) -> Result<Ordering, Cause> {
    match (a, b, a.integer().zip(b.integer())) {
        (Value::Text(a), Value::Text(b), _) => Ok(a.cmp(b)),
        (Value::Truth(a), Value::Truth(b), _) => Ok(a.cmp(b)),
        (_, _, Some((a, b))) => Ok(a.cmp(&b)),
        _ => Err(Cause::IncompatibleTypes {
            left: a.type_name(),
            right: b.type_name(),
        }),
    }
}

/// Whether the first is equal to any other.
fn equals(all: &[Value]) -> Result<bool, Cause> {
    let (first, others @ [_, ..]) = split(all)? else {
        return Err(Cause::NothingToCompare);
    };
    others.iter().try_fold(false, |found, other| {
        Ok(found || compare(first, other)?.is_eq())
    })
}

fn order(all: &[Value]) -> Result<Ordering, Cause> {
    match all {
        [a, b] if !matches!((a, b), (Value::Truth(_), Value::Truth(_))) => compare(a, b),
        _ => Err(Cause::Unordered),
    }
}

/// In bytes, as all places in texts are.
fn len(all: &[Value]) -> Result<Value, Cause> {
    match split(all)?.0 {
        Value::Text(text) => Ok(Value::Integer(text.len() as i64)),
        other => Err(Cause::NoLength {
            type_name: other.type_name(),
        }),
    }
}

/// A place in a text, which may be its end.
fn position(value: &Value, text: &str) -> Result<usize, Cause> {
    let n = value.integer().ok_or_else(|| Cause::IndexType {
        type_name: value.type_name(),
    })?;
    usize::try_from(n)
        .ok()
        .filter(|i| *i <= text.len())
        .ok_or(Cause::IndexOutOfRange { index: n })
}

fn index(all: &[Value]) -> Result<Value, Cause> {
    let (item, indexes) = split(all)?;
    indexes.iter().try_fold(item.clone(), |item, at| {
        let Value::Text(text) = &item else {
            return Err(Cause::NotIndexable {
                type_name: item.type_name(),
            });
        };
        Ok(Value::Byte(
            *text
                .as_bytes()
                .get(position(at, text)?)
                .ok_or(Cause::IndexAtEnd)?,
        ))
    })
}

fn slice(all: &[Value]) -> Result<Value, Cause> {
    let (text, indexes) = match split(all)? {
        (_, indexes) if indexes.len() > 3 => {
            return Err(Cause::TooManyIndexes {
                count: indexes.len(),
            });
        }
        (Value::Text(_), [_, _, _]) => return Err(Cause::ThreeIndexes),
        (Value::Text(text), indexes) => (text, indexes),
        (other, _) => {
            return Err(Cause::NotSliceable {
                type_name: other.type_name(),
            });
        }
    };
    let at = |i: usize, otherwise| {
        indexes
            .get(i)
            .map_or(Ok(otherwise), |value| position(value, text))
    };
    let from = at(0, 0)?;
    let to = at(1, text.len())?;
    if from > to {
        return Err(Cause::ReversedSlice { from, to });
    }
    // Go would give bytes that are no text.
    Ok(Value::Text(
        text.get(from..to).ok_or(Cause::InsideCharacter)?.to_owned(),
    ))
}

/// A blank stands between two arguments when neither is a text.
fn print(all: &[Value]) -> Result<Value, Cause> {
    let mut out = String::new();
    let mut after_text = true;
    for value in all {
        let is_text = matches!(value, Value::Text(_));
        if !is_text && !after_text {
            out.push(' ');
        }
        out.push_str(&value.to_string());
        check_size("the value", out.len())?;
        after_text = is_text;
    }
    Ok(Value::Text(out))
}

fn printf(all: &[Value]) -> Result<Value, Cause> {
    match split(all)? {
        (Value::Text(text), arguments) => format::printf(text, arguments).map(Value::Text),
        (other, _) => Err(Cause::FormatType {
            type_name: other.type_name(),
        }),
    }
}
