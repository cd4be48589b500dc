//! AccessRoleBinding: who has which roles.

use super::items;
use crate::{
    kind::Kind,
    kinds::KindSpec,
    protobuf::Proto,
    resource::{Resource, View},
    violation::{Path, Violations},
};
use serde::Deserialize;
use serde_json::Value;

/// An AccessRoleBinding gives AccessRoles to users and groups.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("ikada.access.v1.AccessRoleBinding")]
pub struct AccessRoleBinding {
    /// The users and groups that get the roles.
    #[proto(1)]
    pub subjects: Vec<Subject>,
    /// The names of the AccessRoles. A role that does not exist allows nothing.
    #[proto(2)]
    pub roles: Vec<String>,
}

/// A user or a group.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("ikada.access.v1.AccessRoleBinding.Subject")]
pub struct Subject {
    /// `User` or `Group`.
    #[proto(1)]
    #[serde(rename = "type")]
    pub kind: String,
    /// The name, as the user token or the identity provider gives it.
    #[proto(2)]
    pub name: String,
}

impl Subject {
    /// Whether it is a group and not a user.
    pub fn is_group(&self) -> bool {
        self.kind == "Group"
    }
}

impl View for AccessRoleBinding {
    const KIND: Kind = Kind::AccessRoleBinding;

    fn parse(resource: &Resource) -> Option<Self> {
        resource.parse_spec()
    }
}

pub static KIND: KindSpec = KindSpec {
    validate: |_, spec, out| validate(spec, out),
    ..KindSpec::message::<AccessRoleBinding>(Kind::AccessRoleBinding)
};

fn validate(spec: &Value, out: &mut Violations) {
    for (at, subject) in items(&Path::root(), spec, "subjects", true, out) {
        if subject["type"] != "User" && subject["type"] != "Group" {
            out.add(at.field("type"), "must be User or Group");
        }
        if subject.get("name").is_none() {
            out.add(at.field("name"), "cannot be empty");
        }
    }
    items(&Path::root(), spec, "roles", true, out);
}
