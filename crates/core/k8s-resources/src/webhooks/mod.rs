//! The webhooks, as functions from the `request` of an AdmissionReview to its `response`. They
//! write nothing, and generate no keys.
//!
//! They only tell the user early. [`crate::read`] and admission check every object again when it is
//! taken in.

mod defaults;
mod others;
mod resources;
mod review;

pub use defaults::{default, defaulted};
pub use others::validate_pod;
pub use resources::{missing_mesh, validate, validate_secret, with_objects};
pub use review::{Request, Response};

use crate::{Object, Refusal, Zone, labels::role};
use ikada_model::{Kind, Mode, labels};
use review::Operation;

/// The controllers of Kubernetes that delete or rewrite objects of any kind.
const KUBERNETES_USERS: [&str; 3] = [
    "system:serviceaccount:kube-system:generic-garbage-collector",
    "system:serviceaccount:kube-system:namespace-controller",
    "system:serviceaccount:kube-system:storage-version-migrator-controller",
];

impl Request<'_> {
    /// The object, with the namespace of the request if it has none of its own.
    fn placed_object(&self) -> Object {
        let mut object = self.object().clone();
        // An empty or malformed namespace is not replaced, so that validation rejects it.
        let metadata = self.object_json()["metadata"].as_object();
        if metadata.is_some_and(|fields| !fields.contains_key("namespace")) {
            object.metadata.namespace.clone_from(&self.namespace);
        }
        object
    }

    fn is_privileged(&self, zone: &Zone) -> bool {
        let user = self.username.as_str();
        KUBERNETES_USERS.contains(&user) || zone.allowed_users.iter().any(|allowed| allowed == user)
    }

    /// Whether it updates an object that only waits for its finalizers. A refusal would keep that
    /// object for ever.
    fn is_finalizing(&self) -> bool {
        self.is(Operation::Update)
            && self.old.metadata.deletion_timestamp.is_some()
            && self.keeps_content()
    }

    /// Whether it updates nothing that a resource is made of.
    fn keeps_content(&self) -> bool {
        self.is(Operation::Update)
            && self.keeps_spec()
            && self.new.metadata.labels == self.old.metadata.labels
    }

    /// Whether this user may write this kind in this place. Kuma checks in this order.
    fn check_operation(&self, zone: &Zone, kind: Kind) -> Result<(), Refusal> {
        if self.is_privileged(zone) || self.is_finalizing() {
            return Ok(());
        }
        // What has been stored in a wrong place or with a wrong role can be deleted.
        let object = self.object();
        let settings = &zone.admission;
        let is_written = !self.is(Operation::Delete);
        if is_written {
            zone.check_namespace(kind, &self.namespace)?;
        }
        zone.check_kind(kind)?;
        if is_written && kind.is_target_ref_policy() {
            let mesh = crate::labels::Place::of(kind, object).mesh;
            role(zone, mesh, &self.namespace, &object.spec)?;
        }
        if !kind.descriptor().is_plugin() {
            return Ok(());
        }
        let origin = object.metadata.label(labels::ORIGIN);
        let checks_origin = !settings.disable_origin_validation;
        let wrong = |name: &str, wanted: &str, got: &str| {
            Err(Refusal::Forbidden(format!(
                "Operation not allowed. '{name}' label should have '{wanted}' value, got '{got}'"
            )))
        };
        match (settings.mode, object.metadata.label(labels::ZONE)) {
            (Mode::Global, _) if checks_origin && origin == Some("zone") => {
                wrong(labels::ORIGIN, "global", "zone")
            }
            (Mode::Global | Mode::Zone { federated: false }, _) => Ok(()),
            _ if checks_origin
                && self.namespace == zone.system_namespace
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
}
