//! No field of Gateway API is accepted and ignored.
//!
//! `fields.txt` has a line for each field of the CRDs of both channels. The system test
//! `test_gateway_api_fields.py` writes it from their schemas, and fails if it is outdated.

use super::{example, listed, planned};
use crate::{Id, Plan, Type};
use serde_json::{Value, json};

/// Gateway API gives these no effect.
const FOR_READERS: [&str; 2] = ["description", "rules[].name"];

/// Returns the JSON pointers of the places where an object has a field.
fn occurrences(value: &Value, pointer: String, path: &[&str]) -> Vec<String> {
    match (value, path) {
        (Value::Null, _) => Vec::new(),
        (_, []) => vec![pointer],
        (Value::Array(items), ["*", rest @ ..]) => {
            let within = |i| occurrences(&items[i], format!("{pointer}/{i}"), rest);
            (0..items.len()).flat_map(within).collect()
        }
        (_, [name, rest @ ..]) => occurrences(&value[name], format!("{pointer}/{name}"), rest),
    }
}

fn insert(value: &mut Value, path: &[&str]) {
    match path {
        [] => *value = "x".into(),
        ["*", rest @ ..] => {
            if value.is_null() {
                *value = json!([null]);
            }
            insert(&mut value[0], rest);
        }
        [name, rest @ ..] => insert(&mut value[name], rest),
    }
}

/// Returns another value, or all `choices` if the field has those.
fn another(value: &Value, choices: &[&str]) -> Vec<Value> {
    let parse = |choice: &&str| serde_json::from_str(choice).unwrap_or_else(|_| json!(choice));
    match value {
        _ if !choices.is_empty() => choices.iter().map(parse).collect(),
        Value::Bool(value) => vec![json!(!value)],
        Value::Number(value) => vec![json!(value.as_i64().unwrap() + 1)],
        Value::String(value) => vec![json!(format!("{value}x"))],
        _ => vec![json!({"other": "entry"})],
    }
}

#[test]
#[ignore = "long"]
fn every_field_of_the_crds_is_translated_or_reported() {
    let all = example::objects();
    let mut objects = listed(&all);
    let mut plan_for = |of: Type, object: &Value, original: &Value| -> Plan {
        objects.apply(of, object.clone());
        let plan = planned(&mut objects, &[]);
        objects.apply(of, original.clone());
        plan
    };
    let before = planned(&mut listed(&all), &[]);
    assert!(
        before.problems.values().all(Option::is_none),
        "{:#?}",
        before.problems
    );
    let mut ignored = Vec::new();
    let lines: Vec<&str> = include_str!("fields.txt").lines().collect();
    assert!(lines.len() > 300);
    for line in lines {
        let words: Vec<&str> = line.split(' ').collect();
        let [kind, field, choices @ ..] = words.as_slice() else {
            panic!("{line}");
        };
        let of = example::type_of(kind);
        let (_, original) = all.iter().find(|(own, _)| *own == of).unwrap();
        let id = Id::of(of, original);
        let steps = format!("spec.{}", field.replace("[]", ".*"));
        let path: Vec<&str> = steps.split('.').collect();
        let mut object = original.clone();
        let has_effect = match occurrences(original, String::new(), &path).first() {
            // What the example does not set must be reported.
            None => {
                insert(&mut object, &path);
                plan_for(of, &object, original).problems[&id].is_some()
            }
            Some(pointer) => {
                let others = another(original.pointer(pointer).unwrap(), choices);
                // The example's selectors allow all its namespaces already.
                others
                    .into_iter()
                    .filter(|other| other != "All")
                    .all(|other| {
                        *object.pointer_mut(pointer).unwrap() = other;
                        object == *original
                            || plan_for(of, &object, original).wanted != before.wanted
                    })
            }
        };
        if !has_effect && !FOR_READERS.contains(field) {
            ignored.push(line);
        }
    }
    assert!(ignored.is_empty(), "accepted and ignored: {ignored:#?}");
}
