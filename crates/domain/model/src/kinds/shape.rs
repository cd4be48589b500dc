//! The two shapes of a body, and how Kuma reads each.

use super::KindSpec;
use crate::{
    UnmarshalError, go,
    kind::Kind,
    meta::{META_KEYS, ValidateContext},
    protobuf::{self, Message},
    schema::{self, Schema},
    unknown::Unknown,
    violation::{Path, Place, Violation, Violations},
};
use serde_json::Value;

/// Where the spec of a kind lies in its body, and what it consists of.
#[derive(Clone, Copy)]
pub enum Shape {
    /// At the top level, as protobuf JSON.
    Flat(&'static Message),
    /// Under `spec`, by a schema.
    Spec(fn() -> &'static Schema),
}

/// Why a body is refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadError {
    /// It does not decode; the text is the detail of a 400 `Bad Request`.
    Malformed(String),
    /// It breaks the schema or the kind's rules.
    Invalid(Vec<Violation>),
}

/// The detail of an answer to a body that does not decode.
pub fn malformed(kind: Kind, error: &str) -> String {
    format!("invalid {kind} object: {}", go::quote(error))
}

impl KindSpec {
    pub(crate) fn malformed(&self, error: &UnmarshalError) -> ReadError {
        ReadError::Malformed(malformed(self.kind, &error.to_string()))
    }

    /// Reads the whole body of a write (`type`, `name`, `spec`, ...) as Kuma does before it looks
    /// at the meta data: defaults and checks of the shape, canonical form, the kind's rules with
    /// empty meta. Returns the canonical spec.
    pub(crate) fn read(&self, body: Value) -> Result<Value, ReadError> {
        match self.shape {
            Shape::Flat(message) => self.read_flat(message, body),
            Shape::Spec(schema) => self.read_spec(schema(), body),
        }
    }

    fn read_flat(&self, message: &Message, body: Value) -> Result<Value, ReadError> {
        let mut spec =
            protobuf::as_given(message, &without_meta(body)).map_err(|e| self.malformed(&e))?;
        let mut out = Violations::new();
        (self.validate)(&ValidateContext::default(), &spec, &mut out);
        protobuf::drop_empty_maps(message, &mut spec);
        if out.is_empty() {
            Ok(spec)
        } else {
            Err(ReadError::Invalid(out.into_vec()))
        }
    }

    fn read_spec(&self, schema: &Schema, body: Value) -> Result<Value, ReadError> {
        let Value::Object(mut body) = body else {
            return Err(self.malformed(&UnmarshalError::WrongType {
                json_type: go::json_type(&body),
                go_type: "map[string]interface {}",
            }));
        };
        let mut errors = Vec::new();
        check_envelope(self.kind, &body, &mut errors);
        let mut spec = body.get_mut("spec").map(Value::take);
        if let Some(spec) = &mut spec {
            schema.fill_defaults(spec);
            schema.check(spec, "spec", &mut errors);
        }
        let mut out = Violations::new();
        let Some(mut spec) = spec.filter(|_| errors.is_empty()) else {
            out.extend(errors.iter().map(|e| schema::violation(e)));
            return Err(ReadError::Invalid(out.into_vec()));
        };
        schema
            .canonicalize(&mut spec)
            .map_err(|e| self.malformed(&e))?;
        (self.normalize)(&mut spec);
        (self.validate)(&ValidateContext::default(), &spec, &mut out);
        if out.is_empty() {
            return Ok(spec);
        }
        let mut found = out.into_vec();
        found.truncate(schema::MAX_ERRORS);
        Err(ReadError::Invalid(found))
    }

    /// The canonical form of a spec without any check: schema defaults filled, unknown fields
    /// dropped, durations and numbers as Go writes them. For specs that are stored as they are
    /// (bundles) and for comparisons. A flat one may have the meta data of its body around it.
    ///
    /// # Errors
    /// Go's text, where the typed decoding would fail.
    pub fn canonical(&self, spec: &Value) -> Result<Value, UnmarshalError> {
        match self.shape {
            Shape::Flat(message) => protobuf::canonicalize(message, &without_meta(spec.clone())),
            Shape::Spec(schema) => {
                let mut spec = spec.clone();
                schema().fill_defaults(&mut spec);
                schema().canonicalize(&mut spec)?;
                (self.normalize)(&mut spec);
                Ok(spec)
            }
        }
    }

    /// The fields of a body that the kind does not have.
    pub fn unknown(&self, body: &Value) -> Unknown {
        let mut unknown = Unknown::default();
        let root = Path::root();
        match (self.shape, body) {
            (Shape::Flat(message), _) => {
                protobuf::unknown_fields(message, body, &root, META_KEYS, &mut unknown)
            }
            (Shape::Spec(schema), Value::Object(map)) => {
                let own = ["spec", "status"];
                let beside = |name: &str| META_KEYS.contains(&name) || own.contains(&name);
                for (name, _) in map.iter().filter(|(name, v)| !v.is_null() && !beside(name)) {
                    unknown.add(&root, name, own.into_iter());
                }
                if let Some(spec) = map.get("spec") {
                    schema().unknown_fields(spec, &Place::Root("spec"), &mut unknown);
                }
            }
            (Shape::Spec(_), _) => {}
        }
        unknown
    }

    /// One text for each field of a canonical spec that is only stored.
    pub(crate) fn only_stored(&self, spec: &Value) -> impl Iterator<Item = String> {
        let later = self.later.iter().filter(|f| spec.get(**f).is_some());
        later.map(|f| {
            format!(
                "{f}: stored, but this control plane does not act upon {} yet",
                go::quote(f)
            )
        })
    }
}

/// The spec in the body of a flat kind.
fn without_meta(body: Value) -> Value {
    let mut fields = if let Value::Object(fields) = body {
        fields
    } else {
        serde_json::Map::new()
    };
    fields.retain(|name, _| !META_KEYS.contains(&name.as_str()));
    Value::Object(fields)
}

/// The part of a kind's schema that is the same for all: `type`, `mesh`, `name`, `labels`, times.
fn check_envelope(kind: Kind, body: &serde_json::Map<String, Value>, errors: &mut Vec<String>) {
    for (name, required) in [
        ("type", true),
        ("name", true),
        ("spec", true),
        ("mesh", false),
        ("creationTime", false),
        ("modificationTime", false),
    ] {
        match body.get(name) {
            // The path of the root is empty, its separator is written all the same.
            None if required => errors.push(format!(".{name} in body is required")),
            // A null mesh gets its default.
            None => {}
            Some(Value::Null) if name == "mesh" => {}
            Some(_) if name == "spec" => {}
            Some(v) => schema::text().check(v, name, errors),
        }
    }
    if let Some(Value::String(t)) = body.get("type")
        && t != kind.name()
    {
        errors.push(format!("type in body should be one of [{}]", kind.name()));
    }
    if let Some(labels) = body.get("labels") {
        schema::text_map().check(labels, "labels", errors);
    }
}
