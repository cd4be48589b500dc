//! The version history.

use crate::batch::ResourceId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// What a revision did to a resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum HistoryChange {
    /// It created the resource.
    Created,
    /// It changed the spec or the labels.
    Updated,
    /// It deleted the resource.
    Deleted,
    /// It wrote the oldest known version. The history does not have that write, so its author is
    /// unknown.
    Earlier,
}

/// How a change reached this control plane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum HistorySource {
    /// A user called the REST API.
    Api,
    /// Another control plane sent it over KDS.
    Kds,
    /// This control plane made it, for example when it created the default mesh.
    ControlPlane,
    /// The write is older than the history.
    Unknown,
}

/// One change of one resource.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct HistoryEntry {
    /// The revision that made the change.
    pub revision: u64,
    /// When it was made, in RFC 3339.
    pub time: String,
    /// The resource that changed.
    #[serde(flatten)]
    pub id: ResourceId,
    /// What happened to it.
    pub change: HistoryChange,
    /// How the change arrived.
    pub source: HistorySource,
    /// The user's name. For KDS it is `global` or `zone NAME`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub author: String,
    /// The reason that the author gave.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// The revision that changed the resource next, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_revision: Option<u64>,
    /// That revision returned the resource to what it was before this change.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub undone: bool,
    /// With `content=true`, the resource before the change. Inline keys are replaced by stand-ins.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<Value>,
    /// With `content=true`, the resource after the change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<Value>,
}

/// A page of changes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct HistoryPage {
    /// The changes, newest first. A page never ends within a revision.
    pub items: Vec<HistoryEntry>,
    /// The oldest revision that a mesh can be rolled back to. It is absent until every member of
    /// the cluster is upgraded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oldest_revision: Option<u64>,
    /// No revision after this one exists yet, as far as the node knows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newest_revision: Option<u64>,
    /// If there are older changes, the value of `before` for the next page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_before: Option<u64>,
}
