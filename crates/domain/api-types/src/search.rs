//! The search across all kinds.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A resource that a search found.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SearchHit {
    /// Its type. A `kuma.io/service` has the type ServiceInsight.
    #[serde(rename = "type")]
    pub kind: String,
    /// Its mesh, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mesh: Option<String>,
    /// Its name.
    pub name: String,
    /// Its name without the hash that KDS appends.
    #[serde(rename = "displayName")]
    pub display_name: String,
    /// The zone that it comes from, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
}

/// The result of a search.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SearchResult {
    /// The best matches, best first.
    pub items: Vec<SearchHit>,
    /// The number of all matches.
    pub total: usize,
}
