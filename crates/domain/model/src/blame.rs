//! Which field makes a body undecodable. Go's texts, which the API has to answer with, do not say;
//! people who wrote a file need to know.

use crate::{
    UnmarshalError,
    kind::Kind,
    kinds::{self, Shape},
    meta::Meta,
    violation::Path,
};
use serde_json::{Value, json};

/// The error of the first thing in a body that does not decode. No rule is checked: it holds for
/// any part of a body as well.
fn fault(kind: Kind, body: &Value) -> Option<UnmarshalError> {
    let known = kinds::spec_of(kind);
    let spec = match known.shape {
        Shape::Flat(_) => Some(body),
        Shape::Spec(_) => body.get("spec"),
    };
    Meta::read(body)
        .err()
        .or_else(|| known.canonical(spec?).err())
}

/// One step into a value.
#[derive(Clone, Copy)]
enum Step<'a> {
    Field(&'a str),
    Item(usize),
}

/// A body with nothing but this value in it.
fn alone(steps: &[Step<'_>], value: Value) -> Value {
    steps.iter().rev().fold(value, |inner, step| match step {
        Step::Field(name) => Value::Object([((*name).to_owned(), inner)].into_iter().collect()),
        Step::Item(_) => Value::Array(vec![inner]),
    })
}

/// The smallest part of a body that is refused by itself as the whole is, and its path.
fn culprit(kind: Kind, body: &Value) -> Option<(Path, &Value)> {
    let whole = fault(kind, body)?;
    let mut steps = Vec::new();
    let mut at = body;
    let fails = |steps: &[Step<'_>], value: Value| {
        fault(kind, &alone(steps, value)).is_some_and(|error| error == whole)
    };
    loop {
        let parts: Vec<(Step<'_>, &Value)> = match at {
            Value::Object(map) if !fails(&steps, json!({})) => {
                map.iter().map(|(name, v)| (Step::Field(name), v)).collect()
            }
            Value::Array(list) if !fails(&steps, json!([])) => list
                .iter()
                .enumerate()
                .map(|(i, v)| (Step::Item(i), v))
                .collect(),
            _ => break,
        };
        let Some((step, part)) = parts
            .into_iter()
            .find(|(step, part)| fails(&[&steps[..], &[*step]].concat(), (*part).clone()))
        else {
            break;
        };
        steps.push(step);
        at = part;
    }
    let path = steps.iter().fold(Path::root(), |path, step| match *step {
        Step::Field(name)
            if !name.is_empty() && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_') =>
        {
            path.field(name)
        }
        Step::Field(name) => path.key(name),
        Step::Item(i) => path.index(i),
    });
    (!steps.is_empty()).then_some((path, at))
}

/// The text of a [`DecodeError::Malformed`](crate::DecodeError) of this body, after the path of the
/// field that it is about.
pub fn with_field(kind: Kind, body: &Value, reason: &str) -> String {
    match culprit(kind, body) {
        Some((path, value @ (Value::Number(_) | Value::Bool(_))))
            if reason.ends_with("of type string\"") =>
        {
            format!("{path}: {reason}; {value} is no text")
        }
        Some((path, _)) => format!("{path}: {reason}"),
        None => reason.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{DecodeError, decode::decode};

    fn told(kind: Kind, body: &Value) -> String {
        match decode(kind, body) {
            Err(DecodeError::Malformed(reason)) => with_field(kind, body, &reason),
            other => panic!("{body}: {other:?}"),
        }
    }

    #[test]
    fn the_field_is_named() {
        let proxy = |inbound: Value| {
            json!({
                "name": "a",
                "networking": {"address": "10.0.0.1", "inbound": [{"port": 1}, inbound]},
            })
        };
        let retry = |http: Value| {
            json!({
                "type": "MeshRetry",
                "name": "r",
                "spec": {"to": [{"targetRef": {"kind": "Mesh"}, "default": {"http": http}}]},
            })
        };
        for (kind, body, field) in [
            (
                Kind::Dataplane,
                proxy(json!({"port": 2, "tags": {"a": "b", "a.b/version": 1}})),
                "networking.inbound[1].tags[\"a.b/version\"]",
            ),
            (
                Kind::Dataplane,
                proxy(json!({"port": "http"})),
                "networking.inbound[1].port",
            ),
            (
                Kind::Dataplane,
                proxy(json!({"service_probe": {"interval": 90}})),
                "networking.inbound[1].service_probe.interval",
            ),
            (
                Kind::Dataplane,
                proxy(json!({"address": {"host": "a"}})),
                "networking.inbound[1].address",
            ),
            (
                Kind::Mesh,
                json!({"name": "m", "labels": {"a": "b", "c": true}}),
                "labels.c",
            ),
            (
                Kind::MeshRetry,
                retry(json!({"numRetries": -3})),
                "spec.to[0].default.http.numRetries",
            ),
            (
                Kind::MeshRetry,
                retry(json!({"numRetries": 3, "perTryTimeout": "1d"})),
                "spec.to[0].default.http.perTryTimeout",
            ),
        ] {
            let text = told(kind, &body);
            assert!(
                text.starts_with(&format!("{field}: invalid {kind} object: ")),
                "{text}"
            );
        }
        assert!(
            told(Kind::Dataplane, &proxy(json!({"tags": {"version": 1}})))
                .ends_with("; 1 is no text")
        );
        assert!(told(Kind::Mesh, &json!([])).starts_with("invalid Mesh object"));
    }
}
