//! `json.filter`, `json.remove` and `json.patch`, which address parts of a value by paths.

use super::args::{Args, Defined, Outcome, Stop, array, integer, object, require, set, text};
use crate::evaluator::value::Value;
use std::sync::Arc;

/// `json.patch` follows a path by recursion.
const MAX_STEPS: usize = 256;

/// Reads a JSON pointer, or an array of keys.
fn path(value: &Value) -> Outcome<Vec<Value>> {
    let unescaped = |step: &str| step.replace("~1", "/").replace("~0", "~").into();
    match value {
        Value::String(pointer) if pointer.is_empty() => Ok(Vec::new()),
        Value::String(pointer) => {
            let steps = pointer.trim_start_matches('/').split('/');
            Ok(steps.map(unescaped).collect())
        }
        Value::Array(steps) => Ok(steps.to_vec()),
        _ => Err(Stop::Undefined),
    }
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Selection {
    Keep,
    Remove,
}

/// Keeps or removes what the paths name. None of them is empty.
fn prune(value: &Value, paths: &[&[Value]], selection: Selection) -> Value {
    let pruned = |key: &Value, inner: &Value| {
        let rests = paths.iter().filter(|path| path[0] == *key);
        let rests = Vec::from_iter(rests.map(|path| &path[1..]));
        if rests.is_empty() {
            (selection == Selection::Remove).then(|| inner.clone())
        } else if rests.iter().any(|rest| rest.is_empty()) {
            (selection == Selection::Keep).then(|| inner.clone())
        } else {
            Some(prune(inner, &rests, selection))
        }
    };
    match value {
        Value::Array(items) => {
            let items = items.iter().enumerate();
            array(items.filter_map(|(at, item)| pruned(&at.to_string().into(), item)))
        }
        Value::Set(items) => set(items.iter().filter_map(|item| pruned(item, item))),
        Value::Object(fields) => {
            let fields = fields.iter();
            object(fields.filter_map(|(key, inner)| Some((key.clone(), pruned(key, inner)?))))
        }
        scalar => scalar.clone(),
    }
}

pub(super) fn select(args: Args<'_>, selection: Selection) -> Outcome {
    args.object(0)?;
    let paths = args.items(1)?.into_iter().map(path);
    let paths = paths.collect::<Outcome<Vec<_>>>()?;
    let paths = paths.iter().map(Vec::as_slice);
    let paths = Vec::from_iter(paths.filter(|path| !path.is_empty()));
    Ok(prune(args.value(0)?, &paths, selection))
}

/// Returns the position that a step names in an array. `-` is the one after the last.
fn position(step: &Value, length: usize) -> Outcome<usize> {
    let at = match text(step) {
        Ok("-") => return Ok(length),
        Ok(digits) => {
            require(digits == "0" || !digits.starts_with('0'))?;
            digits.parse().defined()?
        }
        Err(_) => integer(step)?,
    };
    usize::try_from(at).defined()
}

fn descend<'a>(parent: &'a Value, step: &Value) -> Outcome<&'a Value> {
    match parent {
        Value::Array(items) => items.get(position(step, items.len())?).defined(),
        _ => parent.get(step).defined(),
    }
}

/// Removes the child at a step, which must exist.
fn take(parent: &mut Value, step: &Value) -> Outcome {
    let taken = descend(parent, step)?.clone();
    match parent {
        Value::Array(items) => {
            let at = position(step, items.len())?;
            Arc::make_mut(items).remove(at);
        }
        Value::Set(items) => drop(Arc::make_mut(items).take(step)),
        Value::Object(fields) => drop(Arc::make_mut(fields).remove(step)),
        _ => {}
    }
    Ok(taken)
}

fn put(parent: &mut Value, step: &Value, new: Value) -> Outcome<()> {
    match parent {
        Value::Array(items) => {
            let at = position(step, items.len())?;
            require(at <= items.len())?;
            Arc::make_mut(items).insert(at, new);
        }
        Value::Set(items) if *step == new => drop(Arc::make_mut(items).replace(new)),
        Value::Object(fields) => drop(Arc::make_mut(fields).insert(step.clone(), new)),
        _ => return Err(Stop::Undefined),
    }
    Ok(())
}

/// Adds a value at a path that is not empty, or removes the one that is there.
fn edit(parent: &mut Value, path: &[Value], new: Option<Value>) -> Outcome<()> {
    match (path, new) {
        ([], _) => Err(Stop::Undefined),
        ([step], Some(new)) => put(parent, step, new),
        ([step], None) => take(parent, step).map(drop),
        ([step, rest @ ..], new) => {
            let mut inner = take(parent, step)?;
            edit(&mut inner, rest, new)?;
            let is_set = matches!(parent, Value::Set(_));
            let step = if is_set { &inner } else { step }.clone();
            put(parent, &step, inner)
        }
    }
}

/// The value that is being patched. It is `None` after its root was removed.
struct Document(Option<Value>);

impl Document {
    fn get(&self, path: &[Value]) -> Outcome {
        path.iter()
            .try_fold(self.0.as_ref().defined()?, descend)
            .cloned()
    }

    fn edit(&mut self, path: &[Value], new: Option<Value>) -> Outcome<()> {
        if path.len() > MAX_STEPS {
            return Err(Stop::Unsupported("takes a path of at most 256 steps"));
        }
        if !path.is_empty() {
            return edit(self.0.as_mut().defined()?, path, new);
        }
        require(new.is_some() || self.0.is_some())?;
        self.0 = new;
        Ok(())
    }
}

pub(super) fn patch(args: Args<'_>) -> Outcome {
    let mut document = Document(Some(args.value(0)?.clone()));
    for operation in args.array(1)? {
        let fields = operation.as_object().defined()?;
        let field = |name: &str| fields.get(&name.into()).defined();
        let target = path(field("path")?)?;
        let new = match text(field("op")?)? {
            "add" => Some(field("value")?.clone()),
            "remove" => None,
            "replace" => {
                document.edit(&target, None)?;
                Some(field("value")?.clone())
            }
            "copy" => Some(document.get(&path(field("from")?)?)?),
            "move" => {
                let source = path(field("from")?)?;
                let moved = document.get(&source)?;
                document.edit(&source, None)?;
                Some(moved)
            }
            "test" => {
                require(document.get(&target)? == *field("value")?)?;
                continue;
            }
            _ => return Err(Stop::Undefined),
        };
        document.edit(&target, new)?;
    }
    document
        .0
        .ok_or(Stop::Unsupported("has removed the whole value"))
}
