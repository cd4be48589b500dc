//! JSON Patch (RFC 6902) as upstream reads it: negative indices count from the end, what is not
//! there may be removed, and what a new value is put into comes into being.

use super::{ChangeError, JsonPatchError};
use ikada_model::kinds::mesh_proxy_patch::{JsonPatch, PatchOperation};
use ikada_policy::budget;
use serde_json::{Map, Value};

/// Applies operations one after another; the error says which one cannot be done.
pub(super) fn apply(document: &mut Value, patches: &[JsonPatch]) -> Result<(), ChangeError> {
    patches.iter().enumerate().try_for_each(|(i, patch)| {
        one(document, patch).map_err(|cause| ChangeError::JsonPatch { index: i, cause })
    })
}

fn one(document: &mut Value, patch: &JsonPatch) -> Result<(), JsonPatchError> {
    let path = tokens(&patch.path)?;
    let from = || tokens(patch.from.as_deref().unwrap_or_default());
    let nothing = |path: &str| JsonPatchError::NotFound {
        path: path.to_owned(),
    };
    // Each step of the path may become an object.
    budget::depth(path.len(), &Value::Null);
    budget::bytes(512 * path.len() + patch.path.len());
    let placed = |value: &Value| {
        budget::depth(path.len(), value);
        budget::copy(value);
        value.clone()
    };
    match patch.op {
        PatchOperation::Add => add(
            document,
            &path,
            patch.value.as_ref().map(placed).unwrap_or_default(),
        ),
        PatchOperation::Remove => {
            take(document, &path);
            Ok(())
        }
        PatchOperation::Replace => {
            *find(document, &path).ok_or_else(|| nothing(&patch.path))? =
                patch.value.as_ref().map(placed).unwrap_or_default();
            Ok(())
        }
        PatchOperation::Copy => {
            let from = from()?;
            let value = find(document, &from)
                .map(|value| placed(value))
                .ok_or_else(|| nothing(patch.from.as_deref().unwrap_or_default()))?;
            add(document, &path, value)
        }
        PatchOperation::Move => {
            let value = take(document, &from()?)
                .ok_or_else(|| nothing(patch.from.as_deref().unwrap_or_default()))?;
            budget::depth(path.len(), &value);
            budget::read(&value);
            add(document, &path, value)
        }
    }
}

/// The steps of a JSON pointer.
pub(crate) fn tokens(path: &str) -> Result<Vec<String>, JsonPatchError> {
    budget::steps(path.len());
    let Some(rest) = path.strip_prefix('/') else {
        return if path.is_empty() {
            Ok(Vec::new())
        } else {
            Err(JsonPatchError::RelativePath {
                path: path.to_owned(),
            })
        };
    };
    Ok(rest
        .split('/')
        .map(|t| t.replace("~1", "/").replace("~0", "~"))
        .collect())
}

/// Index of an element; `length` of them can be meant.
fn index(token: &str, length: usize) -> Option<usize> {
    let index: i64 = token.parse().ok()?;
    let index = if index < 0 {
        length.checked_sub(usize::try_from(index.unsigned_abs()).ok()?)?
    } else {
        usize::try_from(index).ok()?
    };
    (index < length).then_some(index)
}

fn find<'v>(document: &'v mut Value, path: &[String]) -> Option<&'v mut Value> {
    path.iter().try_fold(document, |at, token| match at {
        Value::Object(fields) => fields.get_mut(token),
        Value::Array(items) => index(token, items.len()).and_then(|i| items.get_mut(i)),
        _ => None,
    })
}

fn take(document: &mut Value, path: &[String]) -> Option<Value> {
    let Some((last, parents)) = path.split_last() else {
        return Some(document.take());
    };
    match find(document, parents)? {
        Value::Object(fields) => fields.remove(last),
        Value::Array(items) => index(last, items.len()).map(|i| items.remove(i)),
        _ => None,
    }
}

