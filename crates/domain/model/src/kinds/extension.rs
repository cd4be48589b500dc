//! `extension`: a part of a spec that only those read who know its type.

use crate::{
    schema::Describe,
    violation::{Path, Violations},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// What takes the place of something that the control plane would do itself.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct Extension {
    /// The name of the extension.
    #[serde(rename = "type")]
    #[schema(required)]
    pub kind: String,
    /// The configuration that the extension reads.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(omit_empty)]
    pub config: Option<Value>,
}

pub(super) fn validate(extension: &Extension, at: &Path, out: &mut Violations) {
    if extension.kind.is_empty() {
        out.add(at.field("type"), "must not be empty");
    }
}
