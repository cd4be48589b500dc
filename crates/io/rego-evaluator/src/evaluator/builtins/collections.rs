//! The functions of types, arrays and sets.

use super::args::{Args, Defined, Outcome, Stop, array, require, set};
use crate::evaluator::value::Value;
use std::cmp::Ordering;

/// The names of the types, in the order of their values.
const TYPES: [&str; 7] = [
    "null", "boolean", "number", "string", "array", "object", "set",
];

fn rank(value: &Value) -> usize {
    match value {
        Value::Null => 0,
        Value::Bool(_) => 1,
        Value::Number(_) => 2,
        Value::String(_) => 3,
        Value::Array(_) => 4,
        Value::Object(_) => 5,
        Value::Set(_) => 6,
    }
}

pub(super) fn ordered(args: Args<'_>, test: fn(Ordering) -> bool) -> Outcome {
    Ok(test(args.value(0)?.cmp(args.value(1)?)).into())
}

pub(super) fn type_name(args: Args<'_>) -> Outcome {
    Ok(TYPES[rank(args.value(0)?)].into())
}

pub(super) fn has_type(args: Args<'_>, name: &str) -> Outcome {
    Ok((TYPES[rank(args.value(0)?)] == name).into())
}

pub(super) fn cast(args: Args<'_>, name: &str) -> Outcome {
    let given = args.value(0)?;
    require(TYPES[rank(given)] == name)?;
    Ok(given.clone())
}

pub(super) fn count(args: Args<'_>) -> Outcome {
    let count = match args.value(0)? {
        Value::String(text) => text.chars().count(),
        Value::Array(items) => items.len(),
        Value::Set(items) => items.len(),
        Value::Object(fields) => fields.len(),
        _ => return Err(Stop::Undefined),
    };
    Ok(count.into())
}

pub(super) fn max(args: Args<'_>) -> Outcome {
    let items = args.items(0)?.into_iter();
    items.max().cloned().defined()
}

pub(super) fn min(args: Args<'_>) -> Outcome {
    let items = args.items(0)?.into_iter().rev();
    items.min().cloned().defined()
}

pub(super) fn sort(args: Args<'_>) -> Outcome {
    let mut items = args.items(0)?;
    items.sort();
    Ok(array(items.into_iter().cloned()))
}

pub(super) fn all(args: Args<'_>) -> Outcome {
    let is_true = |item: &Value| matches!(item, Value::Bool(true));
    Ok(args.items(0)?.into_iter().all(is_true).into())
}

pub(super) fn any(args: Args<'_>) -> Outcome {
    Ok(args.items(0)?.contains(&&Value::Bool(true)).into())
}

pub(super) fn concat(args: Args<'_>) -> Outcome {
    Ok([args.array(0)?, args.array(1)?].concat().into())
}

/// Only one level is flattened.
pub(super) fn flatten(args: Args<'_>) -> Outcome {
    let parts = args.array(0)?.iter().flat_map(|item| match item {
        Value::Array(inner) => inner.as_slice(),
        single => std::slice::from_ref(single),
    });
    Ok(array(parts.cloned()))
}

pub(super) fn slice(args: Args<'_>) -> Outcome {
    let items = args.array(0)?;
    let end = args.integer(2)?.clamp(0, items.len() as i64);
    let start = args.integer(1)?.clamp(0, end);
    Ok(items[start as usize..end as usize].to_vec().into())
}

/// Returns the items of the first set that are, or are not, in the second.
fn select(args: Args<'_>, is_in_second: bool) -> Outcome {
    let second = args.set(1)?;
    let is_kept = |item: &&Value| second.contains(item) == is_in_second;
    Ok(set(args.set(0)?.iter().filter(is_kept).cloned()))
}

pub(super) fn difference(args: Args<'_>) -> Outcome {
    select(args, false)
}

pub(super) fn and(args: Args<'_>) -> Outcome {
    select(args, true)
}

pub(super) fn or(args: Args<'_>) -> Outcome {
    Ok(set(args.set(0)?.iter().chain(args.set(1)?.iter()).cloned()))
}

pub(super) fn intersection(args: Args<'_>) -> Outcome {
    let sets = args.set(0)?.iter().map(|inner| inner.as_set().defined());
    let sets = sets.collect::<Outcome<Vec<_>>>()?;
    let first = sets.iter().take(1).flat_map(|first| first.iter());
    let is_in_all = |item: &&Value| sets.iter().all(|inner| inner.contains(item));
    Ok(set(first.filter(is_in_all).cloned()))
}

pub(super) fn union(args: Args<'_>) -> Outcome {
    let mut all = Vec::new();
    for inner in args.set(0)?.iter() {
        all.extend(inner.as_set().defined()?.iter().cloned());
    }
    Ok(set(all))
}