fn add(document: &mut Value, path: &[String], value: Value) -> Result<(), JsonPatchError> {
    let Some((last, parents)) = path.split_last() else {
        *document = value;
        return Ok(());
    };
    let mut at = document;
    for (i, token) in parents.iter().enumerate() {
        // What comes next says whether this is a list.
        let list = path
            .get(i + 1)
            .is_some_and(|next| next == "-" || next.parse::<i64>().is_ok());
        let new = || {
            if list {
                Value::Array(Vec::new())
            } else {
                Value::Object(Map::new())
            }
        };
        at = match at {
            Value::Object(fields) => fields.entry(token.clone()).or_insert_with(new),
            Value::Array(items) => {
                if token == "-" || token.parse() == Ok(items.len()) {
                    items.push(new());
                }
                let last = items.len().saturating_sub(1);
                let i = if token == "-" {
                    last
                } else {
                    index(token, items.len()).ok_or_else(|| JsonPatchError::NoElement {
                        token: token.to_owned(),
                    })?
                };
                items.get_mut(i).ok_or(JsonPatchError::EmptyList)?
            }
            _ => {
                return Err(JsonPatchError::StepIntoScalar {
                    token: token.to_owned(),
                });
            }
        };
    }
    match at {
        Value::Object(fields) => drop(fields.insert(last.clone(), value)),
        Value::Array(items) if last == "-" => items.push(value),
        Value::Array(items) => {
            let i = index(last, items.len() + 1).ok_or_else(|| JsonPatchError::NoPlace {
                token: last.to_owned(),
            })?;
            items.insert(i, value);
        }
        _ => {
            return Err(JsonPatchError::AddToScalar {
                token: last.to_owned(),
            });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn patched(mut document: Value, patches: Value) -> Result<Value, ChangeError> {
        let patches: Vec<JsonPatch> = serde_json::from_value(patches).unwrap();
        apply(&mut document, &patches).map(|()| document)
    }

    #[test]
    fn operations() {
        let list = json!({"l": [1, 2, 3], "o": {"a/b": 1}});
        let of = |op: &str, path: &str, more: Value| {
            let mut patch = json!({"op": op, "path": path});
            patch
                .as_object_mut()
                .unwrap()
                .extend(more.as_object().unwrap().clone());
            patched(list.clone(), json!([patch]))
        };
        let value = |v: i32| json!({ "value": v });
        assert_eq!(
            of("add", "/l/-", value(4)).unwrap()["l"],
            json!([1, 2, 3, 4])
        );
        assert_eq!(
            of("add", "/l/-1", value(4)).unwrap()["l"],
            json!([1, 2, 3, 4])
        );
        assert_eq!(
            of("add", "/l/0", value(4)).unwrap()["l"],
            json!([4, 1, 2, 3])
        );
        assert_eq!(
            of("add", "/x/0/y", value(4)).unwrap()["x"],
            json!([{"y": 4}])
        );
        assert_eq!(
            of("remove", "/l/-1", json!({})).unwrap()["l"],
            json!([1, 2])
        );
        assert_eq!(of("remove", "/l/7/x", json!({})).unwrap(), list);
        assert_eq!(
            of("replace", "/o/a~1b", value(4)).unwrap()["o"],
            json!({"a/b": 4})
        );
        assert_eq!(
            of("move", "/l/0", json!({"from": "/l/2"})).unwrap()["l"],
            json!([3, 1, 2])
        );
        assert_eq!(
            of("copy", "/o/c", json!({"from": "/l"})).unwrap()["o"]["c"],
            json!([1, 2, 3])
        );
        assert_eq!(
            of("replace", "/no", value(4)).unwrap_err().to_string(),
            "jsonPatches[0]: there is nothing at \"/no\""
        );
        assert!(
            of("add", "/l/5", value(4)).is_err()
                && of("add", "/l/0/x", value(4)).is_err()
                && of("add", "x", value(4)).is_err()
        );
    }
}
