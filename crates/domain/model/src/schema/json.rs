//! Each kind as a JSON Schema (2020-12), for OpenAPI, editors and `ikadactl explain`.

use super::{Describe, Int, Schema, Type, text, text_map};
use crate::{
    kind::{Body, Kind},
    kinds::{self, Shape},
    protobuf::{self, Message},
};
use serde_json::{Map, Value, json};

/// What Go parses as a duration, such as `1m30s`.
const DURATION: &str = r"^[-+]?(0|(([0-9]+(\.[0-9]*)?|\.[0-9]+)(ns|us|µs|μs|ms|s|m|h))+)$";

/// A name under which a port of a service is reached through zone proxies.
#[derive(Describe)]
#[expect(dead_code, reason = "it only describes what `rest` writes")]
struct Sni {
    /// The port of the service.
    port: u32,
    /// The TLS server name.
    sni: String,
}

impl Kind {
    /// The schema of a whole resource. Like the API, it allows unknown fields.
    pub fn json_schema(self) -> Value {
        Writer { closed: false }.resource(self)
    }

    /// The same schema as a document for editors. It rejects unknown fields, which are usually
    /// typing errors.
    pub fn editor_schema(self) -> Value {
        let mut schema = Writer { closed: true }.resource(self);
        schema["$schema"] = "https://json-schema.org/draft/2020-12/schema".into();
        schema
    }
}

#[derive(Clone, Copy)]
struct Writer {
    closed: bool,
}

impl Writer {
    fn resource(self, kind: Kind) -> Value {
        let known = kinds::spec_of(kind);
        let mut properties = self.meta(kind);
        let mut required = vec!["type", "name"];
        let about = match known.shape {
            Shape::Flat(message) => {
                properties.extend(self.fields(message));
                known.about
            }
            Shape::Spec(schema) => {
                properties.insert(
                    "spec".into(),
                    described(self.schema(schema()), "The desired state."),
                );
                required.push("spec");
                schema().about
            }
        };
        if kind.descriptor().body == Body::SpecStatus {
            // A newer control plane may report more than this one knows.
            let status = known.status.map_or_else(
                || json!({"type": "object"}),
                |schema| Writer { closed: false }.schema(&schema()),
            );
            properties.insert(
                "status".into(),
                read_only(described(
                    status,
                    "The state that the control plane has observed.",
                )),
            );
        }
        let mut schema = described(self.object(properties, &required), about);
        schema["title"] = kind.name().into();
        schema
    }

    fn meta(self, kind: Kind) -> Map<String, Value> {
        let time = |about| {
            read_only(json!({"type": "string", "format": "date-time", "description": about}))
        };
        let all = [
            Some((
                "type",
                self.schema(
                    &text()
                        .one_of(&[kind.name()])
                        .about("The kind of the resource."),
                ),
            )),
            Some((
                "name",
                self.schema(&text().about("The name of the resource.")),
            )),
            kind.is_mesh_scoped().then(|| {
                (
                    "mesh",
                    self.schema(&text().about("The mesh that the resource belongs to.")),
                )
            }),
            Some((
                "labels",
                self.schema(
                    &text_map()
                        .about("Labels by which other resources and queries select the resource."),
                ),
            )),
            Some(("creationTime", time("When the resource was created."))),
            Some((
                "modificationTime",
                time("When the resource was last changed."),
            )),
            (!kind.descriptor().short.is_empty()).then(|| {
                (
                    "kri",
                    read_only(
                        self.schema(&text().about("The identifier that is unique across zones.")),
                    ),
                )
            }),
            kind.descriptor().is_destination().then(|| {
                (
                    "snis",
                    read_only(
                        self.schema(
                            &Vec::<Sni>::schema().about("The TLS server name of each port."),
                        ),
                    ),
                )
            }),
        ];
        all.into_iter()
            .flatten()
            .map(|(name, schema)| (name.to_owned(), schema))
            .collect()
    }

    fn object(self, properties: Map<String, Value>, required: &[&str]) -> Value {
        let mut object = json!({"type": "object", "properties": properties});
        if !required.is_empty() {
            object["required"] = json!(required);
        }
        if self.closed {
            object["additionalProperties"] = false.into();
        }
        object
    }

    fn schema(self, schema: &Schema) -> Value {
        let bounds =
            |min: usize, max: usize| ((min > 0).then_some(min), (max < usize::MAX).then_some(max));
        let mut out = match &schema.ty {
            Type::Object(fields) => {
                // A default is filled in before the check for required fields.
                let required: Vec<_> = fields
                    .iter()
                    .filter(|p| p.required && p.schema.default.is_none())
                    .map(|p| p.name)
                    .collect();
                self.object(
                    fields
                        .iter()
                        .map(|p| (p.name.to_owned(), self.schema(&p.schema)))
                        .collect(),
                    &required,
                )
            }
            Type::Map(values) => {
                json!({"type": "object", "additionalProperties": self.schema(values)})
            }
            Type::List { items, min, max } => {
                let (min, max) = bounds(*min, *max);
                json!({
                    "type": "array",
                    "items": self.schema(items),
                    "minItems": min,
                    "maxItems": max,
                })
            }
            Type::Text { min, max, pattern } => {
                let (min, max) = bounds(*min, *max);
                json!({
                    "type": "string",
                    "minLength": min,
                    "maxLength": max,
                    "pattern": pattern.map(|p| p.text),
                })
            }
            Type::Duration => duration(),
            Type::Int { kind, min, max } => {
                let format = if *kind == Int::I64 { "int64" } else { "int32" };
                json!({
                    "type": "integer",
                    "format": format,
                    "minimum": min.or((*kind == Int::U32).then_some(0)),
                    "maximum": max,
                })
            }
            Type::IntOrText => json!({"type": ["integer", "string"]}),
            Type::Bool => json!({"type": "boolean"}),
            Type::Anything => json!({}),
        };
        out["default"] = json!(schema.default);
        out["enum"] = json!((!schema.one_of.is_empty()).then_some(&schema.one_of));
        if let Value::Object(keywords) = &mut out {
            keywords.retain(|_, value| !value.is_null());
        }
        described(out, schema.about)
    }

