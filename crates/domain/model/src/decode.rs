//! From a REST body to a canonical spec, and the rules on it.
//!
//! A PUT is: [`parse`] the bytes → [`decode`] (shape, defaults, schema, the kind's own validator
//! with empty meta: step 3) → checks of the meta data against the path and the labels (step 5:
//! [`crate::ident`], [`crate::labels`]) → labels computed → [`default_spec`] → [`validate`] with
//! the real meta (step 7). [`warnings`] go into the answer.

use crate::{
    go_json,
    kind::Kind,
    kinds::{self, ReadError, Shape, malformed},
    labels::Labels,
    meta::{Meta, ValidateContext},
    resource::Json,
    schema::MAX_ERRORS,
    unknown::Unknown,
    violation::{Violation, Violations},
};
use serde_json::Value;
use std::borrow::Cow;

/// A decoded body.
#[derive(Clone, Debug, PartialEq)]
pub struct Decoded {
    /// `type` of the body, "" when absent. It may differ from the kind of the path: step 5 refuses
    /// that.
    pub type_name: String,
    /// `name` of the body, "" when absent.
    pub name: String,
    /// `mesh` of the body. Kinds with `spec` take `default` when it is absent (schema default).
    pub mesh: Option<String>,
    /// `labels` of the body.
    pub labels: Labels,
    /// Canonical spec.
    pub spec: Json,
    /// Warnings about parts of the body that have no effect.
    pub unheeded: Vec<String>,
}

/// Why a body was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// 400, title `Bad Request`; the text is the detail.
    #[error("{0}")]
    Malformed(String),
    /// 400, title `Could not process a resource`, detail `Resource is not valid`.
    #[error("resource is not valid: {}", .0.iter().map(Violation::to_string).collect::<Vec<_>>().join("; "))]
    Invalid(Vec<Violation>),
}

impl From<ReadError> for DecodeError {
    fn from(e: ReadError) -> Self {
        match e {
            ReadError::Malformed(detail) => DecodeError::Malformed(detail),
            ReadError::Invalid(violations) => DecodeError::Invalid(violations),
        }
    }
}

/// Reads the bytes of a body as JSON. The error is `Malformed` with Go's text for the syntax error.
pub fn parse(kind: Kind, body: &[u8]) -> Result<Value, DecodeError> {
    // What Go reads and this does not: texts that are no UTF-8 and nesting deeper than 128.
    serde_json::from_slice(body).map_err(|e| {
        let error = go_json::syntax_error(body).map_or_else(|| e.to_string(), |go| go.to_string());
        DecodeError::Malformed(malformed(kind, &error))
    })
}

/// Step 3 of a PUT. Also what a client does before it sends.
pub fn decode(kind: Kind, body: &Value) -> Result<Decoded, DecodeError> {
    consume(kind, body.clone())
}

/// [`parse`], then [`decode`], without a copy in between.
pub fn from_bytes(kind: Kind, body: &[u8]) -> Result<Decoded, DecodeError> {
    consume(kind, parse(kind, body)?)
}

/// [`decode`] for a resource that a control plane has already accepted. It skips the rules that
/// apply only to new writes.
pub fn stored(kind: Kind, body: &Value) -> Result<Decoded, DecodeError> {
    read(kind, body.clone(), kinds::spec_of(kind).unknown(body))
}

/// The parts of other kinds that must have no unknown fields either, by the start of their paths.
const SECURITY_SECTIONS: [(Kind, &str); 3] = [
    (Kind::Mesh, "constraint"),
    (Kind::MeshExternalService, "spec.tls"),
    (Kind::ExternalService, "networking.tls"),
];

