//! Bodies that several endpoints share.

use crate::batch::BatchResult;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// An object without fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Empty {}

/// A complete list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "{T}Items")]
pub struct Items<T> {
    /// The items.
    pub items: Vec<T>,
    /// The number of items.
    pub total: usize,
}

impl<T> From<Vec<T>> for Items<T> {
    fn from(items: Vec<T>) -> Self {
        Items {
            total: items.len(),
            items,
        }
    }
}

/// The result of a write.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct WriteResult {
    /// The deprecations and other remarks that Kuma also reports.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// Why a request failed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ErrorBody {
    /// Always `/std-errors`.
    pub r#type: String,
    /// The HTTP status.
    pub status: u16,
    /// What could not be done.
    pub title: String,
    /// What went wrong.
    pub detail: String,
    /// The fields that were rejected.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub invalid_parameters: Vec<Parameter>,
    /// The same as `detail`, for older clients.
    pub details: String,
    /// The same as `invalid_parameters`, for older clients.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub causes: Vec<Cause>,
    /// If the request's `previewId` is outdated, what the write would do now.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub preview: Option<BatchResult>,
}

/// A field that was rejected.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Parameter {
    /// The path of the field, such as `networking.inbound[0].port`. It may be empty.
    pub field: String,
    /// What is wrong with it.
    pub reason: String,
}

impl Parameter {
    /// A rejected field.
    pub fn new(field: impl Into<String>, reason: impl Into<String>) -> Self {
        Parameter {
            field: field.into(),
            reason: reason.into(),
        }
    }
}

/// A field that was rejected, in the form of older clients.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Cause {
    /// The path of the field.
    pub field: String,
    /// What is wrong with it.
    pub message: String,
}

/// A number of resources.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Total {
    /// How many there are.
    pub total: u64,
}
