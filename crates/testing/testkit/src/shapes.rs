//! The bodies that take the most memory for their length, derived from the JSON Schema of a kind.

use serde_json::{Map, Value, json};

/// Stands for the repeated part while the rest of a body is built.
const MARK: &str = "<repeated>";
/// The start and the end of a string with YAML, whose list is free in a cluster or a listener.
const YAML: [&str; 2] = [
    "\"{name: a, metadata: {filterMetadata: {a: {a: [",
    "]}}}}\"",
];
/// What a string is filled with: the densest maps and lists of YAML, and plain text.
const DOCUMENTS: [[&str; 3]; 4] = [
    [YAML[0], "0", YAML[1]],
    [YAML[0], "a: ", YAML[1]],
    [YAML[0], "[[[[[[[[]]]]]]]]", YAML[1]],
    ["\"", "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa", "\""],
];
/// What a list is filled with where any JSON may stand.
const ANY_ITEMS: [&str; 3] = [r#"{"":{"":{"":{"":0}}}}"#, "[[[[[[[[0]]]]]]]]", "0"];

/// A body with one part that can be repeated.
#[derive(Clone, Debug)]
pub struct Shape {
    head: String,
    /// `{n}` in it, and the string `#n`, become the number of the copy.
    item: String,
    tail: String,
}

impl Shape {
    /// Repeats the items of the list or map at `pointer`.
    ///
    /// # Panics
    /// If the body has no list or map there.
    pub fn of_collection(body: &Value, pointer: &str) -> Shape {
        let text = body.pointer(pointer).expect("a collection").to_string();
        let (open, rest) = text.split_at(1);
        let (item, close) = rest.split_at(rest.len() - 1);

        let mut marked = body.clone();
        *marked.pointer_mut(pointer).expect("a collection") = MARK.into();
        Shape::within(&marked, [open, item, close])
    }

    fn within(marked: &Value, [open, item, close]: [&str; 3]) -> Shape {
        let text = numbered(&marked.to_string(), 0);
        let (head, tail) = text.split_once(&format!("{MARK:?}")).expect("a mark");
        Shape {
            head: format!("{head}{open}"),
            item: item.to_owned(),
            tail: format!("{close}{tail}"),
        }
    }

    /// The body with this many copies of its part.
    pub fn with_copies(&self, copies: usize) -> String {
        let items = if self.item.contains("{n}") || self.item.contains("#n") {
            let all = (0..copies).map(|number| numbered(&self.item, number));
            all.collect::<Vec<_>>().join(",")
        } else {
            format!("{},", self.item).repeat(copies - 1) + &self.item
        };
        [self.head.as_str(), &items, &self.tail].concat()
    }

    /// A body of at most this many bytes, and nearly as many.
    pub fn with_bytes(&self, bytes: usize) -> String {
        let room = bytes - self.head.len() - self.tail.len();
        self.with_copies(room / (numbered(&self.item, bytes).len() + 1))
    }
}

fn numbered(text: &str, number: usize) -> String {
    text.replace("{n}", &number.to_string())
        .replace("\"#n\"", &(1000 + number).to_string())
}

/// The shapes of all lists, maps, strings and untyped values of a kind. Each body has the name
/// `shape`, and the required fields on the way to its part. It need not be valid.
pub fn of_schema(schema: &Value) -> Vec<Shape> {
    let mut shapes = Vec::new();
    for (mut marked, parts) in places(schema) {
        if marked["name"] != MARK {
            marked["name"] = "shape".into();
        }
        if schema["properties"].get("mesh").is_some() && marked["mesh"] != MARK {
            marked["mesh"] = "default".into();
        }
        let parts = parts.iter().map(|part| part.each_ref().map(String::as_str));
        shapes.extend(parts.map(|part| Shape::within(&marked, part)));
    }
    shapes
}

/// Each value that has a mark in one place, with what can be repeated there.
fn places(schema: &Value) -> Vec<(Value, Vec<[String; 3]>)> {
    let mut all = vec![(MARK.into(), fillings(schema))];

    for (name, field) in properties(schema) {
        for (inner, parts) in places(field) {
            let mut object = sample(schema, false);
            object[name] = inner;
            all.push((object, parts));
        }
    }
    if let Some(items) = schema.get("items") {
        let inner = places(items).into_iter();
        all.extend(inner.map(|(item, parts)| (json!([item]), parts)));
    }
    if let Some(values) = schema.get("additionalProperties") {
        let inner = places(values).into_iter();
        all.extend(inner.map(|(value, parts)| (json!({"key": value}), parts)));
    }

    all.retain(|(_, parts)| !parts.is_empty());
    all
}

fn properties(schema: &Value) -> impl Iterator<Item = (&String, &Value)> {
    let all = schema["properties"].as_object().into_iter().flatten();
    all.filter(|(_, field)| field["readOnly"] != true)
}

fn fillings(schema: &Value) -> Vec<[String; 3]> {
    let around = |open: &str, item: &str, close: &str| [open, item, close].map(str::to_owned);
    let samples = |schema: &Value| {
        let mut texts = vec![sample(schema, false), sample(schema, true)];
        texts.dedup();
        texts.into_iter().map(|value| value.to_string())
    };

    if let Some(items) = schema.get("items") {
        return samples(items).map(|it| around("[", &it, "]")).collect();
    }
    if let Some(values) = schema.get("additionalProperties") {
        let entries = samples(values).map(|value| format!(r#""k{{n}}":{value}"#));
        return entries.map(|it| around("{", &it, "}")).collect();
    }

    let is_open = ["enum", "pattern", "properties"].map(|it| schema.get(it).is_none()) == [true; 3];
    match schema.get("type").map(Value::as_str) {
        Some(Some("string")) if is_open => DOCUMENTS.map(|it| it.map(str::to_owned)).into(),
        Some(Some("object")) | None if is_open => {
            ANY_ITEMS.map(|item| around(r#"{"a":["#, item, "]}")).into()
        }
        _ => Vec::new(),
    }
}

/// A short value that fits a schema, with all its fields or only the required ones.
fn sample(schema: &Value, has_all_fields: bool) -> Value {
    if let Some(first) = schema["enum"].get(0).or(schema["examples"].get(0)) {
        return first.clone();
    }

    let is_required = |name: &str| {
        let required = schema["required"].as_array();
        required.is_some_and(|names| names.iter().any(|it| it == name))
    };
    match schema["type"].as_str() {
        Some("object") => {
            let fields = properties(schema).filter(|(name, _)| has_all_fields || is_required(name));
            let fields = fields.map(|(name, field)| (name.clone(), sample(field, has_all_fields)));
            fields.collect::<Map<_, _>>().into()
        }
        Some("array") => json!([sample(&schema["items"], has_all_fields)]),
        Some("string") if schema.get("contentEncoding").is_some() => "AAAA".into(),
        Some("string") => "a".into(),
        Some("boolean") => true.into(),
        _ => schema["minimum"].as_u64().unwrap_or(1).max(1).into(),
    }
}