    fn fields(self, message: &Message) -> Map<String, Value> {
        message
            .fields
            .iter()
            .map(|f| (f.json.to_owned(), described(self.protobuf(&f.ty), f.about)))
            .collect()
    }

    fn protobuf(self, ty: &protobuf::Type) -> Value {
        use protobuf::Type as T;
        match ty {
            T::String | T::StringValue => json!({"type": "string"}),
            T::Bool | T::BoolValue => json!({"type": "boolean"}),
            T::U32 | T::U32Value => json!({"type": "integer", "minimum": 0, "maximum": u32::MAX}),
            T::U64 => json!({"type": ["string", "integer"], "pattern": "^[0-9]+$", "minimum": 0}),
            // Protobuf writes NaN and the infinities as strings.
            T::Float | T::FloatValue | T::Double | T::DoubleValue => {
                json!({"type": ["number", "string"]})
            }
            T::Bytes | T::BytesValue => json!({"type": "string", "contentEncoding": "base64"}),
            T::Duration => duration(),
            T::Timestamp => json!({"type": "string", "format": "date-time"}),
            T::Struct => json!({"type": "object"}),
            T::Enum(e) => {
                json!({
                    "type": "string",
                    "enum": e.values.iter().map(|(name, _)| name).collect::<Vec<_>>(),
                })
            }
            T::Message(message) => self.object(self.fields(message), &[]),
            T::List(items) => json!({"type": "array", "items": self.protobuf(items)}),
            T::Map(values) => {
                json!({"type": "object", "additionalProperties": self.protobuf(values)})
            }
        }
    }
}

fn duration() -> Value {
    json!({"type": "string", "pattern": DURATION, "examples": ["5s"]})
}

fn described(mut schema: Value, about: &str) -> Value {
    if !about.is_empty() {
        schema["description"] = about.into();
    }
    schema
}

fn read_only(mut schema: Value) -> Value {
    schema["readOnly"] = true.into();
    schema
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn undescribed(schema: &Value, path: &str, found: &mut Vec<String>) {
        for (name, field) in schema["properties"].as_object().into_iter().flatten() {
            let path = format!("{path}.{name}");
            if !field["description"]
                .as_str()
                .is_some_and(|about| about.ends_with('.'))
            {
                found.push(path.clone());
            }
            undescribed(field, &path, found);
        }
        for inner in [&schema["items"], &schema["additionalProperties"]]
            .into_iter()
            .filter(|inner| inner.is_object())
        {
            undescribed(inner, path, found);
        }
    }

    #[test]
    fn every_kind_and_field_has_a_description() {
        let mut found = Vec::new();
        undescribed(
            &json!({
                "properties": Kind::all().map(
                    |k| (k.name().to_owned(), k.json_schema())
                ).collect::<Map<_, _>>(),
            }),
            "",
            &mut found,
        );
        assert_eq!(found, Vec::<String>::new());
    }

    #[test]
    fn the_schema_has_the_limits_and_defaults_of_validation() {
        let schema = Kind::MeshExternalService.json_schema();
        let traffic = &schema["properties"]["spec"]["properties"]["match"];
        assert_eq!(traffic["required"], json!(["port"]));
        assert_eq!(
            (
                &traffic["properties"]["port"]["minimum"],
                &traffic["properties"]["port"]["maximum"]
            ),
            (&json!(1), &json!(65535))
        );
        assert_eq!(traffic["properties"]["protocol"]["default"], "tcp");
        assert_eq!(
            traffic["properties"]["protocol"]["enum"],
            json!(["tcp", "grpc", "http", "http2"])
        );
        assert_eq!(
            (
                schema.get("additionalProperties"),
                &Kind::Mesh.editor_schema()["additionalProperties"]
            ),
            (None, &json!(false))
        );
    }

    proptest! {
        #[test]
        fn the_pattern_matches_the_durations_that_parse(text in "[-+]?([0-9.]{0,3}(ns|us|µs|ms|s|m|h|d|)){0,3}") {
            static PATTERN: std::sync::LazyLock<regex::Regex> = std::sync::LazyLock::new(|| regex::Regex::new(DURATION).unwrap());
            prop_assert!(PATTERN.is_match(&text) || crate::go::parse_duration(&text).is_err(), "{text}");
        }
    }
}
