//! The webhooks, as functions from the `request` of an AdmissionReview to its `response`. They
//! write nothing, and generate no keys.
//!
//! They only tell the user early. [`crate::read`] and admission check every object again when it is
//! taken in.

mod defaults;
mod others;
mod resources;

pub use defaults::{default, defaulted};
pub use others::validate_pod;
pub use resources::{missing_mesh, validate, validate_secret, with_objects};

use crate::{Refusal, Zone, labels::role, objects::label};
use ikada_model::{Kind, Mode, Violation, checks::text, labels};
use serde_json::{Value, json};

/// The controllers of Kubernetes that delete or rewrite objects of any kind.
const KUBERNETES_USERS: [&str; 3] = [
    "system:serviceaccount:kube-system:generic-garbage-collector",
    "system:serviceaccount:kube-system:namespace-controller",
    "system:serviceaccount:kube-system:storage-version-migrator-controller",
];

/// The request of an AdmissionReview.
#[derive(Clone, Copy)]
struct Request<'a>(&'a Value);

impl<'a> Request<'a> {
    fn is(self, operation: &str) -> bool {
        self.0["operation"] == operation
    }

    /// The object that is written or deleted.
    fn object(self) -> &'a Value {
        &self.0[if self.is("DELETE") {
            "oldObject"
        } else {
            "object"
        }]
    }

    /// The same with the namespace of the request, if it has none of its own.
    fn placed_object(self) -> Value {
        let mut object = self.object().clone();
        let metadata = object.get_mut("metadata").and_then(Value::as_object_mut);
        if let Some(metadata) = metadata.filter(|metadata| !metadata.contains_key("namespace")) {
            metadata.insert("namespace".to_owned(), self.namespace().into());
        }
        object
    }

    fn namespace(self) -> &'a str {
        text(self.0, "namespace")
    }

    fn is_privileged(self, zone: &Zone) -> bool {
        let user = text(&self.0["userInfo"], "username");
        KUBERNETES_USERS.contains(&user) || zone.allowed_users.iter().any(|allowed| allowed == user)
    }

    /// Whether it updates an object that only waits for its finalizers. A refusal would keep that
    /// object for ever.
    fn is_finalizing(self) -> bool {
        self.is("UPDATE")
            && self.0["oldObject"]["metadata"]["deletionTimestamp"].is_string()
            && self.keeps_content()
    }

    /// Whether it updates nothing that a resource is made of.
    fn keeps_content(self) -> bool {
        let is_same =
            |path: &&str| self.0["object"].pointer(path) == self.0["oldObject"].pointer(path);
        self.is("UPDATE")
            && ["/spec", "/mesh", "/data", "/metadata/labels"]
                .iter()
                .all(is_same)
    }

    /// Whether this user may write this kind in this place. Kuma checks in this order.
    fn check_operation(self, zone: &Zone, kind: Kind) -> Result<(), Refusal> {
        if self.is_privileged(zone) || self.is_finalizing() {
            return Ok(());
        }
        // What has been stored in a wrong place or with a wrong role can be deleted.
        let object = self.object();
        let settings = &zone.admission;
        let is_written = !self.is("DELETE");
        if is_written {
            zone.check_namespace(kind, self.namespace())?;
        }
        zone.check_kind(kind)?;
        if is_written && kind.is_target_ref_policy() {
            role(zone, self.namespace(), &object["spec"])?;
        }
        if !kind.descriptor().is_plugin() {
            return Ok(());
        }
        let origin = label(object, labels::ORIGIN);
        let checks_origin = !settings.disable_origin_validation;
        let wrong = |name: &str, wanted: &str, got: &str| {
            Err(Refusal::Forbidden(format!(
                "Operation not allowed. '{name}' label should have '{wanted}' value, got '{got}'"
            )))
        };
        match (settings.mode, label(object, labels::ZONE)) {
            (Mode::Global, _) if checks_origin && origin == Some("zone") => {
                wrong(labels::ORIGIN, "global", "zone")
            }
            (Mode::Global | Mode::Zone { federated: false }, _) => Ok(()),
            _ if checks_origin
                && self.namespace() == zone.system_namespace
                && origin != Some("zone") =>
            {
                Err(Refusal::MissingOrigin)
            }
            (_, Some(other))
                if is_written && origin != Some("global") && other != settings.zone =>
            {
                wrong(labels::ZONE, &settings.zone, other)
            }
            _ => Ok(()),
        }
    }

    /// The response, with the warnings of an object that is allowed.
    fn respond(self, verdict: Result<Vec<String>, Refusal>) -> Value {
        let refusal = match verdict {
            Ok(warnings) => {
                return json!({
                    "uid": self.0["uid"],
                    "allowed": true,
                    "status": {"code": 200},
                    "warnings": warnings,
                });
            }
            Err(refusal) => refusal,
        };
        let missing_origin = [Violation::new(
            "metadata.labels[kuma.io/origin]",
            "cannot be empty",
        )];
        let (code, reason, causes): (u16, &str, &[Violation]) = match &refusal {
            Refusal::Malformed(_) | Refusal::NoMesh(_) => (400, "BadRequest", &[]),
            Refusal::Forbidden(_) => (403, "Forbidden", &[]),
            Refusal::MissingOrigin => (403, "Forbidden", &missing_origin),
            Refusal::Invalid(violations) => (422, "Invalid", violations),
            Refusal::Unavailable(_) => (503, "ServiceUnavailable", &[]),
        };
        let mut status = json!({
            "status": "Failure",
            "code": code,
            "reason": reason,
            "message": refusal.to_string(),
        });
        if !causes.is_empty() {
            let causes = causes.iter().map(|cause| {
                json!({
                    "reason": "FieldValueInvalid",
                    "field": cause.field,
                    "message": cause.message,
                })
            });
            status["details"] = json!({
                "kind": self.object()["kind"],
                "name": self.object()["metadata"]["name"],
                "causes": Value::from_iter(causes),
            });
        }
        json!({"uid": self.0["uid"], "allowed": false, "status": status})
    }
}