fn consume(kind: Kind, body: Value) -> Result<Decoded, DecodeError> {
    let known = kinds::spec_of(kind);
    let unknown = known.unknown(&body);
    // A misspelled field would drop a limit, and the policy would allow more than its author wrote.
    let mut misspelled = unknown.violations();
    misspelled.retain(|found| {
        kind.is_security_policy()
            || SECURITY_SECTIONS
                .iter()
                .any(|(of, at)| *of == kind && found.field.starts_with(at))
    });
    let result = read(kind, body, unknown);
    // Where Kuma rejects the body too, the answer is Kuma's.
    if !misspelled.is_empty() && (result.is_ok() || kind.is_access_control()) {
        return Err(DecodeError::Invalid(misspelled));
    }
    let decoded = result?;
    let mut out = Violations::new();
    (known.validate_write)(decoded.spec.value(), &mut out);
    if out.is_empty() {
        Ok(decoded)
    } else {
        Err(DecodeError::Invalid(
            out.into_vec().into_iter().take(MAX_ERRORS).collect(),
        ))
    }
}

fn read(kind: Kind, body: Value, unknown: Unknown) -> Result<Decoded, DecodeError> {
    let known = kinds::spec_of(kind);
    let meta = Meta::read(&body).map_err(|e| known.malformed(&e));
    let (meta, spec) = match (meta, known.read(body), known.shape) {
        (Ok(meta), Ok(spec), _) => (meta, spec),
        // What a schema says about meta data comes first.
        (_, Err(error), Shape::Spec(_)) | (Err(error), ..) | (_, Err(error), _) => {
            return Err(error.into());
        }
    };

    let mut unheeded = unknown.into_texts();
    let mesh = mesh_or_default(kind, meta.mesh);
    unheeded.extend(known.only_stored(&spec));
    Ok(Decoded {
        type_name: meta.type_name,
        name: meta.name,
        mesh,
        labels: meta.labels,
        spec: spec.into(),
        unheeded,
    })
}

/// Mesh of a body that names none, for kinds with `spec` (a default of their schema).
pub const DEFAULT_MESH: &str = "default";

/// The mesh of a body that has this field `mesh`.
pub fn mesh_or_default(kind: Kind, mesh: Option<String>) -> Option<String> {
    let has_default = kind.is_mesh_scoped() && kind.descriptor().is_plugin();
    mesh.filter(|mesh| !mesh.is_empty())
        .or_else(|| has_default.then(|| DEFAULT_MESH.to_owned()))
}

/// Defaults that the control plane fills into a canonical spec before it validates and stores it
/// (step 7). Kinds whose defaults come from their schema are complete after [`decode`] already.
pub fn default_spec(kind: Kind, spec: &Value) -> Cow<'_, Value> {
    kinds::spec_of(kind)
        .defaults
        .map_or(Cow::Borrowed(spec), |fill| Cow::Owned(fill(spec.clone())))
}

/// The kind's validator with the real meta data (step 7). `spec` is canonical.
pub fn validate(
    kind: Kind,
    mesh: &str,
    name: &str,
    labels: &Labels,
    spec: &Value,
) -> Vec<Violation> {
    let mut out = Violations::new();
    (kinds::spec_of(kind).validate)(
        &ValidateContext {
            mesh,
            name,
            labels: Some(labels),
        },
        spec,
        &mut out,
    );
    out.into_vec()
}

