//! The functions `object.*`.

use super::{
    args::{Args, Defined, Outcome, object, require, set},
    paths::Selection,
};
use crate::evaluator::value::Value;
use std::collections::{BTreeMap, BTreeSet};

/// An array as the key is a path.
pub(super) fn get(args: Args<'_>) -> Outcome {
    let fields = args.object(0)?;
    let found = match args.array(1) {
        Ok(path) => path.iter().try_fold(args.value(0)?, Value::get),
        Err(_) => fields.get(args.value(1)?),
    };
    Ok(found.unwrap_or(args.value(2)?).clone())
}

pub(super) fn keys(args: Args<'_>) -> Outcome {
    Ok(set(args.object(0)?.keys().cloned()))
}

/// Keeps or removes the fields whose keys are in the second argument.
pub(super) fn select(args: Args<'_>, selection: Selection) -> Outcome {
    let listed: BTreeSet<&Value> = match args.object(1) {
        Ok(fields) => fields.keys().collect(),
        Err(_) => args.items(1)?.into_iter().collect(),
    };
    let fields = args.object(0)?.iter();
    let kept = fields.filter(|(key, _)| listed.contains(key) == (selection == Selection::Keep));
    Ok(object(
        kept.map(|(key, value)| (key.clone(), value.clone())),
    ))
}

/// Merges objects at every depth. Of other values, the later one counts.
fn merge(earlier: &Value, later: &Value) -> Value {
    let (Value::Object(earlier), Value::Object(fields)) = (earlier, later) else {
        return later.clone();
    };
    let copies = earlier
        .iter()
        .map(|(key, value)| (key.clone(), value.clone()));
    let mut merged = BTreeMap::from_iter(copies);
    for (key, value) in fields.iter() {
        let old = earlier.get(key).unwrap_or(&Value::Null);
        merged.insert(key.clone(), merge(old, value));
    }
    merged.into()
}

pub(super) fn union(args: Args<'_>) -> Outcome {
    require(args.object(0).is_ok() && args.object(1).is_ok())?;
    Ok(merge(args.value(0)?, args.value(1)?))
}

pub(super) fn union_n(args: Args<'_>) -> Outcome {
    let add = |merged: Value, next: &Value| {
        require(matches!(next, Value::Object(_)))?;
        Ok(merge(&merged, next))
    };
    args.array(0)?.iter().try_fold(Value::new_object(), add)
}

/// Returns `None` unless both are collections of the same type. An array must be a contiguous
/// part of the other.
fn is_part(whole: &Value, part: &Value) -> Option<bool> {
    Some(match (whole, part) {
        (Value::Object(whole), Value::Object(part)) => part.iter().all(|(key, inner)| {
            let holds = |outer| is_part(outer, inner).unwrap_or(outer == inner);
            whole.get(key).is_some_and(holds)
        }),
        (Value::Set(whole), Value::Set(part)) => part.is_subset(whole),
        (Value::Array(_), Value::Array(part)) if part.is_empty() => true,
        (Value::Array(whole), Value::Array(part)) => {
            let mut windows = whole.as_slice().windows(part.len());
            windows.any(|window| window == part.as_slice())
        }
        _ => return None,
    })
}

pub(super) fn subset(args: Args<'_>) -> Outcome {
    match (args.value(0)?, args.value(1)?) {
        // OPA counts the array's items that are in the set, and counts a repeated one again.
        (Value::Array(whole), Value::Set(part)) => {
            let found = whole.iter().filter(|item| part.contains(item)).count();
            Ok((!whole.is_empty() && found >= part.len()).into())
        }
        (whole, part) => is_part(whole, part).map(Value::from).defined(),
    }
}
