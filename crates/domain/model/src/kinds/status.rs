//! Parts of `status` that several kinds have.

use crate::schema::Describe;
use serde::{Deserialize, Serialize};

/// Whether a condition holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
pub enum Truth {
    /// It does.
    True,
    /// It does not.
    False,
    /// Nobody has looked yet.
    #[default]
    Unknown,
}

/// What a control plane found out about a resource. A status has at most one of each type.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct Condition {
    /// The subject of the condition, such as `Ready`.
    #[serde(rename = "type")]
    pub kind: String,
    /// Whether the condition holds.
    pub status: Truth,
    /// The reason, as one word for programs.
    pub reason: String,
    /// The reason, for people.
    pub message: String,
}

/// Who made a host name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
pub enum AddressOrigin {
    /// A HostnameGenerator.
    #[default]
    HostnameGenerator,
    /// The cluster that the service was synced from.
    Kubernetes,
}

/// A HostnameGenerator by its name in this control plane.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct GeneratorRef {
    /// The stored name of the HostnameGenerator.
    pub core_name: String,
}

/// A host name of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct Address {
    /// The name that clients look up.
    pub hostname: String,
    /// What generated the name.
    pub origin: AddressOrigin,
    /// The HostnameGenerator that generated it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hostname_generator_ref: Option<GeneratorRef>,
}

/// What became of a HostnameGenerator that selects the service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct GeneratorStatus {
    /// The HostnameGenerator.
    pub hostname_generator_ref: GeneratorRef,
    /// Whether it generated a name, and if not, why.
    pub conditions: Vec<Condition>,
}
