//! Only callers who may read Secrets see the keys that are written into other resources. Everybody
//! else gets a stand-in, and a PUT with that stand-in keeps the stored key, so that they can still
//! read, change and write the resource.

use ikada_model::{
    Kind, Violation,
    hidden::{self, Form, MARK},
};
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::LazyLock,
};

pub use ikada_model::hidden::stand_in;

/// Puts stand-ins in the place of keys. `text` is the JSON that `spec` was read from. Secrets
/// themselves are for administrators and stay.
pub fn hide(kind: Kind, text: &str, spec: &mut Value) {
    if !kind.descriptor().admin_only && hidden::may_hold(text) {
        hidden::visit(spec, &mut |_, key, form| {
            *key = hidden::write(&stand_in(key), form)
        });
    }
}

/// Where a text is, wherever its list has moved it.
fn field(path: &str) -> String {
    path.chars().filter(|c| !c.is_ascii_digit()).collect()
}

/// Stored keys by the field that they are in and their stand-ins: in another field, such as a name,
/// a key would be shown.
type Keys = BTreeMap<(String, String), String>;

/// Puts the stored keys in the place of their stand-ins.
///
/// # Errors
/// A stand-in of a key that is not stored here, or in a place where the key would be shown.
pub(crate) fn restore(spec: &mut Value, stored: Option<Value>) -> Result<(), Vec<Violation>> {
    let mut keys = Keys::new();
    if let Some(mut stored) = stored {
        hidden::visit(&mut stored, &mut |path, key, _| {
            keys.insert((field(path), stand_in(key)), key.clone());
        });
    }
    let mut restored = BTreeSet::new();
    let mut unknown = Vec::new();
    replace(spec, &mut String::new(), &keys, &mut restored, &mut unknown);
    // The `value` of a JSON Patch operation is secret because of its `path`, which the writer may
    // have changed.
    hidden::visit(spec, &mut |path, _, _| {
        restored.remove(path);
    });
    let shown = "this text stands for a key that the control plane does not show, and the key \
                 would be shown in this place: give the value itself";
    unknown.extend(
        restored
            .iter()
            .map(|path| Violation::new(path.as_str(), shown)),
    );
    if unknown.is_empty() {
        Ok(())
    } else {
        Err(unknown)
    }
}

fn replace(
    value: &mut Value,
    path: &mut String,
    keys: &Keys,
    restored: &mut BTreeSet<String>,
    unknown: &mut Vec<Violation>,
) {
    let len = path.len();
    match value {
        Value::String(text) => {
            let Some(mark) = hidden::as_stand_in(text) else {
                return;
            };
            match keys.get(&(field(path), mark)) {
                Some(key) => {
                    key.clone_into(text);
                    restored.insert(path.clone());
                }
                None => unknown.push(Violation::new(
                    path.as_str(),
                    "this text stands for a key that the control plane does not show, and no such \
                     key is stored in this resource: give the key, or store it as a Secret and \
                     name that",
                )),
            }
        }
        Value::Array(items) => {
            for (i, item) in items.iter_mut().enumerate() {
                path.push_str(&format!("[{i}]"));
                replace(item, path, keys, restored, unknown);
                path.truncate(len);
            }
        }
        Value::Object(map) => {
            for (name, item) in map {
                if !path.is_empty() {
                    path.push('.');
                }
                path.push_str(name);
                replace(item, path, keys, restored, unknown);
                path.truncate(len);
            }
        }
        _ => {}
    }
}

/// Whether JSON text might have a stand-in.
pub fn may_stand_in(text: &str) -> bool {
    static ENCODED: LazyLock<String> = LazyLock::new(|| hidden::write(MARK, Form::Base64));
    text.contains(MARK) || text.contains(&*ENCODED)
}

/// Whether any text in a spec is a stand-in.
pub(crate) fn has_stand_in(value: &Value) -> bool {
    match value {
        Value::String(text) => {
            text.starts_with(MARK) || hidden::read(text).is_some_and(|text| text.starts_with(MARK))
        }
        Value::Array(items) => items.iter().any(has_stand_in),
        Value::Object(fields) => fields.values().any(has_stand_in),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn shown(stored: &Value) -> Value {
        let mut value = stored.clone();
        hide(Kind::Mesh, &stored.to_string(), &mut value);
        value
    }

    #[test]
    fn a_stand_in_cannot_move_its_key_to_a_place_that_is_shown() {
        for (path, value, moved) in [
            ("/password/inlineString", json!("hunter2"), "/altStatName"),
            (
                "/privateKey",
                json!({"inlineBytes": "MHcC"}),
                "/certificateChain",
            ),
        ] {
            let stored = json!({"jsonPatches": [{"op": "add", "path": path, "value": value}]});
            let mut read = shown(&stored);
            restore(&mut read.clone(), Some(stored.clone())).unwrap();
            read["jsonPatches"][0]["path"] = moved.into();
            assert!(
                restore(&mut read, Some(stored)).unwrap_err()[0]
                    .field
                    .starts_with("jsonPatches[0].value")
            );
        }
    }

    #[test]
    fn what_was_shown_brings_the_keys_back_wherever_it_moves() {
        let backend = |name: &str, key: Value| {
            json!({
                "name": name,
                "conf": {"cert": {"inline": "Y2VydA=="}, "key": key},
            })
        };
        let a = backend("a", json!({"inline": "a2V5LWE="}));
        let b = backend("b", json!({"inlineString": "key-b"}));
        let stored = json!({"backends": [a, b]});
        let read = shown(&stored);
        let text = read.to_string();
        assert!(
            !text.contains("a2V5LWE=")
                && !text.contains("key-b")
                && text.contains("Y2VydA==")
                && may_stand_in(&text),
            "{text}"
        );
        let mut back = read.clone();
        restore(&mut back, Some(stored.clone())).unwrap();
        assert_eq!(back, stored);
        let mut turned = json!({"backends": [read["backends"][1]]});
        restore(&mut turned, Some(stored.clone())).unwrap();
        assert_eq!(turned, json!({"backends": [stored["backends"][1]]}));
        // Elsewhere it stands for nothing: names are shown.
        let mut named = read.clone();
        named["backends"][0]["name"] = read["backends"][1]["conf"]["key"]["inlineString"].clone();
        assert_eq!(
            restore(&mut named, Some(stored.clone())).unwrap_err()[0].field,
            "backends[0].name"
        );
        let unknown = restore(&mut read.clone(), None).unwrap_err();
        let fields: Vec<_> = unknown.iter().map(|p| p.field.as_str()).collect();
        assert_eq!(
            fields,
            [
                "backends[0].conf.key.inline",
                "backends[1].conf.key.inlineString"
            ]
        );
        let mut secret = json!({"data": "UFJJVkFURSBLRVk="});
        hide(Kind::Secret, &secret.to_string(), &mut secret);
        assert_eq!(secret["data"], "UFJJVkFURSBLRVk=");
        assert!(!may_stand_in(&stored.to_string()));
    }
}