/// Deprecation warnings for the answer to a PUT. `spec` is canonical.
pub fn warnings(kind: Kind, mesh: &str, name: &str, labels: &Labels, spec: &Value) -> Vec<String> {
    (kinds::spec_of(kind).warnings)(
        &ValidateContext {
            mesh,
            name,
            labels: Some(labels),
        },
        spec,
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::labels::{DISPLAY_NAME, Labels};
    use serde_json::json;

    fn malformed_detail(kind: Kind, body: Value) -> String {
        match decode(kind, &body) {
            Err(DecodeError::Malformed(detail)) => detail,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn details_of_malformed_bodies() {
        assert_eq!(
            parse(Kind::MeshTimeout, b"{not json").unwrap_err(),
            DecodeError::Malformed(r#"invalid MeshTimeout object: "invalid character 'n' looking for beginning of object key string""#.to_owned())
        );
        for (body, error) in [
            (
                json!([]),
                r#""json: cannot unmarshal array into Go value of type v1alpha1.ResourceMeta""#,
            ),
            (
                json!({"name": 4}),
                r#""json: cannot unmarshal number into Go struct field ResourceMeta.name of type string""#,
            ),
            (
                json!({"labels": []}),
                r#""json: cannot unmarshal array into Go struct field ResourceMeta.labels of type map[string]string""#,
            ),
            (
                json!({"labels": {"a": 1}}),
                r#""json: cannot unmarshal number into Go struct field ResourceMeta.labels of type string""#,
            ),
            (
                json!({"networking": {"inbound": [{"state": "Odd"}]}}),
                r#""unknown value \"\\\"Odd\\\"\" for enum kuma.mesh.v1alpha1.Dataplane.Networking.Inbound.State""#,
            ),
        ] {
            assert_eq!(
                malformed_detail(Kind::Dataplane, body),
                format!("invalid Dataplane object: {error}")
            );
        }
        assert!(
            malformed_detail(Kind::Mesh, json!({"creationTime": "yesterday"}))
                .contains(r#"parsing time \"yesterday\" as"#)
        );
    }

    #[test]
    fn meta_and_spec() {
        let body = json!({
            "type": "Dataplane",
            "name": "dp",
            "mesh": "m",
            "labels": {"a": "b"},
            "creationTime": "0001-01-01T00:00:00Z",
            "kri": "ignored",
            "networking": {
                "address": "10.0.0.1",
                "inbound": [{"port": 80, "service_port": "8080", "tags": {"kuma.io/service": "s"}}],
            },
        });
        let d = decode(Kind::Dataplane, &body).unwrap();
        assert_eq!(
            (d.type_name.as_str(), d.name.as_str(), d.mesh.as_deref()),
            ("Dataplane", "dp", Some("m"))
        );
        assert_eq!(d.labels, Labels::from([("a".to_owned(), "b".to_owned())]));
        assert_eq!(
            d.spec.value(),
            &json!({
                "networking": {
                    "address": "10.0.0.1",
                    "inbound": [{
                        "port": 80,
                        "servicePort": 8080,
                        "tags": {"kuma.io/service": "s"},
                    }],
                },
            })
        );
        let must_be_defined = [Violation::new("networking", "must be defined")];
        // Only kinds with `spec` have a default mesh.
        assert_eq!(
            decode(Kind::Secret, &json!({"type": "Secret", "name": "s"}))
                .unwrap()
                .mesh,
            None
        );
        let item = json!({"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "1h"}});
        let policy = json!({"type": "MeshTimeout", "name": "t", "spec": {"to": [item]}});
        assert_eq!(
            decode(Kind::MeshTimeout, &policy).unwrap().mesh.as_deref(),
            Some(DEFAULT_MESH)
        );
        assert!(matches!(
            decode(Kind::Dataplane, &json!({})),
            Err(DecodeError::Invalid(v)) if v[..] == must_be_defined
        ));
    }

    #[test]
    fn real_meta() {
        let none = Labels::new();
        let empty = json!({});
        // CA backends are looked at when the name is known.
        let spec = json!({"mtls": {"backends": [{"name": "b", "type": "unknown"}]}});
        assert!(validate(Kind::Mesh, "", "", &none, &spec).is_empty());
        assert_eq!(validate(Kind::Mesh, "", "m", &none, &spec).len(), 1);
        assert!(warnings(Kind::Mesh, "", "m", &none, &empty).is_empty());
        assert!(
            warnings(Kind::Mesh, "", "a.a", &none, &empty)
                .iter()
                .any(|w| w.starts_with("Invalid Mesh resource name: 'a.a'."))
        );
        let named = Labels::from([(DISPLAY_NAME.to_owned(), "fine".to_owned())]);
        assert!(warnings(Kind::Zone, "", "1.x", &named, &empty).is_empty());
        assert!(warnings(Kind::Secret, "m", "1.x", &none, &empty).is_empty());
    }
}
