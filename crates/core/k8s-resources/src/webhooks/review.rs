//! The request and the response of an AdmissionReview.

use crate::{Object, Refusal, lenient};
use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_model::Violation;
use serde::{Deserialize, Serialize};
use serde_json::Value;

#[derive(Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub(super) enum Operation {
    Create,
    Update,
    Delete,
    /// Any other operation is checked like a write.
    #[default]
    Other,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Attributes {
    #[serde(deserialize_with = "lenient::field")]
    uid: Option<String>,
    #[serde(deserialize_with = "lenient::field")]
    operation: Operation,
    #[serde(deserialize_with = "lenient::field")]
    namespace: String,
    #[serde(deserialize_with = "lenient::field")]
    user_info: UserInfo,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct UserInfo {
    username: String,
}

/// The request of an AdmissionReview.
pub struct Request<'a> {
    pub uid: Option<String>,
    pub namespace: String,
    pub(super) operation: Operation,
    pub(super) username: String,
    /// The object after the request. It is empty for a deletion.
    pub new: Object,
    /// The object before the request. It is empty for a creation.
    pub old: Object,
    /// Patches and comparisons must also cover the fields that [`Object`] does not know.
    pub new_json: &'a Value,
    pub old_json: &'a Value,
}

impl<'a> Request<'a> {
    pub fn of(request: &'a Value) -> Self {
        let attributes: Attributes = lenient::read(request);
        let new_json = &request["object"];
        let old_json = &request["oldObject"];
        Request {
            uid: attributes.uid,
            namespace: attributes.namespace,
            operation: attributes.operation,
            username: attributes.user_info.username,
            new: Object::of(new_json),
            old: Object::of(old_json),
            new_json,
            old_json,
        }
    }

    pub(super) fn is(&self, operation: Operation) -> bool {
        self.operation == operation
    }

    /// The object that is written or deleted.
    pub(super) fn object(&self) -> &Object {
        if self.is(Operation::Delete) {
            &self.old
        } else {
            &self.new
        }
    }

    /// The JSON of the object that is written or deleted.
    pub(super) fn object_json(&self) -> &'a Value {
        if self.is(Operation::Delete) {
            self.old_json
        } else {
            self.new_json
        }
    }

    /// Whether the spec, the mesh and a Secret's data are the same before and after.
    pub fn keeps_spec(&self) -> bool {
        ["spec", "mesh", "data"]
            .iter()
            .all(|field| self.new_json[field] == self.old_json[field])
    }

    /// Allows the request with these warnings, or denies it.
    pub(super) fn respond(&self, verdict: Result<Vec<String>, Refusal>) -> Response {
        let status = match &verdict {
            Ok(_) => Status {
                code: 200,
                ..Status::default()
            },
            Err(refusal) => Status::failure(self.object(), refusal),
        };
        Response {
            uid: self.uid.clone(),
            allowed: verdict.is_ok(),
            status: Some(status),
            warnings: verdict.ok(),
            ..Response::default()
        }
    }
}

/// The response of an AdmissionReview. The default denies the request.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Response {
    pub uid: Option<String>,
    pub allowed: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    status: Option<Status>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warnings: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    patch_type: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    patch: Option<String>,
}

impl Response {
    pub fn allow() -> Response {
        Response {
            allowed: true,
            ..Response::default()
        }
    }

    /// Denies a request with an HTTP status.
    pub fn deny(code: u16, message: impl Into<String>) -> Response {
        Response {
            status: Some(Status {
                code,
                message: Some(message.into()),
                ..Status::default()
            }),
            ..Response::default()
        }
    }

    /// Adds a JSON Patch for the object.
    #[must_use]
    pub fn with_patch(mut self, patch: &Value) -> Response {
        self.patch_type = Some("JSONPatch");
        self.patch = Some(STANDARD.encode(patch.to_string()));
        self
    }
}

#[derive(Debug, Default, Serialize)]
struct Status {
    code: u16,
    #[serde(skip_serializing_if = "Option::is_none")]
    status: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    message: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    details: Option<StatusDetails>,
}

#[derive(Debug, Serialize)]
struct StatusDetails {
    kind: String,
    /// An object with `generateName` may have no name yet.
    name: Option<String>,
    causes: Vec<StatusCause>,
}

#[derive(Debug, Serialize)]
struct StatusCause {
    reason: &'static str,
    field: String,
    message: String,
}

impl Status {
    fn failure(object: &Object, refusal: &Refusal) -> Status {
        let (code, reason) = match refusal {
            Refusal::Malformed(_) | Refusal::NoMesh(_) => (400, "BadRequest"),
            Refusal::Forbidden(_) | Refusal::MissingOrigin => (403, "Forbidden"),
            Refusal::Invalid(_) => (422, "Invalid"),
            Refusal::Unavailable(_) => (503, "ServiceUnavailable"),
        };
        let violations = match refusal {
            Refusal::MissingOrigin => vec![Violation::new(
                "metadata.labels[kuma.io/origin]",
                "cannot be empty",
            )],
            Refusal::Invalid(violations) => violations.clone(),
            _ => Vec::new(),
        };
        let cause = |violation: Violation| StatusCause {
            reason: "FieldValueInvalid",
            field: violation.field,
            message: violation.message,
        };
        let details = (!violations.is_empty()).then(|| StatusDetails {
            kind: object.kind.clone(),
            name: Some(object.metadata.name.clone()).filter(|name| !name.is_empty()),
            causes: violations.into_iter().map(cause).collect(),
        });
        Status {
            code,
            status: Some("Failure"),
            reason: Some(reason),
            message: Some(refusal.to_string()),
            details,
        }
    }
}
