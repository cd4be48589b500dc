//! Applies `tests/conformance/exceptions.yaml`, the list of deliberate differences from Kuma, to
//! an expected result.
//!
//! `tests/conformance/exceptions.py` does the same for the Python runners.

use serde_json::Value;
use std::{collections::BTreeSet, sync::LazyLock};

static EXCEPTIONS: LazyLock<Vec<Value>> = LazyLock::new(|| {
    let file = crate::workspace().join("tests/conformance/exceptions.yaml");
    let text = std::fs::read_to_string(&file).unwrap_or_else(|e| panic!("{}: {e}", file.display()));
    serde_saphyr::from_str(&text).unwrap_or_else(|e| panic!("{}: {e}", file.display()))
});

/// Returns Kuma's result for a case, with Ikada's value at each place where an exception allows the
/// two to differ.
pub fn expected(case: &str, kuma: &Value, ikada: &Value) -> Value {
    let exceptions: Vec<&Value> = EXCEPTIONS
        .iter()
        .filter(|e| patterns(e, "cases").any(|pattern| matches(pattern, case)))
        .collect();
    with_exceptions(&exceptions, kuma, ikada)
}

fn with_exceptions(exceptions: &[&Value], kuma: &Value, ikada: &Value) -> Value {
    let mut result = kuma.clone();
    accept(exceptions, "", &mut result, ikada);
    // The `diff` of a `_config` answer repeats parts of resources, so its operations on a resource
    // with an exception are not compared.
    if let (Some(Value::Array(theirs)), Some(Value::Array(ours))) =
        (kuma.get("diff"), ikada.get("diff"))
    {
        let excepted = differing_resources(&kuma["xds"], &result["xds"]);
        let compared = |operation: &&Value| {
            let path = operation["path"].as_str().unwrap_or_default();
            !excepted.iter().any(|resource| {
                format!("{path}/").starts_with(resource)
                    || resource.starts_with(&format!("{path}/"))
            })
        };
        if theirs
            .iter()
            .filter(compared)
            .eq(ours.iter().filter(compared))
        {
            result["diff"] = ikada["diff"].clone();
        }
    }
    result
}

fn patterns<'a>(exception: &'a Value, field: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    exception[field]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
}

/// `*` in the pattern stands for any text.
fn matches(pattern: &str, text: &str) -> bool {
    let Some((head, tail)) = pattern.split_once('*') else {
        return pattern == text;
    };
    text.strip_prefix(head).is_some_and(|rest| {
        (0..=rest.len())
            .filter_map(|at| rest.get(at..))
            .any(|end| matches(tail, end))
    })
}

fn accept(exceptions: &[&Value], path: &str, kuma: &mut Value, ikada: &Value) {
    if kuma == ikada {
        return;
    }
    let is_here =
        |e: &Value| patterns(e, "paths").any(|pattern| matches(&format!("*/{pattern}"), path));
    if let (Value::Array(theirs), Value::Array(ours)) = (&mut *kuma, ikada) {
        let is_extra = |item: &Value| {
            exceptions
                .iter()
                .any(|e| e.get("extra").is_some_and(|name| *name == item["name"]) && is_here(e))
        };
        ours.iter()
            .enumerate()
            .filter(|(_, item)| is_extra(item))
            .for_each(|(at, item)| theirs.insert(at.min(theirs.len()), item.clone()));
    }
    let allows = |e: &&Value| {
        e.get("extra").is_none()
            && is_here(e)
            && e.get("kuma").is_none_or(|value| value == &*kuma)
            && e.get("ikada").is_none_or(|value| value == ikada)
    };
    if exceptions.iter().any(allows) {
        *kuma = ikada.clone();
        return;
    }
    match (kuma, ikada) {
        (Value::Object(theirs), Value::Object(ours)) => {
            let keys: BTreeSet<String> = theirs.keys().chain(ours.keys()).cloned().collect();
            for key in keys {
                let before = theirs.get(&key).cloned().unwrap_or_default();
                let mut value = before.clone();
                accept(
                    exceptions,
                    &format!("{path}/{key}"),
                    &mut value,
                    ours.get(&key).unwrap_or(&Value::Null),
                );
                if value == before {
                    continue;
                }
                if ours.contains_key(&key) {
                    theirs.insert(key, value);
                } else {
                    theirs.remove(&key);
                }
            }
        }
        (Value::Array(theirs), Value::Array(ours)) if theirs.len() == ours.len() => {
            for (at, (value, own)) in theirs.iter_mut().zip(ours).enumerate() {
                accept(exceptions, &format!("{path}/{at}"), value, own);
            }
        }
        _ => {}
    }
}

