//! AccessAudit: which actions go to the audit log.

use super::{Access, items, unused_types};
use crate::{
    kind::Kind,
    kinds::KindSpec,
    protobuf::Proto,
    resource::{Resource, View},
    violation::{Path, Violations},
};
use serde::Deserialize;
use serde_json::Value;

/// An AccessAudit selects the actions that are written to the audit log.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("ikada.access.v1.AccessAudit")]
pub struct AccessAudit {
    /// An action is recorded if any rule selects it.
    #[proto(1)]
    pub rules: Vec<AuditRule>,
}

/// A rule selects some actions on some resources.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("ikada.access.v1.AccessAudit.Rule")]
pub struct AuditRule {
    /// The resource types that the rule selects. If it is empty, the rule selects all but those in
    /// the setting `access.audit.skipDefaultTypes`.
    #[proto(1)]
    pub types: Vec<String>,
    /// Limits the rule to one Mesh and the resources in it. `*` stands for every mesh.
    #[proto(2)]
    pub mesh: String,
    /// The selected actions.
    #[proto(3)]
    pub access: Vec<Access>,
    /// Selects all actions, including logins and the administration of the cluster. It excludes
    /// `access`.
    #[proto(4)]
    pub access_all: bool,
}

impl View for AccessAudit {
    const KIND: Kind = Kind::AccessAudit;

    fn parse(resource: &Resource) -> Option<Self> {
        resource.parse_spec()
    }
}

pub static KIND: KindSpec = KindSpec {
    validate: |_, spec, out| validate(spec, out),
    unused: unused_types,
    ..KindSpec::message::<AccessAudit>(Kind::AccessAudit)
};

fn validate(spec: &Value, out: &mut Violations) {
    for (at, rule) in items(&Path::root(), spec, "rules", true, out) {
        items(&at, rule, "types", false, out);
        if items(&at, rule, "access", false, out).is_empty() == rule.get("accessAll").is_none() {
            out.add(&at, "must have either access or accessAll");
        }
    }
}
