//! The functions that Go itself brings.

use super::{check_size, format, value::Value};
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
    Test(fn(&[Value]) -> Result<bool, String>),
    Make(fn(&[Value]) -> Result<Value, String>),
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
    pub(super) fn check_count(&self, got: usize) -> Result<(), String> {
        let Builtin {
            name,
            needs,
            takes_more,
            ..
        } = *self;
        if got == needs || (takes_more && got > needs) {
            return Ok(());
        }
        Err(format!(
            "wrong number of args for {name}: want {}{needs} got {got}",
            if takes_more { "at least " } else { "" }
        ))
    }
}

fn split(all: &[Value]) -> Result<(&Value, &[Value]), &'static str> {
    all.split_first().ok_or("missing argument")
}

fn compare(a: &Value, b: &Value) -> Result<Ordering, String> {
    match (a, b, a.integer().zip(b.integer())) {
        (Value::Text(a), Value::Text(b), _) => Ok(a.cmp(b)),
        (Value::Truth(a), Value::Truth(b), _) => Ok(a.cmp(b)),
        (_, _, Some((a, b))) => Ok(a.cmp(&b)),
        _ => Err(format!(
            "incompatible types for comparison: {} and {}",
            a.type_name(),
            b.type_name()
        )),
    }
}

/// Whether the first is equal to any other.
fn equals(all: &[Value]) -> Result<bool, String> {
    let (first, others @ [_, ..]) = split(all)? else {
        return Err("missing argument for comparison".to_owned());
    };
    others.iter().try_fold(false, |found, other| {
        Ok(found || compare(first, other)?.is_eq())
    })
}

fn order(all: &[Value]) -> Result<Ordering, String> {
    match all {
        [a, b] if !matches!((a, b), (Value::Truth(_), Value::Truth(_))) => compare(a, b),
        _ => Err("invalid type for comparison".to_owned()),
    }
}

/// In bytes, as all places in texts are.
fn len(all: &[Value]) -> Result<Value, String> {
    match split(all)?.0 {
        Value::Text(text) => Ok(Value::Integer(text.len() as i64)),
        other => Err(format!("len of type {}", other.type_name())),
    }
}

/// A place in a text, which may be its end.
fn position(value: &Value, text: &str) -> Result<usize, String> {
    let n = value
        .integer()
        .ok_or_else(|| format!("cannot index slice/array with type {}", value.type_name()))?;
    usize::try_from(n)
        .ok()
        .filter(|i| *i <= text.len())
        .ok_or_else(|| format!("index out of range: {n}"))
}

fn index(all: &[Value]) -> Result<Value, String> {
    let (item, indexes) = split(all)?;
    indexes.iter().try_fold(item.clone(), |item, at| {
        let Value::Text(text) = &item else {
            return Err(format!("can't index item of type {}", item.type_name()));
        };
        Ok(Value::Byte(
            *text
                .as_bytes()
                .get(position(at, text)?)
                .ok_or("reflect: string index out of range")?,
        ))
    })
}

fn slice(all: &[Value]) -> Result<Value, String> {
    let (text, indexes) = match split(all)? {
        (_, indexes) if indexes.len() > 3 => {
            return Err(format!("too many slice indexes: {}", indexes.len()));
        }
        (Value::Text(_), [_, _, _]) => return Err("cannot 3-index slice a string".to_owned()),
        (Value::Text(text), indexes) => (text, indexes),
        (other, _) => return Err(format!("can't slice item of type {}", other.type_name())),
    };
    let at = |i: usize, otherwise| {
        indexes
            .get(i)
            .map_or(Ok(otherwise), |value| position(value, text))
    };
    let from = at(0, 0)?;
    let to = at(1, text.len())?;
    if from > to {
        return Err(format!("invalid slice index: {from} > {to}"));
    }
    // Go would give bytes that are no text.
    Ok(Value::Text(
        text.get(from..to)
            .ok_or("slice index is inside of a character")?
            .to_owned(),
    ))
}

/// A blank stands between two arguments when neither is a text.
fn print(all: &[Value]) -> Result<Value, String> {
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

fn printf(all: &[Value]) -> Result<Value, String> {
    match split(all)? {
        (Value::Text(text), arguments) => format::printf(text, arguments).map(Value::Text),
        (other, _) => Err(format!(
            "wrong type for value; expected string; got {}",
            other.type_name()
        )),
    }
}
