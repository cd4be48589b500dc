//! Why an object does not become a resource.

use ikada_admission::AdmissionError;
use ikada_model::{DecodeError, Kind, Violation};

/// Why an object does not become a resource. Its text is for an Event or for kubectl.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// It cannot be read as an object of its kind.
    #[error("{0}")]
    Malformed(String),
    /// It may not be written in this place.
    #[error("{0}")]
    Forbidden(String),
    /// It is in the system namespace of a zone that has a global, and does not say that it is meant
    /// for the zone.
    #[error(
        "Operation not allowed. Applying policies on Zone CP on a system namespace requires \
         'kuma.io/origin' label to be set to 'zone'."
    )]
    MissingOrigin,
    /// Its mesh does not exist.
    #[error("Mesh.kuma.io {0:?} not found")]
    NoMesh(String),
    /// It breaks these rules. The fields are those of the object.
    #[error("{}", .0.iter().map(Violation::to_string).collect::<Vec<_>>().join("; "))]
    Invalid(Vec<Violation>),
    /// The control plane could not decide. A later attempt may succeed.
    #[error("{0}")]
    Unavailable(String),
}

/// The path in an object of a field in a resource.
fn field_of_object(kind: Kind, field: String) -> String {
    let is_metadata =
        ["name", "mesh", "labels"].contains(&field.split(['.', '[']).next().unwrap_or_default());
    match (kind, field.as_str()) {
        (Kind::Secret | Kind::GlobalSecret, "data") => "data.value".to_owned(),
        (Kind::Secret | Kind::GlobalSecret, _) => field,
        _ if is_metadata || kind.descriptor().is_plugin() => field,
        (_, "" | "spec") => "spec".to_owned(),
        _ => format!("spec.{field}"),
    }
}

impl Refusal {
    pub(crate) fn invalid(field: &str, message: impl Into<String>) -> Refusal {
        Refusal::Invalid(vec![Violation::new(field, message.into())])
    }

    fn of_violations(kind: Kind, violations: Vec<Violation>) -> Refusal {
        Refusal::Invalid(
            violations
                .into_iter()
                .map(|found| Violation::new(field_of_object(kind, found.field), found.message))
                .collect(),
        )
    }

    pub(crate) fn of_decoding(kind: Kind, error: DecodeError) -> Refusal {
        match error {
            DecodeError::Malformed(reason) => Refusal::Malformed(reason),
            DecodeError::Invalid(violations) => Refusal::of_violations(kind, violations),
        }
    }

    pub(crate) fn of_admission(kind: Kind, error: AdmissionError) -> Refusal {
        match error {
            AdmissionError::Failed(_) | AdmissionError::Busy => {
                Refusal::Unavailable(error.to_string())
            }
            _ => Refusal::of_violations(kind, error.into_violations()),
        }
    }
}