/// JSON pointers, each with a slash at its end, to the resources in which two `xds` documents
/// differ.
fn differing_resources(a: &Value, b: &Value) -> Vec<String> {
    let keys = |a: &Value, b: &Value| -> BTreeSet<String> {
        [a, b]
            .into_iter()
            .filter_map(Value::as_object)
            .flat_map(|o| o.keys().cloned())
            .collect()
    };
    let escape = |key: &str| key.replace('~', "~0").replace('/', "~1");
    let mut pointers = Vec::new();
    for kind in keys(a, b) {
        let a = &a[&kind];
        let b = &b[&kind];
        pointers.extend(
            keys(a, b)
                .iter()
                .filter(|name| a[*name] != b[*name])
                .map(|name| format!("/{}/{}/", escape(&kind), escape(name))),
        );
    }
    pointers
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_the_listed_place_and_values_may_differ() {
        let exception = json!({"paths": ["routes/*/timeout"], "kuma": null, "ikada": "0s"});
        let passes = |ikada: Value| {
            with_exceptions(
                &[&exception],
                &json!({"host": {"routes": [{"cluster": "a"}]}}),
                &ikada,
            ) == ikada
        };
        assert!(passes(
            json!({"host": {"routes": [{"cluster": "a", "timeout": "0s"}]}})
        ));
        assert!(!passes(
            json!({"host": {"routes": [{"cluster": "a", "timeout": "1s"}]}})
        ));
        assert!(!passes(
            json!({"host": {"routes": [{"cluster": "b", "timeout": "0s"}]}})
        ));
        assert!(!passes(
            json!({"host": {"routes": [{"cluster": "a"}], "timeout": "0s"}})
        ));
    }

    #[test]
    fn the_items_beside_an_extra_one_are_compared() {
        let exception = json!({"paths": ["hosts"], "extra": "own"});
        let passes = |ikada: Value| {
            with_exceptions(&[&exception], &json!({"hosts": [{"name": "a"}]}), &ikada) == ikada
        };
        assert!(
            passes(json!({"hosts": [{"name": "a"}, {"name": "own"}]}))
                && !passes(json!({"hosts": [{"name": "b"}, {"name": "own"}]}))
        );
    }

    #[test]
    fn a_diff_is_still_compared_for_resources_without_an_exception() {
        let answer = |timeout: u32, of_b: u32| {
            json!({
                "xds": {"t/L": {"a": {"timeout": timeout}, "b": {}}},
                "diff": [
                    {"path": "/t~1L/a/timeout", "value": timeout},
                    {"path": "/t~1L/b/x", "value": of_b},
                ],
            })
        };
        let passes = |ikada: Value| {
            with_exceptions(&[&json!({"paths": ["timeout"]})], &answer(1, 1), &ikada) == ikada
        };
        assert!(passes(answer(2, 1)) && !passes(answer(2, 2)));
    }

    #[test]
    fn every_exception_is_complete() {
        let mut names = BTreeSet::new();
        for exception in &*EXCEPTIONS {
            let is_known = |field: &String| {
                ["name", "reason", "cases", "paths", "kuma", "ikada", "extra"]
                    .contains(&field.as_str())
            };
            assert!(
                exception.as_object().unwrap().keys().all(is_known)
                    && exception["reason"].is_string(),
                "{exception}"
            );
            assert!(
                ["cases", "paths"]
                    .iter()
                    .all(|field| patterns(exception, field).next().is_some()),
                "{exception}"
            );
            assert!(
                names.insert(exception["name"].as_str().unwrap()),
                "{exception}"
            );
        }
    }
}
